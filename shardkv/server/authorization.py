"""Calls with keys, as a user makes them who may not write all keys.

This stands before the services that answer everybody else, and hands them only what is allowed. So
nothing is added for operators, nodes and open clusters. What must hold:

1. *Keys first.* An operation is judged by its keys before any row is looked at
   (`shardkv/access/operations.py`). One that is refused is taken out of its frame, and the others
   go on: the tasks of a program share frames. A client of protocol version 1 does not know that
   result, so its whole frame is refused, before any of it is done.
2. *Only its own sessions* (`session_owners.py`). That goes for the one under which a command is
   numbered, and for the one by which its transaction is known. So a user prepares, finishes,
   settles and forgets no transaction but its own. Another's session is said to have expired, as
   one that never was. If that befalls a transaction, the leaders settle it as a dead client's.
3. *No judgement grows old.* Frames wait between here and the log. But a session's owner never
   changes, and a record is replaced only at the very version that was looked at. A chunk is read by
   a right to its file (`chunk_owners.py`), so a download ends with that right.
4. *Judged again.* If rights change while a call waits, its answer has no key that the user may no
   longer read (`filter_reply`). A write that was let in stays done, and is answered.

A list or a watch is judged by its prefix. The rows are taken from that prefix alone, whatever place
the question names (`StoreMachine.spans`).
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
from shardkv.protocol.change_feed import CHANGE_FEED, decode_feed_request
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    Asked,
    Finish,
    Forget,
    Mutation,
    OpenSession,
    OpenSessionFor,
    Prepare,
)
from shardkv.protocol.files import is_chunk_key
from shardkv.protocol.hinted_handoff import KEEP, KEEP_2, HintedOp, decode_question
from shardkv.protocol.kv import (
    KV,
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
from shardkv.server.chunk_owners import NO_FILE, ChunkOwners
from shardkv.server.group import GroupServer, marked_shards
from shardkv.server.invalid_operations import answer_valid_part, valid_part
from shardkv.server.read_service import ReadService
from shardkv.server.service import INVALID, LEVELS, StoreService
from shardkv.server.session_owners import Session, SessionOwners
from shardkv.types import ABSENT, Answer, Code

T = TypeVar("T")

FRAMES: Final = frozenset({KV, *LEVELS})
"""The methods that carry frames of operations."""
SESSIONS_ASKED_MAX: Final = 256
"""Sessions of one frame whose owners are looked for; the operations of others come again."""
_READS: Final = (HintedOp.GET, HintedOp.PEEK)
_EXPIRED: Final = Answer(Code.SESSION_EXPIRED)
_GONE: Final = Answer(Code.GONE)
"""To a `Prepare` whose session in the home is another's. (`_EXPIRED` would mean the one here.)"""
_NO_CHUNK: Final[ReadResult] = ServedRow(ABSENT, 0)
_UNCONFIRMED: Final[ReadResult] = Refusal(ReadTrouble.UNCONFIRMED)


