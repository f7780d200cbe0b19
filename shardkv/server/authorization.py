"""Per-key authorization of RPCs from restricted users, who may not write every key.

`AuthorizingService` sits in front of the ordinary services and passes on only the permitted
operations. Operators, nodes and clusters without authentication bypass it and pay nothing. It
maintains these invariants:

1. *Keys are authorized first.* An operation is authorized by its keys before any row is read
   (`shardkv/access/operations.py`). A denied operation is removed from its frame and the others
   proceed, because unrelated tasks of a program share frames. A protocol version 1 client does not
   understand the per-operation result, so its whole frame is rejected before any of it runs.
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
from typing import Final, TypeVar

from labrpc.errors import Refused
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
from shardkv.access.rules import denial_message, require_permission, to_rpc_refusal
from shardkv.errors import NotAllowed
from shardkv.protocol import admin
from shardkv.protocol.change_feed import CHANGE_FEED, decode_feed_request
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    ClientRequest,
    Finish,
    Forget,
    Mutation,
    OpenSession,
    OpenSessionFor,
    Prepare,
)
from shardkv.protocol.export_pages import LIST_EXPORT
from shardkv.protocol.files import is_chunk_key
from shardkv.protocol.hinted_handoff import KEEP, KEEP_2, HintedOp, decode_question
from shardkv.protocol.kv import (
    KV,
    LEVELS,
    BadFrame,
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
from shardkv.protocol.lists import LIST, decode_list
from shardkv.protocol.locks import QUEUE, decode_queue
from shardkv.protocol.ranges import COUNT, LIST_RANGE, decode_range
from shardkv.protocol.reads import (
    READ,
    ReadFrame,
    ReadReply,
    Refusal,
    ServedRow,
    decode_read,
    decode_read_reply,
    encode_read_reply,
)
from shardkv.protocol.reads import ReadFailureReason as ReadTrouble
from shardkv.protocol.reads import Result as ReadResult
from shardkv.protocol.usage import HOT, SCAN, HotRequest, ScanRequest
from shardkv.server.chunk_owners import NO_FILE, ChunkOwners
from shardkv.server.group import GroupServer, marked_shards
from shardkv.server.invalid_operations import answer_valid_part, valid_part
from shardkv.server.read_service import ReadService
from shardkv.server.service import INVALID, StoreService
from shardkv.server.session_owners import Session, SessionOwners
from shardkv.types import ABSENT, Answer, Code

T = TypeVar("T")

FRAMES: Final = frozenset({KV, *LEVELS})
"""The RPC methods that carry frames of operations."""
SESSION_LOOKUPS_MAX: Final = 256
"""Maximum number of session owner lookups per frame. Operations in other sessions are retried."""
_READS: Final = (HintedOp.GET, HintedOp.PEEK)
_EXPIRED: Final = Answer(Code.SESSION_EXPIRED)
_GONE: Final = Answer(Code.GONE)
"""The result of a `Prepare` whose home shard session belongs to another user.

