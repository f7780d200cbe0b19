"""Which rights an operation of our own protocol needs (pure).

Each key of an operation is judged, whichever part names it, by nothing but the operation and the
user's prefixes. So a refusal tells nothing of what is stored. A check needs the right to read.

**Pieces of files** (`shardkv/protocol/files.py`) lie under no user's prefix. Whoever knows a file's
id has read its head, or is writing it: ids are 128 random bits. So these are allowed by the id:

=========  ========================  ==============================================================
a chunk    who may read the file     reads it
           who may read some keys    checks its version, renews it
           who may write some keys   puts it where none is, with a ttl; lets it stay
a record   who may read some keys    checks its version
           who may write the file    puts it, at a version that is named
=========  ========================  ==============================================================

None of these changes a chunk, or brings its end nearer. A record tells the cleaner which chunks to
end, so one that is there may be replaced only by who may write the file that *it* names. That, and
which file a chunk is of, needs a look at a row: `shardkv/server/authorization.py` does the rest.
"""

from collections.abc import Sequence
from typing import assert_never

from shardkv.access.permissions import READ, WRITE, KeyPermissions
from shardkv.access.rules import denial_message, require_permission
from shardkv.file_errors import FileDamaged
from shardkv.protocol.commands import (
    Addition,
    Asked,
    Batch,
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    Finish,
    Forget,
    HintedWrite,
    Mutation,
    Op,
    OpenSession,
    OpenSessionFor,
    Prepare,
    Prolong,
    Settle,
)
from shardkv.protocol.files import decode_record, is_chunk_key, is_record_key
from shardkv.protocol.kv import Get, Operation, Proposal


def authorize_operation(reach: KeyPermissions, operation: Operation) -> None:
    """Raise NotAllowed if a user lacks a right to one of its keys."""
    if isinstance(operation, Proposal):
        _expect_command(reach, operation.command)
    elif isinstance(operation, Get):
        authorize_read(reach, operation.key)
    else:
        require_permission(reach, READ, operation.key)


def authorize_read(reach: KeyPermissions, key: bytes) -> None:
    """Raise NotAllowed if a user may not read a key, as far as can be said without a record."""
    if not (reach.reads and is_chunk_key(key)):
        require_permission(reach, READ, key)


def replaced_record(command: Asked) -> Mutation | None:
    """The command, if it puts a record where one is to be already."""
    if isinstance(command, Mutation) and command.if_version and is_record_key(command.key):
        return command
    return None


def may_write_file(reach: KeyPermissions, record: bytes) -> bool:
    """Whether a value is the record of a file that the user may write."""
    try:
        return reach.may_write(decode_record(record).key)
    except FileDamaged:
        return False


def _expect_command(reach: KeyPermissions, command: Asked) -> None:
    match command:
        case Mutation():
            if not _puts_record(reach, command):
                require_permission(reach, WRITE, command.key)
        case HintedWrite():
            require_permission(reach, WRITE, command.key)
        case Batch():
            _expect_part(reach, (), command.writes)
        case Commit():
            for part in command.parts:
                _expect_part(reach, part.checks, part.writes)
        case Prepare():
            _expect_part(reach, command.checks, command.writes)
        case Prolong():
            ttls = command.ttls or (None,) * len(command.keys)
            for (key, _), ttl in zip(command.keys, ttls, strict=True):
                keeps = reach.reads if ttl is None else ttl == 0 and reach.writes
                if not (keeps and is_chunk_key(key)):
                    require_permission(reach, WRITE, key)
        case OpenSession() | OpenSessionFor() | Finish() | Settle() | Forget():
            pass  # no keys, but sessions: see `shardkv/server/authorization.py`
        case _:
            assert_never(command)
    if not reach.reads:  # who has no key puts nothing into a log
        raise denial_message(reach.name, "read or write any key")


def _expect_part(
    reach: KeyPermissions, checks: Sequence[Check], writes: Sequence[BatchWrite | Addition]
) -> None:
    for check in checks:
        if not (check.kind is CheckKind.VERSION and _is_of_a_file(check.key)):
            require_permission(reach, READ, check.key)
    for write in writes:
        if not (reach.writes and _puts_chunk(write)):
            require_permission(reach, WRITE, write.key)


def _is_of_a_file(key: bytes) -> bool:
    return is_chunk_key(key) or is_record_key(key)


def _puts_chunk(write: BatchWrite | Addition) -> bool:
    return (
        isinstance(write, BatchWrite)
        and write.op is Op.PUT
        and write.if_version == 0
        and bool(write.ttl_ms)
        and is_chunk_key(write.key)
    )


def _puts_record(reach: KeyPermissions, write: Mutation) -> bool:
    return (
        write.op is Op.PUT
        and write.if_version is not None
        and is_record_key(write.key)
        and may_write_file(reach, write.value)
    )
