"""How a client gets a transaction done whose keys lie with several groups (pure).

It asks each shard but one to *prepare*: to check, to lock, and to keep what is to be written. Then
it sends the `Commit` to the one that is left, the *home*, whose log decides. After that it tells
the others what the home said. `statemachine/two_phase_commit.py` is the shards' side of it.

`Coordinator.run` is a generator. It yields what is to be sent, or to be waited for, and is sent the
answers; `transaction_runner.py` carries that out. So it can be tried against any order of events
(`tests/shardkv/client/txn/test_coordinator.py`).

What must hold, whatever is lost, late, or dies:

- **W1.** A shard is told only what the home said. *Not done* may be said without asking only if no
  `Commit` of that number was ever sent, and none will be.
- **W2.** A `Commit` that has left is repeated until the home has answered for good. If the caller's
  time is over before, it hears `OutcomeUnknown`, and this goes on without it.
- **W3.** A number has one `Commit`, with one content. Who has to plan anew settles the old number
  first, and takes another one.
- **W4.** Nothing is locked for a home that could not be asked what became of it: its group has
  shown before that it takes such commands.
- **W5.** The home forgets a transaction only after the last shard has finished its part.

If the client dies, the leaders of the groups do the rest (`server/settling.py`).
"""

from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from random import Random
from typing import Any, Final, NamedTuple, TypeAlias

from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardId
from shardkv.client.txn.transaction import ShardPart, Tally, Write, refusal
from shardkv.errors import (
    NotAllowed,
    NotOneShard,
    OutcomeUnknown,
    ShardKVError,
    Unavailable,
    error_of,
)
from shardkv.protocol.commands import Check, CheckKind, Part, TransactionId
from shardkv.transactions import Done
from shardkv.types import Answer, Code

PREPARE_SECONDS: Final = 1.0
"""Keys that are locked already wait no longer for a group that does not answer."""
LINGER_SECONDS: Final = 60.0
"""How long a `Commit` is repeated when its caller has been told. Then the leaders settle it."""
FINISH_SECONDS: Final = 10.0
"""How long the shards are told what became of it. Then their leaders ask."""
PAUSE_SECONDS_MIN: Final = 0.002
PAUSE_SECONDS_MAX: Final = 0.2
"""Bounds of the first pause between two attempts, and of the last."""

_DECIDED: Final = frozenset(
    {
        Code.OK,
        Code.TAKEN,
        Code.SETTLED,
        Code.CHECK_FAILED,
        Code.VERSION_MISMATCH,
        Code.VALUE_TOO_LONG,
        Code.NOT_A_NUMBER,
        Code.SESSION_EXPIRED,
    }
)
"""Answers after which the home will never do it, unless it has: it has recorded them, or takes
nothing more of this session."""
_TAKEN: Final = frozenset({Code.TAKEN, Code.SETTLED})
_NOT_NOW: Final = frozenset({Code.ELSEWHERE, Code.SESSION_EXPIRED, Code.SEQUENCE_STALE, Code.GONE})
"""Answers that say nothing of the keys: another attempt may find them as they should be."""


# What is to be done; each says what it is answered with


class Locate(NamedTuple):
    """Which group has each of these shards now. Answered by a mapping."""

    shards: tuple[ShardId, ...]


class ProbeHome(NamedTuple):
    """See whether the home's group takes such transactions. Answered by "", or by why it does not;
    by an error where it did not answer."""

    home: ShardId


class AllocateId(NamedTuple):
    """Take a number of the client's session in the home. Answered by a `AllocatedId`, or by an
    error: it gave none in time."""

    home: ShardId


class AllocatedId(NamedTuple):
    """What `AllocateId` is answered with: the transaction's id, and its session's floor."""

    id: TransactionId
    floor: int


class PrepareAll(NamedTuple):
    """Send each part to its shard, and repeat it. Answered by a `Reply` for each; an error where no
    answer came within so many seconds."""

    number: AllocatedId
    parts: tuple[Part, ...]
    seconds: float


