"""One operation of a clerk from its call to its answer, and the number under which a write travels.

A session belongs to one shard and is opened there by a logged command. A write keeps its number
(session, sequence) through every repetition, whoever answers it, until its answer is certain: that
is what makes repeating it safe (RIFL, SOSP'15). The shard takes a sequence only while it is less
than a window above the lowest one that the clerk still waits for; more writes in flight than that
take more sessions, and past `SESSIONS_A_SHARD_MAX` of those they wait their turn.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from shardctrler.types import ShardId
from shardkv.client.engine.read_session import ReadSession
from shardkv.errors import ONE_SHARD_RULE, NotOneShard
from shardkv.limits import SESSION_WINDOW
from shardkv.protocol.command_codec import encode, encode_mutation
from shardkv.protocol.commands import Batch, BatchWrite, IdempotencyKey, Op, OpenSession
from shardkv.protocol.kv import OPERATION_OVERHEAD_BYTES, Get
from shardkv.routing import Routing
from shardkv.types import Answer, SessionId, Version

NO_SHARD: Final = ShardId(-1)
"""Before the first configuration is known: only that says how many shards there are."""

TICK_SECONDS: Final = 0.05


class Pending:
    """An operation that has no certain answer yet. It has a future, and no task of its own."""

    __slots__ = (
        "doubtful",
        "future",
        "if_version",
        "in_flight",
        "key",
        "locks_met",
        "marks",
        "no_room_since",
        "once",
        "op",
        "sent",
        "seq",
        "session",
        "shard",
        "size",
        "tick",
        "value",
    )

    def __init__(
        self,
        future: "asyncio.Future[Any]",
        key: bytes | None,
        op: Op | None = None,
        value: bytes = b"",
        if_version: Version | None = None,
        once: IdempotencyKey | None = None,
    ) -> None:
        self.future = future
        self.key = key  # None: a session is opened
        self.op = op  # None: it is no write
        self.value = value
        self.if_version = if_version
        self.once = once
        self.size = OPERATION_OVERHEAD_BYTES + (len(key) if key else 0) + len(value)
        self.shard = NO_SHARD
        # A write keeps these two through every repetition: so it is done once.
        self.session: Session | None = None
        self.seq = 0
        self.marks: ReadSession | None = None  # what is told which state was shown
        self.sent = 0  # frames that carried it
        self.in_flight = False  # whether one of them is on its way
        # Whether one of them may have brought it into a log, and no answer has said what came of it
        self.doubtful = False
        self.no_room_since = 0.0  # when a full disk refused it first; 0: none did
        self.locks_met = 0  # how often a transaction had locked its key
        self.tick = 0  # of `Deadlines`, at which it ends

    @property
    def unknown(self) -> bool:
        """Whether it may have been done, or may yet be."""
        return self.op is not None and (self.doubtful or self.in_flight)

    def place(self, routing: Routing) -> ShardId:
        """The shard of its key, or of its keys; raises NotOneShard if they lie in several."""
        assert self.key is not None, "an operation without a key must already have a shard"
        return routing(self.key)

    def outcome(self, answer: Answer) -> Any:
        """Return the key's new version; for a delete, that of its tombstone if it left one."""
        return Version(answer.facts[-1] if answer.facts else 0)

    def wire(self) -> Get | bytes:
        """What travels. A write goes with the floor that its session has at this moment."""
        if self.op is not None:
            assert self.session is not None and self.key is not None, (
                "a write must have a sequence number"
            )
            session = self.session
            return encode_mutation(
                self.op,
                self.shard,
                session.number,
                self.seq,
                session.floor,
                self.key,
                self.value,
                self.if_version,
                self.once,
            )
        if self.key is not None:
            return tuple.__new__(Get, (self.key,))  # half the cost of the constructor
        return encode(OpenSession(self.shard))


