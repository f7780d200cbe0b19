"""Pending operations, their deadlines, and the sessions that deduplicate writes.

A session belongs to one shard and is opened there by a logged command. A write keeps its
deduplication ID (session and sequence number) across all retries, to any node, until its outcome is
certain. This is what makes retries safe (RIFL, SOSP'15).

The shard accepts a sequence number only within a window above the session's *floor*, the lowest
number that the client still waits for. More concurrent writes need more sessions, and beyond
`SESSIONS_PER_SHARD_MAX` sessions they are queued.

A shard does not care which RPC method carries a session's commands, so a client's engines share
their sessions (`ShardSessions`).
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final

from labrpc.calls import CONTROL, NORMAL
from shardctrler.types import ShardId
from shardkv.client.engine.read_session import ReadSession
from shardkv.common.limits import SESSION_WINDOW
from shardkv.common.routing import Routing
from shardkv.common.types import Answer, KeyVersion, SessionId
from shardkv.protocol.command_codec import (
    StepResult,
    decode_step,
    encode,
    encode_mutation,
    is_deferred_step,
)
from shardkv.protocol.commands import (
    Batch,
    BatchWrite,
    Commit,
    DeleteRange,
    Finish,
    ForgetOutcomes,
    IdempotencyKey,
    IndexStep,
    Op,
    OpenSession,
    Reserve,
    ResolveOutcome,
)
from shardkv.protocol.kv import OPERATION_OVERHEAD_BYTES, Get

NO_SHARD: Final = ShardId(-1)
"""The shard of an operation until the first configuration provides the number of shards."""

TICK_SECONDS: Final = 0.05


class Pending:
    """An operation whose outcome is not certain yet. It has a future, but no task of its own."""

    __slots__ = (
        "attempt_timeout",
        "deadline",
        "disk_full_since",
        "expects_more",
        "future",
        "idempotency_key",
        "if_version",
        "in_flight",
        "key",
        "lock_conflicts",
        "low_level",
        "maybe_sent",
        "op",
        "priority",
        "read_session",
        "send_count",
        "seq",
        "session",
        "shard",
        "size",
        "tick",
        "timeout",
        "value",
    )

    def __init__(
        self,
        future: "asyncio.Future[Any]",
        key: bytes | None,
        op: Op | None = None,
        value: bytes = b"",
        if_version: KeyVersion | None = None,
        idempotency_key: IdempotencyKey | None = None,
    ) -> None:
        self.future = future
        self.key = key  # None for an operation that opens a session.
        self.op = op  # None if this is not a write.
        self.value = value
        self.if_version = if_version
        self.idempotency_key = idempotency_key
        self.size = OPERATION_OVERHEAD_BYTES + (len(key) if key else 0) + len(value)
        self.shard = NO_SHARD
        # A write keeps these two across all retries, so it is applied at most once.
        self.session: Session | None = None
        self.seq = 0
        self.read_session: ReadSession | None = None  # The read session to update with the result.
        # Whether it came from one of many sockets, so that others are likely to follow at once.
        self.expects_more = False
        self.send_count = 0  # Number of frames that have carried it.
        self.in_flight = False  # Whether one of those frames is in flight.
        # Whether an attempt may have reached a log without the client learning its outcome.
        self.maybe_sent = False
        self.attempt_timeout = 0.0  # The least timeout of its next frame. Grows on a slow link.
        self.disk_full_since = 0.0  # When a full disk first rejected it, or 0.
        self.lock_conflicts = 0  # How often it found its key locked by a transaction.
        self.low_level = 0  # The group's feature level, if it was too low for the last attempt.
        self.tick = 0  # The `Deadlines` tick at which it times out.
        self.deadline = inf  # When its caller gives up, in loop time.
        self.timeout = inf  # The seconds that it had when the deadline was set.
        self.priority = NORMAL

    @property
    def maybe_applied(self) -> bool:
        """Whether this is a write that may have been applied, or may still be."""
        return self.op is not None and (self.maybe_sent or self.in_flight)

    @property
    def name(self) -> str:
        """What the operation is called in traces."""
        return "get" if self.op is None else self.op.name.lower()

    def locate_shard(self, routing: Routing) -> ShardId:
        """Return the shard of the operation's key."""
        assert self.key is not None, "an operation without a key must already have a shard"
        return routing(self.key)

    def epoch_shards(self) -> Sequence[ShardId]:
        """Return the shards whose epochs a reply carries for this operation."""
        return (self.shard,)

    def parse_result(self, answer: Answer) -> Any:
        """Return the key's new version or, for a delete, that of its tombstone if it left one."""
        return KeyVersion(answer.details[-1] if answer.details else 0)

    def numbers(self) -> tuple[ShardId, SessionId, int, int]:
        """Return the shard, session, sequence number and current floor that a write carries."""
        session = self.session
        assert session is not None, "a write must have a sequence number"
        return self.shard, session.number, self.seq, session.floor

    def to_wire(self) -> Get | bytes:
        """Return the wire form of the operation."""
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
                self.idempotency_key,
            )
        if self.key is not None:
            return tuple.__new__(Get, (self.key,))  # Half the cost of the constructor.
        return encode(OpenSession(self.shard))