class Decide(NamedTuple):
    """Send the `Commit`, and repeat the same bytes. Answered by a `Reply`; None: so many seconds
    are over, and it is still being sent."""

    number: AllocatedId
    parts: tuple[Part, ...]
    others: tuple[ShardId, ...]
    seconds: float


class QueryOutcome(NamedTuple):
    """Send a `Settle`, and repeat it. Answered as `Decide`."""

    number: AllocatedId
    seconds: float


class Release(NamedTuple):
    """The number is needed no more. Answered by None."""

    number: AllocatedId


class FinishAll(NamedTuple):
    """Tell these shards whether it was done, until each has answered. Answered by whether all have,
    within so many seconds."""

    id: TransactionId
    shards: tuple[ShardId, ...]
    done: bool
    seconds: float


class Forgettable(NamedTuple):
    """The home may forget the transaction, soon. Answered by None."""

    id: TransactionId


class RunInBackground(NamedTuple):
    """Carry these steps out beside what follows here. Answered by None, at once."""

    steps: "Generator[Step, Any, None]"


class ReportResult(NamedTuple):
    """The caller's answer; it comes once. Answered by None."""

    outcome: Done | ShardKVError


class Await(NamedTuple):
    """Answered by what this returns; by an error of the store that it raises."""

    call: Callable[[], Awaitable[Any]]


class Pause(NamedTuple):
    """Wait. Answered by None."""

    seconds: float


Reply: TypeAlias = Answer | ShardKVError
Step: TypeAlias = (
    Locate
    | ProbeHome
    | AllocateId
    | PrepareAll
    | Decide
    | QueryOutcome
    | Release
    | FinishAll
    | Forgettable
    | RunInBackground
    | ReportResult
    | Await
    | Pause
)


