"""A randomized model of shard migration that checks the shard invariants."""

from collections.abc import Callable, Collection, Iterable, Mapping
from random import Random
from typing import Any, NamedTuple

import pytest

from raft.disk.overlay import Overlay
from raft.ports import Rows
from raft.types import GroupId, Index
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import SESSION_WINDOW
from shardkv.common.types import ABSENT, DONE, Answer, Code, KeyVersion, Row, SessionId
from shardkv.group.migration.plan import (
    AdvanceConfig,
    ConfirmTakeover,
    MigrationStep,
    Pull,
    due_install,
    due_steps,
    matches_pull,
)
from shardkv.group.statemachine import execution
from shardkv.group.statemachine.phases import SERVING_PHASES, SETTLED_PHASES, Phase
from shardkv.group.statemachine.rows import CHANGES, ShardRecord, generation_prefix
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    Batch,
    BatchWrite,
    Chunk,
    Command,
    Configure,
    Drop,
    ExpireSessions,
    Freeze,
    Install,
    Mutation,
    Op,
    OpenSession,
    RestartTransfer,
    cursor_counter,
)
from shardkv.protocol.migration import PullRequest
from tests.support.stores import A, B, C, Group, History, configure

NSHARDS = 4
GIDS = (A, B, C)
SHARDS = tuple(ShardId(shard) for shard in range(NSHARDS))
KEYS = (b"a", b"b", b"c")
CONFIGS_MAX = 30
CHANGES_MAX = 25
ELSEWHERE = (Code.WRONG_GROUP, Code.NOT_READY)


class Session:
    """The model of a session: the rules of RIFL, in a dict."""

    def __init__(self) -> None:
        self.floor = 1
        self.answers: dict[int, Answer] = {}

    @property
    def last(self) -> int:
        return max(self.answers, default=self.floor - 1)

    def raise_floor(self, floor: int) -> None:
        self.floor = max(self.floor, floor)
        self.answers = {seq: a for seq, a in self.answers.items() if seq >= self.floor}


class Model:
    """One shard as clients see it, regardless of its owner."""

    def __init__(self) -> None:
        self.data: dict[bytes, Row] = {}
        self.highest = 0
        self.highest_deleted = 0
        self.counter = 0
        self.sessions: dict[int, Session] = {}

    def open(self) -> Answer:
        self.counter += 1
        self.sessions[self.counter] = Session()
        return Answer(Code.OK, (self.counter,))

    def expire(self, command: ExpireSessions) -> Answer:
        idle = [
            s for s, last in command.idle if s in self.sessions and self.sessions[s].last == last
        ]
        for session in idle:
            del self.sessions[session]
        return Answer(Code.OK, (len(idle),))

    def mutate(self, command: Mutation | Batch) -> Answer:
        if isinstance(command, Batch):
            return self.once(command, lambda: self._write_all(command))
        return self.once(command, lambda: self._write(command))

    def once(
        self, command: Any, do: Callable[[], Answer], not_final: Collection[Code] = ()
    ) -> Answer:
        """Apply a command, unless its sequence number already has a result.

        Args:
            not_final: Result codes that are not recorded, so that a retry counts as new.
        """
        session = self.sessions.get(command.session)
        if session is None:
            return Answer(Code.SESSION_EXPIRED)
        floor = max(session.floor, command.floor)
        if command.seq < floor:
            return Answer(Code.SEQUENCE_STALE)
        if command.seq not in session.answers:
            if command.seq >= floor + SESSION_WINDOW:
                return Answer(Code.SEQUENCE_OVER_WINDOW, (SESSION_WINDOW,))
            answer = do()
            if answer.code in not_final:
                return answer
            session.answers[command.seq] = answer
        session.raise_floor(floor)
        return session.answers[command.seq]

    def _write_all(self, batch: Batch) -> Answer:
        """Apply all writes of a batch, and roll back if any is rejected."""
        before = dict(self.data), self.highest, self.highest_deleted
        versions: list[int] = []
        for at, write in enumerate(batch.writes):
            code, facts = self._write(write)
            if code is not Code.OK:
                self.data, self.highest, self.highest_deleted = before
                return Answer(code, (*facts, at))
            versions += facts
        return Answer(Code.OK, tuple(versions))

    def _write(self, command: Mutation | BatchWrite) -> Answer:
        old = self.data.get(command.key, ABSENT)
        if command.if_version not in (None, old.version):
            return Answer(Code.VERSION_MISMATCH, (old.version,))
        if command.op is Op.DELETE:
            self.highest_deleted = max(self.highest_deleted, old.version)
            self.data.pop(command.key, None)
            return Answer(Code.OK, (0,))
        value = command.value
        if command.op is Op.APPEND:
            value = (old.value or b"") + value
        if command.op is Op.PUT and command.if_version is None:
            version = self.highest + 1
        else:
            version = (old.version or self.highest_deleted) + 1
        self.highest = max(self.highest, version)
        self.data[command.key] = Row(value, KeyVersion(version))
        return Answer(Code.OK, (version,))


