"""Carries out what `Coordinator`s say, by callbacks: no task for a transaction over several groups.

The caller waits for a future of its own. So it is told at its deadline, or leaves, while the steps
go on until every shard knows what became of the transaction. Steps that wait for a group go on when
its answer comes; only what is rare (a pause, a turn, a group that was never asked) has a task.

Their frames travel by a method of their own, which older nodes do not know, and with links of their
own (`ControlOperations`): a pause because of anything else must not hold up what unlocks keys.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardId
from shardkv.client.engine.leader_link import LeaderLink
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
from shardkv.types import Answer, Code

OLD_SECONDS: Final = 1.0
"""So long a group may take to find out that every node knows such transactions by now. It is asked
again as long after it could not."""
COMMIT_SECONDS_MAX: Final = 3600.0
"""How long a `Commit` is repeated. Its coordinator gives it up long before."""
_ASK_AGAIN: Final = frozenset(
    {Code.WRONG_GROUP, Code.NOT_READY, Code.SESSIONS_FULL, Code.SEQUENCE_OVER_WINDOW}
)
"""Answers that leave everything open: what was asked goes on, here or elsewhere."""


class ControlOperations(Operations):
    """Brings commands to their shards, wherever those are, until they are answered."""

    method = KV_3
    """What their frames travel by."""

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._too_early: dict[GroupId, float] = {}  # groups that need not be asked before then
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
        """Send it, and repeat it until its future is done, or fails after so many seconds.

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

    def outage(self, pending: Pending) -> str:
        """Which nodes its group lacks, and what to do; "" if that is not so, or not known."""
        return self._outage(pending)

    def wait_for(self, commit: CommitPending, seconds: float, over: Callable[[], None]) -> None:
        """Call `over` if it has no answer in so many seconds. It is repeated all the same."""
        self._deadlines.discard(commit)
        commit.impatient = over
        self._deadlines.add(commit, self._loop.time() + seconds)

    def _expired(self, pending: Pending) -> None:
        if isinstance(pending, CommitPending) and pending.impatient is not None:
            over, pending.impatient = pending.impatient, None
            self._deadlines.add(pending, self._loop.time() + COMMIT_SECONDS_MAX)
            over()
        else:
            super()._expired(pending)

    def take(self, pending: NumberPending) -> bool:
        """Give it its number now; False: it has to wait for one, by `start`."""
        sessions = self._sessions.get(pending.shard)
        if self._closed or sessions is None or sessions.waiting:
            return False
        if not sessions.number(pending, self._loop.time()):
            return False
        self._track(pending)
        pending.future.set_result(None)
        return True

    def release(self, pending: Pending) -> None:
        """Wait for it no longer. If it is a number, its session counts it as acknowledged."""
        if not pending.future.done():
            pending.future.cancel()
        self._forget(pending)

    def locate(self, shards: Sequence[ShardId]) -> Mapping[ShardId, GroupId]:
        """Which group has each of these shards now, as far as is known."""
        config = self.config
        if config is None:
            return dict.fromkeys(shards, NO_GROUP)
        return {shard: self._redirects.group(config, shard) for shard in shards}

    def takes(self, home: ShardId) -> bool:
        """Whether the home's group is known to take such transactions."""
        link = self._link(home)
        return link is not None and link.takes

    async def reach(self, home: ShardId, seconds: float) -> str | ShardKVError:
        """Whether the home's group takes such transactions: "", or why not."""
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

    # What is different from other operations

    def _new_link(self, gid: GroupId) -> LeaderLink:
        link = self._links[gid] = ControlLink(
            gid,
            self._transport,
            self._rng,
            self._router,
            self._contexts,
            method=self.method,
        )
        link.members_are(*self._members(gid))
        return link

    def _route(self, pending: Pending) -> None:
        if not isinstance(pending, NumberPending):
            super()._route(pending)
        elif pending.session is not None or self._number(pending):
            # It stays among those that wait until it is released.
            pending.future.set_result(None)

    def _not_done(self, gid: GroupId, pending: Pending, result: Result) -> None:
        if not isinstance(pending, ControlPending | PreparePending) or not isinstance(
            result, Answer
        ):
            super()._not_done(gid, pending, result)
        elif result.code is Code.TOO_EARLY:
            self._park(pending)
        elif result.code is Code.SESSION_EXPIRED and isinstance(pending, ControlPending):
            # Others know the transaction by this number, so only the next one gets another.
            if isinstance(pending.command, Commit):
                self._sessions[pending.shard].forget_number(pending.command.session)
            if pending.doubtful:
                self._fail(pending, OutcomeUnknown("the session expired before a response arrived"))
            else:
                self._finish(pending, result)
        elif result.code is Code.GONE and isinstance(pending, PreparePending):
            # The session in the home is not this user's: the next attempt opens another.
            self._sessions[pending.id.home].forget_number(pending.id.session)
            self._finish(pending, result)
        elif result.code in _ASK_AGAIN or result.code is Code.SESSION_EXPIRED:
            super()._not_done(gid, pending, result)
        else:
            self._finish(pending, result)

    def _trouble(self, pending: Pending) -> str:
        return self._held_up(pending.shard) or super()._trouble(pending)


