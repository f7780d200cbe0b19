"""A randomized model of single-group transactions on migrating shards."""

from copy import deepcopy

from raft.disk.overlay import Overlay
from raft.types import Index
from shardctrler.types import ShardId
from shardkv.common.limits import INTEGER_MAX
from shardkv.common.types import ABSENT, Answer, Code, KeyVersion, Row, SessionId
from shardkv.group.statemachine.phases import SERVING_PHASES, Phase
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
from tests.support.migration_model import (
    ELSEWHERE,
    GIDS,
    KEYS,
    SHARDS,
    Model,
    Proposal,
    World,
    moves,
    run_random_events,
)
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


class TransactionWorld(World):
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
    code, given = model._write(BatchWrite(Op.PUT, write.key, text, KeyVersion(row.version)))
    return Answer(code, (*given, abs(total), int(total < 0)))


def run(seed: int, events: int = 2000) -> TransactionWorld:
    world = TransactionWorld(f"transactions {seed}")
    return run_random_events(world, moves(world), events)