`_EXPIRED` would refer to the session in the participant shard.
"""
_NO_CHUNK: Final[ReadResult] = ServedRow(ABSENT, 0)
_UNCONFIRMED: Final[ReadResult] = Refusal(ReadTrouble.UNCONFIRMED)


class RestrictedCaller:
    """A restricted user on one connection, with the user's current permissions.

    Args:
        version: The client's protocol version.
        tell: Called for each operation that is denied.
    """

    __slots__ = ("_tell", "_version", "reach", "reads", "writes")

    def __init__(
        self, reach: KeyPermissions, version: int, tell: Callable[[NotAllowed], None]
    ) -> None:
        self.reach = reach
        self.reads, self.writes = (
            unrestricted_prefixes(reach.reads),
            unrestricted_prefixes(reach.writes),
        )
        self._version, self._tell = version, tell

    def denied(self, error: NotAllowed) -> Denied:
        """Report a denied operation and return its result.

        Raises:
            Refused: The client's protocol version has no per-operation denial.
        """
        self._tell(error)
        if self._version < 2:
            raise to_rpc_refusal(error, self._version) from None
        return Denied(str(error))


class AuthorizingService:
    """Authorizes the key operations of restricted users. Each node has one instance."""

    def __init__(
        self, service: StoreService, reads: ReadService, owners: SessionOwners, files: ChunkOwners
    ) -> None:
        self._service, self._reads, self._owners, self._files = service, reads, owners, files

    def handler(
        self, caller: RestrictedCaller, method: str, body: bytes, usual: CallHandler
    ) -> CallHandler:
        """Return the handler for a call that accesses keys.

        Raises:
            NotAllowed: The user lacks a permission.
            Refused: The request is malformed.
        """
        if method in FRAMES:
            return partial(self._kv, caller, method)
        if method == READ:
            return partial(self._read, caller)
        _expect_question(caller.reach, method, body)
        return usual

    async def _kv(self, caller: RestrictedCaller, method: str, body: bytes) -> bytes:
        try:
            frame = decode_frame(body, method)
        except BadFrame as error:
            handler = partial(self._kv, caller, method)
            return await answer_valid_part(method, body, str(error), handler)
        said, open_, chunks = self._authorize(caller, frame.operations)
        if chunks:
            said |= await self._chunks(caller, chunks, ABSENT, FailureReason.BUSY)
        if not said and not open_:
            return await self._service.kv(body, method, frame)
        operations = [*frame.operations]
        if open_:
            server = self._service.groups.get(frame.gid)
            if server is None:
                return encode_reply(Reply(Status.NO_SUCH_GROUP))
            if not server.rsm.leads:
                number = server.machine.number
                return encode_reply(Reply(Status.NOT_LEADER, number, server.leader()))
            server.look_for(frame.config_number)
            said |= await self._look(caller, server, open_)
            for at, command in open_.items():
                if isinstance(command, OpenSession):
                    owned = OpenSessionFor(command.shard, caller.reach.name)
                    operations[at] = Proposal(encode(owned), owned)
        return await self._others(method, frame._replace(operations=tuple(operations)), said)

    def _authorize(
        self, caller: RestrictedCaller, operations: Sequence[Operation]
    ) -> tuple[dict[int, Result], dict[int, ClientRequest], dict[int, bytes]]:
        """Authorize operations by their keys. Most operations need no further check.

        Returns:
            Three mappings by position in the frame: the results of denied operations, the commands
            that need further lookups, and the keys of the file chunks being read.
        """
        said: dict[int, Result] = {}
        chunks: dict[int, bytes] = {}
        open_: dict[int, ClientRequest] = {}
        reads, writes, user = caller.reads, caller.writes, caller.reach.name
        owner = self._owners.known.get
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
                authorize_operation(caller.reach, operation)
            except NotAllowed as error:
                said[at] = caller.denied(error)
                continue
            if not isinstance(operation, Proposal):
                if is_chunk_key(operation.key):
                    chunks[at] = operation.key
            elif (
                isinstance(command, OpenSession)
                or replaced_record(command)
                or any(owner(session) != user for session, _ in _sessions(command))
            ):
                open_[at] = command
        return said, open_, chunks

    async def _chunks(
        self, caller: RestrictedCaller, chunks: Mapping[int, bytes], absent: T, later: T
    ) -> dict[int, T | Denied]:
        """Authorize chunk reads, and return the results of the rejected ones by position.

        Args:
            absent: The result for a chunk that does not exist.
            later: The result that makes the client retry.
        """
        said: dict[int, T | Denied] = {}
        for at, file in zip(chunks, await self._files.of(chunks.values()), strict=True):
            if not file:
                said[at] = absent if file == NO_FILE else later
            elif not caller.reach.may_read(file):
                said[at] = caller.denied(denial_message(caller.reach.name, "read this file"))
        return said

    async def _look(
        self, caller: RestrictedCaller, server: GroupServer, commands: Mapping[int, ClientRequest]
    ) -> dict[int, Result]:
        """Check session and file record ownership, and return the rejections by position."""
        if server.holds:
            await server.holds.wait([command.shard for command in commands.values()])
        said = {at: _elsewhere(server, command.shard) for at, command in commands.items()}
        served = {at: command for at, command in commands.items() if said[at] is None}
        sessions = {session: None for each in served.values() for session, _ in _sessions(each)}
        owners = {session: self._owners.known.get(session) for session in sessions}
        unknown = [session for session in sessions if not owners[session]][:SESSION_LOOKUPS_MAX]
        found = await asyncio.gather(*map(self._owners.of, unknown))
        owners.update(zip(unknown, found, strict=True))
        for at, command in served.items():
            said[at] = _foreign(caller.reach.name, command, owners)
        records = {at: put for at, each in served.items() if (put := replaced_record(each))}
        if records:
            try:
                await server.rsm.read()
            except RaftError:
                said |= dict.fromkeys(records, FailureReason.NOT_LEADER)
            for at, put in records.items():
                said[at] = said[at] or _record_refusal(caller, server, put)
        return {at: result for at, result in said.items() if result is not None}

    async def _others(self, method: str, frame: Frame, said: Mapping[int, Result]) -> bytes:
        """Run the operations without a result in `said`, and return the whole frame's reply."""
        if not said:
            return await self._service.kv(b"", method, frame)
        places = [at for at in range(len(frame.operations)) if at not in said]
        rest = frame._replace(
            operations=tuple([frame.operations[at] for at in places]),
            traces=tuple([(places.index(at), span) for at, span in frame.traces if at not in said]),
        )
        reply = Reply(Status.ANSWERED)
        if places:
            body = await self._service.kv(b"", method, rest)
            reply = decode_reply(body, _marks(rest.operations))
            if reply.status is not Status.ANSWERED:
                return body
        results = _merged(said, reply.results)
        epochs: list[int] = []
        if frame.marks:
            remaining_epochs = iter(reply.epochs)
            for at, operation in enumerate(frame.operations):
                epochs += [
                    0 if at in said else next(remaining_epochs) for _ in range(_marks([operation]))
                ]
        return encode_reply(reply._replace(results=results, epochs=tuple(epochs)))

    async def _read(self, caller: RestrictedCaller, body: bytes) -> bytes:
        try:
            frame = decode_read(body)
        except BadFrame as error:
            return await answer_valid_part(READ, body, str(error), partial(self._read, caller))
        said: dict[int, ReadResult] = {}
        own = caller.reads
        if others := [at for at, (key, _) in enumerate(frame.questions) if not key.startswith(own)]:
            said |= _unreadable(caller, frame)
            keys = {at: frame.questions[at].key for at in others if at not in said}
            chunks = {at: key for at, key in keys.items() if is_chunk_key(key)}
            said |= await self._chunks(caller, chunks, _NO_CHUNK, _UNCONFIRMED)
        if not said:
            return await self._reads.answer(frame)
        rest = tuple([each for at, each in enumerate(frame.questions) if at not in said])
        reply = ReadReply(Status.ANSWERED)
        if rest:
            reply = decode_read_reply(await self._reads.answer(frame._replace(questions=rest)))
        if reply.status is Status.ANSWERED:
            reply = reply._replace(results=_merged(said, reply.results))
        return encode_read_reply(reply)


