"""Checker for transaction commands, in the canonical order in which groups apply them.

`StoreInvariants` passes each transaction command to a `TransactionChecker`, with the state of its
keys before and after. The expected state comes from `commit_checker.py` for a single log entry, and
from `transaction_map.py` for two-phase commit across groups.

- X1: A rejected transaction modifies nothing.
- X2: Before a transaction commits in a single entry, the stored state of its keys matches the map.
- X3: All responses for one sequence number agree, including those to a resolver.
- X4: A transaction fails with a lock conflict if and only if another prepared transaction has
  locked one of its keys, or its home shard's outcome table is full.
- X9: A range check passes if and only if the range holds in the map what its client saw.
- X12: A cleanup deletes only the guards of a dropped index.
- C3: A retried transaction is not applied again.
- S9: A transaction is processed only by a group that serves its shards.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.common.types import LOCKED, Answer, Code
from shardkv.protocol.commands import (
    BatchWrite,
    Check,
    Commit,
    Finish,
    ForgetOutcomes,
    IndexStep,
    Op,
    Participant,
    Prepare,
    Reserve,
    ResolveOutcome,
    Transaction,
    TransactionId,
)
from shardkv.protocol.indexes import GUARD
from simulator import commit_checker
from simulator.commit_checker import State, Write
from simulator.observer import Observer
from simulator.range_model import KeyRange, RangeClaim, RangeModel, split_checks
from simulator.transaction_map import PreparedPart, TransactionMap

NOT_SERVED: Final = (
    Code.WRONG_GROUP, Code.NOT_READY, Code.SHARD_NOT_LOCAL, Code.FEATURE_LEVEL_TOO_LOW,
    Code.BAD_COMMAND,
)  # fmt: skip
SESSION_ERRORS: Final = (
    Code.SEQUENCE_STALE, Code.SESSION_EXPIRED, Code.SEQUENCE_OVER_WINDOW, Code.SEQUENCE_REUSED,
    Code.KEY_LOCKED,
)  # fmt: skip
FINAL: Final = (
    Code.OK, Code.LOCK_CONFLICT, Code.ABORTED, Code.RANGE_TOO_LARGE, Code.NO_INDEX,
    Code.TOO_MANY_INDEXES, *commit_checker.REJECTIONS,
)  # fmt: skip
KEY_REJECTIONS: Final = (Code.IDEMPOTENCY_KEY_REUSED, Code.TOO_MANY_IDEMPOTENCY_KEYS)
"""The rejections of an idempotency key, which decide a transaction of format 9."""
ABORTED: Final = Answer(Code.ABORTED)

Request = tuple[int, int, int]
"""A request ID: (shard, session, sequence number)."""


class CanonicalState(Protocol):
    """The interface to the canonical state so far."""

    def state_of(self, key: bytes) -> State:
        """Return the current state of a key."""
        ...

    def serves(self, gid: GroupId, shard: ShardId) -> bool: ...

    def first_answer(self, request: Request) -> Answer | None:
        """Return the result of a request's first application, or None if it has had none."""
        ...

    def record_answer(
        self, request: Request, answer: Answer, gid: GroupId, index: Index
    ) -> None: ...

    def record_writes(
        self, gid: GroupId, index: Index, made: Sequence[tuple[Write, State]]
    ) -> None:
        """Record writes that take effect atomically, with their resulting states."""
        ...

    def is_idempotent_retry(
        self, gid: GroupId, index: Index, write: Commit, answer: Answer, *, changed: bool
    ) -> bool:
        """Return whether a commit's idempotency key was used before, and if so check it."""
        ...


