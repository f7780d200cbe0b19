"""A discrete-event simulator for Raft cores, with seeded faults and invariant checks at each step.

Only the pure core is real. The disk, network and driver are minimal implementations of the effect
ordering rules in `raft/core/ready.py`. The simulator checks R1 to R7, R9 to R14, and R17.

A run's limits are derived from its seed, and many are so small that the run reaches them
constantly. As in a busy event loop, a core may receive several inputs before its effects are
collected. Messages of every type may be redelivered at any time, long after their operation was
abandoned.
"""

import heapq
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random

from raft.core.config import MIB, Mode, RaftConfig
from raft.core.leases import LeaseOptions
from raft.core.log import Log
from raft.core.messages import (
    AnyMessage,
    AppendEntries,
    AppendReply,
    Heartbeat,
    InstallSnapshot,
    RequestVote,
    VoteReply,
)
from raft.core.quorum import VoterConfig
from raft.core.raft import Raft
from raft.core.ready import Ready
from raft.errors import MembershipRefused, Overloaded, TransferRefused
from raft.types import (
    ZERO,
    Entry,
    EntryId,
    HardState,
    Index,
    Membership,
    ReplicaId,
    Role,
    SnapshotMeta,
    Term,
)
from tests.support.builders import member, membership


@dataclass
class Faults:
    """Fault probabilities, per message or per action of the nemesis."""

    loss: float = 0.0
    repeat: float = 0.0
    late: float = 0.0  # delayed by up to two seconds
    busy: float = 0.0  # further inputs arrive before an input's effects are collected
    slow_apply: float = 0.0  # committed entries are applied a while later
    outages: bool = True  # crashes and cut links; without them, one leader handles many events
    members_change: bool = False


PAST = 30
"""The number of messages of each type that are kept for redelivery."""

ITS_DRIVERS = frozenset({"snapshot_chunk_bytes_max", "snapshot_reply_seconds"})
"""Fields of `RaftConfig` that the core never reads."""


def draw_config(rng: Random, mode: Mode) -> RaftConfig:
    """Draw a run's limits, each of which is small in some runs."""
    heartbeat, least, most = rng.choice([(0.1, 0.5, 1.0), (0.1, 0.5, 1.0), (0.05, 0.2, 0.4)])
    return RaftConfig(
        mode=mode,
        heartbeat_seconds=heartbeat,
        election_seconds_min=least,
        election_seconds_max=most,
        append_bytes_max=rng.choice([1, 700, MIB]),
        inflight_messages_max=rng.choice([1, 3, 64]),
        inflight_bytes_max=rng.choice([1, 500, 8 * MIB]),
        uncommitted_bytes_max=rng.choice([1, 400, 16 * MIB]),
        unapplied_bytes_max=rng.choice([1, 500, 16 * MIB]),
        cache_bytes_max=rng.choice([1, 1500, 32 * MIB]),
        reads_waiting_max=rng.choice([1, 3, 4096]),
        empty_entry_at_start=mode is Mode.PRODUCTION or rng.random() < 0.5,
    )


@dataclass
class Image:
    """The contents of a node's disk, which survive a crash."""

    hard_state: HardState = field(default_factory=HardState)
    start: SnapshotMeta = field(default_factory=SnapshotMeta)
    state: tuple[Entry, ...] = ()  # applied commands up to `start`, the snapshot's content
    entries: list[Entry] = field(default_factory=list)

    def last(self) -> EntryId:
        return self.entries[-1].id if self.entries else self.start.last

    def holds(self, entry: EntryId) -> bool:
        if entry.index <= self.start.last.index:
            return True
        place = entry.index - self.start.last.index - 1
        return place < len(self.entries) and self.entries[place].term == entry.term


@dataclass
class Save:
    ready: Ready
    messages: list[AnyMessage]


