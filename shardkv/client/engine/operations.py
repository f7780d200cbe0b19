"""The operations of a clerk: it finds the group of each key and asks until it knows.

Each operation ends in one of three ways, within its deadline and a tick: with its answer; with an
error that is *definite* (it was not done); or, for a write that left and whose answer never came,
with `OutcomeUnknown`. A write keeps its session and sequence through every repetition, so it is
done at most once however often it travels; one given up counts as acknowledged, and may still be
done by a frame that is on its way.

Operations in flight at the same time have no order among them. The next one of a caller that
awaits each answer comes after it.

The path of one operation: `put()` makes a future and a `Pending` -> its shard's session numbers
it (opened by the first write) -> its group's link frames it with all that wait -> the result
resolves the future. There is no task an operation; a frame has one.

What an answer says of a write decides whether it may go under another number. An answer that names
the group, the node or the load as the reason touched neither rows nor session. After `UNKNOWN`, or
silence, the write may have been done: only the same number may be sent again. `SESSION_EXPIRED`
means *not done* to a write that was sent once, and *unknown* to one that was sent before.

An operation whose shard its group does not serve goes on to the group that is named instead
(`redirects.py`), or waits here, per shard: for a newer configuration if the group knows one, else
with full jitter.

An operation may also meet a key that a transaction has locked, for some milliseconds as a rule. The
group says so and has done nothing. Each such operation is asked again by itself: at once, and then
after pauses that double. So it holds up no others of its shard, and a lock that is gone soon costs
next to nothing.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Final, TypeVar

from labrpc.errors import Unknown, Unreachable
from labrpc.transport import Address, Transport
from raft.mypyc_attributes import mypyc_attr
from raft.types import GroupId
from shardctrler.types import CONTROLLER, NO_GROUP, ShardConfig, ShardId, View
from shardkv.access.rules import parse_denial
from shardkv.client.engine.arguments import invalid_timeout_error, seconds_of
from shardkv.client.engine.cluster_view import ClusterView, Controller, Subscriber, members_of
from shardkv.client.engine.group_calls import Network
from shardkv.client.engine.leader_link import Attempt, LeaderLink
from shardkv.client.engine.link import Router
from shardkv.client.engine.operation import NO_SHARD, Deadlines, Pending, ShardSessions
from shardkv.client.engine.redirects import Redirects, RetryAction
from shardkv.client.engine.replica_link import ReadPending, ReplicaLink, ReplicaLinks
from shardkv.client.engine.shared_state import SharedState, Tracer
from shardkv.errors import (
    Closed,
    DiskFull,
    Forked,
    InvalidArgument,
    NotAllowed,
    NotOneShard,
    OutcomeUnknown,
    SequenceReused,
    ShardKVError,
    Unavailable,
    error_of,
    unavailable,
)
from shardkv.protocol.kv import Denied, FailureReason, Result
from shardkv.routing import Routing
from shardkv.types import LOCKED, Answer, Code, Row, SessionId
from shardkv.util import forks
from shardkv.util.backoff import Backoff

log = logging.getLogger("shardkv.operations")
_OK: Final = Code.OK  # to look it up in the enum takes 60 ns, and every answer is asked

TIMEOUT_SECONDS: Final = 10.0
"""An operation's deadline where its caller names none."""
TIMEOUT_SECONDS_MAX: Final = 3600.0
PARKED_MIN: Final = 64
"""While no more than this wait for a shard, those that have ended are left among them."""
LOCKED_SECONDS_MIN: Final = 0.001
LOCKED_SECONDS_MAX: Final = 0.05
"""Bounds of the pauses between two looks at a key that a transaction has locked."""

Kind = TypeVar("Kind", bound="Operations")


class _Parked:
    """Operations of one shard that its group would not take, until the shard is tried again."""

    __slots__ = ("backoff", "operations", "timer")

    def __init__(self, rng: Random) -> None:
        self.backoff = Backoff(rng)
        self.operations: deque[Pending] = deque()
        self.timer: asyncio.TimerHandle | None = None


