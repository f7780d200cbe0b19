"""A randomized model of cross-group transactions on the real state machines."""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from random import Random
from typing import Any, Final, NamedTuple

from raft.disk.overlay import Overlay
from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.client.txn.coordinator import AllocatedId, Coordinator
from shardkv.client.txn.transaction import split_by_shard
from shardkv.common.limits import SESSION_WINDOW
from shardkv.common.transactions import TxnResult
from shardkv.common.types import LOCKED, Answer, Code, SessionId
from shardkv.errors import OutcomeUnknown, ShardKVError, Unavailable
from shardkv.group.statemachine.phases import SERVING_PHASES
from shardkv.group.statemachine.rows import DATA, decode_row, generation_prefix
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    BatchWrite,
    Check,
    CheckKind,
    Command,
    Commit,
    ExpireSessions,
    Finish,
    ForgetOutcomes,
    Mutation,
    Op,
    OpenSession,
    Participant,
    Prepare,
    RaiseFeatureLevel,
    ResolveOutcome,
    TransactionId,
)
from simulator.commit_checker import State, Write
from simulator.range_model import RangeModel
from simulator.serializability import Step, find_anomaly
from simulator.transaction_checker import Request, TransactionChecker
from tests.support.coordinator_steps import (
    AllocateId,
    Decide,
    FinishAll,
    Pause,
    PrepareAll,
    QueryOutcome,
    Release,
    ReportResult,
    RunInBackground,
    ScheduleForget,
    request_of,
    steps_of,
)
from tests.support.migration_model import ELSEWHERE, GIDS, SHARDS, Proposal, World
from tests.support.stores import Group

LOST: Final = Answer(Code.BAD_COMMAND)
"""The placeholder for the reply to a command that was not answered."""
RETRIABLE: Final = (
    LOST.code,
    Code.WRONG_GROUP,
    Code.NOT_READY,
    Code.SEQUENCE_OVER_WINDOW,
    Code.KEY_LOCKED,
)
Exchange = Generator[list[Command], list[Answer]]
AnsweredExchange = Generator[list[Command], list[Answer], list[Answer]]

KEYS: Final = tuple(b"%d%c" % (shard, letter) for shard in SHARDS for letter in b"ab")


def shard_of(key: bytes) -> ShardId:
    return ShardId(int(key[:1]))


class InFlightCommand(NamedTuple):
    """A command in flight to a group, and the task that waits for its reply."""

    gid: GroupId
    command: Command
    task: int = 0
    turn: int = 0
    at: int = 0


class Reply(NamedTuple):
    letter: InFlightCommand
    answer: Answer


class Task:
    """A process that sends commands and then acts on the replies."""

    def __init__(self, steps: Exchange, dies: float) -> None:
        self.steps, self.dies = steps, dies
        self.turn = 0
        self.asked: list[Command] = []
        self.answers: dict[int, Answer] = {}