class BatchPending(Pending):
    """An atomic batch of writes in one shard. `key` and `op` are those of the first write."""

    __slots__ = ("writes",)

    def __init__(
        self,
        future: "asyncio.Future[Any]",
        writes: tuple[BatchWrite, ...],
        idempotency_key: IdempotencyKey | None = None,
    ) -> None:
        first = writes[0]
        super().__init__(future, first.key, first.op, idempotency_key=idempotency_key)
        self.writes = writes
        self.size = sum(
            OPERATION_OVERHEAD_BYTES + len(write.key) + len(write.value) for write in writes
        )

    def parse_result(self, answer: Answer) -> list[KeyVersion]:
        return [KeyVersion(detail) for detail in answer.details]

    def to_wire(self) -> bytes:
        return encode(Batch(*self.numbers(), self.writes, self.idempotency_key))


class StepPending(Pending):
    """One `DeleteRange` command. Its future resolves to a `StepResult` and whether it defers."""

    __slots__ = ("fields",)

    def __init__(
        self,
        future: "asyncio.Future[Any]",
        shard: ShardId,
        prefix: bytes,
        start: bytes,
        end: bytes | None,
        keys_max: int,
    ) -> None:
        super().__init__(future, prefix, Op.DELETE)
        self.shard = shard
        self.fields = prefix, start, end, keys_max
        self.size += len(start) + len(end or b"")

    def parse_result(self, answer: Answer) -> tuple[StepResult, bool]:
        return decode_step(answer.details), is_deferred_step(answer.details)

    def to_wire(self) -> bytes:
        return encode(DeleteRange(*self.numbers(), *self.fields, True))


type Unnumbered = Commit | Finish | ResolveOutcome | ForgetOutcomes | Reserve | IndexStep


class ControlPending(Pending):
    """A command that already has an ID or needs none, and is retried with identical bytes.

    Its result is the group's `Answer`, even if that is a rejection.
    """

    __slots__ = ("body", "command")

    def __init__(self, future: "asyncio.Future[Any]", command: Unnumbered) -> None:
        super().__init__(future, b"")
        self.priority = CONTROL
        self.command = command
        self.body = encode(command)
        self.shard = command.shard
        self.size += len(self.body)

    @property
    def maybe_applied(self) -> bool:
        return self.maybe_sent or self.in_flight

    def epoch_shards(self) -> Sequence[ShardId]:
        if isinstance(self.command, Commit):
            return [part.shard for part in self.command.parts]
        return (self.shard,)

    def parse_result(self, answer: Answer) -> Answer:
        return answer

    def to_wire(self) -> bytes:
        return self.body