class Coordinator:
    """One transaction, from its first attempt to its end.

    Args:
        shares: What it does in each shard, that of its home first.
        writes: All writes, as the caller gave them.
        clock: Loop seconds.
        deadline: Until when the caller waits. It may be brought forward: if the caller leaves.
        rng: Chance for pauses.
    """

    def __init__(
        self,
        shares: Sequence[ShardPart],
        writes: Sequence[Write],
        *,
        clock: Callable[[], float],
        deadline: float,
        rng: Random,
    ) -> None:
        self.deadline = deadline
        self._shares = tuple(shares)
        self._writes = writes
        self._clock = clock
        self._rng = rng
        self._home = shares[0].part.shard
        self._alone = False  # whether nothing but the home's own goes into the `Commit`
        self._attempts = 0
        self._trouble = "no node responded"

    @property
    def wanted(self) -> tuple[bytes, ...]:
        """The keys at which callers of one client may take turns (`key_queues.py`). None where
        versions or values are checked: they would be old ones by then."""
        if any(_grows_old(check) for share in self._shares for check in share.part.checks):
            return ()
        return tuple(
            [
                each.key
                for share in self._shares
                for each in (*share.part.checks, *share.part.writes)
            ]
        )

    def run(self) -> "Generator[Step, Any, None]":
        """Attempts, until one is decided or the caller's time is over."""
        while True:
            outcome = yield from self._attempt()
            if outcome is not None:
                yield ReportResult(outcome)
                return
            if self._clock() < self.deadline:
                yield Pause(self._pause())
            if self._clock() >= self.deadline:
                yield ReportResult(Unavailable(f"{self._trouble}: nothing was done"))
                return

    def _pause(self) -> float:
        """Before the next attempt. Those who were in each other's way must not meet again."""
        bound = min(PAUSE_SECONDS_MAX, PAUSE_SECONDS_MIN * 2 ** min(self._attempts, 16))
        self._attempts += 1
        return min(self._rng.uniform(0, bound), max(0.0, self.deadline - self._clock()))

    @property
    def _left(self) -> float:
        return max(0.0, self.deadline - self._clock())

    # One attempt: what comes of it, or None if it was not done and another one may be

    def _attempt(self) -> "Generator[Step, Any, Done | ShardKVError | None]":
        groups = yield Locate(tuple([share.part.shard for share in self._shares]))
        here = [share for share in self._shares if self._goes_with_home(share, groups)]
        away = [share for share in self._shares if share not in here]
        why = yield ProbeHome(self._home)  # W4
        if isinstance(why, ShardKVError):
            return self._refused(here, why)
        if why:
            return self._too_early(why, groups)
        number = yield AllocateId(self._home)
        if isinstance(number, ShardKVError):
            return self._refused(here, number)
        tally = Tally(self._writes)
        is_ready, error = True, None
        if away:
            is_ready, error = yield from self._prepare(number, away, tally)
        if is_ready and self._clock() < self.deadline:
            found = yield from self._look(here)
            if not isinstance(found, ShardKVError):
                return (yield from self._decide(number, found, away, tally))
            error = self._refused(here, found)
        yield Release(number)  # W1: no `Commit` was sent under it, and none will be
        yield RunInBackground(_finish(number.id, away, done=False))
        return error

    def _prepare(
        self, number: AllocatedId, away: Sequence[ShardPart], tally: Tally
    ) -> "Generator[Step, Any, tuple[bool, ShardKVError | None]]":
        """Have the shares in other groups' shards checked and locked. As `_check_prepared`."""
        seconds = min(PREPARE_SECONDS, self._left)
        replies = yield PrepareAll(number, tuple([share.part for share in away]), seconds)
        return self._check_prepared(away, replies, tally)

    def _look(
        self, here: Sequence[ShardPart]
    ) -> "Generator[Step, Any, Sequence[ShardPart] | ShardKVError]":
        """What goes into the `Commit`, now that all else is locked."""
        yield from ()
        return here

    def _goes_with_home(self, share: ShardPart, groups: Mapping[ShardId, GroupId]) -> bool:
        """Whether a share goes into the `Commit` itself: the home's group has its shard, too."""
        shard = share.part.shard
        if shard == self._home:
            return True
        return not self._alone and groups[shard] == groups[self._home] != NO_GROUP

    def _too_early(self, why: str, groups: Mapping[ShardId, GroupId]) -> ShardKVError | None:
        """The home's group takes no such transactions: the keys would have to lie together."""
        first, *others = sorted(self._shares, key=_given)
        for share in others:
            here, there = groups[first.part.shard], groups[share.part.shard]
            if here != there:
                return NotOneShard(
                    share.writes[0] if share.writes else None,
                    share.part.shard,
                    first.part.shard,
                    "a transaction or batch must currently stay within one group, but these "
                    f"shards belong to groups {here} and {there} (cross-group transactions are "
                    f"not available yet: {why})",
                )
        self._trouble = why  # they have come together meanwhile: the next attempt will see
        return None

    def _check_prepared(
        self, away: Sequence[ShardPart], replies: Sequence[Reply], tally: Tally
    ) -> tuple[bool, ShardKVError | None]:
        """Whether all shards are prepared; if not, the error that ends it, if any does."""
        is_ready, error = True, None
        for share, reply in zip(away, replies, strict=True):
            if isinstance(reply, Answer) and reply.code is Code.OK:
                tally.note((share,), reply.facts)
                continue
            is_ready = False
            error = error or self._refused((share,), reply)
        return is_ready, error

    def _refused(self, shares: Sequence[ShardPart], reply: Reply | None) -> ShardKVError | None:
        """The caller's error for what was not done; None: it may be done by another attempt."""
        if reply is None:
            return None  # and it has been told
        if isinstance(reply, Unavailable | OutcomeUnknown):
            self._trouble = _text(reply)
            return None
        if isinstance(reply, ShardKVError):
            return reply
        if reply.code in _NOT_NOW:
            self._trouble = "the transaction's shards moved during the attempt"
            return None
        if reply.code in _TAKEN:
            keys = [
                each.key for share in shares for each in (*share.part.checks, *share.part.writes)
            ]
            shown = ", ".join([repr(key)[1:] for key in keys[:3]])
            self._trouble = f"another transaction held {shown}{' ...' * (len(keys) > 3)}"
            return None
        return error_of(refusal(shares, reply), shard=shares[0].part.shard, group=NO_GROUP)

    def _decide(
        self,
        number: AllocatedId,
        here: Sequence[ShardPart],
        away: Sequence[ShardPart],
        tally: Tally,
    ) -> "Generator[Step, Any, Done | ShardKVError | None]":
        """Send the `Commit`, and go by what the home says."""
        parts = tuple([share.part for share in here])
        others = tuple(sorted([share.part.shard for share in away]))
        commit = Decide(number, parts, others, self._left)
        reply = yield from self._patiently(commit)
        done = isinstance(reply, Answer) and reply.code is Code.OK
        if not isinstance(reply, Answer) or reply.code not in _DECIDED:  # W1, W3
            self._alone = True
            settled = yield from self._patiently(QueryOutcome(number, self._left))
            if not isinstance(settled, Answer) or settled.code is not Code.OK:
                yield Release(number)
                if isinstance(settled, Answer) and settled.code is Code.GONE:
                    # If a part still waits it was not done, or the home would know of it (W5).
                    yield RunInBackground(_finish(number.id, away, done=False))
                if isinstance(reply, NotAllowed):  # each copy of the `Commit` was refused
                    return reply
                return OutcomeUnknown(
                    "the home shard no longer knows whether the transaction committed"
                )
            done = settled.facts == (1,)
        yield RunInBackground(_finish(number.id, away, done=done))
        if done and (not isinstance(reply, Answer) or reply.code is not Code.OK):
            reply = yield commit._replace(seconds=self._left)  # the same again, for its answer
        yield Release(number)
        if not done:
            return self._refused(here, reply)
        if not isinstance(reply, Answer) or reply.code is not Code.OK:
            return OutcomeUnknown(
                "the transaction committed, but its home shard did not return the new versions"
            )
        tally.note(here, reply.facts)
        return tally.done

    def _patiently(self, question: Decide | QueryOutcome) -> "Generator[Step, Any, Reply | None]":
        """Ask the home until it answers. If the caller's time is over before, go on without it."""
        reply: Reply | None = yield question
        if reply is None:
            yield ReportResult(
                OutcomeUnknown(
                    f"request timed out: shard {self._home} may still commit the transaction"
                )
            )
            reply = yield question._replace(seconds=LINGER_SECONDS)
        return reply


def _finish(
    transaction: TransactionId, away: Sequence[ShardPart], *, done: bool
) -> "Generator[Step, Any, None]":
    """Tell the shards that were asked to prepare what became of it."""
    shards = tuple([share.part.shard for share in away])
    if not shards:
        return
    all_heard = yield FinishAll(transaction, shards, done, FINISH_SECONDS)
    if all_heard and done:  # W5
        yield Forgettable(transaction)


def _given(share: ShardPart) -> tuple[bool, tuple[int, ...], tuple[int, ...]]:
    """Sorts shares as the caller gave them: by the first write, and after these by checks."""
    return not share.writes, share.writes, share.checks


def _grows_old(check: Check) -> bool:
    """Whether it asks for a state that every write to its key ends."""
    return check.kind is CheckKind.VALUE or (
        check.kind is CheckKind.VERSION and bool(check.operand)
    )


def _text(error: ShardKVError) -> str:
    """What stood in the way, without what it meant for the one step: that says nothing of the whole
    transaction."""
    text = str(error).removeprefix("the write may have been applied: ")
    return text.removesuffix(": nothing was done").removesuffix(": the write may have been applied")