class BatchPending(Pending):
    """Writes that are done together or not at all. `key` and `op` are those of the first one."""

    __slots__ = ("writes",)

    def __init__(
        self,
        future: "asyncio.Future[Any]",
        writes: tuple[BatchWrite, ...],
        once: IdempotencyKey | None = None,
    ) -> None:
        first = writes[0]
        super().__init__(future, first.key, first.op, once=once)
        self.writes = writes
        self.size = sum(
            OPERATION_OVERHEAD_BYTES + len(write.key) + len(write.value) for write in writes
        )

    def place(self, routing: Routing) -> ShardId:
        shard = routing(self.writes[0].key)
        for at, write in enumerate(self.writes):
            if (other := routing(write.key)) != shard:
                raise NotOneShard(at, other, shard, ONE_SHARD_RULE)
        return shard

    def outcome(self, answer: Answer) -> list[Version]:
        return [Version(fact) for fact in answer.facts]

    def wire(self) -> bytes:
        session = self.session
        assert session is not None, "a write must have a sequence number"
        return encode(
            Batch(self.shard, session.number, self.seq, session.floor, self.writes, self.once)
        )


class Deadlines:
    """When operations must end, kept in ticks of 50 ms.

    To add or discard one costs two look-ups. A timer for each would cost more than all else that a
    clerk does with an operation. An operation ends at most a tick late, and never early.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, expired: Callable[[Pending], None]) -> None:
        self._loop = loop
        self._expired = expired
        self._ticks: dict[int, dict[Pending, None]] = {}  # operations in the order of their calls
        self._timer: asyncio.TimerHandle | None = None
        self._timer_tick = 0

    def add(self, pending: Pending, deadline: float) -> None:
        tick = int(deadline / TICK_SECONDS) + 1
        pending.tick = tick
        due = self._ticks.get(tick)
        if due is None:
            due = self._ticks[tick] = {}
            if self._timer is None or tick < self._timer_tick:
                self._arm(tick)
        due[pending] = None

    def discard(self, pending: Pending) -> None:
        due = self._ticks.get(pending.tick)
        if due is not None:
            due.pop(pending, None)
            if not due:  # empty ones would gather: an hour has 72,000
                del self._ticks[pending.tick]

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._ticks.clear()

    def _arm(self, tick: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_tick = tick
        self._timer = self._loop.call_at(tick * TICK_SECONDS, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        due = self._ticks.pop(self._timer_tick, {})
        for pending in list(due):
            self._expired(pending)
        if self._ticks:
            self._arm(min(self._ticks))


class Session:
    """Gives out sequences, and knows which of them have no certain answer yet.

    Attributes:
        floor: The lowest sequence that the clerk still waits for; the next one if it waits for
            none.
        used: When the last sequence was given out, in loop seconds.
    """

    __slots__ = ("_next", "_outstanding", "_window", "floor", "number", "used")

    def __init__(self, number: SessionId, now: float, window: int) -> None:
        self.number = number
        self.used = now
        self.floor = 1
        self._outstanding: dict[int, None] = {}  # ascending: given out in order
        self._next = 1
        self._window = window

    @property
    def idle(self) -> bool:
        """Whether the clerk waits for none of its sequences."""
        return not self._outstanding

    def take(self, now: float) -> int | None:
        """A sequence for one more write. None if the shard would refuse it, as too
        far above the floor."""
        seq = self._next
        if seq >= self.floor + self._window:
            return None
        self._next = seq + 1
        self._outstanding[seq] = None
        self.used = now
        return seq

    def release(self, seq: int) -> None:
        """The write is answered, or given up: the shard may forget its answer."""
        self._outstanding.pop(seq, None)
        if seq == self.floor:
            self.floor = next(iter(self._outstanding), self._next)


SESSIONS_A_SHARD_MAX: Final = 16
"""Sessions that one clerk keeps in one shard: 1,024 writes in flight there."""
IDLE_SECONDS_MAX: Final = 600.0
"""A session unused for so long may have been forgotten by its shard, so another one is opened.
A shard waits three times as long, unless it has few sessions left: then a write may meet one that
expired, and goes under another number (`Operations._session_expired`)."""
LOAN_SECONDS_MAX: Final = 30.0
"""A session that a thread has not returned after this long counts as lost to an interrupt."""


class ShardSessions:
    """This clerk's sessions in one shard, and the writes that wait for a number.

    One session may be lent to threads that make blocking calls, so that they need no sessions of
    their own. Invariant: a session is in `_sessions`, where only the event loop uses it, or in
    `_spare`, or held by the one thread that popped it from there. A spare session is idle.
    """

    __slots__ = (
        "_ended",
        "_lent",
        "_sessions",
        "_spare",
        "_window",
        "opening",
        "trouble",
        "waiting",
    )

    def __init__(self, window: int = SESSION_WINDOW) -> None:
        self._sessions: list[Session] = []
        self._spare: list[Session] = []
        self._lent: Session | None = None  # spare, or held by a thread
        self._window = window
        self.waiting: deque[Pending] = deque()
        self._ended = 0  # writes that ended while they waited, since those were last taken out
        self.opening: Pending | None = None  # an OpenSession of ours that is on its way
        self.trouble = ""  # why the shard opens none, for the error of a write that waits in vain

    def number(self, write: Pending, now: float) -> bool:
        """Give the write its session and sequence, for good; False if none has room."""
        for session in self._sessions:
            if now - session.used > IDLE_SECONDS_MAX and session.idle:
                self._sessions.remove(session)
                return self.number(write, now)
            seq = session.take(now)
            if seq is not None:
                write.session, write.seq = session, seq
                return True
        if (spare := self._pop_spare()) is None:
            return False
        self.take_back(spare)
        return self.number(write, now)

    def lend(self, now: float) -> None:
        """Make an idle session available to `borrow`, unless one is lent already."""
        if self._spare or self.waiting:
            return
        if self._lent is not None and now - self._lent.used < LOAN_SECONDS_MAX:
            return
        for session in self._sessions:
            if session.idle:
                self._sessions.remove(session)
                self._lent = session
                self._spare.append(session)
                return

    def borrow(self, write: Pending, now: float) -> bool:
        """Number a write in the spare session, which the caller then holds. For any thread.

        Writes that wait in the engine come first: they may need this session if the shard is full.
        """
        if self.waiting or (session := self._pop_spare()) is None:
            return False
        if now - session.used > IDLE_SECONDS_MAX:
            return False  # the shard may have forgotten it
        seq = session.take(now)
        assert seq is not None, "a spare session is idle"
        write.session, write.seq = session, seq
        return True

    def give_back(self, session: Session, seq: int) -> None:
        """Return a borrowed session whose write was answered or given up. For any thread."""
        session.release(seq)
        self._spare.append(session)

    def take_back(self, session: Session) -> None:
        """End the loan of a session that the caller holds: the event loop uses it from now on."""
        if session is self._lent:
            self._lent = None
        self._sessions.append(session)

    def _pop_spare(self) -> Session | None:
        try:
            return self._spare.pop()
        except IndexError:
            return None

    @property
    def wants_another(self) -> bool:
        """Whether to open one more session for the writes that wait."""
        return bool(
            self.waiting and self.opening is None and len(self._sessions) < SESSIONS_A_SHARD_MAX
        )

    def given_up(self) -> None:
        """A write that waited for a number has ended: a session that none waits for is not asked
        for any more. Each time that it is asked for costs the shard's group an entry and a row;
        clerks that go on with it when their callers have long gone keep a group down that had too
        much to do for a moment."""
        self._ended += 1
        if self._ended > len(self.waiting) // 2:  # so each is looked at a few times at most
            self.waiting = deque(write for write in self.waiting if not write.future.done())
            self._ended = 0
        self.stop_opening()

    def stop_opening(self) -> None:
        """Stop asking for another session if no write waits for it."""
        if not self.waiting and self.opening is not None:
            self.opening.future.cancel()
            self.opening = None

    def opened(self, number: SessionId, now: float) -> None:
        self.trouble = ""
        self._sessions.append(Session(number, now, self._window))

    def forget(self, session: Session) -> None:
        """The shard does not know the session any more."""
        if session in self._sessions:
            self._sessions.remove(session)

    def forget_number(self, number: SessionId) -> None:
        """The same, of the session with this number."""
        self._sessions = [session for session in self._sessions if session.number != number]