class Deadlines:
    """Operation deadlines, bucketed into ticks of 50 ms.

    Adding or discarding one costs two dict lookups. A timer per operation would cost more than all
    the other work that the client does for it. An operation times out at most one tick late, and
    never early.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, expired: Callable[[Pending], None]) -> None:
        self._loop = loop
        self._on_expired = expired
        self._ticks: dict[int, dict[Pending, None]] = {}  # Each bucket is in call order.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_tick = 0

    def add(self, pending: Pending, deadline: float) -> None:
        pending.deadline = deadline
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
            if not due:  # Empty buckets would accumulate: an hour has 72,000 ticks.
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
            self._on_expired(pending)
        if self._ticks:
            self._arm(min(self._ticks))


class Session:
    """Allocates sequence numbers, and tracks those whose outcome is not certain yet.

    Attributes:
        floor: The lowest sequence number that the client still waits for, or the next number if
            there is none.
        last_used: When the last number was allocated, in loop time.
        engine: The engine for which the session was opened or reclaimed.
    """

    __slots__ = ("_next", "_outstanding", "_window", "engine", "floor", "last_used", "number")

    def __init__(self, number: SessionId, now: float, window: int, first_seq: int = 1) -> None:
        self.number = number
        self.last_used = now
        self.floor = first_seq
        self.engine: object = None
        # Ascending, because numbers are allocated in order.
        self._outstanding: dict[int, None] = {}
        self._next = first_seq
        self._window = window

    @property
    def is_idle(self) -> bool:
        """Whether no sequence number is outstanding."""
        return not self._outstanding

    def allocate_seq(self, now: float) -> int | None:
        """Allocate a sequence number, or return None if it would be outside the shard's window."""
        seq = self._next
        if seq >= self.floor + self._window:
            return None
        self._next = seq + 1
        self._outstanding[seq] = None
        self.last_used = now
        return seq

    def release(self, seq: int) -> None:
        """Acknowledge a completed or abandoned write, so that the shard may discard its result."""
        self._outstanding.pop(seq, None)
        if seq == self.floor:
            self.floor = next(iter(self._outstanding), self._next)


SESSIONS_PER_SHARD_MAX: Final = 16
"""Maximum number of sessions per engine and shard, which allows 1,024 writes in flight."""
IDLE_SECONDS_MAX: Final = 600.0
"""A session that has been idle for this long is replaced, because the shard may have dropped it.

A shard waits three times as long unless it is short of sessions. In that case a write may find its
session expired, and is resent with a new ID (`Operations._on_session_expired`).
"""
LOAN_SECONDS_MAX: Final = 30.0
"""A session that a thread has not returned after this long counts as lost to an interrupt."""


