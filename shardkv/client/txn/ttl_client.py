"""Keys that end by themselves, as a clerk writes them, renews them and asks about them.

What gives a key a ttl is a transaction, be it of a single write. It travels by the method of the
newest commands, which older nodes do not know, by links and sessions of its own: so a plain write
never waits for a node that has to be upgraded, or for a leader that does not know the time yet.
"""

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from labrpc.errors import Refused, RpcError, Unknown
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client.engine.leader_monitor import LeaderMonitor, LeaderMoved, Target
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.txn.transaction import TransactionPending
from shardkv.client.txn.transaction_link import TransactionLink
from shardkv.client.txn.transactions import Transactions
from shardkv.errors import ONE_SHARD_RULE, NotOneShard
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import BatchWrite, IdempotencyKey, Op, Prolong
from shardkv.protocol.kv import (
    KV_3,
    KV_4,
    TOO_EARLY,
    BadFrame,
    GetTtl,
    GetWithTtl,
    Result,
    RowWithTtl,
    Status,
    TtlResult,
    decode_reply,
)
from shardkv.protocol.locks import (
    QUEUE,
    QueueQuestion,
    QueueStatus,
    decode_standing,
    encode_queue,
)
from shardkv.routing import Routing
from shardkv.transactions import Done
from shardkv.types import Answer, Code, Version

QUEUE_SECONDS: Final = 5.0
"""How long a leader keeps a question whose answer is not yet to come."""
ANSWER_SECONDS: Final = 2.0
"""What an answer may take besides."""
LATE_SECONDS: Final = 15.0
"""How late the answer to a renewal may come."""
QUEUEING_MAX: Final = 256
"""Questions that wait at a time: they share a connection with all else, which has room for so many
calls."""
NO_TTL: Final = TtlResult(Version(0), None, any_ends=False)
"""What is said of a key whose group knows no keys that end; whether it is there is not looked at.
"""


class TtlPending(TransactionPending):
    """Writes of which some give their key a ttl. With a name they are of one shard."""

    __slots__ = ()

    def __init__(
        self,
        future: "asyncio.Future[Any]",
        writes: tuple[BatchWrite, ...],
        once: IdempotencyKey | None,
    ) -> None:
        super().__init__(future, (), writes)
        self.once = once

    def place(self, routing: Routing) -> ShardId:
        home = super().place(routing)
        if self.once is not None and len(self.shares) > 1:
            first = routing(self.writes[0].key)
            for at, write in enumerate(self.writes):
                if (other := routing(write.key)) != first:
                    raise NotOneShard(at, other, first, ONE_SHARD_RULE)
        return home


class GetTtlPending(Pending):
    """The question how long a key still lives."""

    __slots__ = ()

    def wire(self) -> Any:
        assert self.key is not None
        return GetTtl(self.key)


class GetWithTtlPending(Pending):
    """The question for a key's value, and how long it still lives."""

    __slots__ = ()

    def wire(self) -> Any:
        assert self.key is not None
        return GetWithTtl(self.key)


class ProlongPending(Pending):
    """A renewal of keys of one shard. It needs no number: done twice it is done once."""

    __slots__ = ("keys",)

    def __init__(self, future: "asyncio.Future[Any]", keys: Mapping[bytes, Version]) -> None:
        super().__init__(future, next(iter(keys)))
        self.keys = tuple(keys.items())
        self.size += sum([len(key) + 16 for key in keys])

    def wire(self) -> bytes:
        return encode(Prolong(self.shard, self.keys))

    def outcome(self, answer: Answer) -> Sequence[bytes]:
        return [self.keys[at][0] for at in answer.facts]