def consume_exception(future: "asyncio.Future[object]") -> None:
    """Nobody may be waiting for it any more; that is no reason to complain."""
    if not future.cancelled():
        future.exception()


CLOSE_SECONDS: Final = 1.0
"""How long a client that is closed still tells shards what became of its transactions: their keys
would be locked until their leaders ask."""
FORGET_SECONDS: Final = 1.0
"""How often homes are told what they may forget: one command for many ..."""
FORGET_IDS: Final = 256
"""... or for so many. A shard keeps four times as many."""
FULL_FORGET_SECONDS: Final = 0.02
"""How often a home is told that has its fill of them, and refuses others ..."""
FULL_SECONDS: Final = 10.0
"""... for so long after it refused one. It may have been for a lock: then this does no harm."""
ASK_SECONDS: Final = 10.0
"""How long a home is asked to forget. Its leader does it otherwise."""

_LATER: Final = object()
"""In place of a step's answer: it will come."""


class TransactionRunner:
    """The transactions over several groups of one client, from their first step to their last."""

    def __init__(
        self, edge: ControlOperations, loop: asyncio.AbstractEventLoop, budget: Budget
    ) -> None:
        self.edge = edge
        self.loop = loop
        self.turns = KeyQueues()
        self.runs: dict[_Run, None] = {}
        """Those that have not ended."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._budget = budget
        self._forgettable: dict[ShardId, list[TransactionId]] = {}
        self._forgetting: asyncio.TimerHandle | None = None
        self._full: dict[ShardId, float] = {}  # homes that may have their fill, until when

    async def transact(
        self, coordinator: Coordinator, marks: ReadSession | None, size: int = 0
    ) -> Done:
        """Returns, or raises, what became of it.

        Args:
            size: Of its keys and values, in bytes.
        """
        if not self._budget.has_room(size):
            raise self._budget.overloaded()
        self._budget.operations += 1
        self._budget.size += size
        told: asyncio.Future[Done] = self.loop.create_future()
        try:
            _Run(self, coordinator, coordinator.run(), told, marks).begin()
            return await told
        except asyncio.CancelledError:
            coordinator.deadline = self.loop.time()
            raise
        finally:
            self._budget.operations -= 1
            self._budget.size -= size

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Do it beside all else."""
        task = self.loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._ended)

    def _ended(self, task: "asyncio.Task[None]") -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error  # a mistake of ours: let the loop's handler report it

    async def close(self) -> None:
        """Tell the shards what is to be told, for a moment; then leave the rest to their
        leaders."""
        self._forget_all()
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_SECONDS):
                while self._tasks or self.runs:
                    ends: list[asyncio.Future[None]] = [run.end() for run in self.runs]
                    ends += [asyncio.shield(task) for task in self._tasks]
                    await asyncio.gather(*ends, return_exceptions=True)
                    self._forget_all()
        for run in list(self.runs):
            run.abandon()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # What homes need not know any more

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
        """A home would not decide: it may remember as many transactions as it can."""
        now = self.loop.time()
        if now >= self._full.get(home, 0.0):  # else it is told soon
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
        """What each is answered; or the error of one that was not, within so many seconds."""
        for pending in pendings:
            self.edge.start(pending, seconds)
        for pending in pendings:  # all are on their way
            if not pending.future.done():
                with suppress(ShardKVError):
                    await pending.future
        return [_reply(pending) for pending in pendings]


