"""The map: what each key is if every transaction happens in one step, at its commit.

A transaction over several groups is done in pieces. Each shard but the *home* checks its share,
locks the keys and keeps the writes as a *part*; the home decides; then the parts are written
(`shardkv/statemachine/transactions.py`). Here its writes count from the decision on, in all shards
at once, and everything that follows is held to that:

- X1  where a transaction is done, each shard that was asked to prepare still has its part, and all
      its checks are true in the map.
- X2  a part that is finished leaves the rows as the map has them.
- X3  all that is said about one transaction agrees.
- X4  nobody writes what another one's part has locked; nobody is refused for a lock that is not.
- X5  its outcome is forgotten only when no shard has a part to write any more.

The map shares no code with the state machine, and knows nothing of groups and their logs: a part
goes wherever its shard goes.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from shardkv.protocol.commands import Addition, Check, TransactionId
from shardkv.types import Answer, Code
from simulator.commit_checker import REFUSALS, State, Write, expected, holds

PARTS_MAX: Final = 1024
"""How many parts a shard may have."""
OUTCOMES_MAX: Final = 1024
"""How many transactions a home remembers as done, while others have parts of them to write."""


class PreparedPart(NamedTuple):
    """A part: what a shard has checked and locked for a transaction."""

    checks: tuple[Check, ...]
    writes: tuple[Write, ...]
    versions: dict[bytes, int]
    """Which version each key will have that it writes; 0: it will be absent."""
    since: float


@dataclass(slots=True)
class TransactionRecord:
    """What became of a transaction."""

    asked: dict[int, None] = field(default_factory=dict)
    """The shards that have prepared it at some time."""
    done: bool | None = None
    """None: nobody has decided."""


class TransactionMap:
    """Follows every transaction over several groups.

    Args:
        broke: Told of an invariant, and how it was broken.
        state_of: What the map says that a key is.
        now: The time.
    """

    def __init__(
        self,
        broke: Callable[[str, str], None],
        state_of: Callable[[bytes], State],
        now: Callable[[], float],
    ) -> None:
        self._broke, self._state_of, self._now = broke, state_of, now
        self.parts: dict[tuple[TransactionId, int], PreparedPart] = {}
        self.outcomes: dict[TransactionId, None] = {}
        """Those that their homes remember as done, because parts were still to be written."""
        self._courses: dict[TransactionId, TransactionRecord] = {}

    def _course(self, id_: TransactionId) -> TransactionRecord:
        return self._courses.setdefault(id_, TransactionRecord())

    def is_done(self, id_: TransactionId) -> bool | None:
        course = self._courses.get(id_)
        return None if course is None else course.done

    # Locks

    def locked(
        self, key: bytes, *, writes: bool, but: TransactionId | None = None
    ) -> TransactionId | None:
        """Whose part keeps others from writing a key, or from checking it; None: nobody's."""
        for (id_, _), held in self.parts.items():
            if id_ != but and (
                key in held.versions or (writes and any(check.key == key for check in held.checks))
            ):
                return id_
        return None

    def excluded(
        self, checks: Iterable[Check], writes: Iterable[Write], id_: TransactionId
    ) -> TransactionId | None:
        """Whose part keeps a transaction from these checks and writes."""
        keys = [(check.key, False) for check in checks] + [(write.key, True) for write in writes]
        for key, changes in keys:
            if (other := self.locked(key, writes=changes, but=id_)) is not None:
                return other
        return None

    def written(self, key: bytes, what: object) -> None:
        """X4: `what` has changed a key, and is of no transaction over groups."""
        if (id_ := self.locked(key, writes=True)) is not None:
            self._broke("X4", f"{what} modified {key!r}, which is locked by {id_}")

    # The steps

    def prepared(
        self,
        id_: TransactionId,
        shard: int,
        checks: Sequence[Check],
        writes: Sequence[Write],
        answer: Answer,
        rows: Mapping[bytes, State],
    ) -> None:
        """A shard was asked for a part, for the first time. The rows of its keys were and are
        `rows`: nothing is written yet."""
        what = f"{id_} in shard {shard} (result {answer})"
        other = self.excluded(checks, writes, id_)
        if answer.code is Code.TAKEN:
            if other is None and sum(at == shard for _, at in self.parts) < PARTS_MAX:
                self._broke("X4", f"{what} hit a lock conflict, but none of its keys is locked")
            return
        if answer.code is not Code.OK and answer.code not in REFUSALS:
            return
        if other is not None:
            self._broke("X4", f"{what} uses keys that are locked by {other}")
        self._compare(what, rows, "X2")
        belongs = expected(checks, writes, rows)[0]
        if answer.code is not belongs:
            self._broke("X1", f"{what} should have returned {belongs.name}")
        if answer.code is not Code.OK:
            return
        course = self._course(id_)
        if course.done:
            self._broke("X2", f"{what} was prepared after it committed")
        course.asked[shard] = None
        versions = dict(versions_of(writes, answer.facts))
        self.parts[id_, shard] = PreparedPart(tuple(checks), tuple(writes), versions, self._now())

    def committed(
        self, id_: TransactionId, others: Sequence[int], answer: Answer
    ) -> list[tuple[Write, State]]:
        """The home has decided, for the first time. `others` are the shards that are said to hold
        parts. Returns what these write, and what the keys are from now on."""
        course = self._course(id_)
        self._decides(id_, answer.code is Code.OK, f"its commit returned {answer}")
        if answer.code is not Code.OK:
            return []
        made: list[tuple[Write, State]] = []
        for shard in dict.fromkeys((*course.asked, *others)):
            held = self.parts.get((id_, shard))
            if held is None:
                self._broke("X1", f"{id_} committed without being prepared in shard {shard}")
                continue
            if held.writes and shard not in others:
                self._broke(
                    "X1",
                    f"{id_} committed with participants {others}, but also writes to shard {shard}",
                )
            made += self._made(id_, held)
        if others:
            self.outcomes[id_] = None
        return made

    def _made(self, id_: TransactionId, held: PreparedPart) -> Iterator[tuple[Write, State]]:
        keys = [each.key for each in (*held.checks, *held.writes)]
        before = {key: self._state_of(key) for key in keys}
        untrue = [check for check in held.checks if not holds(check, before[check.key])]
        if untrue:
            self._broke("X1", f"{id_} committed, but {untrue[0]} does not hold: {before}")
        code, values = expected((), held.writes, before)
        if code is not Code.OK:
            self._broke("X1", f"{id_} committed, but the expected result is {code.name}: {before}")
        for write in held.writes:
            yield write, (values[write.key], held.versions[write.key])

    def finished(
        self, id_: TransactionId, shard: int, done: bool, rows: Mapping[bytes, State]
    ) -> None:
        """A shard was told what became of a transaction; `rows` is what the keys of its part are
        now, if it has one."""
        held = self.parts.pop((id_, shard), None)
        if held is None:
            return
        what = f"shard {shard} finished {id_} with done={done}"
        if held.writes and done is not (self.is_done(id_) is True):
            self._broke("X3", f"{what}, but the decision was done={self.is_done(id_)}")
        self._compare(what, rows, "X2")

    def settled(self, id_: TransactionId, answer: Answer) -> None:
        """The home was asked what became of a transaction."""
        what = f"a query for its outcome returned {answer}"
        if answer.code is Code.OK:
            self._decides(id_, answer.facts[0] == 1, what)
        elif answer.code is Code.GONE and self.is_done(id_) and self._waits(id_):
            self._broke("X3", f"{id_} committed, but {what}")

    def forgotten(self, id_: TransactionId) -> None:
        """The home has forgotten that it is done."""
        if id_ not in self.outcomes:
            return
        del self.outcomes[id_]
        if self._waits(id_):
            self._broke(
                "X5",
                f"the commit record of {id_} was discarded while shards {self._waits(id_)} are "
                "still prepared",
            )

    def is_full(self, home: int) -> bool:
        """Whether a home remembers as many as it may."""
        return sum(id_.home == home for id_ in self.outcomes) >= OUTCOMES_MAX

    def _waits(self, id_: TransactionId) -> list[int]:
        """The shards that have still to write for it."""
        return [shard for (of, shard), held in self.parts.items() if of == id_ and held.writes]

    def _decides(self, id_: TransactionId, done: bool, what: str) -> None:
        course = self._course(id_)
        if course.done is not None and course.done is not done:
            self._broke("X3", f"{id_} was decided as done={course.done}, but {what}")
        course.done = done

    def _compare(self, what: str, rows: Mapping[bytes, State], invariant: str) -> None:
        for key, state in rows.items():
            if state != self._state_of(key):
                self._broke(
                    invariant, f"{what}: {key!r} is {state}, expected {self._state_of(key)}"
                )

    # At rest

    def left(self) -> str:
        """What transactions have left behind; "" if nothing."""
        if self.parts:
            (id_, shard), held = next(iter(self.parts.items()))
            return f"shard {shard} has been prepared for {id_} since {held.since:.3f}"
        return (
            f"the commit record of {next(iter(self.outcomes))} is still stored"
            if self.outcomes
            else ""
        )


def versions_of(writes: Sequence[Write], facts: Sequence[int]) -> Iterator[tuple[bytes, int]]:
    """The version that each write gives its key; of a key that is written twice the last counts."""
    at = 0
    for write in writes:
        yield write.key, facts[at]
        at += 3 if isinstance(write, Addition) else 1
