"""Randomized tests of transactions on migrating shards, against a model that is atomic.

The schedules, groups and invariants come from `test_migration_model.py`. Additional clients send
commands that check and write keys in several shards. The model has one map per shard, regardless of
its owner, and applies a transaction in one step or not at all.
"""

from collections.abc import Callable, Sequence
from copy import deepcopy
from itertools import product

import pytest

from raft.disk.overlay import Overlay
from raft.ports import Rows
from raft.types import Index
from shardctrler.types import ShardId
from shardkv.limits import INTEGER_MAX
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    Addition,
    BatchWrite,
    Check,
    CheckKind,
    Command,
    Commit,
    Op,
    Participant,
    RaiseFeatureLevel,
)
from shardkv.statemachine import execution, transactions, two_phase_commit
from shardkv.statemachine.change_log import ChangeTrackingRows
from shardkv.statemachine.phases import SERVING_PHASES, Phase
from shardkv.statemachine.rows import encode_row
from shardkv.statemachine.store_machine import StoreMachine
from shardkv.statemachine.transactions import first_failed_check
from shardkv.types import ABSENT, Answer, Code, Row, SessionId, Version
from tests.shardkv.migration.test_migration_model import (
    ELSEWHERE,
    GIDS,
    KEYS,
    SHARDS,
    Model,
    Proposal,
    World,
    moves,
    play,
    seen_in,
)
from tests.support.memory_rows import MemoryRows
from tests.support.seeds import some
from tests.support.stores import Group

COUNTER = b"n"
"""A key in each shard whose value is usually a number."""


def number_of(row: Row) -> int | None:
    """Parse a number, deliberately with a different implementation from the state machine's."""
    text = "0" if row.value is None else row.value.decode("latin-1")
    digits = text[1:] if text.startswith("-") else text
    plain = digits != "" and len(digits) <= 19 and all("0" <= each <= "9" for each in digits)
    return int(text) if plain and abs(int(text)) <= INTEGER_MAX else None


def is_true(check: Check, row: Row) -> bool:
    if check.kind is CheckKind.VALUE:
        return row.value == check.operand
    if check.kind is CheckKind.AT_LEAST:
        number = number_of(row)
        assert isinstance(check.operand, int)
        return number is not None and number >= check.operand
    return bool(row.version) if check.operand is None else row.version == check.operand