class TransactionChecker:
    """Checks each transaction command the first time that any replica applies it."""

    def __init__(
        self,
        observer: Observer,
        canonical: CanonicalState,
        now: Callable[[], float],
        ranges: RangeModel,
    ) -> None:
        self._observer, self._canonical, self._ranges = observer, canonical, ranges
        self.map = TransactionMap(observer.fail, canonical.state_of, now, ranges)
        self.on_step: Callable[[str], None] = _ignore_step
        """Called at each two-phase commit step with `prepare`, `commit`, `finish` or `forget`."""

    def keys(self, command: Transaction) -> dict[ShardId, list[bytes]]:
        """Return the keys that a command names, by shard."""
        match command:
            case Commit():
                return {part.shard: _named_keys(part) for part in command.parts}
            case Prepare():
                return {command.shard: _named_keys(command.part)}
            case Finish():
                held = self.map.parts_of(command.id, command.shard)
                return {command.shard: list(held[0].versions) if held else []}
            case IndexStep():  # Of the rows that it may delete, only guards are in the map.
                scope = KeyRange(GUARD + command.prefix.hex().encode(), b"", None)
                return {command.shard: [row[0] for row in self._ranges.rows(command.shard, scope)]}
            case ResolveOutcome() | ForgetOutcomes() | Reserve():
                return {}

    def check_applied(
        self,
        gid: GroupId,
        index: Index,
        command: Transaction,
        answer: Answer,
        before: Mapping[bytes, State],
        after: Mapping[bytes, State],
    ) -> None:
        """Check an applied command, given the state of its keys before and after it."""
        kind = type(command).__name__.lower()
        self._observer.probe(f"{kind} {answer.code.name}")
        if isinstance(command, Reserve):
            return  # It changes nothing, and safety does not depend on its result.
        what = f"group {gid}: {command} returned {answer} at index {index}"
        has_more = isinstance(command, Finish) and answer == LOCKED
        is_processed = has_more or answer.needs_unique_check
        if not is_processed and (answer.code in NOT_SERVED or answer.code in SESSION_ERRORS):
            if before != after:
                self._observer.fail("X1", f"{what}, but modified a key")
            if answer == LOCKED and isinstance(command, Commit) and not self._lock_holder(command):
                self._observer.fail("X4", f"{what}, but none of its keys is locked")
            return
        if not self._canonical.serves(gid, command.shard):
            self._observer.fail("S9", f"{what}, but the group does not serve its shard")
        match command:
            case Finish(shard, id_, done, keeps_guards):
                if parts := self.map.parts_of(id_, shard):
                    self.on_step("finish")
                    if keeps_guards and not done:
                        self._canonical.record_writes(gid, index, _guard_writes(parts[0]))
                self.map.on_finish(id_, shard, done, after, is_last=not has_more)
            case ForgetOutcomes(_, ids):
                if ids:
                    self.on_step("forget")
                for id_ in ids:
                    self.map.on_forget(id_)
            case ResolveOutcome():
                self._check_settle(gid, index, command, answer)
            case IndexStep():
                for key in [key for key in before if before[key] != after[key]]:
                    self._record_cleanup(gid, index, command, key, what)
            case Commit() | Prepare():
                self._check_request(gid, index, command, answer, before, after, what)

    def _record_cleanup(
        self, gid: GroupId, index: Index, step: IndexStep, guard: bytes, what: str
    ) -> None:
        """Record that a step has deleted a guard, which must belong to a dropped index."""
        self.map.check_unlocked(guard, what)
        for each in self._ranges.indexes.committed(step.shard):
            if guard.startswith(each.head(b"g")):
                self._observer.fail("X12", f"{what}, and deleted a guard of {each}")
        self._canonical.record_writes(gid, index, [(BatchWrite(Op.DELETE, guard), (None, 0))])

    def _check_settle(
        self, gid: GroupId, index: Index, command: ResolveOutcome, answer: Answer
    ) -> None:
        request = (command.shard, command.session, command.seq)
        if answer == Answer(Code.OK, (0,)) and self._canonical.first_answer(request) is None:
            self._canonical.record_answer(request, ABORTED, gid, index)
        self.map.on_settle(command.id, answer)

    def _check_request(
        self,
        gid: GroupId,
        index: Index,
        command: Commit | Prepare,
        answer: Answer,
        before: Mapping[bytes, State],
        after: Mapping[bytes, State],
        what: str,
    ) -> None:
        request = (command.shard, command.session, command.seq)
        first = self._canonical.first_answer(request)
        if first is not None:
            self._observer.probe("transaction repeated")
            if before != after:
                self._observer.fail("C3", f"{what} and was applied again")
            if answer != first:
                self._observer.fail("X3", f"{what}, but originally returned {first}")
            return
        is_final = answer.code in FINAL or (command.ticket and answer.code in KEY_REJECTIONS)
        if not is_final and not answer.needs_unique_check:
            return
        self._canonical.record_answer(request, answer, gid, index)
        if isinstance(command, Prepare):
            if before != after:
                self._observer.fail("X1", f"{what}, but modified a key")
            checks, writes = command.checks, command.writes
            self.map.on_prepare(command.id, command.shard, checks, writes, answer, before)
            if answer.code is Code.OK:
                self._check_served(gid, split_checks(command.shard, checks)[1], what)
                self.on_step("prepare")
        elif not self._canonical.is_idempotent_retry(
            gid, index, command, answer, changed=before != after
        ):
            self._check_commit(gid, index, command, answer, before, after, what)
        elif command.participants:  # A replay writes nothing itself, but decides for them.
            made = self.map.on_commit(command.id, command.participants, (), answer)
            self._canonical.record_writes(gid, index, made)

    def _check_commit(
        self,
        gid: GroupId,
        index: Index,
        command: Commit,
        answer: Answer,
        before: Mapping[bytes, State],
        after: Mapping[bytes, State],
        what: str,
    ) -> None:
        self._observer.probe(f"transaction {answer.code.name}")
        if not all(self._canonical.serves(gid, part.shard) for part in command.parts):
            self._observer.fail("S9", f"{what}, but the group does not serve all of its shards")
        writes = [write for part in command.parts for write in part.writes]
        other = self._lock_holder(command)
        if other is not None or not (command.participants and self.map.is_full(command.shard)):
            if (other is not None) is not (answer.code is Code.LOCK_CONFLICT):
                self._observer.fail("X4", f"{what}, but the lock holder of its keys is {other}")
        elif answer.code is Code.LOCK_CONFLICT:
            self._observer.probe("home with all its outcomes open")
        if answer.code is not Code.LOCK_CONFLICT:
            for key, state in before.items():
                if state != self._canonical.state_of(key):
                    self._observer.fail("X2", f"{what}: {key!r} does not match the map")
        checks, ranges = _split_checks(command)
        self._check_served(gid, ranges, what)
        if self.map.is_rejected_by_ranges(ranges, answer, what):
            if before != after:
                self._observer.fail("X1", f"{what}, but modified a key")
        elif violation := commit_checker.find_violation(checks, writes, answer, before, after):
            self._observer.fail("X1", f"{what}: {violation}")
        made = self.map.on_commit(command.id, command.participants, ranges, answer)
        if answer.code is Code.OK:
            self._canonical.record_writes(
                gid, index, [*((write, after[write.key]) for write in writes), *made]
            )
            if ranges:
                self._observer.probe("range transaction committed")
            if command.participants:
                self._observer.probe("transaction over groups")
                self.on_step("commit")

    def _check_served(self, gid: GroupId, ranges: Sequence[RangeClaim], what: str) -> None:
        for claim in ranges:
            if not all(self._canonical.serves(gid, ShardId(shard)) for shard in claim.shards):
                self._observer.fail("S9", f"{what}, but the group does not serve all of {claim}")

    def on_configure(self, gid: GroupId) -> None:
        """Record that a group is applying its next configuration."""
        if self.map.narrow(lambda shard: self._canonical.serves(gid, ShardId(shard))):
            self._observer.probe("wide part narrowed")

    def _lock_holder(self, command: Commit) -> TransactionId | None:
        """Return the transaction whose lock blocks this commit's checks or writes, or None."""
        writes = [write for part in command.parts for write in part.writes]
        return self.map.find_conflict(*_split_checks(command), writes, command.id)


def _named_keys(part: Participant) -> list[bytes]:
    checks, _ = split_checks(part.shard, part.checks)
    return [each.key for each in (*checks, *part.writes)]


def _split_checks(command: Commit) -> tuple[list[Check], list[RangeClaim]]:
    """Return a commit's checks of single keys, and its checks of ranges."""
    split = [split_checks(part.shard, part.checks) for part in command.parts]
    return (
        [check for checks, _ in split for check in checks],
        [claim for _, claims in split for claim in claims],
    )


def _ignore_step(step: str) -> None:
    """Ignore a transaction step. This is the default `on_step`."""


def _guard_writes(part: PreparedPart) -> list[tuple[Write, State]]:
    """Return a part's writes of guards, each with the resulting state of its key."""
    guards = [write for write in part.writes if write.key.startswith(GUARD)]
    return [(each, (part.values[each.key][1], part.versions[each.key])) for each in guards]
