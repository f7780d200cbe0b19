"""Randomized tests of two-phase commit, against a map that applies transactions atomically.

The schedules, groups and shard migrations come from `test_migration_model.py`. Additional clients
run transactions that prepare and commit on several shards. They die at any step and receive only
some replies. Leaders resolve prepared participants at any time, which models arbitrarily wrong
clocks. The map applies each transaction at its `Commit`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pytest

from raft.disk.overlay import Overlay
from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.common.limits import SESSION_WINDOW
from shardkv.common.types import ABSENT, DONE, LOCKED, Answer, Code, Row, SessionId
from shardkv.group.statemachine import two_phase_commit
from shardkv.group.statemachine.change_log import ChangeTrackingRows
from shardkv.group.statemachine.phases import SERVING_PHASES
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.group.statemachine.transaction_table import PreparedPart, TransactionTable
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    Addition,
    Batch,
    BatchWrite,
    Check,
    Chunk,
    Command,
    Commit,
    Finish,
    ForgetOutcomes,
    Mutation,
    Participant,
    Prepare,
    RaiseFeatureLevel,
    ResolveOutcome,
    TransactionId,
)
from tests.support.migration_model import (
    ELSEWHERE,
    GIDS,
    KEYS,
    SHARDS,
    Model,
    Proposal,
    Session,
    run_random_events,
    seen_in,
)
from tests.support.stores import Group
from tests.support.transaction_model import COUNTER, TransactionWorld, added, is_true

pytestmark = pytest.mark.long

NOT_FINAL = (
    *ELSEWHERE,
    Code.SHARD_NOT_LOCAL,
    Code.FEATURE_LEVEL_TOO_LOW,
    Code.SEQUENCE_OVER_WINDOW,
    Code.KEY_LOCKED,
)


class Held(NamedTuple):
    """The model of a prepared participant: its checks, and the new row of each key."""

    checks: tuple[Check, ...]
    after: dict[bytes, Row]


class Locking(Model):
    """The model of a shard with prepared participants."""

    def __init__(self) -> None:
        super().__init__()
        self.parts: dict[TransactionId, Held] = {}
        self.outcomes: dict[TransactionId, tuple[ShardId, ...]] = {}

    def is_written(self, key: bytes) -> bool:
        return any(key in part.after for part in self.parts.values())

    def locks(self, key: bytes) -> bool:
        checked = any(c.key == key for part in self.parts.values() for c in part.checks)
        return checked or self.is_written(key)

    def excludes(self, part: Participant) -> bool:
        checked = any(self.is_written(check.key) for check in part.checks)
        return checked or any(self.locks(write.key) for write in part.writes)

    def mutate(self, command: Mutation | Batch) -> Answer:
        session = self.sessions.get(command.session)
        floor = 0 if session is None else max(session.floor, command.floor)
        if session is not None and command.seq not in session.answers:
            writes = command.writes if isinstance(command, Batch) else (command,)
            in_window = floor <= command.seq < floor + SESSION_WINDOW
            if in_window and any(self.locks(write.key) for write in writes):
                return LOCKED
        return super().mutate(command)

    def share(self, checks: Sequence[Check], writes: Sequence[Any]) -> Answer:
        """Apply this shard's part of a transaction atomically."""
        before = dict(self.data), self.highest, self.highest_deleted
        for at, check in enumerate(checks):
            row = self.data.get(check.key, ABSENT)
            if not is_true(check, row):
                return Answer(Code.CHECK_FAILED, (at, row.version))
        details: list[int] = []
        for at, write in enumerate(writes):
            plain = isinstance(write, BatchWrite)
            code, new = self._write(write) if plain else added(self, write)
            if code is not Code.OK:
                self.data, self.highest, self.highest_deleted = before
                return Answer(code, (*new, at))
            details += new
        return Answer(Code.OK, tuple(details))


@dataclass
class Trade:
    """A client with a transaction over several shards."""

    commit: Commit
    prepares: tuple[Prepare, ...]
    reported: Answer | None = None
    finishing: bool = False
    asked: set[Command] = field(default_factory=set)


