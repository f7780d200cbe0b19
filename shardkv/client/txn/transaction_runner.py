"""Executes the steps of `Coordinator`s with callbacks, without a task per transaction.

The caller awaits a separate future. It can therefore time out or be cancelled while the steps
continue until every participant knows the outcome. A step that waits for a group resumes when the
response arrives. Only rare waits (a backoff, a turn in the key queues, or the first probe of a
group) need a task.

The frames use their own RPC method, which older nodes do not support, and their own links
(`ControlOperations`), so that an unrelated backoff never delays unlocking keys.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardId
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.operations import TIMEOUT_SECONDS_MAX, Operations
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.engine.shared_state import Budget
from shardkv.client.txn.coordinator import (
    AllocatedId,
    AllocateId,
    Await,
    Coordinator,
    Decide,
    FinishAll,
    Forgettable,
    KeepAlive,
    Locate,
    Pause,
    PrepareAll,
    ProbeHome,
    QueryOutcome,
    Release,
    ReportResult,
    RunInBackground,
    Step,
)
from shardkv.client.txn.keepalive import KeepAliveTimer
from shardkv.client.txn.key_queues import KeyQueues
from shardkv.client.txn.transaction import (
    CommitPending,
    ControlPending,
    FinishPending,
    NumberPending,
    PreparePending,
)
from shardkv.client.txn.transaction_link import ControlLink, TransactionLink
from shardkv.errors import OutcomeUnknown, ShardKVError, Unavailable
from shardkv.protocol.commands import Commit, Finish, Forget, Settle, TransactionId
from shardkv.protocol.kv import KV_3, Result
from shardkv.transactions import Done
from shardkv.types import LOCKED, Answer, Code

OLD_SECONDS: Final = 1.0
"""How long a group may take to find that all nodes now support two-phase commit.