class SetTtlPending(ProlongPending):
    """A new ttl for keys of one shard; 0: they stay; None: the whole ttl again. Done once: it has a
    number, as a write has."""

    __slots__ = ("ttl_ms",)

    def __init__(
        self, future: "asyncio.Future[Any]", keys: Mapping[bytes, Version], ttl_ms: int | None
    ) -> None:
        super().__init__(future, keys)
        self.op = Op.PUT
        self.ttl_ms = ttl_ms

    def wire(self) -> bytes:
        session = self.session
        assert session is not None, "a write must have a sequence number"
        ttls = (self.ttl_ms,) * len(self.keys)
        return encode(Prolong(self.shard, self.keys, ttls, session.number, self.seq, session.floor))


class TtlLink(TransactionLink):
    """What this client has for one group.

    A renewal is asked for again where an answer is late, as all is. But its first answer counts,
    whenever it comes: to hear "I lead no more" from all others, slowly, may take longer than a lock
    lives.
    """

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._late: set[asyncio.Task[bytes]] = set()

    def _reads(self, batch: Sequence[Pending]) -> bool:
        return any(type(pending) is GetWithTtlPending for pending in batch)

    async def _call(
        self, to: Address, frame: bytes, batch: Sequence[Pending], patience: float
    ) -> bytes:
        renewals = [at for at, each in enumerate(batch) if type(each) is ProlongPending]
        if not renewals:
            return await super()._call(to, frame, batch, patience)
        calling = asyncio.ensure_future(super()._call(to, frame, batch, LATE_SECONDS))
        self._late.add(calling)
        calling.add_done_callback(self._late.discard)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(patience):
                return await asyncio.shield(calling)
        calling.add_done_callback(partial(self._came_late, to, batch, renewals))
        raise Unknown(f"no response from {to} within {patience:.1f} s")

    def _came_late(
        self,
        to: Address,
        batch: Sequence[Pending],
        renewals: Sequence[int],
        calling: "asyncio.Task[bytes]",
    ) -> None:
        if calling.cancelled() or calling.exception() is not None:
            return
        try:
            reply = decode_reply(calling.result(), None)
        except BadFrame:
            return  # it has been asked again
        if reply.status is not Status.ANSWERED or len(reply.results) != len(batch):
            return
        for at in renewals:
            result = reply.results[at]
            if isinstance(result, Answer) and result.code is Code.OK:
                self._answered(self.gid, batch[at], result)
                self._leader = to

    def close(self) -> list["asyncio.Task[None]"]:
        for calling in self._late:
            calling.cancel()
        return super().close()

    def _on_refused(self, to: Address, batch: list[Pending], refusal: Refused) -> None:
        """A node that knows nothing of keys that end says so of all questions in the frame: its
        group has none, since every node has to know them first (`server/feature_levels.py`)."""
        if refusal.code == "UNIMPLEMENTED":
            for pending in batch:
                if isinstance(pending, GetTtlPending):
                    self._answered(self.gid, pending, NO_TTL)
            batch = [pending for pending in batch if not pending.future.done()]
        elif refusal.code == TOO_EARLY:
            # Only writes need the feature level. Reads must not wait because they shared the frame.
            reads = [each for each in batch if isinstance(each, GetTtlPending | GetWithTtlPending)]
            if 0 < len(reads) < len(batch):
                self._send_apart(to, list(reads))
                batch = [each for each in batch if each not in reads]
        super()._on_refused(to, batch, refusal)