@mypyc_attr(allow_interpreted_subclasses=True)
class Operations:
    """Carries out what a `Clerk` is asked, on the running loop.

    Args:
        transport: Carries the frames; stays its owner's to close.
        controller: Where configurations come from.
        rng: Chance for jitter.
        routing: Key to shard; None: the store's own, for as many shards as the configuration has.
        timeout: Seconds that an operation may take where its caller names none.
        cluster: The cluster's id; it goes into the tokens of sessions.
        nodes: Who may be asked for the configuration that it knows, when the controller does not
            answer and a stale read waits; and how it is, when no answer comes. None: nobody.
        tracer: Records a span for each operation; None: nothing is traced.
        shared: The state of the client that this engine joins (see `sibling_engine`). It replaces
            `controller`, `routing`, `nodes` and `tracer`.

    Attributes:
        shared: What all engines of this client share.
        network: How lists, watches and snapshots ask groups, and what is known of these.
    """

    def __init__(
        self,
        transport: Transport,
        controller: Controller,
        *,
        rng: Random,
        routing: Routing | None = None,
        timeout: float = TIMEOUT_SECONDS,
        cluster: bytes = b"",
        nodes: Callable[[], Sequence[Address]] | None = None,
        tracer: Tracer | None = None,
        shared: SharedState | None = None,
    ) -> None:
        self._transport = transport
        self._cluster = cluster
        self._rng = rng
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._forks = forks.count()
        self._deadlines = Deadlines(self._loop, self._expired)
        self._pending: dict[Pending, None] = {}
        self._owns_view = shared is None
        if shared is None:
            shared = SharedState(ClusterView(transport, controller, nodes, rng, routing), tracer)
        self.shared = shared
        self._known = shared.view
        self._budget = shared.budget
        self._tracer = shared.tracer
        self._contexts = shared.contexts
        self._known.subscribe(Subscriber(self._pending, self._view_changed, self._deny_all))
        self._router = Router(
            self._answered, self._fail, self._refused, self._rerouted, self._denied, self._in_vain
        )
        self._links: dict[GroupId, LeaderLink] = {}
        self._reads = ReplicaLinks(self._new_read_link, self._members)
        self.network = Network(
            transport,
            rng,
            self._current,
            members_of,
            self._leader,
            self._known.outage_of_any,
            self._led_by,
        )
        self._sessions: dict[ShardId, ShardSessions] = {}
        self._parked: dict[ShardId, _Parked] = {}
        self._redirects = Redirects()
        self._closed = False
        self._ending: list[asyncio.Task[None]] = []  # what still runs after `stop`

    def sibling_engine(self, kind: type[Kind]) -> Kind:
        """Create another engine of this client. It shares the `SharedState`, and has its own links
        and sessions, so that neither engine holds up the other. Close it before this one."""
        return kind(
            self._transport,
            self._known.controller,
            rng=self._rng,
            timeout=self._timeout,
            cluster=self._cluster,
            shared=self.shared,
        )

    def stop(self) -> None:
        """Take nothing more. What is pending ends as if its time were over."""
        if self._closed:
            return
        self._closed = True
        for pending in list(self._pending):
            self._give_up(pending, "the client was closed")
        self._deadlines.close()
        for link in self._links.values():
            self._ending += link.close()
        self._ending += self._reads.close()
        if self._owns_view:
            self._ending += self._known.close()
        for parked in self._parked.values():
            if parked.timer is not None:
                parked.timer.cancel()

    async def close(self) -> None:
        """Stop, and return when nothing runs here any more."""
        self.stop()
        await asyncio.gather(*self._ending, return_exceptions=True)

    @property
    def config(self) -> ShardConfig | None:
        """The configuration that this clerk routes by; None before its first operation."""
        return self._known.config

    def expect_open(self) -> None:
        """Raises Closed, or InvalidArgument on another loop."""
        if self._closed:
            raise self._over()
        if asyncio.get_running_loop() is not self._loop:
            raise self._of_another_loop()

    def seconds(self, timeout: object) -> float:
        """How long a call may take whose caller gave this timeout; it may be asked by any thread.

        Raises:
            InvalidArgument: It is no number.
        """
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        return min(seconds, TIMEOUT_SECONDS_MAX)

    # The life of an operation

    async def run(self, pending: Pending, timeout: object) -> Any:
        """Have it done; returns, or raises, what came of it."""
        if self._tracer is not None and pending not in self._contexts:
            with self._tracer.span(pending, self._contexts):
                return await self.run(pending, timeout)
        future = self.ask(pending, timeout)
        try:
            return await future
        except asyncio.CancelledError:
            self._forget(pending)  # given up by its caller: counts as acknowledged
            raise

    def ask(self, pending: Pending, timeout: object) -> "asyncio.Future[Any]":
        """Have it done, for callers that have many questions at once and no task for each. Returns
        its future, which must not be cancelled; raises what keeps it from being sent."""
        if self._closed:
            raise self._over()
        if asyncio.get_running_loop() is not self._loop:
            raise self._of_another_loop()
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        if not seconds > 0:
            raise invalid_timeout_error(seconds)
        if seconds > TIMEOUT_SECONDS_MAX:
            seconds = TIMEOUT_SECONDS_MAX
        if not self._budget.has_room(pending.size):
            raise self._budget.overloaded()
        self._track(pending)
        self._deadlines.add(pending, self._loop.time() + seconds)
        self._route(pending)
        return pending.future

    def _track(self, pending: Pending) -> None:
        """Count the operation as in flight."""
        self._pending[pending] = None
        self._budget.operations += 1
        self._budget.size += pending.size

    def _untrack(self, pending: Pending) -> None:
        del self._pending[pending]
        self._budget.operations -= 1
        self._budget.size -= pending.size

    def _route(self, pending: Pending) -> None:
        """Hand the operation to the link of the group that should serve it, or park it."""
        known = self._known
        view = known.view
        if view is None:
            self._park(pending, at_once=False)
            known.refresh()
            if isinstance(pending, ReadPending) and pending.reading.is_stale:
                known.look_around()
            return
        if pending.shard == NO_SHARD:
            assert known.routing is not None and pending.key is not None, (
                "the routing is set with the first configuration"
            )
            try:
                pending.shard = pending.place(known.routing)
            except NotOneShard as error:
                self._fail(pending, error)
                return
        if pending.op is not None and pending.session is None and not self._number(pending):
            return
        gid = self._redirects.group(view.config, pending.shard)
        if gid == NO_GROUP:
            self._park(pending)
        elif isinstance(pending, ReadPending):
            self._reads.put(gid, pending)
        else:
            (self._links.get(gid) or self._new_link(gid)).put(pending)

    def _number(self, write: Pending) -> bool:
        """Give a write its number; False: it waits for a session, which is being opened."""
        sessions = self._sessions.get(write.shard)
        if sessions is None:
            sessions = self._sessions[write.shard] = ShardSessions()
        if not sessions.waiting and sessions.number(write, self._loop.time()):
            return True
        sessions.waiting.append(write)
        self._open_session(write.shard, sessions)
        return False

    def _open_session(self, shard: ShardId, sessions: ShardSessions) -> None:
        if not sessions.wants_another:
            return
        opening = sessions.opening = Pending(self._loop.create_future(), None)
        opening.shard = shard
        sessions.trouble = ""
        self._route(opening)

    def _sessions_changed(self, shard: ShardId, sessions: ShardSessions) -> None:
        """A session was opened, or a number came free: send writes that waited for it."""
        now = self._loop.time()
        while sessions.waiting:
            write = sessions.waiting[0]
            if not write.future.done():  # else given up while it waited
                if not sessions.number(write, now):
                    self._open_session(shard, sessions)
                    return
                self._route(write)
            sessions.waiting.popleft()

    def _finish(self, pending: Pending, value: Any) -> None:
        future = pending.future
        if not future.done():
            future.set_result(value)
            self._forget(pending)

    def _fail(self, pending: Pending, error: ShardKVError) -> None:
        if not pending.future.done():
            pending.future.set_exception(error)
            self._forget(pending)

    def _forget(self, pending: Pending) -> None:
        """The operation has ended. Its sequence counts as acknowledged from here on."""
        if pending not in self._pending:
            return
        self._untrack(pending)
        self._deadlines.discard(pending)
        session = pending.session
        if session is not None:
            session.release(pending.seq)
            sessions = self._sessions[pending.shard]
            if sessions.waiting and not self._closed:
                self._sessions_changed(pending.shard, sessions)
        elif pending.op is not None and pending.shard in self._sessions:
            self._sessions[pending.shard].given_up()

    def _expired(self, pending: Pending) -> None:
        self._give_up(pending, "request timed out")

    def _give_up(self, pending: Pending, why: str) -> None:
        trouble = self._trouble(pending)
        message = f"{why} ({trouble})" if trouble else why
        outage = self._outage(pending)
        if isinstance(pending, ReadPending) and pending.trouble is not None:
            self._fail(pending, pending.trouble)
        elif pending.unknown:
            text = f"the write may have been applied: {outage}" if outage else ""
            self._fail(
                pending, OutcomeUnknown(text or f"{message}: the write may have been applied")
            )
        elif outage:
            self._fail(pending, unavailable(outage))
        else:
            self._fail(pending, Unavailable(f"{message}: nothing was done"))

    def _outage(self, pending: Pending) -> str:
        """Which nodes the operation's group lacks, and what to do; "" if that is not so, or not
        known."""
        config = self.config
        if config is None or pending.shard == NO_SHARD:
            return self._known.outage(CONTROLLER)
        return self._known.outage(self._redirects.group(config, pending.shard))

    def _trouble(self, pending: Pending) -> str:
        """What stood in the operation's way last, as far as is known."""
        if pending.locks_met:
            return "a transaction has locked the key"
        config = self.config
        if config is None or pending.shard == NO_SHARD:
            return self._known.trouble_of_any
        gid = self._redirects.group(config, pending.shard)
        if gid == NO_GROUP:
            return f"no group serves shard {pending.shard} in config {config.number}"
        sessions = self._sessions.get(pending.shard)
        waits = pending.op is not None and pending.session is None
        if waits and sessions is not None and sessions.trouble:
            return sessions.trouble
        if isinstance(pending, ReadPending):
            return self._reads.trouble(gid) or self._known.trouble
        return self._links[gid].trouble if gid in self._links else self._known.trouble

    # Lending to threads that make blocking calls (`calling_thread.py`)

    def borrow_route(self, pending: Pending) -> tuple[LeaderLink, Address] | None:
        """Place an operation of one key, and return its group's link and leader. For any thread.

        A route may be out of date when it is used. That is safe, because the node that receives an
        operation checks for itself that it leads the group and that the group serves the shard.

        Returns:
            None if the engine is closed or overloaded, or knows no leader.
        """
        view, routing = self._known.view, self._known.routing
        if view is None or routing is None or self._closed:
            return None
        if self._budget.operations and not self._budget.has_room(pending.size):
            return None
        pending.shard = pending.place(routing)
        link = self._links.get(self._redirects.group(view.config, pending.shard))
        if link is None or (leader := link.ready_leader()) is None:
            return None
        return link, leader

    def borrow_session(self, write: Pending, now: float) -> bool:
        """Number a write in its shard's lent session, if that is free. For any thread.

        The caller must then pass the write to either `return_session` or `resume`, at most once.
        """
        sessions = self._sessions.get(write.shard)
        return sessions is not None and sessions.borrow(write, now)

    def return_session(self, pending: Pending) -> None:
        """Return the session, if any, of a write that was answered or given up. For any thread."""
        if pending.session is not None:
            self._sessions[pending.shard].give_back(pending.session, pending.seq)

    def resume(
        self, pending: Pending, link: LeaderLink, attempt: Attempt, seconds: float
    ) -> "asyncio.Future[Any]":
        """As `ask`: take over an operation, with its session, after a calling thread's attempt.

        The budget is not checked: a write that may have been sent must not fail as `Overloaded`,
        which says that nothing was done.

        Args:
            seconds: The time that is left. It may be negative.
        """
        self._track(pending)
        if pending.session is not None:
            self._sessions[pending.shard].take_back(pending.session)
        if self._closed:
            pending.doubtful = not isinstance(attempt.outcome, Unreachable)
            self._give_up(pending, "the client was closed")
        elif seconds <= 0 and isinstance(attempt.outcome, Unknown):
            # The caller's timeout ended the wait, which is no evidence against the leader.
            pending.doubtful = True
            self._expired(pending)
        else:
            self._deadlines.add(pending, self._loop.time() + seconds)
            link.resume(pending, attempt)
        return pending.future

    def abandon(self, pending: Pending) -> None:
        """Give up an operation of `ask` or `resume` whose caller was interrupted."""
        pending.future.cancel()
        self._forget(pending)

    def lend(self, ended: Pending) -> Address | None:
        """Lend the session of a blocking call that has ended; return its shard's leader."""
        config = self.config
        if config is None or ended.shard == NO_SHARD or self._closed:
            return None
        if ended.op is not None and (sessions := self._sessions.get(ended.shard)) is not None:
            sessions.lend(self._loop.time())
        return self._leader(self._redirects.group(config, ended.shard))

    def _use_lent_session(self, shard: ShardId) -> None:
        """The shard opens no more sessions, so give the waiting writes the one that was lent."""
        sessions = self._sessions[shard]
        self._sessions_changed(shard, sessions)
        sessions.stop_opening()

    # What groups answer

    def _answered(self, gid: GroupId, pending: Pending, result: Result) -> None:
        if isinstance(result, Answer) and result.code is _OK:
            if pending.key is None:
                self._opened(pending, SessionId(result.facts[0]))
                return
            self._finish(pending, pending.outcome(result))
        elif isinstance(result, Row):
            self._finish(pending, result)
        else:
            self._not_done(gid, pending, result)
            return
        if self._parked or self._redirects:
            self._unpark(pending.shard)

    def _not_done(self, gid: GroupId, pending: Pending, result: Result) -> None:
        """The group said why; what may yet be done elsewhere or later goes on."""
        if result == LOCKED:
            self._met_lock(pending)
            return
        if result is FailureReason.NO_ROOM:
            self._no_room(gid, pending)
            return
        if isinstance(result, Denied):
            self._denied(pending, parse_denial(result.why))
            return
        assert isinstance(result, Answer), "the link retries all other failures itself"
        match result.code:
            case Code.WRONG_GROUP | Code.NOT_READY:
                self._elsewhere(gid, pending, result)
            case Code.SESSIONS_FULL:
                self._sessions[pending.shard].trouble = str(
                    error_of(result, shard=pending.shard, group=gid)
                )
                self._park(pending)
                self._use_lent_session(pending.shard)
            case Code.SEQUENCE_OVER_WINDOW:
                self._park(pending)
            case Code.SESSION_EXPIRED:
                self._session_expired(pending)
            case Code.SEQUENCE_STALE:
                # Only what was given up falls below the floor; then nobody waits for it.
                self._fail(
                    pending,
                    OutcomeUnknown(
                        "the write's sequence number was acknowledged before its result arrived"
                    ),
                )
            case Code.NAMES_FULL if pending.unknown:
                self._fail(
                    pending, OutcomeUnknown("the shard has reached its limit of idempotency keys")
                )
            case Code.BAD_COMMAND if pending.unknown:
                self._fail(pending, OutcomeUnknown("the group does not recognize the command"))
            case _:
                error = error_of(result, shard=pending.shard, group=gid)
                assert error is not None, result
                if isinstance(error, SequenceReused):
                    log.error("shard %d: %s", pending.shard, error)
                self._fail(pending, error)

    def _met_lock(self, pending: Pending) -> None:
        """A transaction has locked the key: ask again soon."""
        pending.locks_met += 1
        pause = min(LOCKED_SECONDS_MAX, LOCKED_SECONDS_MIN * 2 ** min(pending.locks_met - 2, 16))
        self._loop.call_later(pause if pending.locks_met > 1 else 0, self._ask_again, pending)

    def _ask_again(self, pending: Pending) -> None:
        if not pending.future.done():
            self._route(pending)

    def _elsewhere(self, gid: GroupId, pending: Pending, answer: Answer) -> None:
        """The group that was asked does not serve the shard now."""
        config = self.config
        assert config is not None, "routing requires a configuration"
        if answer.code is Code.NOT_READY:
            number, source = answer.facts
            turn = self._redirects.not_ready(config, pending.shard, gid, number, GroupId(source))
        else:
            turn = self._redirects.wrong_group(config, pending.shard, gid, answer.facts)
        if not self._is_there(self._redirects.group(config, pending.shard)):
            # It was given up for lost, and whoever names it is behind: to wait for its answer would
            # be to wait for ever, now or after the pause.
            self._redirects.forget(pending.shard)
            turn = RetryAction.PAUSE if turn is RetryAction.GO else turn
        if turn is RetryAction.GO:
            if not pending.future.done():
                self._route(pending)
            return
        self._park(pending)
        if turn is RetryAction.REFRESH:
            self._known.refresh()

    def _no_room(self, gid: GroupId, pending: Pending) -> None:
        """The group is led from a full disk, for longer than it takes to lead it from another."""
        if pending.unknown:
            self._fail(pending, OutcomeUnknown(f"the disk of group {gid}'s leader is full"))
        else:
            is_embedded = self._known.nodes is None  # nobody else may be asked
            self._fail(pending, DiskFull(pending.shard, gid, is_embedded=is_embedded))

    def _opened(self, pending: Pending, session: SessionId) -> None:
        sessions = self._sessions[pending.shard]
        if sessions.opening is pending:
            sessions.opening = None
        sessions.opened(session, self._loop.time())
        if not pending.future.done():  # else nobody waits for it now, and the next write has it
            pending.future.set_result(None)
        self._sessions_changed(pending.shard, sessions)

    def _session_expired(self, write: Pending) -> None:
        """The shard refuses the session for ever. A write of which each frame was answered was not
        done, or this would be its answer: it may go under a new number. Of another nobody can
        say."""
        session = write.session
        if session is None:
            return  # renumbered meanwhile
        self._sessions[write.shard].forget(session)
        if write.doubtful:
            self._fail(write, OutcomeUnknown("the session expired before a response arrived"))
            return
        session.release(write.seq)
        write.session, write.seq, write.sent = None, 0, 0
        if not write.future.done():
            self._route(write)

    def _refused(self, pending: Pending, message: str) -> None:
        """A server would not read the frame."""
        if pending.key is None:
            self._park(pending)
        elif pending.unknown:
            self._fail(pending, OutcomeUnknown(message))
        else:
            self._fail(pending, InvalidArgument(message))

    def _denied(self, pending: Pending, error: NotAllowed) -> None:
        """This client may not have it done, or nobody knows who the client is."""
        if pending.key is None:  # no session for it, nor for the writes that wait for one
            sessions = self._sessions[pending.shard]
            if sessions.opening is pending:
                sessions.opening = None
            waiting = [*sessions.waiting]
            sessions.waiting.clear()
            for write in waiting:
                self._fail(write, error)
        elif pending.unknown:  # it may have had the right when it was sent first
            self._fail(
                pending,
                OutcomeUnknown(f"an earlier attempt of the write may have been applied: {error}"),
            )
        else:
            self._fail(pending, error)

    def _deny_all(self, error: ShardKVError) -> None:
        """Fail all operations, because the cluster rejects this client."""
        for pending in list(self._pending):
            if pending.unknown:
                self._fail(pending, OutcomeUnknown(f"the write may have been applied: {error}"))
            else:
                self._fail(pending, error)

    # Shards that nobody serves just now

    def _park(self, pending: Pending, *, at_once: bool = True) -> None:
        """Try the operation again when its shard's pause is over, or the configuration is newer."""
        parked = self._parked.get(pending.shard)
        if parked is None:
            parked = self._parked[pending.shard] = _Parked(self._rng)
        parked.operations.append(pending)
        if len(parked.operations) > 2 * len(self._pending) + PARKED_MIN:
            # Without a configuration nothing tries them again, so those that have ended would stay.
            alive = [each for each in parked.operations if not each.future.done()]
            parked.operations = deque(alive)
        if parked.timer is None and at_once:
            pause = parked.backoff.next()
            parked.timer = self._loop.call_later(pause, self._retry, pending.shard)

    def _retry(self, shard: ShardId) -> None:
        parked = self._parked[shard]
        parked.timer = None
        operations, parked.operations = parked.operations, deque()
        config = self.config
        if config is not None and config.shards[shard] == NO_GROUP:
            self._known.refresh()
        for pending in operations:
            if not pending.future.done():
                self._route(pending)

    def _unpark(self, shard: ShardId) -> None:
        """The shard is served: the next refusal starts with a short pause again."""
        self._redirects.answered(shard)
        parked = self._parked.get(shard)
        if parked is not None and not parked.operations:
            if parked.timer is not None:
                parked.timer.cancel()
            del self._parked[shard]

    # Configurations

    def _new_link(self, gid: GroupId) -> LeaderLink:
        members, number = self._members(gid)
        link = self._links[gid] = LeaderLink(
            gid,
            self._transport,
            self._rng,
            self._router,
            self._contexts,
        )
        link.members_are(members, number)
        return link

    def _over(self) -> ShardKVError:
        if asyncio.get_running_loop() is self._loop:
            return Closed()
        return Closed(
            "the store is closed and belonged to another event loop; open and use it within a "
            "single `asyncio.run()`"
        )

    def _of_another_loop(self) -> ShardKVError:
        """Its own loop would send the operation, and this one could not wait for the answer."""
        if self._forks != forks.count():
            return Forked(forks.STAYS)
        return InvalidArgument(
            "this store was opened on another event loop; use it on that loop or open one "
            "store per loop. The blocking clients from shardkv.connect and shardkv.open can "
            "be shared between threads"
        )

    async def _current(self, refresh: bool, stale: bool) -> View | None:
        """The configuration to route a list by."""
        if asyncio.get_running_loop() is not self._loop:
            raise self._of_another_loop()
        return await self._known.current(refresh, stale)

    async def routing(self, timeout: float | None) -> Routing:
        """Key to shard; asked for where it is not known yet."""
        if self._known.routing is None and asyncio.get_running_loop() is not self._loop:
            raise self._of_another_loop()
        return await self._known.known_routing(self.seconds(timeout))

    def _leader(self, gid: GroupId) -> Address | None:
        return self._links[gid].leader if gid in self._links else None

    def _led_by(self, gid: GroupId, leader: Address) -> None:
        if not self._closed:
            (self._links.get(gid) or self._new_link(gid)).led_by(leader)

    def _new_read_link(self, gid: GroupId) -> ReplicaLink:
        return ReplicaLink(gid, self._transport, self._rng, self._router)

    def _members(self, gid: GroupId) -> tuple[tuple[Address, ...], int]:
        """A group's members, and the number of the configuration that says so."""
        view = self._known.view
        assert view is not None, "routing requires a configuration"
        return members_of(view, gid), view.config.number

    def _is_there(self, gid: GroupId) -> bool:
        """Whether anybody is known to be a member of a group."""
        return bool(self._known.members(gid))

    def _in_vain(self, gid: GroupId, heard: bool) -> None:
        """All members of a group were asked in vain: they may be others now. Where none of them
        said anything, its shards may be with whom it was to get them from."""
        self._known.refresh()
        if heard:
            return  # it elects a leader, or is busy: nobody else has what is its own
        config = self.config
        assert config is not None, "routing requires a configuration"
        for number, previous in enumerate(config.previous):
            if self._is_there(previous):
                self._redirects.unheard(config, ShardId(number), gid)

    def _view_changed(self, view: View, is_new_config: bool) -> None:
        """Route by `view` from here on: where members are, and where each operation goes."""
        if self._closed:
            return
        for gid, link in self._links.items():
            link.members_are(members_of(view, gid), view.config.number)
        self._reads.adopt()
        if not is_new_config:
            return  # what is parked keeps its pause
        self._redirects.clear()
        moved = [pending for link in self._links.values() for pending in link.take_back()]
        moved += self._reads.take_back()
        for parked in self._parked.values():
            if parked.timer is not None:
                parked.timer.cancel()
            moved += parked.operations
        self._parked.clear()
        for pending in moved:
            if not pending.future.done():
                pending.no_room_since = 0.0  # it may have another owner, whose disk is another
                self._route(pending)

    def _rerouted(self, gid: GroupId, pending: Pending) -> bool:
        """Whether an operation that comes back to group `gid`'s link belongs to another by now;
        then it is on its way there."""
        config = self.config
        assert config is not None, "a link requires a configuration"
        if self._closed or self._redirects.group(config, pending.shard) == gid:
            return False
        if not pending.future.done():
            pending.no_room_since = 0.0
            self._route(pending)
        return True