It is also the delay before a group that could not confirm this is probed again.
"""
COMMIT_SECONDS_MAX: Final = 3600.0
"""Upper bound on the retries of a `Commit`. Its coordinator gives up long before."""
_ASK_AGAIN: Final = frozenset(
    {Code.WRONG_GROUP, Code.NOT_READY, Code.SESSIONS_FULL, Code.SEQUENCE_OVER_WINDOW}
)
"""Non-final responses, after which the command is retried at the same or another group."""


class ControlOperations(Operations):
    """The engine for two-phase commit. It retries commands over `ControlLink`s until answered."""

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **{"method": KV_3, "link": ControlLink, **more})
        self._too_early: dict[GroupId, float] = {}  # When each such group may be probed again.
        # Steps are exempt from the client's budget, where `TransactionRunner` has counted their
        # transaction: a full budget must never keep a transaction from committing or unlocking its
        # keys.
        self._budget = Budget()

    def start(
        self,
        pending: Pending,
        seconds: float,
        heard: "Callable[[asyncio.Future[Any]], None] | None" = None,
    ) -> None:
        """Send an operation, and retry it until it completes or `seconds` have passed.

        Args:
            heard: Called with the future when it is done.
        """
        pending.future.add_done_callback(heard or consume_exception)
        if self._closed:
            pending.future.set_exception(Unavailable("the client was closed"))
            return
        self._track(pending)
        seconds = min(seconds, TIMEOUT_SECONDS_MAX)
        self._deadlines.add(pending, self._loop.time() + seconds)
        self._route(pending)

    def wait_for(self, commit: CommitPending, seconds: float, over: Callable[[], None]) -> None:
        """Call `over` if the commit is not answered within `seconds`. The retries continue."""
        self._deadlines.discard(commit)
        commit.on_timeout = over
        self._deadlines.add(commit, self._loop.time() + seconds)

    def _expired(self, pending: Pending) -> None:
        if isinstance(pending, CommitPending) and pending.on_timeout is not None:
            over, pending.on_timeout = pending.on_timeout, None
            self._deadlines.add(pending, self._loop.time() + COMMIT_SECONDS_MAX)
            over()
        else:
            super()._expired(pending)

    def take(self, pending: NumberPending) -> bool:
        """Allocate the ID now. Return False if the caller must wait for one through `start`."""
        sessions = self._sessions.get(pending.shard)
        if self._closed or sessions is None or sessions.waiting:
            return False
        if not sessions.number(pending, self._loop.time()):
            return False
        self._track(pending)
        pending.future.set_result(None)
        return True

    def release(self, pending: Pending) -> None:
        """Stop waiting for an operation, and acknowledge its sequence number if it has one."""
        if not pending.future.done():
            pending.future.cancel()
        self._forget(pending)

    def locate(self, shards: Sequence[ShardId]) -> Mapping[ShardId, GroupId]:
        """Return the group that is currently believed to serve each shard."""
        config = self.config
        if config is None:
            return dict.fromkeys(shards, NO_GROUP)
        return {shard: self._redirects.group(config, shard) for shard in shards}

    def takes(self, home: ShardId) -> bool:
        """Return whether the home shard's group is known to support two-phase commit."""
        link = self._link(home)
        return link is not None and link.takes

    async def reach(self, home: ShardId, seconds: float) -> str | ShardKVError:
        """Probe the home shard's group. The result is as for `ProbeHome`."""
        link = self._link(home)
        if link is not None and link.takes:
            return ""
        if link is not None and self._loop.time() < self._too_early.get(link.gid, 0.0):
            return link.held_up
        question = ControlPending(self._loop.create_future(), Forget(home))
        self.start(question, min(seconds, OLD_SECONDS))
        try:
            await question.future
        except ShardKVError as error:
            link = self._link(home)
            if link is None or not link.recently_held_up:
                return error
            self._too_early[link.gid] = self._loop.time() + OLD_SECONDS
            return link.held_up
        return ""

    def _link(self, shard: ShardId) -> TransactionLink | None:
        config = self.config
        if config is None:
            return None
        link = self._links.get(self._redirects.group(config, shard))
        assert link is None or isinstance(link, TransactionLink)
        return link

    def _held_up(self, shard: ShardId) -> str:
        link = self._link(shard)
        return "" if link is None else link.recently_held_up

    # Overrides of `Operations`

    def _route(self, pending: Pending) -> None:
        if not isinstance(pending, NumberPending):
            super()._route(pending)
        elif pending.session is not None or self._number(pending):
            # It stays outstanding until it is released.
            pending.future.set_result(None)

    def _not_done(self, gid: GroupId, pending: Pending, result: Result) -> None:
        if not isinstance(pending, ControlPending | PreparePending) or not isinstance(
            result, Answer
        ):
            super()._not_done(gid, pending, result)
        elif result == LOCKED and isinstance(pending, ControlPending):
            if isinstance(pending.command, Finish):
                pending.locks_met = 0  # The shard finished a piece, so the next needs no backoff.
            self._met_lock(pending)
        elif result.code is Code.TOO_EARLY:
            self._park(pending)
        elif result.code is Code.SESSION_EXPIRED and isinstance(pending, ControlPending):
            # Participants know the transaction by this ID, so only the next one gets a new session.
            if isinstance(pending.command, Commit):
                self._sessions[pending.shard].forget_number(pending.command.session)
            if pending.doubtful:
                self._fail(pending, OutcomeUnknown("the session expired before a response arrived"))
            else:
                self._finish(pending, result)
        elif result.code is Code.GONE and isinstance(pending, PreparePending):
            # The home shard's session belongs to another user. The next attempt opens a new one.
            if pending.id.home in self._sessions:  # The engine for keepalives may have none.
                self._sessions[pending.id.home].forget_number(pending.id.session)
            self._finish(pending, result)
        elif result.code in _ASK_AGAIN or result.code is Code.SESSION_EXPIRED:
            super()._not_done(gid, pending, result)
        else:
            self._finish(pending, result)

    def _failure(self, pending: Pending) -> str:
        return self._held_up(pending.shard) or super()._failure(pending)


def consume_exception(future: "asyncio.Future[object]") -> None:
    """Retrieve a future's exception, so that asyncio does not warn if it is never awaited."""
    if not future.cancelled():
        future.exception()