class TtlClient(Transactions):
    """Carries out what a clerk has to do with keys that end."""

    _method = KV_3
    _link_kind = TtlLink
    _queueing = 0  # questions that wait
    _monitor: LeaderMonitor | None = None

    def stop(self) -> None:
        super().stop()
        if self._monitor is not None:
            self._ending += self._monitor.close()

    def shard_of(self, key: bytes) -> ShardId:
        """Of a key that was written by this client."""
        assert self._known.routing is not None, "an earlier write must have set the routing"
        return self._known.routing(key)

    async def write(
        self,
        writes: tuple[BatchWrite, ...],
        once: IdempotencyKey | None,
        marks: ReadSession | None,
        timeout: object,
    ) -> Done:
        """Writes of which some give their key a ttl, all or none."""
        pending = TtlPending(self._loop.create_future(), writes, once)
        pending.marks = marks
        return await self.transact(pending, timeout)

    async def get_ttl(self, key: bytes, timeout: object) -> TtlResult:
        """The key's version, 0 if it is absent, and how many milliseconds it still lives."""
        life: TtlResult = await self.run(GetTtlPending(self._loop.create_future(), key), timeout)
        return life

    def submit_get_ttl(self, key: bytes) -> "asyncio.Future[TtlResult]":
        """As `get_ttl`; see `ask`."""
        return self.ask(GetTtlPending(self._loop.create_future(), key), None)

    async def prolong(self, keys: Mapping[bytes, Version], timeout: object) -> Sequence[bytes]:
        """Let keys of one shard live for their whole ttl again, each if it still has this version.
        Returns those that have not."""
        pending = ProlongPending(self._loop.create_future(), keys)
        gone: Sequence[bytes] = await self.run(pending, timeout)
        return gone

    async def set_ttl(
        self, keys: Mapping[bytes, Version], ms: int | None, timeout: object
    ) -> Sequence[bytes]:
        """Let keys of one shard end after so many milliseconds, each if it still has this version.
        Returns those that have not. For `ms` see `SetTtlPending`."""
        pending = SetTtlPending(self._loop.create_future(), keys, ms)
        gone: Sequence[bytes] = await self.run(pending, timeout)
        return gone

    async def standing(self, prefix: bytes, key: bytes, seconds: float) -> QueueStatus:
        """Where a key stands among those with this prefix, all of one shard: as soon as it is the
        first, or after so many seconds. UNKNOWN: nobody says, so they are to be listed."""
        view, routing = self._known.view, self._known.routing
        if view is None or routing is None or self._queueing >= QUEUEING_MAX:
            return QueueStatus.UNKNOWN
        shard = routing(key)
        gid = self._redirects.group(view.config, shard)
        leader = self._leader(gid)
        if self._monitor is None:
            self._monitor = LeaderMonitor(self._transport)
        target = Target(gid, self._known.members(gid), shard, prefix, False)
        until = self._loop.time() + seconds
        self._queueing += 1
        try:
            while leader is not None:
                wait_ms = int(min(max(until - self._loop.time(), 0.0), QUEUE_SECONDS) * 1000)
                body = encode_queue(QueueQuestion(gid, view.config.number, wait_ms, prefix, key))
                timeout = wait_ms / 1000 + ANSWER_SECONDS
                try:
                    reply = await self._monitor.poll(leader, QUEUE, body, timeout, target)
                    return decode_standing(reply)
                except LeaderMoved as moved:
                    leader = moved.leader if self._loop.time() < until else None
                    if leader is not None:
                        self._led_by(gid, leader)
                except (RpcError, BadFrame):
                    break
            return QueueStatus.UNKNOWN
        finally:
            self._queueing -= 1

    def _route(self, pending: Pending) -> None:
        try:
            super()._route(pending)
        except NotOneShard as error:  # nothing was sent
            self._loop.call_soon(self._fail, pending, error)

    def _not_done(self, gid: GroupId, pending: Pending, result: Result) -> None:
        if isinstance(result, TtlResult | RowWithTtl):
            self._finish(pending, result)
        else:
            super()._not_done(gid, pending, result)


class FineTtlClient(TtlClient):
    """The same for what only the newest nodes know: an end that is kept, ttls below a second, and
    a value that is read together with its life."""

    _method = KV_4

    async def get_with_ttl(self, key: bytes, timeout: object) -> RowWithTtl:
        """The key's value and version, and how many milliseconds it still lives."""
        row: RowWithTtl = await self.run(
            GetWithTtlPending(self._loop.create_future(), key), timeout
        )
        return row

    def submit_get_with_ttl(self, key: bytes) -> "asyncio.Future[RowWithTtl]":
        """As `get_with_ttl`; see `ask`."""
        return self.ask(GetWithTtlPending(self._loop.create_future(), key), None)
