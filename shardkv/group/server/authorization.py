"""Per-key authorization of RPCs from restricted users, who may not write every key.

`AuthorizingService` sits in front of the ordinary services and passes on only the permitted
operations. Operators, nodes and clusters without authentication bypass it and pay nothing. It
maintains these invariants:

1. *Keys are authorized first.* An operation is authorized by its keys before any row is read
   (`shardkv/access/operations.py`). A denied operation is removed from its frame and the others
   proceed, because unrelated tasks of a program share frames.
2. *A user can use only their own sessions* (`session_owners.py`). This applies both to the session
   that numbers a command and to the session that identifies its transaction. A user therefore
   cannot prepare, finish, settle or forget another user's transaction. Another user's session is
   reported as expired, just like one that never existed. If that happens to a transaction, the
   leaders resolve it as abandoned.
3. *A decision cannot become stale.* Frames may wait between this check and the log. However, a
   session's owner never changes, and a file record is replaced only at the version that was
   checked. Reading a chunk requires permission to read its file (`chunk_owners.py`), so revoking
   that permission stops a download.
4. *Responses are authorized again.* If permissions change while a call is waiting, its response
   omits every key that the user may no longer read (`filter_reply`). A write that was already
   admitted stays applied and is acknowledged.

A list, count or watch is authorized by its prefix. Rows are read only from that prefix, whatever
cursor or bounds the request gives (`StoreMachine.spans`).
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from labrpc.admission.time_slice import Shed
from labrpc.transport import CallHandler
from raft.errors import RaftError
from shardctrler.types import ShardId
from shardkv.access import permissions as needs
from shardkv.access.operations import (
    authorize_operation,
    authorize_read,
    may_write_file,
    replaced_record,
)
from shardkv.access.permissions import KeyPermissions, unrestricted_prefixes
from shardkv.access.rules import denial_error, encode_denial, require_permission
from shardkv.common.types import ABSENT, Answer, Code
from shardkv.errors import PermissionDenied
from shardkv.group.server.chunk_owners import NO_FILE, ChunkOwners
from shardkv.group.server.group import GroupServer, shards_with_epochs
from shardkv.group.server.read_service import ReadService
from shardkv.group.server.service import StoreService, decode_or_refuse
from shardkv.group.server.session_owners import Session, SessionOwners
from shardkv.protocol import admin
from shardkv.protocol.change_feed import CHANGE_FEED, decode_feed_request
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    ClientRequest,
    Finish,
    ForgetOutcomes,
    IndexStep,
    Mutation,
    OpenSession,
    OpenSessionFor,
    Prepare,
    Reserve,
)
from shardkv.protocol.files import is_chunk_key
from shardkv.protocol.hinted_handoff import HINT, HintedOp, decode_hinted_request
from shardkv.protocol.kv import (
    FRAME_METHODS,
    Denied,
    FailureReason,
    Frame,
    Operation,
    Proposal,
    Reply,
    Result,
    Status,
    decode_frame,
    decode_reply,
    encode_reply,
)
from shardkv.protocol.list_pages import LIST, ListRequest, decode_list
from shardkv.protocol.locks import QUEUE, decode_queue
from shardkv.protocol.reads import (
    READ,
    ReadFailureReason,
    ReadFrame,
    ReadRejection,
    ReadReply,
    ServedRow,
    decode_read,
    decode_read_reply,
    encode_read_reply,
)
from shardkv.protocol.reads import Result as ReadResult
from shardkv.protocol.usage import HOT, SCAN, HotRequest, ScanRequest

LIST_DECODERS: Final[dict[str, Callable[[bytes], ListRequest]]] = {LIST: decode_list}
"""The request decoder of each RPC that lists keys. A node adds those of the previous release."""
SESSION_LOOKUPS_MAX: Final = 256
"""Maximum number of session owner lookups per frame. Operations in other sessions are retried."""
_READS: Final = (HintedOp.GET, HintedOp.PEEK)
_EXPIRED: Final = Answer(Code.SESSION_EXPIRED)
_TRANSACTION_NOT_FOUND: Final = Answer(Code.TRANSACTION_NOT_FOUND)
"""The result of a `Prepare` whose home shard session belongs to another user.