class ShardSessions[E]:
    """A client's sessions in one shard, and the writes that wait for a sequence number.

    All engines use the first session, so most clients need no other. Each further session serves
    one engine, and each engine has its own queue and limit. A write that is stuck, for example
    behind a lock, can therefore fill the first session's window, but another engine still gets
    numbers, unless the shard is at its session limit. Two-phase commit needs them to make progress.

    One session may be lent to threads that make blocking calls, so that they need no sessions of
    their own. Invariant: a session is in `_sessions`, where only the event loop uses it, or in
    `_spare`, or held by the one thread that popped it from there. A spare session is idle.

    Attributes:
        opener: The engine that sends the requests for new sessions.
        owes_loan: Whether another engine took the spare session, and must lend it again when done.
        waiting: The waiting writes of each engine that has any.
    """

    __slots__ = (
        "_finished_waiters",
        "_lent",
        "_sessions",
        "_spare",
        "_window",
        "failure",
        "opener",
        "opening",
        "owes_loan",
        "waiting",
    )

    def __init__(self, opener: E, window: int = SESSION_WINDOW) -> None:
        self.opener = opener
        self.owes_loan = False
        self._sessions: list[Session] = []
        self._spare: list[Session] = []
        self._lent: Session | None = None  # Either spare or held by a thread.
        self._window = window
        self.waiting: dict[E, deque[Pending]] = {}
        self._finished_waiters = 0  # Waiting writes that have finished since the last purge.
        self.opening: Pending | None = None  # The OpenSession request in flight, if any.
        self.failure = ""  # Why the shard cannot open a session, for timeout errors.

    def assign_seq(self, write: Pending, now: float, engine: E) -> bool:
        """Assign a session and sequence number to a write. Return False if all are full."""
        for session in self._sessions:
            if now - session.last_used > IDLE_SECONDS_MAX and session.is_idle:
                self._sessions.remove(session)
                return self.assign_seq(write, now, engine)
            if session.engine is engine or session is self._sessions[0]:
                seq = session.allocate_seq(now)
                if seq is not None:
                    write.session, write.seq = session, seq
                    return True
        if self._count_sessions(engine) >= SESSIONS_PER_SHARD_MAX:
            return False  # Otherwise, a blocked engine would take each new spare session.
        if (spare := self._pop_spare()) is None:
            return False
        self.reclaim(spare, engine)
        self.owes_loan = engine is not self.opener
        return self.assign_seq(write, now, engine)

    def lend(self, now: float) -> None:
        """Make an idle session available to `borrow`, unless one is lent already."""
        if self._spare or self.waiting:
            return
        if self._lent is not None and now - self._lent.last_used < LOAN_SECONDS_MAX:
            return
        for session in self._sessions:
            if session.is_idle:
                self._sessions.remove(session)
                self._lent, self.owes_loan = session, False
                self._spare.append(session)
                return

    def borrow(self, write: Pending, now: float) -> bool:
        """Number a write in the spare session, which the caller then holds. Thread-safe.

        Writes that wait in the engine have priority, because they may need this session if the
        shard is at its session limit.
        """
        if self.waiting or (session := self._pop_spare()) is None:
            return False
        if now - session.last_used > IDLE_SECONDS_MAX:
            return False  # The shard may have dropped it.
        seq = session.allocate_seq(now)
        assert seq is not None, "a spare session is idle"
        write.session, write.seq = session, seq
        return True

    def give_back(self, session: Session, seq: int) -> None:
        """Return a borrowed session whose write was completed or abandoned. Thread-safe."""
        session.release(seq)
        self._spare.append(session)

    def reclaim(self, session: Session, engine: E) -> None:
        """End the loan of a session that the caller holds, and return it to the event loop."""
        if session is self._lent:
            self._lent = None
        session.engine = engine
        self._sessions.append(session)

    def _pop_spare(self) -> Session | None:
        try:
            return self._spare.pop()
        except IndexError:
            return None

    @property
    def needs_session(self) -> bool:
        """Whether to open another session for the waiting writes."""
        return self.opening is None and self._engine_in_need() is not None

    def _engine_in_need(self) -> E | None:
        """Return an engine that has waiting writes and may have another session."""
        for engine, writes in self.waiting.items():
            if writes[0].priority == CONTROL and self.may_open_for_control(engine):
                return engine
        for engine in self.waiting:
            if self._count_sessions(engine) < SESSIONS_PER_SHARD_MAX:
                return engine
        return None

    def may_open_for_control(self, engine: E) -> bool:
        """Return whether a control write may have another session, beyond the usual limit."""
        return self._count_sessions(engine) < 2 * SESSIONS_PER_SHARD_MAX

    def _count_sessions(self, engine: E) -> int:
        return len([session for session in self._sessions if session.engine is engine])

    def on_waiter_finished(self) -> None:
        """Handle the end of a write that was waiting for a sequence number.

        The client stops requesting a session that no write waits for. Each request costs the group
        a log entry and a row, so retrying after the callers have left would keep a briefly
        overloaded group from recovering.
        """
        self._finished_waiters += 1
        # Purging only when half have finished keeps the amortized cost constant.
        if self._finished_waiters > sum(map(len, self.waiting.values())) // 2:
            self.waiting = {
                engine: alive
                for engine, writes in self.waiting.items()
                if (alive := deque([write for write in writes if not write.future.done()]))
            }
            self._finished_waiters = 0
        self.cancel_unneeded_open()

    def cancel_unneeded_open(self, _: object = None) -> None:
        """Cancel the request for another session if no write waits for it."""
        if not self.waiting and self.opening is not None:
            self.opening.future.cancel()
            self.opening = None

    def add_session(self, number: SessionId, now: float, first_seq: int = 1) -> None:
        self.failure = ""
        session = Session(number, now, self._window, first_seq)
        session.engine = self._engine_in_need() or self.opener
        self._sessions.append(session)

    def remove_session(self, session: Session) -> None:
        """Remove a session that the shard has dropped."""
        if session in self._sessions:
            self._sessions.remove(session)

    def remove_session_id(self, number: SessionId) -> None:
        """Remove the session with this ID, which the shard has dropped."""
        self._sessions = [session for session in self._sessions if session.number != number]