class CrossGroupWorld(World):
    """The shard migration model, extended with cross-group transactions.

    Args:
        expire: Whether sessions expire.
        deletes: Whether keys are also deleted, in which case the lists do not show the order.
        copies: The share of commands that are delivered again after they were applied.
    """

    def __init__(
        self, seed: str, *, expire: bool = False, deletes: bool = False, copies: float = 0.1
    ) -> None:
        super().__init__(seed)
        self.expires, self.deletes, self.copies = expire, deletes, copies
        self.now = 0
        self.letters: list[InFlightCommand] = []
        self.replies: list[Reply] = []
        self.tasks: dict[int, Task] = {}
        self.born = 0
        self.calm = False
        self.states: dict[bytes, State] = {}
        self.first: dict[Request, Answer] = {}
        no_ranges = RangeModel((), self.state_of, lambda key: 0)
        self.judge = TransactionChecker(self, self, lambda: self.now, no_ranges)  # type: ignore[arg-type]
        self.steps: dict[str, Step] = {}
        self.elements = 0
        self.conditions = Random(f"{seed}/conditions")
        self.hot = self.rng.sample(KEYS, self.rng.choice((3, 4, len(KEYS))))

    # The checker's interface

    def fail(self, invariant: str, text: str) -> None:
        raise AssertionError(f"{invariant}: {text}")

    def probe(self, name: str) -> None:
        self.saw(name)

    def state_of(self, key: bytes) -> State:
        return self.states.get(key, (None, 0))

    def serves(self, gid: GroupId, shard: ShardId) -> bool:
        return self.phase(gid, shard) in SERVING_PHASES

    def first_answer(self, request: Request) -> Answer | None:
        return self.first.get(request)

    def record_answer(self, request: Request, answer: Answer, gid: GroupId, index: Index) -> None:
        self.first[request] = answer

    def record_writes(
        self, gid: GroupId, index: Index, made: Sequence[tuple[Write, State]]
    ) -> None:
        for write, state in made:
            self.states[write.key] = state

    def is_idempotent_retry(
        self, gid: GroupId, index: Index, write: Commit, answer: Answer, *, changed: bool
    ) -> bool:
        assert write.idempotency_key is None, "this model sends no idempotency keys"
        return False

    # Applying commands

    def check(self, replica: Group, command: Command, overlay: Overlay) -> None:
        match command:
            case Commit() | Prepare() | Finish() | ResolveOutcome() | ForgetOutcomes():
                keys = self.judge.keys(command)
                before = self.rows(replica, keys, overlay)
                answer = self.apply(replica, command, overlay)
                after = self.rows(replica, keys, overlay)
                self.judge.check_applied(
                    replica.gid, Index(replica.index), command, answer, before, after
                )
            case Mutation():
                self.mutated(replica, command, overlay)
            case OpenSession() | ExpireSessions() | RaiseFeatureLevel():
                self.apply(replica, command, overlay)
            case _:
                super().check(replica, command, overlay)
                self.reported = LOST

    def apply(self, replica: Group, command: Command, overlay: Overlay) -> Answer:
        self.reported = replica.machine.apply(Index(replica.index), encode(command), overlay)
        return self.reported

    def rows(
        self, replica: Group, keys: Mapping[ShardId, Sequence[bytes]], overlay: Overlay
    ) -> dict[bytes, State]:
        found: dict[bytes, State] = {}
        for shard, names in keys.items():
            prefix = generation_prefix(shard, replica.machine.record(shard).generation) + DATA
            for name in names:
                row = overlay.get(prefix + name)
                value, version = (None, 0) if row is None else decode_row(prefix + name, row)
                found[name] = value, int(version)
        return found

    def mutated(self, replica: Group, command: Mutation, overlay: Overlay) -> None:
        """Check that a plain write waits for locks, and has no effect until then."""
        keys = {command.shard: [command.key]}
        before = self.rows(replica, keys, overlay)
        served = self.serves(replica.gid, command.shard)
        answer = self.apply(replica, command, overlay)
        after = self.rows(replica, keys, overlay)
        request = (command.shard, command.session, command.seq)
        first = self.first.get(request)
        self.saw(f"write {answer.code.name}")
        assert served or (answer.code in ELSEWHERE and before == after), ("S9", command, answer)
        if first is not None:
            assert before == after, ("C3", command, answer)
            assert answer == first or answer.code is not Code.OK, ("C5", command, answer, first)
        elif answer == LOCKED:
            assert before == after, ("X4", command)
            locked = self.judge.map.lock_holder(command.key, writes=True)
            assert locked is not None, ("X4", "nobody has locked it", command)
        elif answer.code is Code.OK:
            self.judge.map.check_unlocked(command.key, command)
            assert before[command.key] == self.state_of(command.key), ("X2", command)
            self.first[request] = answer
            self.states[command.key] = after[command.key]

    # Messages

    def deliver(self) -> None:
        """Commit some of the in-flight commands as one log entry of one group."""
        rng = self.rng
        ways: list[InFlightCommand] = [
            *self.letters,
            *[InFlightCommand(*proposal) for proposal in self.bag],
        ]
        if not ways:
            return
        gid = rng.choice(ways).gid
        mine = [way for way in ways if way.gid == gid]
        chosen = rng.sample(mine, min(len(mine), rng.randint(1, 3)))
        group = self.groups[gid]
        group.log.append(tuple([letter.command for letter in chosen]))
        replica = group.committed
        replica.index += 1
        overlay = Overlay(replica.rows)
        answers = []
        for letter in chosen:
            self.check(replica, letter.command, overlay)
            answers.append(self.reported)
        replica.rows.write(overlay.writes())
        for letter, answer in zip(chosen, answers, strict=True):
            if self.calm or rng.random() >= self.copies:
                if letter.task:
                    self.letters.remove(letter)
                else:
                    self.bag.remove(Proposal(letter.gid, letter.command))
            if letter.task and (self.calm or rng.random() < 0.95):
                self.replies.append(Reply(letter, answer))

    def hear(self) -> None:
        """Deliver a reply to the task that waits for it."""
        if not self.replies:
            return
        letter, answer = self.replies.pop(self.rng.randrange(len(self.replies)))
        task = self.tasks.get(letter.task)
        if task is None or task.turn != letter.turn:
            return
        task.answers[letter.at] = answer
        if len(task.answers) == len(task.asked):
            self.go_on(letter.task, [task.answers[at] for at in range(len(task.asked))])

    def lose_patience(self) -> None:
        """Make one task time out on its outstanding replies."""
        waiting = [name for name, task in self.tasks.items() if task.asked]
        if waiting and (not self.letters or self.rng.random() < 0.3):
            name = self.rng.choice(waiting)
            task = self.tasks[name]
            self.go_on(name, [task.answers.get(at, LOST) for at in range(len(task.asked))])

    def lose(self) -> None:
        if self.letters and not self.calm:
            self.letters.pop(self.rng.randrange(len(self.letters)))

    def begin(self, steps: Exchange, dies: float = 0.0) -> None:
        self.born += 1
        self.tasks[self.born] = Task(steps, dies)
        self.go_on(self.born, None)

    def go_on(self, name: int, answers: list[Answer] | None) -> None:
        task = self.tasks[name]
        if not self.calm and self.rng.random() < task.dies:
            self.saw("somebody died")
            del self.tasks[name]
            return
        try:
            asked = next(task.steps) if answers is None else task.steps.send(answers)
        except StopIteration:
            del self.tasks[name]
            return
        task.turn += 1
        task.asked, task.answers = asked, {}
        if not asked:  # the task pauses briefly
            task.asked = [RaiseFeatureLevel()]
        for at, command in enumerate(task.asked):
            gid = self.knows(command)
            self.letters.append(InFlightCommand(gid, command, name, task.turn, at))

    def knows(self, command: Command) -> GroupId:
        """Choose the group to which a client sends a command, usually the one that serves the
        shard."""
        shard = getattr(command, "shard", SHARDS[0])
        serving = [gid for gid in GIDS if self.phase(gid, shard) in SERVING_PHASES]
        sure = serving and (self.calm or self.rng.random() < 0.9)
        return serving[0] if sure else self.rng.choice(GIDS)

    # Transaction resolution

    def sweep(self) -> None:
        """Let a leader resolve a prepared part or collect a commit record, regardless of its
        age."""
        for gid in GIDS:
            if self.groups[gid].committed.machine.level < 3:
                self.bag.append(Proposal(gid, RaiseFeatureLevel(3)))
        machine = self.groups[self.rng.choice(GIDS)].committed.machine
        parts = list(machine.prepared_parts())
        if parts and self.rng.random() < 0.6:
            self.begin(self.resolve(*self.rng.choice(parts)), 0.05)
        outcomes = list(machine.commit_records())
        if outcomes and self.rng.random() < 0.5:
            self.begin(self.collect(*self.rng.choice(outcomes)), 0.05)

    def resolve(self, shard: ShardId, id_: TransactionId, home_floor: int) -> Exchange:
        (said,) = yield from send_with_retries([ResolveOutcome(*id_, home_floor)], 4)
        if said.code in (Code.OK, Code.TRANSACTION_NOT_FOUND):
            done = said == Answer(Code.OK, (1,))
            yield from send_with_retries([Finish(shard, id_, done)], 4)

    def collect(self, id_: TransactionId, others: Sequence[ShardId]) -> Exchange:
        reported = yield from send_with_retries([Finish(shard, id_, True) for shard in others], 4)
        if all(answer.code is Code.OK for answer in reported):
            yield from send_with_retries([ForgetOutcomes(id_.home, (id_,))], 2)

    def expire(self) -> None:
        """Let a leader expire a session as idle."""
        if self.expires and not self.calm and self.first:
            shard, session, _ = self.rng.choice(list(self.first))
            last = max(seq for s, n, seq in self.first if (s, n) == (shard, session))
            idle = ((SessionId(session), last),)
            gid = self.knows(OpenSession(ShardId(shard)))
            self.bag.append(Proposal(gid, ExpireSessions(ShardId(shard), idle)))

    # The end of a run

    def come_to_rest(self) -> None:
        self.calm = True
        for turn in range(20_000):
            for act in (self.deliver, self.deliver, self.hear, self.hear, self.lose_patience):
                act()
            self.lead()
            if turn % 3 == 0:
                self.sweep()
            resting = not (self.tasks or self.letters or self.replies)
            if resting and not self.judge.map.leftovers():
                return
        raise AssertionError(("X5", self.judge.map.leftovers(), len(self.tasks), len(self.letters)))

    def check_end(self) -> None:
        super().check_end()
        for key in KEYS:
            shard = shard_of(key)
            owner = self.history.configs[-1].shards[shard]
            row = self.groups[owner].committed.get(key, shard)
            assert tuple(row) == self.state_of(key), ("X2", key)
        if not self.deletes:
            lists = {key: (self.state_of(key)[0] or b"").decode().split(";")[:-1] for key in KEYS}
            failure = find_anomaly(list(self.steps.values()), lists)
            assert not failure, ("X8", failure)

    def element(self) -> bytes:
        self.elements += 1
        return b"%d;" % self.elements

    def tick(self) -> float:
        self.now += 1
        return float(self.now)