`_EXPIRED` would refer to the session in the participant shard.
"""
_NO_CHUNK: Final[ReadResult] = ServedRow(ABSENT, 0)
_UNCONFIRMED: Final[ReadResult] = ReadRejection(ReadFailureReason.UNCONFIRMED)


class RestrictedCaller:
    """A restricted user on one connection, with the user's current permissions.

    Args:
        version: The client's protocol version.
        on_denied: Called for each operation that is denied.
    """

    __slots__ = ("_on_denied", "_version", "permissions", "reads", "writes")

    def __init__(
        self,
        permissions: KeyPermissions,
        version: int,
        on_denied: Callable[[PermissionDenied], None],
    ) -> None:
        self.permissions = permissions
        self.reads = unrestricted_prefixes(permissions.reads)
        self.writes = unrestricted_prefixes(permissions.writes)
        self._version = version
        self._on_denied = on_denied

    def deny(self, error: PermissionDenied) -> Denied:
        """Report a denied operation and return its result."""
        self._on_denied(error)
        return Denied(encode_denial(error, self._version))


class AuthorizingService:
    """Authorizes the key operations of restricted users. Each node has one instance."""

    def __init__(
        self, service: StoreService, reads: ReadService, owners: SessionOwners, files: ChunkOwners
    ) -> None:
        self._service = service
        self._reads = reads
        self._owners = owners
        self._files = files

    def handler(
        self, caller: RestrictedCaller, method: str, body: bytes, default: CallHandler
    ) -> CallHandler:
        """Return the handler for a call that accesses keys.

        Raises:
            PermissionDenied: The user lacks a permission.
            Refused: The request is malformed.
        """
        if method in FRAME_METHODS:
            return partial(self._handle_kv, caller, method)
        if method == READ:
            return partial(self._handle_read, caller)
        _authorize_request(caller.permissions, method, body)
        return default

    async def _handle_kv(self, caller: RestrictedCaller, method: str, body: bytes) -> bytes:
        try:
            frame = await self._service.decode(body, method)
        except Shed:
            return self._service.reject_undecoded()
        return encode_reply(await self._run(caller, frame))

    async def _run(self, caller: RestrictedCaller, frame: Frame) -> Reply:
        rejected, unchecked, chunks = self._authorize(caller, frame.operations)
        if chunks:
            rejected |= await self._authorize_chunks(caller, chunks, ABSENT, FailureReason.BUSY)
        if not rejected and not unchecked:
            return await self._service.run(frame)
        operations = [*frame.operations]
        if unchecked:
            server = self._service.groups.get(frame.gid)
            if server is None:
                return Reply(Status.NO_SUCH_GROUP)
            if not server.rsm.is_leader:
                return Reply(Status.NOT_LEADER, server.machine.config_number, server.leader())
            server.refresh_config(frame.config_number)
            rejected |= await self._check_owners(caller, server, unchecked)
            for at, command in unchecked.items():
                if isinstance(command, OpenSession):
                    owned = OpenSessionFor(command.shard, caller.permissions.name)
                    operations[at] = Proposal(encode(owned), owned)
        frame = frame._replace(operations=tuple(operations))
        return await self._run_permitted(frame, rejected)

    def _authorize(
        self, caller: RestrictedCaller, operations: Sequence[Operation]
    ) -> tuple[dict[int, Result], dict[int, ClientRequest], dict[int, bytes]]:
        """Authorize operations by their keys. Most operations need no further check.

        Returns:
            Three mappings by position in the frame: the results of denied operations, the commands
            that need further lookups, and the keys of the file chunks being read.
        """
        rejected: dict[int, Result] = {}
        chunks: dict[int, bytes] = {}
        unchecked: dict[int, ClientRequest] = {}
        reads = caller.reads
        writes = caller.writes
        user = caller.permissions.name
        owner = self._owners.cache.get
        for at, operation in enumerate(operations):
            if isinstance(operation, Proposal):
                command = operation.command
                if (
                    type(command) is Mutation
                    and command.key.startswith(writes)
                    and owner((command.shard, command.session)) == user
                ):
                    continue
            elif operation.key.startswith(reads):
                continue
            try:
                authorize_operation(caller.permissions, operation)
            except PermissionDenied as error:
                rejected[at] = caller.deny(error)
                continue
            if not isinstance(operation, Proposal):
                if is_chunk_key(operation.key):
                    chunks[at] = operation.key
            elif (
                isinstance(command, OpenSession)
                or replaced_record(command)
                or any(owner(session) != user for session, _ in _sessions_used(command))
            ):
                unchecked[at] = command
        return rejected, unchecked, chunks

    async def _authorize_chunks[T](
        self, caller: RestrictedCaller, chunks: Mapping[int, bytes], absent: T, retry: T
    ) -> dict[int, T | Denied]:
        """Authorize chunk reads, and return the results of the rejected ones by position.

        Args:
            absent: The result for a chunk that does not exist.
            retry: The result that makes the client retry.
        """
        rejected: dict[int, T | Denied] = {}
        for at, file in zip(chunks, await self._files.lookup(chunks.values()), strict=True):
            if not file:
                rejected[at] = absent if file == NO_FILE else retry
            elif not caller.permissions.may_read(file):
                rejected[at] = caller.deny(denial_error(caller.permissions.name, "read this file"))
        return rejected

    async def _check_owners(
        self, caller: RestrictedCaller, server: GroupServer, commands: Mapping[int, ClientRequest]
    ) -> dict[int, Result]:
        """Check session and file record ownership, and return the rejections by position."""
        if server.incoming:
            await server.incoming.wait([command.shard for command in commands.values()])
        rejected: dict[int, Result | None] = {
            at: server.machine.refusal_for(each.shard) for at, each in commands.items()
        }
        served = {at: command for at, command in commands.items() if rejected[at] is None}
        sessions = {used: None for each in served.values() for used, _ in _sessions_used(each)}
        owners = {session: self._owners.cache.get(session) for session in sessions}
        unknown = [session for session in sessions if not owners[session]][:SESSION_LOOKUPS_MAX]
        found = await asyncio.gather(*map(self._owners.lookup, unknown))
        owners.update(zip(unknown, found, strict=True))
        for at, command in served.items():
            rejected[at] = _check_session_owner(caller.permissions.name, command, owners)
        records = {at: put for at, each in served.items() if (put := replaced_record(each))}
        if records:
            try:
                await server.rsm.read()
            except RaftError:
                rejected |= dict.fromkeys(records, FailureReason.NOT_LEADER)
            for at, put in records.items():
                rejected[at] = rejected[at] or _check_file_record(caller, server, put)
        return {at: result for at, result in rejected.items() if result is not None}

    async def _run_permitted(self, frame: Frame, rejected: Mapping[int, Result]) -> Reply:
        """Run the operations without a result in `rejected`, and return the whole frame's reply."""
        if not rejected:
            return await self._service.run(frame)
        positions = [at for at in range(len(frame.operations)) if at not in rejected]
        operations = [frame.operations[at] for at in positions]
        traces = [(positions.index(at), span) for at, span in frame.traces if at not in rejected]
        rest = frame._replace(operations=tuple(operations), traces=tuple(traces))
        reply = Reply(Status.ANSWERED)
        if positions:
            reply = await self._service.run(rest)
            if reply.status is not Status.ANSWERED:
                return reply
        results = _merge_results(rejected, reply.results)
        epochs: list[int] = []
        if frame.wants_epochs:
            remaining_epochs = iter(reply.epochs)
            for at, operation in enumerate(frame.operations):
                count = _epoch_count([operation])
                epochs += [0 if at in rejected else next(remaining_epochs) for _ in range(count)]
        return reply._replace(results=results, epochs=tuple(epochs))

    async def _handle_read(self, caller: RestrictedCaller, body: bytes) -> bytes:
        frame = decode_or_refuse(decode_read, body)
        rejected: dict[int, ReadResult] = {}
        own = caller.reads
        if others := [at for at, (key, _) in enumerate(frame.reads) if not key.startswith(own)]:
            rejected |= _denied_reads(caller, frame)
            keys = {at: frame.reads[at].key for at in others if at not in rejected}
            chunks = {at: key for at, key in keys.items() if is_chunk_key(key)}
            rejected |= await self._authorize_chunks(caller, chunks, _NO_CHUNK, _UNCONFIRMED)
        if not rejected:
            return encode_read_reply(await self._reads.read_frame(frame))
        rest = tuple([each for at, each in enumerate(frame.reads) if at not in rejected])
        reply = ReadReply(Status.ANSWERED)
        if rest:
            reply = await self._reads.read_frame(frame._replace(reads=rest))
        if reply.status is Status.ANSWERED:
            reply = reply._replace(results=_merge_results(rejected, reply.results))
        return encode_read_reply(reply)