class RestrictedCaller:
    """A limited user on one connection, with the rights of the moment.

    Args:
        version: Of the protocol that the partner speaks.
        tell: Is told of each single operation that is refused.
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
        """The result of an operation that is not allowed.

        Raises:
            Refused: The partner does not know that result.
        """
        self._tell(error)
        if self._version < 2:
            raise to_rpc_refusal(error, self._version) from None
        return Denied(str(error))


class AuthorizingService:
    """Of one node."""

    def __init__(
        self, service: StoreService, reads: ReadService, owners: SessionOwners, files: ChunkOwners
    ) -> None:
        self._service, self._reads, self._owners, self._files = service, reads, owners, files

    def handler(
        self, asker: RestrictedCaller, method: str, body: bytes, usual: CallHandler
    ) -> CallHandler:
        """What answers a call with keys. Raises NotAllowed, or Refused: it is no such call."""
        if method in FRAMES:
            return partial(self._kv, asker, method)
        if method == READ:
            return partial(self._read, asker)
        _expect_question(asker.reach, method, body)
        return usual

    async def _kv(self, asker: RestrictedCaller, method: str, body: bytes) -> bytes:
        try:
            frame = decode_frame(body, method)
        except BadFrame as error:
            handler = partial(self._kv, asker, method)
            return await answer_valid_part(method, body, str(error), handler)
        said, open_, chunks = self._authorize(asker, frame.operations)
        if chunks:
            said |= await self._chunks(asker, chunks, ABSENT, FailureReason.BUSY)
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
            said |= await self._look(asker, server, open_)
            for at, command in open_.items():
                if isinstance(command, OpenSession):
                    owned = OpenSessionFor(command.shard, asker.reach.name)
                    operations[at] = Proposal(encode(owned), owned)
        return await self._others(method, frame._replace(operations=tuple(operations)), said)

    def _authorize(
        self, asker: RestrictedCaller, operations: Sequence[Operation]
    ) -> tuple[dict[int, Result], dict[int, Asked], dict[int, bytes]]:
        """By their places: the results of those that are refused, the commands of which more has to
        be found out, and the chunks that are read. This is all that most operations cost."""
        said: dict[int, Result] = {}
        chunks: dict[int, bytes] = {}
        open_: dict[int, Asked] = {}
        reads, writes, user = asker.reads, asker.writes, asker.reach.name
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
                authorize_operation(asker.reach, operation)
            except NotAllowed as error:
                said[at] = asker.denied(error)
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
        self, asker: RestrictedCaller, chunks: Mapping[int, bytes], absent: T, later: T
    ) -> dict[int, T | Denied]:
        """The results of those reads of chunks that do not go on, by their places.

        Args:
            absent: The result that there is no such chunk.
            later: The one that has a client ask again.
        """
        said: dict[int, T | Denied] = {}
        for at, file in zip(chunks, await self._files.of(chunks.values()), strict=True):
            if not file:
                said[at] = absent if file == NO_FILE else later
            elif not asker.reach.may_read(file):
                said[at] = asker.denied(denial_message(asker.reach.name, "read this file"))
        return said

    async def _look(
        self, asker: RestrictedCaller, server: GroupServer, commands: Mapping[int, Asked]
    ) -> dict[int, Result]:
        """The results of those that do not go on, by their places."""
        if server.holds:
            await server.holds.wait([command.shard for command in commands.values()])
        said = {at: _elsewhere(server, command.shard) for at, command in commands.items()}
        served = {at: command for at, command in commands.items() if said[at] is None}
        sessions = {session: None for each in served.values() for session, _ in _sessions(each)}
        owners = {session: self._owners.known.get(session) for session in sessions}
        asked = [session for session in sessions if not owners[session]][:SESSIONS_ASKED_MAX]
        found = await asyncio.gather(*map(self._owners.of, asked))
        owners.update(zip(asked, found, strict=True))
        for at, command in served.items():
            said[at] = _foreign(asker.reach.name, command, owners)
        records = {at: put for at, each in served.items() if (put := replaced_record(each))}
        if records:
            try:
                await server.rsm.read()
            except RaftError:
                said |= dict.fromkeys(records, FailureReason.NOT_LEADER)
            for at, put in records.items():
                said[at] = said[at] or _record_refusal(asker, server, put)
        return {at: result for at, result in said.items() if result is not None}

    async def _others(self, method: str, frame: Frame, said: Mapping[int, Result]) -> bytes:
        """Do what is not answered yet; the reply has a result for all of the frame."""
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
            told = iter(reply.epochs)
            for at, operation in enumerate(frame.operations):
                epochs += [0 if at in said else next(told) for _ in range(_marks([operation]))]
        return encode_reply(reply._replace(results=results, epochs=tuple(epochs)))

    async def _read(self, asker: RestrictedCaller, body: bytes) -> bytes:
        try:
            frame = decode_read(body)
        except BadFrame as error:
            return await answer_valid_part(READ, body, str(error), partial(self._read, asker))
        said: dict[int, ReadResult] = {}
        own = asker.reads
        if others := [at for at, (key, _) in enumerate(frame.questions) if not key.startswith(own)]:
            said |= _unreadable(asker, frame)
            keys = {at: frame.questions[at].key for at in others if at not in said}
            chunks = {at: key for at, key in keys.items() if is_chunk_key(key)}
            said |= await self._chunks(asker, chunks, _NO_CHUNK, _UNCONFIRMED)
        if not said:
            return await self._reads.answer(frame)
        rest = tuple([each for at, each in enumerate(frame.questions) if at not in said])
        reply = ReadReply(Status.ANSWERED)
        if rest:
            reply = decode_read_reply(await self._reads.answer(frame._replace(questions=rest)))
        if reply.status is Status.ANSWERED:
            reply = reply._replace(results=_merged(said, reply.results))
        return encode_read_reply(reply)


def filter_reply(asker: RestrictedCaller, method: str, body: bytes, answer: bytes) -> bytes:
    """What may leave of an answer, by rights that have changed since the call was let in.

    Raises:
        NotAllowed, Refused: nothing of it may.
    """
    if (method in FRAMES or method == READ) and (part := valid_part(method, body)):
        return part.full_reply(filter_reply(asker, method, part.body, part.own_reply(answer)))
    if method in FRAMES:
        operations = decode_frame(body, method).operations
        reply = decode_reply(answer, _marks(operations))
        results = [*reply.results]
        for at, operation in enumerate(operations if results else ()):
            if not isinstance(operation, Proposal) and not _may_read(asker, operation.key):
                results[at] = (
                    FailureReason.REPLY_FULL
                )  # it is asked for again at once, and refused then
        return encode_reply(reply._replace(results=tuple(results)))
    if method == READ:
        read = decode_read_reply(answer)
        said = _unreadable(asker, decode_read(body))
        left = [said.get(at, result) for at, result in enumerate(read.results)]
        return encode_read_reply(read._replace(results=tuple(left)))
    if method not in (KEEP, KEEP_2) or decode_question(body, method).act in _READS:
        _expect_question(asker.reach, method, body)
    return answer


def _expect_question(reach: KeyPermissions, method: str, body: bytes) -> None:
    """Raise NotAllowed if a call that is about a prefix, or waits for a key, is not allowed."""
    if method == LIST:
        require_permission(reach, needs.LIST, _decoded(decode_list, body).prefix)
    elif method == CHANGE_FEED:
        question = _decoded(decode_feed_request, body)
        require_permission(reach, needs.READ if question.whole else needs.LIST, question.prefix)
    elif method == QUEUE:
        require_permission(reach, needs.LIST, _decoded(decode_queue, body).prefix)
    elif method in (KEEP, KEEP_2):
        asked = _decoded(partial(decode_question, method=method), body)
        require_permission(reach, needs.READ if asked.act in _READS else needs.KEEP, asked.key)
    else:  # nobody has said where its keys are
        raise denial_message(reach.name, "write every key")


def _may_read(asker: RestrictedCaller, key: bytes) -> bool:
    try:
        authorize_read(asker.reach, key)
    except NotAllowed:
        return False
    return True


def _unreadable(asker: RestrictedCaller, frame: ReadFrame) -> dict[int, Denied]:
    said: dict[int, Denied] = {}
    for at, (key, _) in enumerate(frame.questions):
        if not key.startswith(asker.reads):
            try:
                authorize_read(asker.reach, key)
            except NotAllowed as error:
                said[at] = asker.denied(error)
    return said


def _sessions(command: Asked) -> Iterator[tuple[Session, Answer]]:
    """The sessions that a command names, each with what it is answered if that is another's."""
    if isinstance(command, Forget):
        yield from [((each.home, each.session), _EXPIRED) for each in command.ids]
    elif isinstance(command, Finish):
        yield (command.id.home, command.id.session), _EXPIRED
    elif not isinstance(command, OpenSession | OpenSessionFor):
        if command.session:  # a renewal has none
            yield (command.shard, command.session), _EXPIRED
        if isinstance(command, Prepare):
            yield (command.id.home, command.id.session), _GONE