class Proposal(NamedTuple):
    gid: GroupId
    command: Command


class Replicas:
    """A group: its log, a replica that applies it at once, and one that lags at random."""

    def __init__(self, gid: GroupId) -> None:
        self.gid = gid
        self.log: list[tuple[Command, ...]] = []
        self.committed = Group(gid, NSHARDS)
        self.lagging = Group(gid, NSHARDS)

    def catch_up(self, entries: int) -> None:
        for commands in self.log[self.lagging.index : self.lagging.index + entries]:
            self.lagging.entry(*commands)


class World:
    def __init__(self, seed: str) -> None:
        self.rng = Random(seed)
        self.history = History(NSHARDS)
        self.groups = {gid: Replicas(gid) for gid in GIDS}
        self.models = {shard: Model() for shard in SHARDS}
        self.bag: list[Proposal] = []
        self.done: list[Proposal] = []  # committed proposals, for replay
        self.frozen: dict[ShardId, dict[bytes, bytes]] = {}
        self.takers: dict[ShardId, list[tuple[int, GroupId]]] = {shard: [] for shard in SHARDS}
        self.seqs: dict[tuple[ShardId, int], int] = {}  # the highest that clients have used
        self.floors: dict[tuple[ShardId, int], int] = {}
        self.homes: dict[tuple[ShardId, int, int], GroupId] = {}  # the group that answered last
        self.seen: dict[str, int] = {}

    # Events

    def new_config(self) -> None:
        if len(self.history.configs) <= CONFIGS_MAX:
            owners = list(self.history.configs[-1].shards)
            for _ in range(self.rng.randint(1, NSHARDS)):
                owners[self.rng.randrange(NSHARDS)] = self.rng.choice((*GIDS, *GIDS, GroupId(0)))
            self.history.then(*owners)

    def lead(self) -> None:
        """Let a replica that believes that it leads perform some of its due steps."""
        group = self.groups[self.rng.choice(GIDS)]
        replica = self.replica(group.gid)
        for step in self.due(replica):
            if self.rng.random() < 0.7:
                commands = self.carry_out(step)
                self.bag += [Proposal(group.gid, command) for command in commands]
                for command in commands:
                    if isinstance(command, Chunk) and self.rng.random() < 0.3:
                        self.pull_ahead(group.gid, replica, command)

    def due(self, replica: Group) -> tuple[MigrationStep, ...]:
        machine = replica.machine
        return due_steps(
            machine.config_number, machine.migrating, machine.change_count, CHANGES_MAX
        )

    def pull_ahead(self, gid: GroupId, replica: Group, chunk: Chunk) -> None:
        """Pull the chunk that follows one that is not staged yet."""
        peer = replica.machine.record(chunk.shard).peer
        if peer:
            ahead = Pull(chunk.shard, chunk.number, peer, chunk.transfer_id, chunk.next_cursor)
            self.bag += [Proposal(gid, command) for command in self.carry_out(ahead)]

    def rush(self) -> None:
        """Propose a step without checking whether it is due."""
        rng, gid = self.rng, self.rng.choice(GIDS)
        for shard, record in self.replica(gid).machine.migrating:
            copy = (shard, record.number, record.transfer_id)
            if record.transfer_id and record.phase is Phase.ARRIVING:
                self.bag.append(Proposal(record.peer, Freeze(*copy)))
            elif record.phase is Phase.MOVING:
                kind = rng.choice((RestartTransfer, RestartTransfer, Freeze))
                self.bag.append(Proposal(gid, kind(*copy)))
        number = self.replica(gid).machine.config_number + rng.randint(1, 2)
        if number < len(self.history.configs):
            self.bag.append(Proposal(gid, configure(self.history.configs[number])))

    def carry_out(self, step: MigrationStep) -> list[Command]:
        """Return the commands that a step proposes in its own group. A freeze request goes to the
        source."""
        match step:
            case AdvanceConfig(number):
                late = number >= len(self.history.configs)
                return [] if late else [configure(self.history.configs[number])]
            case Pull():
                return self.pull(step)
            case ConfirmTakeover(shard, number, _):
                owners = [each.shards[shard] for each in self.history.configs[number:]]
                asked = self.rng.choice([*dict.fromkeys(filter(None, owners))])
                taken = self.replica(asked).machine.has_taken_over(shard, number)
                return [Drop(shard, number)] if taken else []
            case Freeze() | RestartTransfer():
                return [step]

    def pull(self, step: Pull) -> list[Command]:
        shard, number, source, transfer_id, cursor = step
        donor = self.replica(source)
        near = cursor_counter(cursor) is not None
        if near and donor.machine.record(shard).phase is Phase.MOVING and self.rng.random() < 0.3:
            self.bag.append(Proposal(source, Freeze(shard, number, transfer_id)))
        limit = self.rng.choice((1, 40, 200, 10_000))
        request = PullRequest(source, shard, number, transfer_id, cursor, limit)
        pulled = donor.machine.pull(donor.rows, request)
        if isinstance(pulled, Answer):
            return []
        chunk = pulled.chunk
        if chunk is not None and not matches_pull(step, chunk):
            return []
        last = due_install(step, chunk, pulled.end)
        return [command for command in (chunk, last) if command is not None]

    def ask(self) -> None:
        """Send a new client command to a group that may own the shard."""
        shard = self.rng.choice(SHARDS)
        model = self.models[shard]
        gid = self.rng.choice(GIDS)
        if self.rng.random() < 0.8:  # the client knows the owner, or a future configuration
            serving = [g for g in GIDS if self.phase(g, shard) in SERVING_PHASES]
            gid = serving[0] if serving else self.history.configs[-1].shards[shard] or gid
        if model.counter == 0 or self.rng.random() < 0.02:
            self.bag.append(Proposal(gid, OpenSession(shard)))
            return
        session = self.rng.randint(max(1, model.counter - 1), model.counter)
        if self.rng.random() < 0.01:
            last = model.sessions[session].last if session in model.sessions else 0
            self.bag.append(Proposal(gid, ExpireSessions(shard, ((SessionId(session), last),))))
            return
        at = (shard, session)
        seq = self.seqs[at] = self.seqs.get(at, 0) + 1
        if self.rng.random() < 0.3:
            self.floors[at] = max(self.floors.get(at, 1), seq - self.rng.randint(0, 6))
        floor = self.floors.get(at, 1)
        value = b"%d.%d;" % (session, seq)
        command: Mutation | Batch
        if self.rng.random() < 0.25:
            writes = tuple(self.write(value) for _ in range(self.rng.randint(1, 3)))
            command = Batch(shard, SessionId(session), seq, floor, writes)
        else:
            op, key, data, version, _ = self.write(value)
            command = Mutation(op, shard, SessionId(session), seq, floor, key, data, version)
        self.bag.append(Proposal(gid, command))

    def write(self, value: bytes) -> BatchWrite:
        op = self.rng.choice((Op.PUT, Op.PUT, Op.APPEND, Op.APPEND, Op.DELETE))
        version = KeyVersion(self.rng.randint(0, 4)) if self.rng.random() < 0.2 else None
        return BatchWrite(op, self.rng.choice(KEYS), b"" if op is Op.DELETE else value, version)

    def repeat(self) -> None:
        """Replay a committed command: a client command at any group, or a step at its own group."""
        if self.done:
            gid, command = self.rng.choice(self.done[-100:])
            if isinstance(command, Mutation | Batch):
                serving = [g for g in GIDS if self.phase(g, command.shard) in SERVING_PHASES]
                gid = self.rng.choice((*serving, *serving, *serving, *GIDS))
            self.bag.append(Proposal(gid, command))

    def deliver(self) -> None:
        """Commit one to three pending proposals of one group in a single entry."""
        if not self.bag:
            return
        gid = self.rng.choice(self.bag).gid
        mine = [proposal for proposal in self.bag if proposal.gid == gid]
        chosen = self.rng.sample(mine, min(len(mine), self.rng.randint(1, 3)))
        for proposal in chosen:
            if self.rng.random() < 0.8:
                self.bag.remove(proposal)
            if self.rng.random() < 0.3:
                self.done.append(proposal)
        self.commit(gid, tuple(proposal.command for proposal in chosen))

    def catch_up(self) -> None:
        self.groups[self.rng.choice(GIDS)].catch_up(self.rng.randint(1, 10))

    def restart(self) -> None:
        self.replica(self.rng.choice(GIDS)).restart()

    def clean(self) -> None:
        replica = self.replica(self.rng.choice(GIDS))
        replica.rows.write(replica.machine.find_garbage(replica.rows, self.rng.randint(1, 5)))

    def replica(self, gid: GroupId) -> Group:
        group = self.groups[gid]
        return self.rng.choice((group.committed, group.lagging))

    # Invariants

    def commit(self, gid: GroupId, commands: tuple[Command, ...]) -> None:
        group = self.groups[gid]
        group.log.append(commands)
        replica = group.committed
        replica.index += 1
        overlay = Overlay(replica.rows)
        for command in commands:
            self.check(replica, command, overlay)
        replica.rows.write(overlay.writes())

    def check(self, replica: Group, command: Command, overlay: Overlay) -> None:
        machine = replica.machine
        before, number = machine.status.records, machine.config_number
        writes = dict(overlay.writes())

        answer = machine.apply(Index(replica.index), encode(command), overlay)

        changed = dict(overlay.writes()) != writes
        records = machine.status.records
        for shard in SHARDS:
            if records[shard] != before[shard]:
                self.check_record(replica, shard, before[shard], overlay)
            serving = [g for g in GIDS if self.phase(g, shard) in SERVING_PHASES]
            assert len(serving) <= 1, ("S1", shard, serving)
        if machine.config_number != number:
            assert isinstance(command, Configure)
            assert machine.config_number == number + 1, ("S5", number, machine.config_number)
            assert all(record.phase in SETTLED_PHASES for record in before), ("S5", before)
        match command:
            case Mutation() | Batch() | OpenSession() | ExpireSessions():
                model = self.models[command.shard]
                if before[command.shard].phase not in SERVING_PHASES:
                    assert answer.code in ELSEWHERE and not changed, ("S9", command, answer)
                    self.saw("refused elsewhere")
                elif isinstance(command, Mutation | Batch):
                    if changed and before[command.shard].phase is Phase.MOVING:
                        self.saw("written while it moved")
                    session = model.sessions.get(command.session)
                    if session is not None and command.seq in session.answers:
                        self.saw("answered from the table")
                        if self.homes[command.shard, command.session, command.seq] != replica.gid:
                            self.saw("answered from the table of a former owner")
                    self.homes[command.shard, command.session, command.seq] = replica.gid
                    assert answer == model.mutate(command), ("C3, C5", command)
                    named = "BATCH" if isinstance(command, Batch) else command.op.name
                    self.saw(f"{named} {answer.code.name}")
                elif isinstance(command, OpenSession):
                    assert answer == model.open()
                else:
                    assert answer == model.expire(command)
            case _:
                if answer != DONE:
                    assert not changed, ("S7", command, answer)
                self.saw(f"{type(command).__name__} {answer.code.name} {changed}")
                if isinstance(command, Install) and changed and command.end:
                    self.saw("installed with changes")
                if isinstance(command, Chunk) and changed:
                    if any(value is None for _, value in command.rows):
                        self.saw("staged row deleted")
                    if before[command.shard].transfer_id not in (0, command.transfer_id):
                        self.saw("staging begun again")

    def check_record(
        self, replica: Group, shard: ShardId, before: ShardRecord, overlay: Overlay
    ) -> None:
        record = replica.machine.record(shard)
        prefix = generation_prefix(shard, record.generation)
        rows = {k[len(prefix) :]: v for k, v in overlay.range(prefix, prefix + b"\xff")}
        if before.phase in SERVING_PHASES and record.phase not in SERVING_PHASES:
            self.frozen[shard] = rows
        if record.phase is Phase.SERVING:
            assert rows == self.frozen.get(shard, {}), ("S3, S4", shard)
            self.takers[shard].append((record.taken_in, replica.gid))
            due = self.owners(shard)[: len(self.takers[shard])]
            assert self.takers[shard] == due, ("S2", shard)
            self.saw(f"{before.phase.name} to SERVING")
        if before.phase is Phase.LEAVING:
            groups = self.groups.values()
            taken = any(g.committed.machine.has_taken_over(shard, record.number) for g in groups)
            assert taken, ("S8", shard, record)

    def owners(self, shard: ShardId) -> list[tuple[int, GroupId]]:
        """Return each group that takes over the shard in the history, with its configuration
        number."""
        owners = [config.shards[shard] for config in self.history.configs]
        return [
            (number, owner)
            for number, owner in enumerate(owners)
            if owner and owner != owners[number - 1]
        ]

    def phase(self, gid: GroupId, shard: ShardId) -> Phase:
        return self.groups[gid].committed.machine.record(shard).phase

    def saw(self, what: str) -> None:
        self.seen[what] = self.seen.get(what, 0) + 1

    # Final convergence

    def settle(self) -> None:
        """Stop configuration changes and faults. Every group must then finish its work (L4,
        L12)."""
        while self.bag:
            self.deliver()
        newest = ConfigNumber(len(self.history.configs) - 1)
        for _ in range(400):
            machines = [group.committed.machine for group in self.groups.values()]
            if all(m.config_number == newest and not m.migrating for m in machines):
                return
            for group in self.groups.values():
                group.catch_up(len(group.log))
                for step in self.due(group.committed):
                    for command in self.carry_out(step):
                        self.commit(group.gid, (command,))
                while self.bag:  # freeze requests
                    self.deliver()
        raise AssertionError("the hand-overs do not end")

    def check_end(self) -> None:
        for group in self.groups.values():
            group.catch_up(len(group.log))
            for replica in (group.committed, group.lagging):
                while deletes := replica.machine.find_garbage(replica.rows, 7):
                    replica.rows.write(deletes)
                named = [
                    (shard, record.generation)
                    for shard, record in enumerate(replica.machine.status.records)
                    if record.phase in (Phase.SERVING, Phase.PARKED)
                ]
                assert all(copy in named for copy in replica.generations()), ("S12", replica.gid)
                assert not list(replica.rows.range(*CHANGES)), ("S12", replica.gid)
                replica.restart()
            assert group.committed.rows.map == group.lagging.rows.map, "R6"
        for shard in SHARDS:
            owner = self.history.configs[-1].shards[shard]
            if owner:
                got = {key: self.groups[owner].committed.get(key, shard) for key in KEYS}
                assert got == {key: self.models[shard].data.get(key, ABSENT) for key in KEYS}