CLOSE_SECONDS: Final = 1.0
"""How long a closing client keeps sending outcomes to participants.

Otherwise their keys would stay locked until their leaders query the outcome.
"""
FORGET_SECONDS: Final = 1.0
"""Interval at which home shards are told, in one command, which outcomes they may discard."""
FORGET_IDS: Final = 256
"""Number of IDs at which that command is sent early. A shard retains four times as many."""
FULL_FORGET_SECONDS: Final = 0.02
"""The shorter interval for a home shard that is at its limit of outcomes and rejects commits."""
FULL_SECONDS: Final = 10.0
"""How long the shorter interval applies after a rejection. It is harmless if a lock caused it."""
ASK_SECONDS: Final = 10.0
"""How long a `Forget` is retried. After that, the home shard's leader cleans up."""

_LATER: Final = object()
"""Returned in place of a step's result if the result will arrive asynchronously."""


class TransactionRunner:
    """Runs all cross-group transactions of one client.

    Args:
        keepalive_engine: Returns the engine that sends keepalives.
    """

    def __init__(
        self,
        edge: ControlOperations,
        keepalive_engine: Callable[[], ControlOperations],
        loop: asyncio.AbstractEventLoop,
        budget: Budget,
    ) -> None:
        self.edge = edge
        self.keepalive_engine = keepalive_engine
        self.loop = loop
        self.turns = KeyQueues()
        self.runs: dict[_Run, None] = {}
        """The runs that have not finished."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._budget = budget
        self._forgettable: dict[ShardId, list[TransactionId]] = {}
        self._forgetting: asyncio.TimerHandle | None = None
        self._full: dict[ShardId, float] = {}  # Until when each home shard may be at its limit.

    async def transact(
        self, coordinator: Coordinator, marks: ReadSession | None, size: int = 0
    ) -> Done:
        """Run a transaction, and return its result or raise its error.

        Args:
            size: The total size of its keys and values in bytes.
        """
        if not self._budget.has_room(size):
            raise self._budget.overloaded()
        self._budget.operations += 1
        self._budget.size += size
        result: asyncio.Future[Done] = self.loop.create_future()
        try:
            _Run(self, coordinator, coordinator.run(), result, marks).begin()
            return await result
        except asyncio.CancelledError:
            coordinator.deadline = self.loop.time()
            raise
        finally:
            self._budget.operations -= 1
            self._budget.size -= size

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background."""
        task = self.loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._ended)

    def _ended(self, task: "asyncio.Task[None]") -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error  # This is a bug, so let the loop's exception handler report it.

    async def close(self) -> None:
        """Wait briefly for outcomes to be delivered, and leave the rest to the leaders."""
        self._forget_all()
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_SECONDS):
                while self._tasks or self.runs:
                    ends: list[asyncio.Future[None]] = [run.end() for run in self.runs]
                    ends += [asyncio.shield(task) for task in self._tasks]
                    # A callback removes each finished task from `_tasks`. Since Python 3.12,
                    # `gather` does not yield to the event loop if all of its futures are done.
                    if all(end.done() for end in ends):
                        await asyncio.sleep(0)
                    await asyncio.gather(*ends, return_exceptions=True)
                    self._forget_all()
        for run in list(self.runs):
            run.abandon()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # Garbage collection of outcomes in home shards

    def forgettable(self, transaction: TransactionId) -> None:
        ids = self._forgettable.setdefault(transaction.home, [])
        ids.append(transaction)
        if len(ids) >= FORGET_IDS:
            self._forget(transaction.home)
        elif self.loop.time() < self._full.get(transaction.home, 0.0):
            if len(ids) == 1:
                self.loop.call_later(FULL_FORGET_SECONDS, self._forget, transaction.home)
        elif self._forgetting is None:
            self._forgetting = self.loop.call_later(FORGET_SECONDS, self._forget_all)

    def refused(self, home: ShardId) -> None:
        """Speed up `Forget` for a home shard that rejected a commit and may be at its limit."""
        now = self.loop.time()
        if now >= self._full.get(home, 0.0):  # Otherwise one is sent soon anyway.
            self._forget(home)
        self._full[home] = now + FULL_SECONDS

    def _forget_all(self) -> None:
        if self._forgetting is not None:
            self._forgetting.cancel()
            self._forgetting = None
        for home in list(self._forgettable):
            self._forget(home)

    def _forget(self, home: ShardId) -> None:
        if ids := self._forgettable.pop(home, None):
            self.begin(self._notify_home(Forget(home, tuple(ids))))

    async def _notify_home(self, forget: Forget) -> None:
        await self.ask([ControlPending(self.loop.create_future(), forget)], ASK_SECONDS)

    async def ask(self, pendings: Sequence[Pending], seconds: float) -> list[Any]:
        """Run operations concurrently for up to `seconds`, and return each result or error."""
        for pending in pendings:
            self.edge.start(pending, seconds)
        for pending in pendings:  # All are already in flight.
            if not pending.future.done():
                with suppress(ShardKVError):
                    await pending.future
        return [_reply(pending) for pending in pendings]