def _foreign(user: str, command: Asked, owners: Mapping[Session, str | None]) -> Result | None:
    """Why a command does not go on; None: all its sessions are this user's."""
    for session, answer in _sessions(command):
        if owners[session] != user:
            return FailureReason.BUSY if owners[session] is None else answer
    return None


def _elsewhere(server: GroupServer, shard: ShardId) -> Result | None:
    """What the door says if a shard is not served here. That needs nobody who knows its owners."""
    machine = server.machine
    if shard >= machine.nshards:
        return Answer(Code.BAD_COMMAND)
    answer = machine.refusal(shard)
    return None if answer is None else machine.pointing(answer, shard)


def _record_refusal(asker: RestrictedCaller, server: GroupServer, put: Mutation) -> Result | None:
    """Why a record is not replaced; None: it is, if it has the version. After a read barrier."""
    assert put.if_version, "replacing a record requires if_version"
    row = server.machine.get(server.replica.store.reader, put.shard, put.key)
    if isinstance(row, Answer):
        return server.machine.pointing(row, put.shard)
    if row.version < put.if_version:  # another's record may get that version on its way to the log
        return Answer(Code.VERSION_MISMATCH, (row.version,))
    if not may_write_file(asker.reach, row.value or b""):
        return asker.denied(denial_message(asker.reach.name, "write", put.key))
    return None


def _marks(operations: Sequence[Operation]) -> int:
    """How many epochs a reply to these has, if it has any."""
    return len(marked_shards(operations, [ShardId(0)] * len(operations)))


def _merged(said: Mapping[int, T], others: Sequence[T]) -> tuple[T, ...]:
    """What is said at its places, and the others between."""
    rest = iter(others)
    return tuple([said[at] if at in said else next(rest) for at in range(len(said) + len(others))])


def _decoded(decode: Callable[[bytes], T], body: bytes) -> T:
    try:
        return decode(body)
    except BadFrame as error:
        raise Refused(INVALID, str(error)) from None