def send_with_retries(commands: Sequence[Command], tries: int) -> AnsweredExchange:
    """Retry the commands until each has a conclusive reply, at most `tries` times."""
    reported = [LOST] * len(commands)
    for _ in range(tries):
        missing = [at for at, answer in enumerate(reported) if answer.code in RETRIABLE]
        if not missing:
            break
        answers = yield [commands[at] for at in missing]
        for at, answer in zip(missing, answers, strict=True):
            reported[at] = answer if answer != LOST else reported[at]
    return reported


class Client:
    """A client that runs one operation at a time."""

    def __init__(self, world: CrossGroupWorld) -> None:
        self.world, self.rng = world, world.rng
        self.sessions: dict[ShardId, SessionId] = {}
        self.last: dict[ShardId, int] = {}
        self.open: dict[ShardId, set[int]] = {}

    def number(self, shard: ShardId) -> tuple[SessionId, int, int]:
        """Allocate a sequence number. The window of open numbers is limited, and a crashed
        background task may never release its own."""
        if self.open.get(shard) and self.last[shard] - min(self.open[shard]) > SESSION_WINDOW - 2:
            self.open[shard].clear()
        seq = self.last[shard] = self.last.get(shard, 0) + 1
        self.open.setdefault(shard, set()).add(seq)
        return self.sessions[shard], seq, min(self.open[shard])

    def answered(self, shard: ShardId, session: SessionId, seq: int) -> None:
        if self.sessions.get(shard) == session:
            self.open[shard].discard(seq)

    def forget_session(self, shard: ShardId) -> None:
        self.sessions.pop(shard, None)
        self.last.pop(shard, None)
        self.open.pop(shard, None)

    def sessions_for(self, shards: Iterable[ShardId]) -> Generator[Any, Any, bool]:
        missing = [shard for shard in shards if shard not in self.sessions]
        reported = yield from send_with_retries([OpenSession(shard) for shard in missing], 9)
        for shard, answer in zip(missing, reported, strict=True):
            if answer.code is Code.OK:
                self.sessions[shard] = SessionId(answer.details[0])
        return all(answer.code is Code.OK for answer in reported)

    def live(self, jobs: int) -> Exchange:
        for _ in range(jobs):
            keys = self.rng.sample(self.world.hot, self.rng.choice((1, 2, 2, 3)))
            kind = self.rng.random()
            if kind < 0.25:
                yield from self.write(keys[0])
            elif kind < 0.4:
                yield from self.transact(keys, [])
            else:
                cut = self.rng.randrange(len(keys))
                yield from self.transact(keys[: cut + self.rng.randrange(2)], keys[cut:])

    def value(self, element: bytes, key: bytes) -> tuple[Op, bytes, bytes]:
        gone = self.world.deletes and self.rng.random() < 0.3
        return (Op.DELETE, key, b"") if gone else (Op.APPEND, key, element)

    def write(self, key: bytes) -> Exchange:
        world, shard = self.world, shard_of(key)
        if not (yield from self.sessions_for([shard])):
            return
        began, element = world.tick(), world.element()
        name = element.decode()[:-1]
        world.steps[name] = Step(name, began, appended=(key,))
        session, seq, floor = self.number(shard)
        op, _, value = self.value(element, key)
        command = Mutation(op, shard, session, seq, floor, key, value)
        (reported,) = yield from send_with_retries([command], 9)
        self.answered(shard, session, seq)
        if reported.code is Code.SESSION_EXPIRED:
            self.forget_session(shard)
        if reported.code is Code.OK:
            world.steps[name] = Step(name, began, world.tick(), (key,))

    def read(self, keys: Sequence[bytes]) -> Generator[Any, Any, dict[bytes, State] | None]:
        """Read the keys one at a time, so the result may not be a consistent snapshot."""
        world = self.world
        found: dict[bytes, State] = {}
        for key in keys:
            for _ in range(9):
                serving = [gid for gid in GIDS if world.phase(gid, shard_of(key)) in SERVING_PHASES]
                if serving:
                    group = world.groups[serving[0]].committed
                    row = group.machine.get(group.rows, shard_of(key), key)
                    if not isinstance(row, Answer):
                        found[key] = row.value, int(row.version)
                        assert found[key] == world.state_of(key), ("X4", key, row)
                        break
                    world.saw("read that met a lock")
                yield []
            else:
                return None
            if self.rng.random() < 0.5:
                yield []
        return found

    def transact(self, checked: Sequence[bytes], written: Sequence[bytes]) -> Exchange:
        """Read some keys, check that they are unchanged, and append one element to each list."""
        world = self.world
        began, element = world.tick(), world.element()
        name = element.decode()[:-1]
        writes = [BatchWrite(*self.value(element, key)) for key in written]
        # The last write may fail after the others were tried.
        if len(writes) > 1 and world.conditions.random() < 0.3:
            at = world.conditions.choice((0, world.state_of(written[-1])[1]))
            writes[-1] = writes[-1]._replace(if_version=at)
        for _ in range(3):
            seen = yield from self.read(checked)
            if seen is None:
                return
            checks = [Check(CheckKind.VERSION, key, version) for key, (_, version) in seen.items()]
            # In case the client crashes.
            world.steps[name] = Step(name, began, appended=tuple(written))
            reported = yield from self.coordinate(checks, writes)
            if isinstance(reported, TxnResult):
                read = tuple([(key, list_length(value)) for key, (value, _) in seen.items()])
                world.steps[name] = Step(name, began, world.tick(), tuple(written), read)
                return
            world.saw(f"told {type(reported).__name__}")
            if isinstance(reported, OutcomeUnknown):
                return
            del world.steps[name]  # it definitely failed, and X8 detects it if it was applied

    def coordinate(
        self, checks: Sequence[Check], writes: Sequence[BatchWrite]
    ) -> Generator[Any, Any, TxnResult | ShardKVError]:
        """Run the client's real coordinator against this model."""
        world = self.world
        coordinator = Coordinator(
            split_by_shard(checks, writes, shard_of),
            request_of(checks, writes),
            clock=lambda: float(world.now),
            deadline=world.now + self.rng.choice((5.0, 100.0, 1000.0)),
            rng=self.rng,
        )
        reported: list[TxnResult | ShardKVError] = []
        steps = steps_of(coordinator, lambda shard: world.knows(ForgetOutcomes(shard)))
        if self.rng.random() < 0.5:
            yield from self.carry_out(steps, reported)
            return reported[0]
        # The caller continues as soon as it has the result, and the rest runs in the background.
        world.begin(self.carry_out(steps, reported), 0.02)
        for _ in range(200):
            if reported:
                return reported[0]
            yield []
        return OutcomeUnknown("the clerk has died")

    def carry_out(
        self, steps: Generator[Any, Any], reported: list[TxnResult | ShardKVError]
    ) -> Exchange:
        """Execute the steps, as a minimal version of `client/txn/transaction_runner.py`."""
        world = self.world
        answer: Any = None
        while True:
            world.now += 1
            try:
                step = steps.send(answer)
            except StopIteration:
                return
            answer = None
            match step:
                case AllocateId(home):
                    has = yield from self.sessions_for([home])
                    answer = Unavailable("no session")
                    if has:
                        session, seq, floor = self.number(home)
                        answer = AllocatedId(TransactionId(home, session, seq), floor)
                case PrepareAll(number, parts):
                    answer = yield from self.prepare(number, parts)
                case Decide(number, parts, others):
                    (said,) = yield from send_with_retries(
                        [Commit(*number.id, number.floor, parts, others)], 5
                    )
                    answer = OutcomeUnknown("silent") if said.code in RETRIABLE else said
                    if said.code is Code.SESSION_EXPIRED:
                        # An earlier duplicate may have been applied, which is especially likely in
                        # this model.
                        self.forget_session(number.id.home)
                        answer = OutcomeUnknown("the session expired")
                case QueryOutcome(number):
                    (said,) = yield from send_with_retries(
                        [ResolveOutcome(*number.id, number.floor)], 9
                    )
                    answer = Unavailable("silent") if said.code in RETRIABLE else said
                case Release(number):
                    self.answered(*number.id)
                case FinishAll(id_, shards, done):
                    ends = yield from send_with_retries(
                        [Finish(shard, id_, done) for shard in shards], 3
                    )
                    answer = all(end.code is Code.OK for end in ends)
                case ScheduleForget(id_):
                    yield from send_with_retries([ForgetOutcomes(id_.home, (id_,))], 2)
                case RunInBackground(more):
                    world.begin(self.carry_out(more, []), 0.05)
                case ReportResult(outcome):
                    reported.append(outcome)
                case Pause():
                    yield []
                case _:
                    raise AssertionError(step)

    def prepare(
        self, number: AllocatedId, parts: Sequence[Participant]
    ) -> Generator[Any, Any, list[Answer | ShardKVError]]:
        if not (yield from self.sessions_for([part.shard for part in parts])):
            return [Unavailable("no session")] * len(parts)
        commands: list[Command] = []
        for part in parts:
            own = self.number(part.shard)
            commands.append(
                Prepare(part.shard, *own, number.id, number.floor, part.checks, part.writes)
            )
        reported = yield from send_with_retries(commands, 4)
        for command, answer in zip(commands, reported, strict=True):
            assert isinstance(command, Prepare)
            self.answered(command.shard, command.session, command.seq)
            if answer.code is Code.SESSION_EXPIRED:
                self.forget_session(command.shard)
        return [
            Unavailable("silent") if answer.code in RETRIABLE else answer for answer in reported
        ]


def list_length(value: bytes | None) -> int:
    """Return the number of elements in a list."""
    return (value or b"").count(b";")


def run(seed: int, events: int = 2500) -> CrossGroupWorld:
    expire, copies = seed % 4 == 3, 0.4 if seed % 5 == 4 else 0.1
    world = CrossGroupWorld(f"groups {seed}", expire=expire, deletes=seed % 3 == 2, copies=copies)
    possible_events: list[Callable[[], None]] = [
        *[world.deliver] * 60,
        *[world.hear] * 45,
        *[world.lead] * 10,
        *[world.lose_patience] * 3,
        *[world.lose] * 2,
        *[world.sweep] * 2,
        *[world.catch_up] * 5,
        *[world.new_config] * (seed % 2),
        *[world.restart] * 1,
        *[world.clean] * 2,
        *[world.expire] * 3,
    ]
    clients = [Client(world) for _ in range(5)]
    for client in clients:
        world.begin(client.live(12), 0.002)
    for _ in range(events):
        world.rng.choice(possible_events)()
    # Every shard gets an owner.
    world.history.then(*[world.rng.choice(GIDS) for _ in SHARDS], groups=GIDS)
    world.come_to_rest()
    world.settle()
    world.check_end()
    return world
