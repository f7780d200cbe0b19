"""The *map*: a reference model in which every transaction takes effect atomically at commit.

A transaction across groups uses two-phase commit (`shardkv/group/statemachine/transactions.py`).
Each shard other than the home shard (coordinator) prepares: it evaluates its checks, locks the keys
and stores the writes. The home shard then decides, and the participants apply their writes. In the
map, the writes take effect in all shards at the moment of the decision, and everything afterward is
checked against that:

- X1: When a transaction commits, every participant is still prepared, and all of its checks hold in
  the map.
- X2: When a participant finishes, its stored state matches the map.
- X3: All steps agree on the outcome of a transaction.
- X4: No write modifies a key that another prepared transaction has locked, and no request fails
  because of a lock that does not exist.
- X5: A commit record is discarded only after every participant has applied its writes.
- X9: When a transaction commits, its ranges hold what its client saw (`range_model.py`). A checked
  range locks all of its keys, present or not, and X4 applies to those locks too. A write also
  changes and locks the old and new entries of its record (`index_model.py`).

The map shares no code with the state machine. Prepared state migrates with its shard, so it knows
nothing of groups or logs, except that a new configuration divides a part that locks several shards.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from shardkv.common.types import Answer, Code
from shardkv.protocol.commands import Addition, Check, Mutation, Op, Removal, TransactionId
from simulator.commit_checker import (
    REJECTIONS,
    State,
    Write,
    check_holds,
    detail_count,
    expected_result,
)
from simulator.range_model import KeyRange, RangeClaim, RangeModel, split_checks

PARTS_MAX: Final = 1024
"""The maximum number of prepared transactions per shard."""
OUTCOMES_MAX: Final = 1024
"""The maximum number of commit records that a home shard keeps for unfinished participants."""


class PreparedPart(NamedTuple):
    """The checks and writes that one shard has prepared for a transaction."""

    checks: tuple[Check, ...]
    """The checks of single keys."""
    ranges: tuple[RangeClaim, ...]
    writes: tuple[Write, ...]
    versions: dict[bytes, int]
    """The version that each written key will have, or 0 if it will be deleted."""
    since: float
    values: Mapping[bytes, tuple[bytes | None, bytes | None]]
    """The old and the new value of each written key."""
    locked: tuple[tuple[int, KeyRange], ...] = ()
    """The ranges that it locks, each with a shard."""

    def has_read_lock_on(self, key: bytes, shard: int | None) -> bool:
        return any(check.key == key for check in self.checks) or any(
            at == shard and where.covers(key) for at, where in self.locked
        )


class Place(NamedTuple):
    """Identifies a part. A shard finishes the parts of a transaction in this order."""

    id: TransactionId
    shard: int
    smallest_key: bytes
    """Empty if the part only checks ranges."""
    arrival: int


@dataclass(slots=True)
class TransactionRecord:
    """The participants and the decision of one transaction."""

    participants: dict[int, None] = field(default_factory=dict)
    """The shards that have prepared it at any time."""
    done: bool | None = None
    """Whether it committed, or None if it is undecided."""


class TransactionMap:
    """Tracker of every transaction that spans several groups.

    Args:
        fail: Called with an invariant's ID and a description of its violation.
        state_of: Returns the state of a key in the map.
        now: Returns the current time.
        ranges: Evaluates range checks in the map.
    """

    def __init__(
        self,
        fail: Callable[[str, str], None],
        state_of: Callable[[bytes], State],
        now: Callable[[], float],
        ranges: RangeModel,
    ) -> None:
        self._fail, self._state_of, self._now, self._ranges = fail, state_of, now, ranges
        self.parts: dict[Place, PreparedPart] = {}
        """The prepared parts. A large transaction has several in one shard."""
        self._arrivals = 0
        self.outcomes: dict[TransactionId, None] = {}
        """The transactions whose home shard keeps a commit record for unfinished participants."""
        self._records: dict[TransactionId, TransactionRecord] = {}

    def _record(self, id_: TransactionId) -> TransactionRecord:
        return self._records.setdefault(id_, TransactionRecord())

    def decision(self, id_: TransactionId) -> bool | None:
        record = self._records.get(id_)
        return None if record is None else record.done

    def _part_keys(self, id_: TransactionId, shard: int) -> list[Place]:
        """Return the keys in `parts` of a shard's parts, in the order in which it finishes them."""
        return sorted(place for place in self.parts if place[:2] == (id_, shard))

    def parts_of(self, id_: TransactionId, shard: int) -> list[PreparedPart]:
        """Return a shard's parts of a transaction, in the order in which it finishes them."""
        return [self.parts[place] for place in self._part_keys(id_, shard)]

    # Locks

    def lock_holder(
        self, key: bytes, *, writes: bool, but: TransactionId | None = None
    ) -> TransactionId | None:
        """Return the transaction whose lock blocks a write or a check of `key`, or None."""
        shard = self._ranges.shard_of(key) if self.parts else None
        for place, held in self.parts.items():
            is_read_locked = writes and held.has_read_lock_on(key, shard)
            if place.id != but and (key in held.versions or is_read_locked):
                return place.id
        if writes and self.parts:
            return self._entry_lock_holder(key, self._state_of(key)[0], but)
        return None

    def _entry_lock_holder(
        self, key: bytes, value: bytes | None, but: TransactionId | None
    ) -> TransactionId | None:
        """Return the transaction that has locked a range with an entry of this record, or None."""
        for entry in self._ranges.indexes.entries(key, [value]):
            shard = self._ranges.shard_of(key)
            for place, held in self.parts.items():
                if place.id != but and held.has_read_lock_on(entry, shard):
                    return place.id
        return None

    def _write_locks(self, held: PreparedPart) -> Iterator[bytes]:
        for key, values in held.values.items():
            yield key
            yield from self._ranges.indexes.entries(key, values)

    def _new_values(self, writes: Iterable[Write | Mutation]) -> dict[bytes, bytes | None]:
        """Return the values that writes would leave, or None for those that have no entries."""
        values: dict[bytes, bytes | None] = {}
        for write in writes:
            if isinstance(write, Addition) or write.op is Op.DELETE:
                values[write.key] = None
            elif write.op is Op.APPEND:
                old = values.get(write.key, self._state_of(write.key)[0])
                values[write.key] = (old or b"") + write.value
            else:
                values[write.key] = write.value
        return values

    def find_conflict(
        self,
        checks: Iterable[Check],
        ranges: Iterable[RangeClaim],
        writes: Sequence[Write | Mutation],
        id_: TransactionId | None,
    ) -> TransactionId | None:
        """Return the transaction whose lock blocks these checks and writes, or None."""
        keys = [(check.key, False) for check in checks] + [(write.key, True) for write in writes]
        for key, changes in keys:
            if (other := self.lock_holder(key, writes=changes, but=id_)) is not None:
                return other
        for key, value in self._new_values(writes if self.parts else ()).items():
            if (other := self._entry_lock_holder(key, value, id_)) is not None:
                return other
        for claim in ranges:
            for place, held in self.parts.items():
                is_rival = place.id != id_ and place.shard in claim.shards
                if is_rival and any(map(claim.range.covers, self._write_locks(held))):
                    return place.id
        return None

    def is_rejected_by_ranges(
        self, ranges: Sequence[RangeClaim], answer: Answer, what: str
    ) -> bool:
        """Check a response against a command's ranges, and return whether they justify it."""
        if answer.code is Code.RANGE_TOO_LARGE:
            if not self._ranges.exceed_limits(ranges):
                self._fail("X9", f"{what}, but its ranges are within the limits")
            return True
        if answer.code is not Code.OK and answer.code not in REJECTIONS:
            return False
        predictable = [*filter(self._ranges.is_predictable, ranges)]
        if len(predictable) < len(ranges) and answer.code is Code.CHECK_FAILED:
            return True
        false_claim = self._ranges.find_false_claim(predictable)
        if false_claim and answer.code is not Code.CHECK_FAILED:
            self._fail("X9", f"{what}, but {false_claim}")
        return bool(false_claim)

    def check_unlocked(self, key: bytes, what: object) -> None:
        """Check that a write outside two-phase commit did not modify a locked key (X4)."""
        if (id_ := self.lock_holder(key, writes=True)) is not None:
            self._fail("X4", f"{what} modified {key!r}, which is locked by {id_}")

    # Two-phase commit steps

    def on_prepare(
        self,
        id_: TransactionId,
        shard: int,
        checks: Sequence[Check],
        writes: Sequence[Write],
        answer: Answer,
        rows: Mapping[bytes, State],
    ) -> None:
        """Check a shard's first attempt to prepare a transaction.

        `rows` is the state of its keys, which a prepare does not change.
        """
        what = f"{id_} in shard {shard} (result {answer})"
        checks, ranges = split_checks(shard, checks)
        other = self.find_conflict(checks, ranges, writes, id_)
        if answer.code is Code.LOCK_CONFLICT:
            own = self.parts_of(id_, shard)
            if own and not (writes and own[0].writes):
                return  # A keepalive, or a part that arrives after `narrow`, meets its own kind.
            if other is None and sum(each.shard == shard for each in self.parts) < PARTS_MAX:
                self._fail("X4", f"{what} hit a lock conflict, but none of its keys is locked")
            return
        if answer.code not in (Code.OK, Code.RANGE_TOO_LARGE, *REJECTIONS):
            return
        if other is not None:
            self._fail("X4", f"{what} uses keys that are locked by {other}")
        self._compare(what, rows, "X2")
        if self.is_rejected_by_ranges(ranges, answer, what):
            return
        wanted = expected_result(checks, writes, rows)[0]
        if answer.code is not wanted:
            self._fail("X1", f"{what} should have returned {wanted.name}")
        if answer.code is not Code.OK:
            return
        record = self._record(id_)
        if record.done:
            self._fail("X2", f"{what} was prepared after it committed")
        record.participants[shard] = None
        versions = dict(versions_of(writes, answer.details))
        values = {key: (rows[key][0], new) for key, new in self._new_values(writes).items()}
        self._arrivals += 1
        smallest = min((each.key for each in (*checks, *writes)), default=b"")
        locked = tuple((at, claim.range) for claim in ranges for at in claim.shards)
        self.parts[Place(id_, shard, smallest, self._arrivals)] = PreparedPart(
            tuple(checks), tuple(ranges), tuple(writes), versions, self._now(), values, locked
        )

    def narrow(self, is_in_group: Callable[[int], bool]) -> bool:
        """Give each shard of a group its own part for its locks. Return whether any was wide."""
        wide = [
            (place, held)
            for place, held in self.parts.items()
            if is_in_group(place.shard) and any(at != place.shard for at, _ in held.locked)
        ]
        for place, held in wide:
            self.parts[place] = held._replace(locked=())
        for place, held in wide:
            for lock in held.locked:
                places = self._part_keys(place.id, lock[0]) or [Place(place.id, lock[0], b"", 0)]
                own = self.parts.get(places[0], PreparedPart((), (), (), {}, held.since, {}))
                self.parts[places[0]] = own._replace(locked=(*own.locked, lock))
        return bool(wide)

    def on_commit(
        self,
        id_: TransactionId,
        others: Sequence[int],
        ranges: Sequence[RangeClaim],
        answer: Answer,
    ) -> list[tuple[Write, State]]:
        """Record the home shard's first decision.

        Args:
            others: The shards that the commit lists as prepared participants.
            ranges: The range checks of the commit itself.

        Returns:
            The participants' writes, each with the resulting state of its key.
        """
        record = self._record(id_)
        self._record_decision(id_, answer.code is Code.OK, f"its commit returned {answer}")
        if answer.code is not Code.OK:
            return []
        made: list[tuple[Write, State]] = []
        claims = list(ranges)
        for shard in dict.fromkeys((*record.participants, *others)):
            held = self.parts_of(id_, shard)
            if not held:
                self._fail("X1", f"{id_} committed without being prepared in shard {shard}")
                continue
            if any(part.writes for part in held) and shard not in others:
                self._fail(
                    "X1",
                    f"{id_} committed with participants {others}, but also writes to shard {shard}",
                )
            for part in held:
                made += self._resulting_writes(id_, part)
                claims += part.ranges
        if wrong := (
            self._ranges.find_dropped_index(claims)
            or self._ranges.find_false_claim(claims)
            or self._ranges.find_unchecked_key(claims)
        ):
            self._fail("X9", f"{id_} committed, but {wrong}")
        if others:
            self.outcomes[id_] = None
        return made

    def _resulting_writes(
        self, id_: TransactionId, held: PreparedPart
    ) -> Iterator[tuple[Write, State]]:
        keys = [each.key for each in (*held.checks, *held.writes)]
        before = {key: self._state_of(key) for key in keys}
        untrue = [check for check in held.checks if not check_holds(check, before[check.key])]
        if untrue:
            self._fail("X1", f"{id_} committed, but {untrue[0]} does not hold: {before}")
        code, values = expected_result((), held.writes, before)
        if code is not Code.OK:
            self._fail("X1", f"{id_} committed, but the expected result is {code.name}: {before}")
        for write in held.writes:
            yield write, (values[write.key], held.versions[write.key])

    def on_finish(
        self,
        id_: TransactionId,
        shard: int,
        done: bool,
        rows: Mapping[bytes, State],
        *,
        is_last: bool = True,
    ) -> None:
        """Check a participant that has learned the outcome. `rows` is the new state of its keys.

        Args:
            is_last: Whether the shard reported that it has no further piece.
        """
        places = self._part_keys(id_, shard)
        what = f"shard {shard} finished {id_} with done={done}"
        if is_last is not (len(places) <= 1):
            self._fail("X5", f"{what} and is_last={is_last}, but it had {len(places)} parts")
        if not places:
            return
        held = self.parts.pop(places[0])
        if held.writes and done is not (self.decision(id_) is True):
            self._fail("X3", f"{what}, but the decision was done={self.decision(id_)}")
        self._compare(what, rows, "X2")

    def on_settle(self, id_: TransactionId, answer: Answer) -> None:
        """Check the home shard's response to a query for a transaction's outcome."""
        what = f"a query for its outcome returned {answer}"
        if answer.code is Code.OK:
            self._record_decision(id_, answer.details[0] == 1, what)
        elif (
            answer.code is Code.TRANSACTION_NOT_FOUND
            and self.decision(id_)
            and self._unfinished_shards(id_)
        ):
            self._fail("X3", f"{id_} committed, but {what}")

    def on_forget(self, id_: TransactionId) -> None:
        """Check that the home shard was allowed to discard a commit record (X5)."""
        if id_ not in self.outcomes:
            return
        del self.outcomes[id_]
        if self._unfinished_shards(id_):
            self._fail(
                "X5",
                f"the commit record of {id_} was discarded while shards "
                f"{self._unfinished_shards(id_)} are still prepared",
            )

    def is_full(self, home: int) -> bool:
        """Return whether a home shard's outcome table is full."""
        return sum(id_.home == home for id_ in self.outcomes) >= OUTCOMES_MAX

    def _unfinished_shards(self, id_: TransactionId) -> list[int]:
        """Return the participants that have not yet applied their writes."""
        return [at.shard for at, held in self.parts.items() if at.id == id_ and held.writes]

    def _record_decision(self, id_: TransactionId, done: bool, what: str) -> None:
        record = self._record(id_)
        if record.done is not None and record.done is not done:
            self._fail("X3", f"{id_} was decided as done={record.done}, but {what}")
        record.done = done

    def _compare(self, what: str, rows: Mapping[bytes, State], invariant: str) -> None:
        for key, state in rows.items():
            if state != self._state_of(key):
                self._fail(invariant, f"{what}: {key!r} is {state}, expected {self._state_of(key)}")

    # After convergence

    def leftovers(self) -> str:
        """Describe leftover transaction state, or return "" if there is none."""
        if self.parts:
            place, held = next(iter(self.parts.items()))
            return f"shard {place.shard} has been prepared for {place.id} since {held.since:.3f}"
        return (
            f"the commit record of {next(iter(self.outcomes))} is still stored"
            if self.outcomes
            else ""
        )


def versions_of(writes: Sequence[Write], details: Sequence[int]) -> Iterator[tuple[bytes, int]]:
    """Yield the version that each write gives its key. The last write to a key wins."""
    at = 0
    for write in writes:
        yield write.key, 0 if isinstance(write, Removal) else details[at]
        at += detail_count(write)