class Bank(TransactionWorld):
    """Extends `TransactionWorld` with transactions over several groups."""

    def __init__(self, seed: str) -> None:
        super().__init__(seed)
        self.models: dict[ShardId, Locking] = {shard: Locking() for shard in SHARDS}  # type: ignore[assignment]
        self.trades: list[Trade] = []
        self.heard: dict[Command, Answer] = {}
        self.said: dict[TransactionId, bool] = {}  # each transaction's reported outcome
        self.calm = False

    # Events

    def ask(self) -> None:
        if self.rng.random() < 0.05:
            self.bag.append(Proposal(self.rng.choice(GIDS), RaiseFeatureLevel(3)))
        super().ask()

    def number(self, shard: ShardId) -> tuple[SessionId, int, int] | None:
        """Return a sequence number of some session and its floor, or None if no session exists."""
        counter = self.models[shard].counter
        if not counter:
            return None
        at = (shard, self.rng.randint(1, counter))
        seq = self.seqs[at] = self.seqs.get(at, 0) + 1
        floor = self.floors[at] = max(self.floors.get(at, 1), seq - SESSION_WINDOW // 2)
        return SessionId(at[1]), seq, floor

    def owner(self, shard: ShardId) -> GroupId | None:
        return next((gid for gid in GIDS if self.phase(gid, shard) in SERVING_PHASES), None)

    def begin(self) -> None:
        home, *more = self.rng.sample(SHARDS, self.rng.randint(2, 4))
        with_home = [shard for shard in more if self.owner(shard) == self.owner(home)]
        if len(with_home) == len(more) or self.rng.random() < 0.3:
            with_home = []
        others = tuple(sorted({*more} - {*with_home}))
        shards = (home, *more)
        numbers = {shard: self.number(shard) for shard in shards}
        its = numbers[home]
        if None in numbers.values() or its is None:
            return
        id_ = TransactionId(home, its[0], its[1])
        value = b"%d.%d.%d;" % id_
        parts = [self.share(shard, value) for shard in (home, *sorted(with_home)[::-1])]
        prepares = []
        for shard in others:
            number, part = numbers[shard], self.share(shard, value)
            assert number is not None
            prepares.append(Prepare(shard, *number, id_, its[2], part.checks, part.writes))
        commit = Commit(home, *its, tuple(parts), others)
        self.trades.append(Trade(commit, tuple(prepares)))

    def share(self, shard: ShardId, value: bytes) -> Participant:
        """Generate one shard's part of a transaction. It is rarely rejected."""
        rng = self.rng
        if rng.random() < 0.2:
            return self.part(shard, value)
        checks = [self.check_of(shard)] if rng.random() < 0.4 else []
        writes = [self.write(value)._replace(if_version=None) for _ in range(rng.randint(0, 2))]
        if not (checks or writes):
            return Participant(shard, (), (Addition(COUNTER, rng.choice((1, -3))),))
        return Participant(shard, tuple(checks), tuple(writes))

    def drive(self) -> None:
        """Let a client take its next step based on the replies that it has received, or crash."""
        if not self.trades:
            return
        trade = self.rng.choice(self.trades)
        if self.rng.random() < 0.1:
            self.trades.remove(trade)
            self.saw("a client died")
            return
        commit, heard = trade.commit, self.heard
        if trade.reported is None:
            answers = [heard.get(prepare) for prepare in trade.prepares]
            refused = [each for each in answers if each is not None and each.code is not Code.OK]
            if refused:
                trade.reported = refused[0]
            elif None in answers:
                waits = [p for p, a in zip(trade.prepares, answers, strict=True) if a is None]
                self.send(*waits)
                return
            elif commit in heard:
                trade.reported = heard[commit]
                if trade.reported.code in (Code.SEQUENCE_STALE, Code.SESSION_EXPIRED):
                    self.trades.remove(trade)  # only the home shard knows the outcome
                    return
            else:
                self.send(commit)
                return
        done = trade.reported.code is Code.OK
        finishes = [Finish(prepare.shard, commit.id, done) for prepare in trade.prepares]
        if all(each in heard for each in finishes):
            self.send(ForgetOutcomes(commit.shard, (commit.id,)))
            self.trades.remove(trade)
            self.saw("a trade ended")
        else:
            self.send(*finishes)

    def send(self, *commands: Command) -> None:
        for command in commands:
            shard = command.shard  # type: ignore[union-attr]
            serving = [gid for gid in GIDS if self.phase(gid, shard) in SERVING_PHASES]
            self.bag.append(
                Proposal(self.rng.choice((*serving, *serving, *serving, *GIDS)), command)
            )

    def settle_one(self) -> None:
        """Let a leader resolve an unfinished transaction, however recent it is."""
        machine = self.replica(self.rng.choice(GIDS)).machine
        for shard, id_, floor in list(machine.prepared_parts()):
            asked = ResolveOutcome(*id_, floor)
            answer = self.heard.get(asked)
            if answer is None:
                self.send(asked)
            else:
                self.send(Finish(shard, id_, answer == Answer(Code.OK, (1,))))
        for id_, others in list(machine.commit_records()):
            finishes = [Finish(shard, id_, True) for shard in others]
            if all(each in self.heard for each in finishes):
                self.send(ForgetOutcomes(id_.home, (id_,)))
            else:
                self.send(*finishes)

    def read(self) -> None:
        shard, key = self.rng.choice(SHARDS), self.rng.choice((*KEYS, COUNTER))
        for gid in GIDS:
            if self.phase(gid, shard) in SERVING_PHASES:
                found = self.groups[gid].committed.get(key, shard)
                model = self.models[shard]
                if model.is_written(key):
                    assert found == LOCKED, ("X4", shard, key, found)
                    self.saw("a read met a lock")
                else:
                    assert found == model.data.get(key, ABSENT), ("X4", shard, key, found)

    # Invariants

    def commit(self, gid: GroupId, commands: tuple[Command, ...]) -> None:
        level = self.groups[gid].committed.machine.level
        needed = max([c.level for c in commands if isinstance(c, Chunk)], default=0)
        if needed > level and (self.calm or self.rng.random() < 0.8):
            # A leader does this before it stages the chunks.
            super().commit(gid, (RaiseFeatureLevel(needed),))
        super().commit(gid, commands)

    def check(self, replica: Group, command: Command, overlay: Overlay) -> None:
        over = isinstance(command, Prepare | Finish | ResolveOutcome | ForgetOutcomes)
        if not over and not (isinstance(command, Commit)):
            super().check(replica, command, overlay)
            return
        assert isinstance(command, Prepare | Finish | ResolveOutcome | ForgetOutcomes | Commit)
        machine = replica.machine
        level = machine.level
        served = {shard: self.phase(replica.gid, shard) in SERVING_PHASES for shard in SHARDS}
        writes = dict(overlay.writes())
        answer = machine.apply(Index(replica.index), encode(command), overlay)
        changed = dict(overlay.writes()) != writes

        needed = 3 if over or command.participants else 2  # type: ignore[union-attr]
        if level < needed:
            assert answer == Answer(Code.FEATURE_LEVEL_TOO_LOW, (level,))
        elif not served[command.shard]:
            assert answer.code in ELSEWHERE, ("S9", command, answer)
        else:
            expected = self.expected(command, served)
            assert answer == expected, (command, answer, expected)
            self.saw(f"{type(command).__name__} {answer.code.name} {answer.details[:1]}")
        if answer.code in NOT_FINAL:
            assert not changed, ("a refusal that is not final leaves no trace", command, answer)
        elif self.calm or self.rng.random() < 0.8:
            self.heard.setdefault(command, answer)
        if isinstance(command, Finish) and answer == DONE and command.committed:
            for key, row in self.finished.items():
                found = machine.get(overlay, command.shard, key)
                assert found == row, ("X2", command, key, found, row)

    finished: dict[bytes, Row] = {}  # noqa: RUF012 - replaced, never changed

    def expected(self, command: Any, served: dict[ShardId, bool]) -> Answer:
        model = self.models[command.shard]
        match command:
            case Finish():
                part = model.parts.pop(command.id, None)
                self.finished = {}
                if part is not None:
                    self.agree(command.id, command.committed)
                    self.finished = part.after if command.committed else {}
                    self.saw(f"a part was finished {command.committed}")
                return DONE
            case ForgetOutcomes():
                for id_ in command.ids:
                    for shard in model.outcomes.pop(id_, ()):
                        assert id_ not in self.models[shard].parts, ("X5", command)
                return DONE
            case ResolveOutcome():
                return self.settled(model, command)
        if isinstance(command, Prepare):
            return model.once(command, lambda: self.prepared(model, command), NOT_FINAL)
        answer = model.once(command, lambda: self.committed(command, served), NOT_FINAL)
        session = model.sessions.get(command.session)
        if session is not None and command.seq in session.answers:
            self.agree(command.id, answer.code is Code.OK)
        return answer

    def agree(self, id_: TransactionId, done: bool) -> None:
        assert self.said.setdefault(id_, done) == done, ("X3", id_, done)

    def settled(self, model: Locking, command: ResolveOutcome) -> Answer:
        if command.id in model.outcomes:
            return Answer(Code.OK, (1,))
        session = model.sessions.get(command.session) or Session()
        floor = max(session.floor, command.floor)
        answer = session.answers.get(command.seq)
        if command.session not in model.sessions or command.seq < floor:
            return Answer(Code.TRANSACTION_NOT_FOUND)
        if answer is None:
            if command.seq >= floor + SESSION_WINDOW:
                return Answer(Code.SEQUENCE_OVER_WINDOW, (SESSION_WINDOW,))
            answer = session.answers[command.seq] = Answer(Code.ABORTED)
            session.raise_floor(floor)
        self.agree(command.id, answer.code is Code.OK)
        return Answer(Code.OK, (int(answer.code is Code.OK),))

    def prepared(self, model: Locking, command: Prepare) -> Answer:
        if command.id in model.parts or model.excludes(
            Participant(command.shard, command.checks, command.writes)
        ):
            return Answer(Code.LOCK_CONFLICT)
        before = dict(model.data)
        answer = model.share(command.checks, command.writes)
        if answer.code is Code.OK:
            after = {write.key: model.data.get(write.key, ABSENT) for write in command.writes}
            model.data = before
            model.parts[command.id] = Held(command.checks, after)
        return answer

    def committed(self, command: Commit, served: dict[ShardId, bool]) -> Answer:
        for part in command.parts:
            if not served[part.shard]:
                return Answer(Code.SHARD_NOT_LOCAL, (part.shard,))
        if any(self.models[part.shard].excludes(part) for part in command.parts):
            return Answer(Code.LOCK_CONFLICT) if command.participants else LOCKED
        answer = self.whole(command)
        if answer.code is Code.OK:
            for shard in command.participants:
                model = self.models[shard]
                assert command.id in model.parts, ("X1", command, shard)
                part = model.parts[command.id]
                checks = [c for c in part.checks if c.key not in part.after]
                assert all(is_true(c, model.data.get(c.key, ABSENT)) for c in checks), ("X1", part)
                for key, row in part.after.items():
                    model.data.pop(key, None)
                    if row != ABSENT:
                        model.data[key] = row
            if command.participants:
                self.models[command.shard].outcomes[command.id] = command.participants
        return answer

    # Final convergence

    def settle(self) -> None:
        self.calm = True
        self.trades.clear()
        owners = [gid or self.rng.choice(GIDS) for gid in self.history.configs[-1].shards]
        self.history.then(*owners)  # an unowned home shard could not be queried
        super().settle()
        for gid in GIDS:
            self.commit(gid, (RaiseFeatureLevel(3),))
        for _ in range(60):
            for _ in range(20):
                self.settle_one()
            while self.bag:
                self.deliver()
            if not any(model.parts or model.outcomes for model in self.models.values()):
                return
        left = {shard: (m.parts, m.outcomes) for shard, m in self.models.items()}
        raise AssertionError(("X5", left))


def run(seed: int, events: int = 2500) -> Bank:
    bank = Bank(f"parts {seed}")
    event_weights = {
        bank.ask: 15,
        bank.begin: 6,
        bank.drive: 30,
        bank.settle_one: 6,
        bank.read: 10,
        bank.deliver: 50,
        bank.lead: 20,
        bank.repeat: 10,
        bank.catch_up: 8,
        bank.new_config: 1,
        bank.rush: 1,
        bank.restart: 3,
        bank.clean: 3,
    }
    return run_random_events(bank, event_weights, events)


SEEN = (
    "Prepare OK", "Prepare LOCK_CONFLICT", "Prepare CHECK_FAILED", "Commit OK",
    "Commit LOCK_CONFLICT", "Commit ABORTED", "ResolveOutcome OK (0,)", "ResolveOutcome OK (1,)",
    "ResolveOutcome TRANSACTION_NOT_FOUND", "ForgetOutcomes OK",
    "a part was finished True", "a part was finished False", "a read met a lock",
    "a trade ended", "a client died",
)  # fmt: skip


@pytest.mark.parametrize("seeds", [range(8), range(8, 80)])
def test_cross_group_transactions_are_atomic_and_exactly_once(seeds: Sequence[int]) -> None:
    seen = seen_in(run(seed) for seed in seeds)

    assert [what for what in SEEN if not any(each.startswith(what) for each in seen)] == [], seen


# Injected bugs, each of which the model must detect


def silence_is_taken_for_no(patch: pytest.MonkeyPatch) -> None:
    """`ResolveOutcome` records nothing, so a late `Commit` succeeds after an abort."""
    settle = two_phase_commit.settle

    def broken(self: StoreMachine, home: HeldShard, command: ResolveOutcome, rows: Any) -> Answer:
        record = home.sessions.record
        home.sessions.record = lambda *_: None  # type: ignore[method-assign]
        try:
            return settle(self, home, command, rows)
        finally:
            home.sessions.record = record  # type: ignore[method-assign]

    patch.setattr(two_phase_commit, "settle", broken)


def checks_take_no_locks(patch: pytest.MonkeyPatch) -> None:
    lock = TransactionTable._lock
    patch.setattr(
        TransactionTable, "_lock", lambda self, part: lock(self, part._replace(checked=()))
    )


def locks_stay_behind_when_a_shard_moves(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TransactionTable, "load", lambda self, rows: None)


def parts_have_no_change_rows(patch: pytest.MonkeyPatch) -> None:
    keep = TransactionTable.add_part

    def broken(self: TransactionTable, rows: Any, part: PreparedPart) -> None:
        keep(self, rows._rows if isinstance(rows, ChangeTrackingRows) else rows, part)

    patch.setattr(TransactionTable, "add_part", broken)


def reserved_versions_are_not_stored(patch: pytest.MonkeyPatch) -> None:
    """A replica that restarts would reuse the reserved versions for other values."""
    keep = two_phase_commit._add_part

    def broken(self: StoreMachine, held: HeldShard, command: Prepare, rows: Any) -> Answer:
        before = rows.get(held.versions_key)
        answer = keep(self, held, command, rows)
        if before is not None:
            rows.put(held.versions_key, before)
        return answer

    patch.setattr(two_phase_commit, "_add_part", broken)


@pytest.mark.parametrize(
    "shortcut",
    [
        silence_is_taken_for_no,
        checks_take_no_locks,
        locks_stay_behind_when_a_shard_moves,
        parts_have_no_change_rows,
        reserved_versions_are_not_stored,
    ],
)
def test_model_detects_injected_bugs(
    shortcut: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    shortcut(monkeypatch)

    with pytest.raises((AssertionError, KeyError)):
        for seed in range(40):
            run(seed)