class _Run:
    """The execution of one generator of steps.

    Args:
        result: The future that the caller awaits.
        is_beside: Whether these are background steps, which report only unexpected exceptions to
            the caller.
    """

    __slots__ = (
        "_commit",
        "_coordinator",
        "_decides",
        "_end",
        "_is_beside",
        "_keepalive",
        "_marks",
        "_missing",
        "_number",
        "_result",
        "_runner",
        "_step",
        "_steps",
        "_turn",
    )

    def __init__(
        self,
        runner: TransactionRunner,
        coordinator: Coordinator,
        steps: "Generator[Step, Any, None]",
        result: "asyncio.Future[Done]",
        marks: ReadSession | None,
        *,
        is_beside: bool = False,
    ) -> None:
        self._runner = runner
        self._coordinator = coordinator
        self._steps = steps
        self._result = result
        self._marks = marks
        self._is_beside = is_beside
        self._step: Sequence[Pending] = ()  # The operations of the current step.
        self._missing = 0  # How many of them are unanswered.
        self._number: NumberPending | None = None
        self._commit: CommitPending | None = None
        self._keepalive: KeepAliveTimer | None = None
        self._decides = False  # Whether the current step waits for the commit.
        self._turn: Sequence[bytes] = ()
        self._end: asyncio.Future[None] | None = None

    def begin(self) -> None:
        """Start the steps, first waiting for a turn if the keys are contended in this client."""
        self._runner.runs[self] = None
        turns = self._runner.turns
        if turns.are_taken and not self._is_beside and turns.is_wanted(self._coordinator.wanted):
            self._later(self._wait_for_turn())
        else:
            self._go_on(None)

    def end(self) -> "asyncio.Future[None]":
        """Return a future that resolves after the last step."""
        if self._end is None:
            self._end = self._runner.loop.create_future()
        return self._end

    def abandon(self) -> None:
        """Stop because the client is closing, and report what is known to the caller."""
        if not self._is_beside:
            if self._commit is not None:
                self._tell(
                    ReportResult(
                        OutcomeUnknown(
                            "the client was closed: the home shard may still commit the transaction"
                        )
                    )
                )
            else:
                self._tell(ReportResult(Unavailable("the client was closed: nothing was done")))
        self._step, self._decides = (), False
        self._steps.close()
        self._ended()

    def _go_on(self, reply: Any) -> None:
        """Execute steps until one has to wait or the generator is exhausted."""
        if self not in self._runner.runs:
            return  # The run was abandoned.
        try:
            while reply is not _LATER:
                step = self._steps.send(reply)
                reply = _DO[type(step)](self, step)
        except StopIteration:
            self._ended()
        except Exception as error:
            self._fail(error)
            raise

    def _fail(self, error: Exception) -> None:
        """Pass an unexpected exception to the transaction's caller, and end the run."""
        if not self._result.done():
            self._result.set_exception(error)
        self._ended()

    def _ended(self) -> None:
        self._runner.runs.pop(self, None)
        self._release()
        if self._turn:
            self._runner.turns.leave(self._turn)
        if self._end is not None and not self._end.done():
            self._end.set_result(None)

    # Step handlers. Each returns the step's result or `_LATER`.

    def _locate(self, step: Locate) -> Any:
        return self._runner.edge.locate(step.shards)

    def _reach(self, step: ProbeHome) -> Any:
        edge = self._runner.edge
        return "" if edge.takes(step.home) else self._later(edge.reach(step.home, self._left))

    def _take(self, step: AllocateId) -> Any:
        self._release()
        edge, loop = self._runner.edge, self._runner.loop
        pending = self._number = NumberPending(loop.create_future(), step.home)
        if edge.take(pending):
            return self._numbered([None])
        return self._ask((pending,), self._left, self._numbered)

    def _prepare_all(self, step: PrepareAll) -> Any:
        number, parts, seconds, are_pieces = step
        loop, marks = self._runner.loop, self._marks
        prepares = [
            PreparePending(loop.create_future(), number.id, number.floor, part, marks, are_pieces)
            for part in parts
        ]
        return self._ask(prepares, seconds)

    def _keep_alive(self, step: KeepAlive) -> None:
        if self._keepalive is None:
            self._keepalive = KeepAliveTimer(self._runner.keepalive_engine, step, self._result)
        else:
            self._keepalive.extend(step)

    def _ask_home(self, step: QueryOutcome) -> Any:
        number, seconds = step
        home, session, seq = number.id
        settle = Settle(home, session, seq, number.floor)
        return self._ask(
            (ControlPending(self._runner.loop.create_future(), settle),), seconds, _settled
        )

    def _finish_all(self, step: FinishAll) -> Any:
        transaction, shards, done, seconds = step
        loop = self._runner.loop
        finishes = [
            FinishPending(loop.create_future(), Finish(shard, transaction, done))
            for shard in shards
        ]
        return self._ask(finishes, seconds, _have_heard)

    def _forgettable(self, step: Forgettable) -> None:
        self._runner.forgettable(step.id)

    def _beside(self, step: RunInBackground) -> None:
        runner, coordinator = self._runner, self._coordinator
        _Run(runner, coordinator, step.steps, self._result, None, is_beside=True).begin()

    def _tell(self, step: ReportResult) -> None:
        if self._result.done():
            return
        outcome = step.outcome
        if isinstance(outcome, OutcomeUnknown) and self._commit is not None:
            outage = self._runner.edge.outage(self._commit)
            outcome = OutcomeUnknown(f"{outcome}: {outage}") if outage else outcome
        if isinstance(outcome, ShardKVError):
            self._result.set_exception(outcome)
        else:
            self._result.set_result(outcome)

    def _await(self, step: Await) -> Any:
        return self._later(_answer(step.call))

    def _pause(self, step: Pause) -> Any:
        return self._later(self._rest(step.seconds))

    @property
    def _left(self) -> float:
        return max(0.0, self._coordinator.deadline - self._runner.loop.time())

    # Asynchronous steps

    def _ask(
        self,
        pendings: Sequence[Pending],
        seconds: float,
        answer: "Callable[[list[Any]], Any] | None" = None,
    ) -> Any:
        """Send operations, and complete the step once each has a result or an error."""
        self._step, self._missing = pendings, len(pendings)
        heard = partial(self._heard, pendings, answer)
        for pending in pendings:
            self._runner.edge.start(pending, seconds, heard)
        return _LATER

    def _heard(
        self,
        pendings: Sequence[Pending],
        answer: "Callable[[list[Any]], Any] | None",
        future: "asyncio.Future[Any]",
    ) -> None:
        consume_exception(future)
        if pendings is not self._step:
            return  # The run was abandoned.
        self._missing -= 1
        if self._missing:
            return
        self._step = ()
        try:
            replies = [_reply(pending) for pending in pendings]
        except Exception as error:
            self._fail(error)
            raise
        self._go_on(replies if answer is None else answer(replies))

    def _later(self, work: Coroutine[Any, Any, Any]) -> Any:
        async def then() -> None:
            try:
                reply = await work
            except Exception as error:
                self._fail(error)
                raise
            self._go_on(reply)

        self._runner.begin(then())
        return _LATER

    async def _wait_for_turn(self) -> None:
        with suppress(TimeoutError):  # The coordinator detects the timeout itself.
            async with asyncio.timeout(self._left):
                self._turn = await self._runner.turns.enter(self._coordinator.wanted)

    async def _rest(self, seconds: float) -> None:
        if not self._turn:
            await self._wait_for_turn()
        await asyncio.sleep(seconds)

    # The transaction ID and its `Commit`

    def _numbered(self, replies: list[Any]) -> AllocatedId | ShardKVError:
        (reply,), pending = replies, self._number
        if isinstance(reply, ShardKVError):
            self._number = None
            return reply
        assert pending is not None and pending.session is not None, (
            "the transaction must have a sequence number"
        )
        session = pending.session
        return AllocatedId(TransactionId(pending.shard, session.number, pending.seq), session.floor)

    def _decide(self, step: Decide) -> Any:
        """Send the `Commit`, or keep waiting for it. It stays in flight if this step times out."""
        edge, loop = self._runner.edge, self._runner.loop
        commit = self._commit
        if commit is None or commit.future.done():
            home, session, seq = step.number.id
            command = Commit(home, session, seq, step.number.floor, step.parts, step.others)
            commit = self._commit = CommitPending(loop.create_future(), command)
            commit.marks, commit.on_timeout = self._marks, self._decided
            edge.start(commit, step.seconds, self._decided)
        else:
            edge.wait_for(commit, step.seconds, self._decided)
        self._decides = True
        return _LATER

    def _decided(self, answered: "asyncio.Future[Any] | None" = None) -> None:
        """Resume after the `Commit` was answered or the step timed out."""
        if answered is not None:
            consume_exception(answered)
        commit = self._commit
        if commit is not None and self._decides and answered in (None, commit.future):
            self._decides = False
            reply = _reply(commit) if commit.future.done() else None
            if isinstance(reply, Answer) and reply.code is Code.TAKEN:
                self._runner.refused(commit.shard)
            self._go_on(reply)

    def _release(self, _: Release | None = None) -> None:
        edge = self._runner.edge
        if self._keepalive is not None:
            self._keepalive.cancel()
            self._keepalive = None
        if self._commit is not None:
            edge.release(self._commit)
            self._commit = None
        if self._number is not None:
            edge.release(self._number)
            self._number = None