class Node:
    def __init__(self, replica: ReplicaId, image: Image) -> None:
        self.id = replica
        self.image = image
        self.core: Raft | None = None
        self.incarnation = 0
        self.saves: deque[Save] = deque()
        self.installing = False
        self.turns_later = False  # the effects of its inputs will be collected shortly
        self.unapplied: deque[Entry] = deque()
        self.staged: dict[SnapshotMeta, tuple[Entry, ...]] = {}
        self.applied: list[Entry] = []
        self.commit_seen = Index(0)
        self.led_term = Term(0)
        self.reads: dict[bytes, int] = {}  # context -> the commit index at request time


class Cluster:
    """A cluster with initial voters 1..n, and `spare` blank nodes that can be added."""

    def __init__(
        self,
        seed: int,
        size: int,
        faults: Faults,
        mode: Mode = Mode.PRODUCTION,
        spare: int = 0,
        config: RaftConfig | None = None,
    ) -> None:
        self.rng = Random(f"{seed}/nemesis")
        self.net = Random(f"{seed}/network")
        self.disk = Random(f"{seed}/disk")
        self.haste = Random(f"{seed}/haste")
        self.seed, self.faults, self.now = seed, faults, 0.0
        self.config = config or draw_config(Random(f"{seed}/config"), mode)
        self.past: dict[str, list[Callable[[], None]]] = {}  # redelivery callbacks by message type
        self.first = membership(*range(1, size + 1))
        self.nodes: dict[ReplicaId, Node] = {}
        for number in range(1, size + spare + 1):
            at = self.first if number <= size else Membership()
            image = Image(start=SnapshotMeta(ZERO, at))
            self.nodes[ReplicaId(number)] = Node(ReplicaId(number), image)
        self.events: list[tuple[float, int, Callable[[], None]]] = []
        self.sequence = 0
        self.cut: set[tuple[ReplicaId, ReplicaId]] = set()
        # Oracle state
        self.canonical: list[Entry] = []  # in order of index, from 1, as first applied
        self.leaders: dict[Term, ReplicaId] = {}
        self.entries: dict[EntryId, tuple[EntryId, bytes]] = {}
        self.votes: dict[tuple[ReplicaId, Term], ReplicaId] = {}
        self.commit_max = Index(0)
        self.reads_asked = 0
        self.reads_served = 0
        self.snapshots_installed = 0
        self.elections = 0
        self.committed_memberships = 0
        self.entries_sent = 0
        self.snapshots_sent = 0
        for node in self.nodes.values():
            self.start(node)

    # Events

    def at(self, when: float, act: Callable[[], None]) -> None:
        self.sequence += 1
        heapq.heappush(self.events, (when, self.sequence, act))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.events and self.events[0][0] <= end:
            self.now, _, act = heapq.heappop(self.events)
            act()
        self.now = end

    # Nodes

    def start(self, node: Node) -> None:
        image = node.image
        node.incarnation += 1
        node.installing = node.turns_later = False
        node.saves.clear()
        node.unapplied.clear()
        node.staged.clear()
        node.reads.clear()
        node.applied = list(image.state)

        def read(lo: Index, hi: Index, bytes_max: int) -> list[Entry]:
            place = image.start.last.index + 1
            return image.entries[lo - place : hi - place][:3]

        log = Log(image.start, read, self.config.cache_bytes_max)
        log.restore(list(image.entries))
        node.core = Raft(
            self.config,
            id=node.id,
            log=log,
            hard_state=image.hard_state,
            applied=image.start.last.index,
            rng=Random(f"{self.seed}/{node.id}/{node.incarnation}"),
            now=self.now,
            leases=self.lease_options(node),
        )
        node.commit_seen = node.core.commit
        node.led_term = Term(0)
        self.turn(node)

    def lease_options(self, node: Node) -> LeaseOptions | None:
        """Return a starting node's part in read leases. See `lease_sim.py`."""
        return None

    def crash(self, node: Node) -> None:
        node.core = None
        node.incarnation += 1

    def timer(self, node: Node, incarnation: int) -> None:
        if (
            node.core is not None
            and node.incarnation == incarnation
            and node.core.deadline <= self.now
        ):
            node.core.tick(self.now)
            self.turn(node)

    def turn(self, node: Node) -> None:
        """Collect the effects of an input, unless further inputs are to come first."""
        assert node.core is not None
        self.check(node, node.core)
        if node.turns_later:
            return
        if self.haste.random() < self.faults.busy:
            node.turns_later = True
            seconds = self.haste.choice((0.0, 0.002, 0.02))
            self.at(self.now + seconds, partial(self.late_turn, node, node.incarnation))
        else:
            self.hand_out(node, node.core)

    def late_turn(self, node: Node, incarnation: int) -> None:
        if node.core is not None and node.incarnation == incarnation:
            node.turns_later = False
            self.hand_out(node, node.core)

    def hand_out(self, node: Node, core: Raft) -> None:
        while not node.installing and (ready := core.ready()):
            self.carry_out(node, core, ready)
        self.check(node, core)
        if core.deadline < float("inf"):
            self.at(max(core.deadline, self.now), partial(self.timer, node, node.incarnation))

    def carry_out(self, node: Node, core: Raft, ready: Ready) -> None:
        for message in ready.early_messages:
            self.send(message)
        for entry_ in ready.entries:
            self.check_entry(core, entry_)
        if ready.must_save:
            node.saves.append(Save(ready, list(ready.messages)))
            if len(node.saves) == 1:
                self.begin_save(node)
        elif node.saves:
            node.saves[-1].messages += ready.messages
        else:
            for message in ready.messages:
                self.send(message)
        if ready.snapshot is not None:
            node.installing = True
        node.unapplied += ready.committed
        if self.haste.random() < self.faults.slow_apply:
            seconds = self.haste.uniform(0, self.haste.choice((0.05, 3.0)))
            self.at(self.now + seconds, partial(self.late_apply, node, node.incarnation))
        else:
            self.apply_all(node, core)
        for read in ready.reads:
            asked_at = node.reads.pop(read.context)
            if read.index:
                assert read.index >= asked_at, "R14: a read went back in time"
                self.reads_served += 1
        self.snapshots_sent += len(ready.send_snapshot)
        for follower in ready.send_snapshot:
            state = tuple(node.applied)
            meta = SnapshotMeta(core.log.id_at(core.applied), core.log.membership_at(core.applied))
            stream = partial(self.stream, node, node.incarnation, core.term, follower, meta, state)
            self.at(self.now + 0.05, stream)

    def begin_save(self, node: Node) -> None:
        seconds = self.disk.choice((0.0002, 0.002, 0.02))
        self.at(self.now + seconds, partial(self.end_save, node, node.incarnation))

    def end_save(self, node: Node, incarnation: int) -> None:
        if node.incarnation != incarnation or node.core is None:
            return
        save = node.saves.popleft()
        image, ready = node.image, save.ready
        if ready.hard_state is not None:
            self.check_hard_state(node, ready.hard_state)
            image.hard_state = ready.hard_state
        if ready.snapshot is not None:
            image.start, image.state = ready.snapshot, node.staged[ready.snapshot]
            image.entries = []
            node.applied = list(image.state)
            node.unapplied.clear()
            self.check_snapshot(ready.snapshot, image.state)
            node.installing = False
            self.snapshots_installed += 1
            node.core.on_persisted(*ready.snapshot.last)
        if ready.entries:
            del image.entries[ready.entries[0].index - image.start.last.index - 1 :]
            image.entries += ready.entries
            node.core.on_persisted(*ready.entries[-1].id)
        for message in save.messages:
            self.send(message)
        if node.saves:
            self.begin_save(node)
        self.turn(node)

    def late_apply(self, node: Node, incarnation: int) -> None:
        if node.core is not None and node.incarnation == incarnation and not node.installing:
            self.apply_all(node, node.core)
            self.turn(node)

    def apply_all(self, node: Node, core: Raft) -> None:
        if node.unapplied:
            last = node.unapplied[-1].index
            while node.unapplied:
                self.apply(node, node.unapplied.popleft())
            core.applied_to(last)

    def apply(self, node: Node, entry_: Entry) -> None:
        assert len(node.applied) + 1 == entry_.index, "R6: applied in order, each once"
        if len(self.canonical) < entry_.index:
            self.canonical.append(entry_)
            self.committed_memberships += entry_.kind == 2
        assert self.canonical[entry_.index - 1] == entry_, "R6: different entries at one index"
        assert node.image.holds(entry_.id), "applied before it was durable here (H10)"
        node.applied.append(entry_)

    def stream(
        self,
        node: Node,
        incarnation: int,
        term: Term,
        follower: ReplicaId,
        meta: SnapshotMeta,
        state: tuple[Entry, ...],
    ) -> None:
        if node.incarnation != incarnation or node.core is None:
            return
        target = self.nodes[follower]
        ok = target.core is not None and (node.id, follower) not in self.cut
        ok = ok and not target.installing and self.net.random() >= self.faults.loss
        whole = InstallSnapshot(node.id, follower, term, meta)
        if ok:
            self.remember("InstallSnapshot", partial(self.stage, target, whole, state))
            self.stage(target, whole, state)
            if self.net.random() < self.faults.repeat:
                repeat = partial(self.stage, target, whole, state)
                self.at(self.now + self.net.uniform(0.1, 2.0), repeat)
        node.core.report_snapshot(follower, ok)
        self.turn(node)

    def stage(self, target: Node, whole: InstallSnapshot, state: tuple[Entry, ...]) -> None:
        if target.core is not None and not target.installing:
            target.staged[whole.snapshot] = state
            target.core.step(whole, self.now)
            self.turn(target)

    # The network

    def send(self, message: AnyMessage) -> None:
        self.check_promise(message)
        if isinstance(message, AppendEntries):
            self.entries_sent += len(message.entries)
        if message.source != message.target:
            self.remember(type(message).__name__, partial(self.deliver, message))
        times = 0 if self.net.random() < self.faults.loss else 1
        times += self.net.random() < self.faults.repeat
        if message.source == message.target:
            times = 1
        for _ in range(times):
            late = self.net.random() < self.faults.late
            delay = self.net.uniform(0.2, 2.0) if late else self.net.uniform(0.0005, 0.005)
            if message.source == message.target:
                delay = 0.0
            self.at(self.now + delay, partial(self.deliver, message))

    def remember(self, kind: str, again: Callable[[], None]) -> None:
        """Keep a random sample of each message type from the whole run, for redelivery."""
        kept = self.past.setdefault(kind, [])
        if len(kept) < PAST:
            kept.append(again)
        elif self.haste.random() < 0.2:
            kept[self.haste.randrange(PAST)] = again

    def deliver(self, message: AnyMessage) -> None:
        target = self.nodes[message.target]
        if target.core is None or (message.source, message.target) in self.cut:
            return
        target.core.step(message, self.now)
        self.turn(target)

    # The nemesis

    def inject_faults(self, seconds: float) -> None:
        """Inject random faults while sending requests."""
        end = self.now + seconds
        while self.now < end:
            self.run(self.rng.uniform(0.01, 0.3))
            act = self.rng.random()
            node = self.nodes[self.rng.choice(list(self.nodes))]
            if act < 0.12:
                if self.faults.outages:
                    self.crash_some(node)
            elif act < 0.3:
                if node.core is None:
                    self.start(node)
            elif act < 0.42:
                if self.faults.outages:
                    self.partition()
            elif act < 0.55:
                self.cut.clear()
            elif act < 0.65 and self.past:
                self.rng.choice(self.past[self.rng.choice(list(self.past))])()
            else:
                leads = [n for n in self.nodes.values() if n.core and n.core.role is Role.LEADER]
                node = leads[0] if leads and self.rng.random() < 0.6 else node
                if node.core is not None:
                    self.ask(node, node.core)

    def crash_some(self, node: Node) -> None:
        down = sum(other.core is None for other in self.nodes.values())
        if node.core is not None and down < (len(self.nodes) - 1) // 2:
            self.crash(node)

    def partition(self) -> None:
        side = {node for node in self.nodes if self.rng.random() < 0.5}
        one_way = self.rng.random() < 0.3
        for a in self.nodes:
            for b in self.nodes:
                if (a in side) != (b in side) and (not one_way or a in side):
                    self.cut.add((a, b))

    def ask(self, node: Node, core: Raft) -> None:
        for _ in range(self.rng.randrange(1, 5)):
            try:
                core.propose(b"%d" % self.rng.randrange(10**9) * self.rng.randrange(1, 20))
            except Overloaded:
                break
        self.reads_asked += 1
        context = b"%d" % self.reads_asked
        node.reads[context] = len(self.canonical)
        core.read_index(context)
        choice = self.rng.random()
        if choice < 0.1 and core.role is Role.LEADER:
            with suppress(TransferRefused):
                core.transfer_leadership(self.rng.choice(list(self.nodes)))
        elif choice < 0.4 and self.faults.members_change:
            self.change_members(core)
        elif choice < 0.6:
            self.compact(node, core)
        self.turn(node)

    def change_members(self, core: Raft) -> None:
        if core.role is not Role.LEADER:
            return
        at = core.membership
        blank = [n for n in self.nodes if n >= at.next_id]
        add = [member(at.next_id)[1:]] if blank and blank[0] == at.next_id else []
        remove = [self.rng.choice(at.voters).id] if self.rng.random() < 0.6 else []
        with suppress(MembershipRefused):
            core.change_members(add=add if self.rng.random() < 0.7 else [], remove=remove)

    def compact(self, node: Node, core: Raft) -> None:
        """Compact the log up to the durable state, keeping a random tail."""
        index = Index(max(core.log.start.last.index, core.applied - self.rng.randrange(6)))
        if node.saves or node.installing or index <= core.log.start.last.index:
            return
        start = core.compact(index)
        image = node.image
        assert image.holds(start.last)
        image.entries = [e for e in image.entries if e.index > index]
        image.start, image.state = start, tuple(node.applied[:index])

    # Convergence

    def heal(self) -> None:
        self.cut.clear()
        self.faults.loss = self.faults.repeat = self.faults.late = 0.0
        for node in self.nodes.values():
            if node.core is None:
                self.start(node)

    def leader(self) -> Node:
        leads = [n for n in self.nodes.values() if n.core and n.core.role is Role.LEADER]
        assert leads, f"seed {self.seed}: no leader"
        return max(leads, key=lambda node: node.core.term if node.core else Term(0))

    def converge(self) -> None:
        """After healing, require a leader, a new command on all nodes, and equal states.

        These are the invariants L1 to L3.
        """
        self.heal()
        self.run(15.0)
        leader = self.leader()
        assert leader.core is not None
        assert leader.core.propose(b"fresh") is not None, (
            f"seed {self.seed}: a leadership transfer is still in progress"
        )
        self.turn(leader)
        self.run(5.0)
        everyone = leader.core.membership
        assert not everyone.outgoing, f"seed {self.seed}: a membership change is stuck"
        members = [self.nodes[one.id] for one in (*everyone.voters, *everyone.learners)]
        for node in members:
            assert node.applied == leader.applied, f"seed {self.seed}: replica {node.id} lags"
        assert any(e.data == b"fresh" for e in leader.applied[-3:])
        self.read_everywhere(members)
        self.redeliver_old_messages(leader, leader.core)

    def read_everywhere(self, members: list[Node]) -> None:
        """Check that every member serves a read. No other read is pending, so no limit applies."""
        served = self.reads_served
        for node in members:
            assert node.core is not None
            context = b"last/%d" % node.id
            node.reads[context] = len(self.canonical)
            node.core.read_index(context)
            self.turn(node)
            self.run(1.0)
            assert not node.reads, f"seed {self.seed}: replica {node.id} leaves a read unanswered"
        assert self.reads_served == served + len(members), f"seed {self.seed}: a read was refused"

    def redeliver_old_messages(self, leader: Node, core: Raft) -> None:
        """Redeliver old messages of every type, and check that no finished operation restarts."""
        before = (core.term, self.snapshots_sent, self.entries_sent)
        for again in self.leftovers():
            again()
            self.run(0.01)
        self.run(2.0)
        assert leader.core is core and core.role is Role.LEADER, f"seed {self.seed}: deposed"
        after = (core.term, self.snapshots_sent, self.entries_sent)
        assert before == after, f"seed {self.seed}: an old message restarted an operation"

    def leftovers(self) -> list[Callable[[], None]]:
        """Return the callbacks that redeliver old messages.

        `TimeoutNow` is excluded, because it legitimately starts an election whenever it arrives
        within its term.
        """
        return [one for kind, past in self.past.items() if kind != "TimeoutNow" for one in past]

    # The oracle

    def check(self, node: Node, core: Raft) -> None:
        log = core.log
        assert core._state.installing or log.start.last.index <= core.applied, "R7"
        assert core.applied <= core.commit <= log.last.index, "R7"
        assert core.commit >= node.commit_seen, "R7: the commit index decreased"
        self.commit_max = max(self.commit_max, core.commit)
        if core.role is Role.LEADER:
            self.check_leader(node, core)
        node.commit_seen = core.commit

    def check_leader(self, node: Node, core: Raft) -> None:
        leads = self.leaders.setdefault(core.term, node.id)
        assert leads == node.id, f"R1: {leads} and {node.id} lead term {core.term}"
        if node.led_term != core.term:
            node.led_term = core.term
            self.elections += 1
            for entry_ in self.canonical[core.log.start.last.index :]:
                assert core.log.matches(entry_.id), "R5: a committed entry is missing"
            return
        if core.commit > node.commit_seen:
            self.check_commit(core)
        uncommitted = [i for i, _ in core.log.memberships if i > self.commit_max]
        assert len(uncommitted) <= 1, "R11: two uncommitted memberships"

    def check_commit(self, core: Raft) -> None:
        """Check R10 against the disks themselves, rather than the leader's acknowledgments.

        If this commit put a new membership into effect, the previous one decided it, so both are
        tried.
        """
        at = core.log.id_at(core.commit)
        assert at.term == core.term, "R10: an older term was committed by counting"

        def durable(replica: ReplicaId) -> bool:
            return self.nodes[replica].image.holds(at)

        now = VoterConfig.of(core.membership)
        before = VoterConfig.of(core.log.membership_at(Index(core.log.membership_index - 1)))
        assert now.has_quorum(durable) or before.has_quorum(durable), "R10: no majority holds it"

    def check_promise(self, message: AnyMessage) -> None:
        """Check that a message's promises are durable (R9), and that only leaders append (R17)."""
        image = self.nodes[message.source].image
        match message:
            case VoteReply(granted=True, pre=False):
                assert image.hard_state.term >= message.term, (
                    "R9: a vote was sent before it was durable"
                )
                if image.hard_state.term == message.term:
                    assert image.hard_state.vote == message.target, (
                        "R9: a vote was sent before it was durable"
                    )
            case RequestVote(pre=False):
                assert image.hard_state.term >= message.term, (
                    "R9: a term was sent before it was durable"
                )
            case AppendReply(rejected=0) if message.match:
                assert image.last().index >= message.match, (
                    "R9: an entry was acknowledged before it was durable"
                )
            case AppendEntries() | Heartbeat():
                assert self.leaders.get(message.term, message.source) == message.source, "R17"

    def check_entry(self, core: Raft, entry_: Entry) -> None:
        before = core.log.id_at(Index(entry_.index - 1))
        seen = self.entries.setdefault(entry_.id, (before, entry_.data))
        assert seen == (before, entry_.data), "R3: logs that share an entry differ before it"
        if core.role is Role.LEADER and entry_.term == core.term:
            assert core.log.matches(entry_.id), "R4: a leader truncated its own log"

    def check_hard_state(self, node: Node, state: HardState) -> None:
        assert state.term >= node.image.hard_state.term, "R12: the durable term decreased"
        if state.vote:
            voted = self.votes.setdefault((node.id, state.term), state.vote)
            assert voted == state.vote, "R2: two votes in one term"

    def check_snapshot(self, meta: SnapshotMeta, state: tuple[Entry, ...]) -> None:
        assert list(state) == self.canonical[: meta.last.index], "R13"