def run_random_events[W: World](
    world: W, event_weights: Mapping[Callable[[], None], int], events: int
) -> W:
    """Run the given number of random events, chosen by weight, and then let the groups settle."""
    bag = [event for event, times in event_weights.items() for _ in range(times)]
    for _ in range(events):
        world.rng.choice(bag)()
    world.settle()
    world.check_end()
    return world


def moves(world: World) -> dict[Callable[[], None], int]:
    """Return the events that occur while shards migrate, with their weights."""
    return {
        world.ask: 30,
        world.deliver: 45,
        world.lead: 25,
        world.repeat: 12,
        world.catch_up: 10,
        world.new_config: 1,
        world.rush: 2,
        world.restart: 3,
        world.clean: 4,
    }


def run(seed: str, events: int = 2000) -> World:
    world = World(seed)
    return run_random_events(world, moves(world), events)


def seen_in(worlds: Iterable[World]) -> dict[str, int]:
    """Return the states that the runs reached, and how often."""
    seen: dict[str, int] = {}
    for world in worlds:
        for what, times in world.seen.items():
            seen[what] = seen.get(what, 0) + times
    return seen


def half_a_batch(patch: pytest.MonkeyPatch) -> None:
    """Apply a batch's writes one by one, until one is rejected."""

    def broken(self: StoreMachine, held: Any, writes: tuple[BatchWrite, ...], rows: Rows) -> Answer:
        versions: list[int] = []
        for at, write in enumerate(writes):
            code, facts = execution.write(self, held, *write[:4], rows)
            if code is not Code.OK:
                return Answer(code, (*facts, at))
            versions += facts
        return Answer(Code.OK, tuple(versions))

    patch.setattr(StoreMachine, "_write_all", broken)