_DO: Final[Mapping[type, Callable[[_Run, Any], Any]]] = {
    Locate: _Run._locate,
    ProbeHome: _Run._reach,
    AllocateId: _Run._take,
    PrepareAll: _Run._prepare_all,
    KeepAlive: _Run._keep_alive,
    Decide: _Run._decide,
    QueryOutcome: _Run._ask_home,
    Release: _Run._release,
    FinishAll: _Run._finish_all,
    Forgettable: _Run._forgettable,
    RunInBackground: _Run._beside,
    ReportResult: _Run._tell,
    Await: _Run._await,
    Pause: _Run._pause,
}
"""The handler for each step type. A `match` statement would take 10 times as long."""


async def _answer(call: Callable[[], Any]) -> Any:
    try:
        return await call()
    except ShardKVError as error:
        return error


def _have_heard(replies: list[Any]) -> bool:
    """Return whether all participants have acknowledged the outcome."""
    return all(isinstance(reply, Answer) and reply.code is Code.OK for reply in replies)


def _settled(replies: list[Any]) -> Answer | None:
    (reply,) = replies
    return reply if isinstance(reply, Answer) else None


def _reply(pending: Pending) -> Any:
    """Return an operation's result or `ShardKVError`. Any other exception is a bug and is
    raised.
    """
    error = pending.future.exception()
    if error is None:
        return pending.future.result()
    if isinstance(error, ShardKVError):
        return error
    raise error