def filter_reply(caller: RestrictedCaller, method: str, body: bytes, answer: bytes) -> bytes:
    """Filter a response by permissions that have changed since the call was admitted.

    Raises:
        NotAllowed, Refused: No part of the response may be sent.
    """
    if (method in FRAMES or method == READ) and (part := valid_part(method, body)):
        return part.full_reply(filter_reply(caller, method, part.body, part.own_reply(answer)))
    if method in FRAMES:
        operations = decode_frame(body, method).operations
        reply = decode_reply(answer, _marks(operations))
        results = [*reply.results]
        for at, operation in enumerate(operations if results else ()):
            if not isinstance(operation, Proposal) and not _may_read(caller, operation.key):
                # The client retries immediately and is then denied.
                results[at] = FailureReason.REPLY_FULL
        return encode_reply(reply._replace(results=tuple(results)))
    if method == READ:
        read = decode_read_reply(answer)
        said = _unreadable(caller, decode_read(body))
        left = [said.get(at, result) for at, result in enumerate(read.results)]
        return encode_read_reply(read._replace(results=tuple(left)))
    if method not in (KEEP, KEEP_2) or decode_question(body, method).act in _READS:
        _expect_question(caller.reach, method, body)
    return answer


def _expect_question(reach: KeyPermissions, method: str, body: bytes) -> None:
    """Raise `NotAllowed` unless the user may access the prefix or key that a request names."""
    if method in (LIST, LIST_EXPORT):
        require_permission(reach, needs.LIST, _decoded(decode_list, body).prefix)
    elif method in (LIST_RANGE, COUNT):
        require_permission(reach, needs.LIST, _decoded(decode_range, body).page.prefix)
    elif method == CHANGE_FEED:
        question = _decoded(decode_feed_request, body)
        require_permission(reach, needs.READ if question.whole else needs.LIST, question.prefix)
    elif method == SCAN:
        scan = _decoded(partial(admin.decode, ScanRequest), body)
        require_permission(reach, needs.LIST, scan.options.prefix)
    elif method == HOT:
        hot = _decoded(partial(admin.decode, HotRequest), body)
        if hot.limit:  # Otherwise, the reply names no keys.
            require_permission(reach, needs.LIST, hot.prefix)
    elif method == QUEUE:
        require_permission(reach, needs.LIST, _decoded(decode_queue, body).prefix)
    elif method in (KEEP, KEEP_2):
        decoded = _decoded(partial(decode_question, method=method), body)
        require_permission(reach, needs.READ if decoded.act in _READS else needs.KEEP, decoded.key)
    else:  # an unknown method might access any key
        raise denial_message(reach.name, "write every key")