class Shop(World):
    """The migration model, extended with clients that write to several shards at once."""

    def ask(self) -> None:
        if self.rng.random() < 0.05:
            self.bag.append(Proposal(self.rng.choice(GIDS), RaiseFeatureLevel()))
        if self.rng.random() < 0.5:
            super().ask()
            return
        shards = sorted(self.rng.sample(SHARDS, self.rng.randint(1, 3)), reverse=True)
        home = shards[0]
        counter = self.models[home].counter
        if not counter:
            super().ask()
            return
        at = (home, self.rng.randint(max(1, counter - 1), counter))
        seq = self.seqs[at] = self.seqs.get(at, 0) + 1
        floor = self.floors.get(at, 1)
        value = b"%d.%d;" % (at[1], seq)
        parts = tuple([self.part(shard, value) for shard in shards])
        commit = Commit(home, SessionId(at[1]), seq, floor, parts)
        serving = [gid for gid in GIDS if self.phase(gid, home) in SERVING_PHASES]
        self.bag.append(Proposal(self.rng.choice((*serving, *serving, *GIDS)), commit))

    def part(self, shard: ShardId, value: bytes) -> Participant:
        rng = self.rng
        checks = [self.check_of(shard) for _ in range(rng.randint(0, 2))]
        writes: list[BatchWrite | Addition] = [self.write(value) for _ in range(rng.randint(0, 2))]
        if rng.random() < 0.6 or not (checks or writes):
            writes.append(Addition(COUNTER, rng.choice((1, -3, 5, INTEGER_MAX))))
        if rng.random() < 0.1:
            writes.append(BatchWrite(Op.PUT, COUNTER, rng.choice((b"7", b"-2", b"none", b"+1"))))
        return Participant(shard, tuple(checks), tuple(writes))

    def check_of(self, shard: ShardId) -> Check:
        key = self.rng.choice((*KEYS, COUNTER))
        row = self.models[shard].data.get(key, ABSENT)  # most checks hold when they are created
        kind = self.rng.choice(tuple(CheckKind))
        if kind is CheckKind.VALUE and row.value is not None:
            return Check(kind, key, row.value)
        if kind is CheckKind.AT_LEAST:
            return Check(kind, COUNTER, self.rng.choice((-9, 0, 3)))
        return Check(CheckKind.VERSION, key, self.rng.choice((row.version, row.version, None)))

    def repeat(self) -> None:
        commits = [each for each in self.done[-100:] if isinstance(each.command, Commit)]
        if commits and self.rng.random() < 0.5:
            command = self.rng.choice(commits).command
            assert isinstance(command, Commit)
            serving = [gid for gid in GIDS if self.phase(gid, command.shard) in SERVING_PHASES]
            self.bag.append(Proposal(self.rng.choice((*serving, *serving, *GIDS)), command))
        else:
            super().repeat()

    def check(self, replica: Group, command: Command, overlay: Overlay) -> None:
        if not isinstance(command, Commit):
            super().check(replica, command, overlay)
            return
        level = replica.machine.level
        served = {shard: self.phase(replica.gid, shard) in SERVING_PHASES for shard in SHARDS}
        moving = any(
            self.phase(replica.gid, part.shard) is Phase.MOVING for part in command.parts[1:]
        )
        writes = dict(overlay.writes())

        answer = replica.machine.apply(Index(replica.index), encode(command), overlay)

        changed = dict(overlay.writes()) != writes
        if level < 2:
            assert answer == Answer(Code.FEATURE_LEVEL_TOO_LOW, (level,))
        elif not served[command.shard]:
            assert answer.code in ELSEWHERE, ("S9", command, answer)
        else:
            before = deepcopy(self.models)
            assert answer == self.transact(command, served), ("all or nothing, once", command)
            self.saw(f"commit {answer.code.name}")
            if answer.code is Code.OK and moving and self.models != before:
                self.saw("written while a part moved")
            if answer.code is not Code.SHARD_NOT_LOCAL:
                return
        assert not changed, ("a refusal that is not final leaves no trace", command, answer)

    def transact(self, command: Commit, served: dict[ShardId, bool]) -> Answer:
        """Apply a transaction to the model."""
        model = self.models[command.shard]
        session = model.sessions.get(command.session)
        if session is not None and command.seq in session.answers:
            self.saw("commit answered from the table")

        def do() -> Answer:
            for part in command.parts:
                if not served[part.shard]:
                    return Answer(Code.SHARD_NOT_LOCAL, (part.shard,))
            return self.whole(command)

        return model.once(command, do, {Code.SHARD_NOT_LOCAL})

    def whole(self, command: Commit) -> Answer:
        checks = [(part.shard, check) for part in command.parts for check in part.checks]
        for at, (shard, check) in enumerate(checks):
            row = self.models[shard].data.get(check.key, ABSENT)
            if not is_true(check, row):
                return Answer(Code.CHECK_FAILED, (at, row.version))
        models = [self.models[part.shard] for part in command.parts]
        before = [(dict(each.data), each.highest, each.highest_deleted) for each in models]
        facts: list[int] = []
        writes = [(self.models[p.shard], write) for p in command.parts for write in p.writes]
        for at, (model, write) in enumerate(writes):
            code, new = added(model, write) if isinstance(write, Addition) else model._write(write)
            if code is not Code.OK:
                for each, kept in zip(models, before, strict=True):
                    each.data, each.highest, each.highest_deleted = kept
                return Answer(code, (*new, at))
            facts += new
        return Answer(Code.OK, tuple(facts))

    def check_end(self) -> None:
        super().check_end()
        for shard, owner in zip(SHARDS, self.history.configs[-1].shards, strict=True):
            if owner:
                held = self.groups[owner].committed.get(COUNTER, shard)
                assert held == self.models[shard].data.get(COUNTER, ABSENT)


def added(model: Model, write: Addition) -> Answer:
    row = model.data.get(write.key, ABSENT)
    number = number_of(row)
    if number is None or abs(number + write.number) > INTEGER_MAX:
        return Answer(Code.NOT_A_NUMBER)
    total = number + write.number
    text = str(total).encode()
    code, given = model._write(BatchWrite(Op.PUT, write.key, text, Version(row.version)))
    return Answer(code, (*given, abs(total), int(total < 0)))