def filter_reply(caller: RestrictedCaller, method: str, body: bytes, answer: bytes) -> bytes:
    """Filter a response by permissions that have changed since the call was admitted.

    Raises:
        PermissionDenied, Refused: No part of the response may be sent.
    """
    if method in FRAME_METHODS:
        operations = decode_or_refuse(partial(decode_frame, method=method), body).operations
        reply = decode_reply(answer, _epoch_count(operations))
        results = [*reply.results]
        for at, operation in enumerate(operations if results else ()):
            if not isinstance(operation, Proposal) and not _may_read(caller, operation.key):
                # The client retries immediately and is then denied.
                results[at] = FailureReason.REPLY_FULL
        return encode_reply(reply._replace(results=tuple(results)))
    if method == READ:
        read = decode_read_reply(answer)
        rejected = _denied_reads(caller, decode_read(body))
        filtered = [rejected.get(at, result) for at, result in enumerate(read.results)]
        return encode_read_reply(read._replace(results=tuple(filtered)))
    if method != HINT or decode_hinted_request(body).op in _READS:
        _authorize_request(caller.permissions, method, body)
    return answer


def _authorize_request(permissions: KeyPermissions, method: str, body: bytes) -> None:
    """Raise `PermissionDenied` unless the user may access the request's prefix or key."""
    if decode := LIST_DECODERS.get(method):
        require_permission(permissions, needs.LIST, decode_or_refuse(decode, body).prefix)
    elif method == CHANGE_FEED:
        request = decode_or_refuse(decode_feed_request, body)
        needed = needs.READ if request.is_exact else needs.LIST
        require_permission(permissions, needed, request.prefix)
    elif method == SCAN:
        scan = decode_or_refuse(partial(admin.decode, ScanRequest), body)
        require_permission(permissions, needs.LIST, scan.options.prefix)
    elif method == HOT:
        hot = decode_or_refuse(partial(admin.decode, HotRequest), body)
        if hot.limit:  # Otherwise, the reply names no keys.
            require_permission(permissions, needs.LIST, hot.prefix)
    elif method == QUEUE:
        require_permission(permissions, needs.LIST, decode_or_refuse(decode_queue, body).prefix)
    elif method == HINT:
        decoded = decode_or_refuse(decode_hinted_request, body)
        needed = needs.READ if decoded.op in _READS else needs.HINTED_WRITE
        require_permission(permissions, needed, decoded.key)
    else:  # an unknown method might access any key
        raise denial_error(permissions.name, "write every key")