def _may_read(caller: RestrictedCaller, key: bytes) -> bool:
    try:
        authorize_read(caller.reach, key)
    except NotAllowed:
        return False
    return True


def _unreadable(caller: RestrictedCaller, frame: ReadFrame) -> dict[int, Denied]:
    said: dict[int, Denied] = {}
    for at, (key, _) in enumerate(frame.questions):
        if not key.startswith(caller.reads):
            try:
                authorize_read(caller.reach, key)
            except NotAllowed as error:
                said[at] = caller.denied(error)
    return said


def _sessions(command: ClientRequest) -> Iterator[tuple[Session, Answer]]:
    """Yield each session that a command uses, with the result to return if another user owns it."""
    if isinstance(command, Forget):
        yield from [((each.home, each.session), _EXPIRED) for each in command.ids]
    elif isinstance(command, Finish):
        yield (command.id.home, command.id.session), _EXPIRED
    elif not isinstance(command, OpenSession | OpenSessionFor):
        if command.session:  # a TTL renewal has no session
            yield (command.shard, command.session), _EXPIRED
        if isinstance(command, Prepare):
            yield (command.id.home, command.id.session), _GONE


def _foreign(
    user: str, command: ClientRequest, owners: Mapping[Session, str | None]
) -> Result | None:
    """Return a rejection unless all of the command's sessions belong to `user`, otherwise None."""
    for session, answer in _sessions(command):
        if owners[session] != user:
            return FailureReason.BUSY if owners[session] is None else answer
    return None


def _elsewhere(server: GroupServer, shard: ShardId) -> Result | None:
    """Return the rejection for a shard that is not served here, without an owner lookup."""
    machine = server.machine
    if shard >= machine.nshards:
        return Answer(Code.BAD_COMMAND)
    answer = machine.refusal(shard)
    return None if answer is None else machine.pointing(answer, shard)


def _record_refusal(caller: RestrictedCaller, server: GroupServer, put: Mutation) -> Result | None:
    """Return why a file record may not be replaced, or None if the conditional put may proceed.

    The caller must have passed a read barrier.
    """
    assert put.if_version, "replacing a record requires if_version"
    row = server.machine.get(server.replica.store.reader, put.shard, put.key)
    if isinstance(row, Answer):
        return server.machine.pointing(row, put.shard)
    # Another user's record could reach the requested version before this put is applied.
    if row.version < put.if_version:
        return Answer(Code.VERSION_MISMATCH, (row.version,))
    if not may_write_file(caller.reach, row.value or b""):
        return caller.denied(denial_message(caller.reach.name, "write", put.key))
    return None


def _marks(operations: Sequence[Operation]) -> int:
    """Return the number of epochs in a reply to these operations, if it carries any."""
    return len(marked_shards(operations, [ShardId(0)] * len(operations)))


def _merged(said: Mapping[int, T], others: Sequence[T]) -> tuple[T, ...]:
    """Merge the results in `said`, at their positions, with `others`, which fill the gaps."""
    rest = iter(others)
    return tuple([said[at] if at in said else next(rest) for at in range(len(said) + len(others))])


def _decoded(decode: Callable[[bytes], T], body: bytes) -> T:
    try:
        return decode(body)
    except (BadFrame, admin.BadAdmin) as error:
        raise Refused(INVALID, str(error)) from None
