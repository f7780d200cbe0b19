"""The permissions that each operation of the native protocol requires.

Every key in an operation is authorized, wherever in the operation it appears, using only the
operation and the user's prefixes. A denial therefore reveals nothing about the stored data. A
transaction's check requires read permission.

**File chunks and records** (`shardkv/protocol/files.py`) are not under any user's prefix. A file ID
is 128 random bits, so a client that knows one has read the file's head or is writing the file.
Knowing the ID therefore allows these operations:

========  ===================  ===================================================================
Key       Required permission  Allowed operations
========  ===================  ===================================================================
a chunk   read the file        read it
          read any prefix      check its version; renew its TTL
          write any prefix     create it with a TTL if it does not exist; remove its TTL
a record  read any prefix      check its version
          write the file       put it, conditional on a version
========  ===================  ===================================================================

None of these operations modifies a chunk or makes it expire sooner. A record tells the garbage
collector which chunks to expire, so an existing record may be replaced only by a user who may write
the file that *it* names. That check, and finding the file that a chunk belongs to, require reading
a row, so `shardkv/group/server/authorization.py` performs them.
"""

from collections.abc import Sequence
from typing import assert_never

from shardkv.access.permissions import DELETE_PREFIX, LIST, READ, WRITE, KeyPermissions
from shardkv.access.rules import denial_error, require_permission
from shardkv.errors import FileDamaged
from shardkv.protocol.commands import (
    Addition,
    Batch,
    BatchWrite,
    Check,
    CheckKind,
    ClientRequest,
    Commit,
    DeleteRange,
    Finish,
    ForgetOutcomes,
    HintedWrite,
    IndexStep,
    Mutation,
    Op,
    OpenSession,
    OpenSessionFor,
    Prepare,
    RenewTtls,
    Reserve,
    ResolveOutcome,
)
from shardkv.protocol.files import decode_record, is_chunk_key, is_record_key
from shardkv.protocol.indexes import PROGRESS, row_head
from shardkv.protocol.kv import Get, Operation, Proposal


def authorize_operation(permissions: KeyPermissions, operation: Operation) -> None:
    """Raise `PermissionDenied` if the user lacks permission for one of the operation's keys."""
    if isinstance(operation, Proposal):
        _authorize_command(permissions, operation.command)
    elif isinstance(operation, Get):
        authorize_read(permissions, operation.key)
    else:
        require_permission(permissions, READ, operation.key)


def authorize_read(permissions: KeyPermissions, key: bytes) -> None:
    """Raise `PermissionDenied` if the user may not read a key.

    For a chunk, the caller must still check its record.
    """
    if not (permissions.reads and is_chunk_key(key)):
        require_permission(permissions, READ, key)


def replaced_record(command: ClientRequest) -> Mutation | None:
    """Return the command if it overwrites an existing file record, and otherwise None."""
    if isinstance(command, Mutation) and command.if_version and is_record_key(command.key):
        return command
    return None


def may_write_file(permissions: KeyPermissions, record: bytes) -> bool:
    """Return whether a value is the record of a file that the user may write."""
    try:
        return permissions.may_write(decode_record(record).key)
    except FileDamaged:
        return False


def _authorize_command(permissions: KeyPermissions, command: ClientRequest) -> None:
    match command:
        case Mutation():
            if not _puts_record(permissions, command):
                require_permission(permissions, WRITE, command.key)
        case HintedWrite():
            require_permission(permissions, WRITE, command.key)
        case Batch():
            _authorize_transaction(permissions, (), command.writes)
        case DeleteRange():
            require_permission(permissions, DELETE_PREFIX, command.prefix)
        case Commit():
            for part in command.parts:
                _authorize_transaction(permissions, part.checks, part.writes)
            _authorize_verified(permissions, command.verified)
        case Prepare():
            _authorize_transaction(permissions, command.checks, command.writes)
            _authorize_verified(permissions, command.verified)
        case Reserve():
            for reserved in command.ranges:
                require_permission(permissions, LIST, reserved.prefix)
        case IndexStep():
            require_permission(permissions, WRITE, row_head(PROGRESS, command.prefix))
        case RenewTtls():
            ttls = command.ttls or (None,) * len(command.keys)
            for (key, _), ttl in zip(command.keys, ttls, strict=True):
                keeps = permissions.reads if ttl is None else ttl == 0 and permissions.writes
                if not (keeps and is_chunk_key(key)):
                    require_permission(permissions, WRITE, key)
        case OpenSession() | OpenSessionFor() | Finish() | ResolveOutcome() | ForgetOutcomes():
            pass  # these have no keys; `group/server/authorization.py` checks their sessions
        case _:
            assert_never(command)
    if not permissions.reads:  # a user without any key permission must not append to a log
        raise denial_error(permissions.name, "read or write any key")


def _authorize_transaction(
    permissions: KeyPermissions, checks: Sequence[Check], writes: Sequence[BatchWrite | Addition]
) -> None:
    for check in checks:
        if check.kind is CheckKind.RANGE:
            require_permission(permissions, LIST, check.key)
        elif not (check.kind is CheckKind.VERSION and _is_file_key(check.key)):
            require_permission(permissions, READ, check.key)
    for write in writes:
        if not (permissions.writes and _puts_chunk(write)):
            require_permission(permissions, WRITE, write.key)


def _authorize_verified(permissions: KeyPermissions, heads: Sequence[bytes]) -> None:
    """A false claim would add a duplicate, so only users who could drop the index may make one."""
    for head in heads:
        require_permission(permissions, WRITE, head)


def _is_file_key(key: bytes) -> bool:
    return is_chunk_key(key) or is_record_key(key)


def _puts_chunk(write: BatchWrite | Addition) -> bool:
    return (
        isinstance(write, BatchWrite)
        and write.op is Op.PUT
        and write.if_version == 0
        and bool(write.ttl_ms)
        and is_chunk_key(write.key)
    )


def _puts_record(permissions: KeyPermissions, write: Mutation) -> bool:
    return (
        write.op is Op.PUT
        and write.if_version is not None
        and is_record_key(write.key)
        and may_write_file(permissions, write.value)
    )