def run(seed: int, events: int = 2000) -> Shop:
    world = Shop(f"transactions {seed}")
    return play(world, moves(world), events)


SEEN = (
    "commit OK", "commit CHECK_FAILED", "commit VERSION_MISMATCH", "commit NOT_A_NUMBER",
    "commit SHARD_NOT_LOCAL", "commit answered from the table", "written while a part moved",
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("seeds", some([range(6), range(6, 60)]))
def test_transactions_are_atomic_and_exactly_once_during_migration(seeds: Sequence[int]) -> None:
    seen = seen_in(run(seed) for seed in seeds)

    assert [what for what in SEEN if not seen.get(what)] == [], seen


# Injected bugs, each of which the model must detect


def elsewhere_is_final(patch: pytest.MonkeyPatch) -> None:
    """Record a final result for a transaction that involves a shard of another group."""
    commit = two_phase_commit.commit

    def broken(self: StoreMachine, home: object, command: Commit, rows: Rows) -> Answer:
        answer = commit(self, home, command, rows)  # type: ignore[arg-type]
        if answer.code is Code.SHARD_NOT_LOCAL:
            held = self.shards[command.shard]
            execution.record_result(
                held, command, command.digest, answer, self.track_changes(held, rows)
            )
        return answer

    patch.setattr(two_phase_commit, "commit", broken)


def only_the_home_is_asked_whether_it_serves(patch: pytest.MonkeyPatch) -> None:
    commit = two_phase_commit.commit

    def broken(self: StoreMachine, home: object, command: Commit, rows: Rows) -> Answer:
        before = [held.serves for held in self.shards]
        if self.shards[command.shard].serves:
            for held in self.shards:
                held.serves = True
        try:
            return commit(self, home, command, rows)  # type: ignore[arg-type]
        finally:
            for held, serves in zip(self.shards, before, strict=True):
                held.serves = serves

    patch.setattr(two_phase_commit, "commit", broken)


def what_another_shard_gets_is_not_copied(patch: pytest.MonkeyPatch) -> None:
    """Write rows to another shard without a change record."""
    apply_buffered_writes = execution.apply_buffered_writes

    def broken(unseen: Overlay, rows: Rows) -> None:
        apply_buffered_writes(unseen, rows._rows if isinstance(rows, ChangeTrackingRows) else rows)

    patch.setattr(execution, "apply_buffered_writes", broken)


def checks_are_taken_for_true(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transactions, "first_failed_check", lambda rows, prefix, checks: None)


def refusals_keep_the_versions_in_memory(patch: pytest.MonkeyPatch) -> None:
    """Keep the highest versions that the writes of a rejected transaction left in memory."""
    transact = transactions.transact

    def broken(self: StoreMachine, parts: tuple[Participant, ...], rows: Rows) -> Answer:
        before = [held.highest for held in self.shards]
        answer = transact(self, parts, rows)
        if answer.code is Code.VERSION_MISMATCH:
            for part in parts[1:]:
                self.shards[part.shard].highest = before[part.shard] + 1
        return answer

    patch.setattr(transactions, "transact", broken)


@pytest.mark.slow
@pytest.mark.parametrize(
    "shortcut",
    [
        elsewhere_is_final,
        only_the_home_is_asked_whether_it_serves,
        what_another_shard_gets_is_not_copied,
        checks_are_taken_for_true,
        refusals_keep_the_versions_in_memory,
    ],
)
def test_model_detects_injected_bugs(
    shortcut: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    shortcut(monkeypatch)

    with pytest.raises(AssertionError):
        for seed in range(25):
            run(seed)


def test_at_least_check_holds_only_for_numbers() -> None:
    values = (None, b"", b"0", b"-1", b"1", b"+1", b"none", b"%d" % (INTEGER_MAX + 1))
    for value, least in product(values, (-1, 0, 1)):
        rows = MemoryRows({} if value is None else {b"k": encode_row(1, value)})
        check = Check(CheckKind.AT_LEAST, b"k", least)

        holds = first_failed_check(rows, b"", [check]) is None
        assert holds == is_true(check, Row(value, Version(1))), (value, least)