class _Run:
    """One generator of steps, carried out.

    Args:
        told: What the caller waits for.
        is_beside: Whether the caller hears of these steps only what goes wrong in them.
    """

    __slots__ = (
        "_asked",
        "_commit",
        "_coordinator",
        "_decides",
        "_end",
        "_is_beside",
        "_marks",
        "_missing",
        "_number",
        "_runner",
        "_steps",
        "_told",
        "_turn",
    )

    def __init__(
        self,
        runner: TransactionRunner,
        coordinator: Coordinator,
        steps: "Generator[Step, Any, None]",
        told: "asyncio.Future[Done]",
        marks: ReadSession | None,
        *,
        is_beside: bool = False,
    ) -> None:
        self._runner = runner
        self._coordinator = coordinator
        self._steps = steps
        self._told = told
        self._marks = marks
        self._is_beside = is_beside
        self._asked: Sequence[Pending] = ()  # what the present step has sent
        self._missing = 0  # so many of it were not answered
        self._number: NumberPending | None = None
        self._commit: CommitPending | None = None
        self._decides = False  # whether the present step waits for it
        self._turn: Sequence[bytes] = ()
        self._end: asyncio.Future[None] | None = None

    def begin(self) -> None:
        """The whole transaction, taking turns with others of this client where keys are wanted."""
        self._runner.runs[self] = None
        turns = self._runner.turns
        if turns.are_taken and not self._is_beside and turns.is_wanted(self._coordinator.wanted):
            self._later(self._wait_for_turn())
        else:
            self._go_on(None)

    def end(self) -> "asyncio.Future[None]":
        """Done when the last step is."""
        if self._end is None:
            self._end = self._runner.loop.create_future()
        return self._end

    def abandon(self) -> None:
        """The client is closed: say what is known."""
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
        self._asked, self._decides = (), False
        self._steps.close()
        self._ended()

    def _go_on(self, reply: Any) -> None:
        """Take steps until one has to wait, or there is none any more."""
        if self not in self._runner.runs:
            return  # abandoned meanwhile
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
        """A mistake of ours, or of a function that was to be called; it is raised as well."""
        if not self._told.done():
            self._told.set_exception(error)
        self._ended()

    def _ended(self) -> None:
        self._runner.runs.pop(self, None)
        self._release()
        if self._turn:
            self._runner.turns.leave(self._turn)
        if self._end is not None and not self._end.done():
            self._end.set_result(None)

    # The steps: what each is answered, or `_LATER`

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
        number, parts, seconds = step
        loop = self._runner.loop
        prepares = [
            PreparePending(loop.create_future(), number.id, number.floor, part, self._marks)
            for part in parts
        ]
        return self._ask(prepares, seconds)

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
        _Run(runner, coordinator, step.steps, self._told, None, is_beside=True).begin()

    def _tell(self, step: ReportResult) -> None:
        if self._told.done():
            return
        outcome = step.outcome
        if isinstance(outcome, OutcomeUnknown) and self._commit is not None:
            outage = self._runner.edge.outage(self._commit)
            outcome = OutcomeUnknown(f"{outcome}: {outage}") if outage else outcome
        if isinstance(outcome, ShardKVError):
            self._told.set_exception(outcome)
        else:
            self._told.set_result(outcome)

    def _await(self, step: Await) -> Any:
        return self._later(_answer(step.call))

    def _pause(self, step: Pause) -> Any:
        return self._later(self._rest(step.seconds))

    @property
    def _left(self) -> float:
        return max(0.0, self._coordinator.deadline - self._runner.loop.time())

    # What waits

    def _ask(
        self,
        pendings: Sequence[Pending],
        seconds: float,
        answer: "Callable[[list[Any]], Any] | None" = None,
    ) -> Any:
        """Send them; the step is answered once each has its answer, or its error."""
        self._asked, self._missing = pendings, len(pendings)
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
        if pendings is not self._asked:
            return  # abandoned
        self._missing -= 1
        if self._missing:
            return
        self._asked = ()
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
        with suppress(TimeoutError):  # the coordinator sees that its time is over
            async with asyncio.timeout(self._left):
                self._turn = await self._runner.turns.enter(self._coordinator.wanted)

    async def _rest(self, seconds: float) -> None:
        if not self._turn:
            await self._wait_for_turn()
        await asyncio.sleep(seconds)

    # The number, and what is sent under it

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
        """The `Commit` stays on its way when the time of this step is over."""
        edge, loop = self._runner.edge, self._runner.loop
        commit = self._commit
        if commit is None or commit.future.done():
            home, session, seq = step.number.id
            command = Commit(home, session, seq, step.number.floor, step.parts, step.others)
            commit = self._commit = CommitPending(loop.create_future(), command)
            commit.marks, commit.impatient = self._marks, self._decided
            edge.start(commit, step.seconds, self._decided)
        else:
            edge.wait_for(commit, step.seconds, self._decided)
        self._decides = True
        return _LATER

    def _decided(self, answered: "asyncio.Future[Any] | None" = None) -> None:
        """The `Commit` is answered, or the time of this step is over."""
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
"""By the step's type: a `match` takes ten times as long to find it."""


async def _answer(call: Callable[[], Any]) -> Any:
    try:
        return await call()
    except ShardKVError as error:
        return error


def _have_heard(replies: list[Any]) -> bool:
    """Whether all shards know what became of it."""
    return all(isinstance(reply, Answer) and reply.code is Code.OK for reply in replies)


def _settled(replies: list[Any]) -> Answer | None:
    (reply,) = replies
    return reply if isinstance(reply, Answer) else None


def _reply(pending: Pending) -> Any:
    """What came of it. An error that is none of the store's is a mistake of ours, and raised."""
    error = pending.future.exception()
    if error is None:
        return pending.future.result()
    if isinstance(error, ShardKVError):
        return error
    raise error