def _may_read(caller: RestrictedCaller, key: bytes) -> bool:
    try:
        authorize_read(caller.permissions, key)
    except PermissionDenied:
        return False
    return True


def _denied_reads(caller: RestrictedCaller, frame: ReadFrame) -> dict[int, Denied]:
    rejected: dict[int, Denied] = {}
    for at, (key, _) in enumerate(frame.reads):
        if not key.startswith(caller.reads):
            try:
                authorize_read(caller.permissions, key)
            except PermissionDenied as error:
                rejected[at] = caller.deny(error)
    return rejected


def _sessions_used(command: ClientRequest) -> Iterator[tuple[Session, Answer]]:
    """Yield each session that a command uses, with the result to return if another user owns it."""
    if isinstance(command, ForgetOutcomes):
        yield from [((each.home, each.session), _EXPIRED) for each in command.ids]
    elif isinstance(command, Finish):
        yield (command.id.home, command.id.session), _EXPIRED
    elif not isinstance(command, OpenSession | OpenSessionFor | Reserve | IndexStep):
        if command.session:  # a TTL renewal has no session
            yield (command.shard, command.session), _EXPIRED
        if isinstance(command, Prepare):
            yield (command.id.home, command.id.session), _TRANSACTION_NOT_FOUND


def _check_session_owner(
    user: str, command: ClientRequest, owners: Mapping[Session, str | None]
) -> Result | None:
    """Return a rejection unless all of the command's sessions belong to `user`, otherwise None."""
    for session, answer in _sessions_used(command):
        if owners[session] != user:
            return FailureReason.BUSY if owners[session] is None else answer
    return None


def _check_file_record(
    caller: RestrictedCaller, server: GroupServer, put: Mutation
) -> Result | None:
    """Return why a file record may not be replaced, or None if the conditional put may proceed.

    The caller must have passed a read barrier.
    """
    assert put.if_version, "replacing a record requires if_version"
    row = server.machine.get(server.replica.store.reader, put.shard, put.key)
    if isinstance(row, Answer):
        return server.machine.with_owner_hint(row, put.shard)
    # Another user's record could reach the requested version before this put is applied.
    if row.version < put.if_version:
        return Answer(Code.VERSION_MISMATCH, (row.version,))
    if not may_write_file(caller.permissions, row.value or b""):
        return caller.deny(denial_error(caller.permissions.name, "write", put.key))
    return None


def _epoch_count(operations: Sequence[Operation]) -> int:
    """Return the number of epochs in a reply to these operations, if it carries any."""
    return len(shards_with_epochs(operations, [ShardId(0)] * len(operations)))


def _merge_results[T](rejected: Mapping[int, T], others: Sequence[T]) -> tuple[T, ...]:
    """Merge the results in `rejected`, at their positions, with `others`, which fill the gaps."""
    rest = iter(others)
    count = len(rejected) + len(others)
    return tuple([rejected[at] if at in rejected else next(rest) for at in range(count)])
