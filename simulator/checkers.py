"""Raft invariant checkers, which observe every replica of a group while it runs.

`RaftInvariants` follows one group across all of its nodes. It hooks into the interfaces of the
production code to see what each drive has made durable and what each replica sends, applies and
decides. A violation fails the run immediately, through the event loop, and names the invariant:

- R1: A term has at most one leader, across crashes. A node does not win the same term twice.
- R2: A durable vote never changes within its term.
- R3: Entries with the same index and term are identical, and so are all preceding entries.
- R4: A leader never truncates or overwrites its own log.
- R5: A new leader has every entry that was committed in an earlier term.
- R6: Every node applies the same entry at a given index, in order, once per incarnation.
- R7: start <= applied <= commit <= last. The commit and applied indexes never decrease within an
  incarnation. The durable log start and the durable applied index never decrease at all. A log is
  never compacted past the durable applied index.
- R8: A committed entry is removed from a durable log only when a snapshot covers it.
- R9: The state that a message depends on is durable before the message is sent: the log, the vote,
  the term, and the promise file, which duplicates the term and vote outside the log.
- R10: A leader commits only an entry of its own term that is durable on a majority.
- R11: The quorums of consecutive memberships intersect. A leader makes one membership change at a
  time, and only after committing an entry in its own term.
- R12: A durable term never decreases.
- R16: A leadership transfer completes or is aborted within an election timeout.
- R17: A message carries a term that its sender has reached, and only the leader of a term sends
  appends in that term.
- R18: A replica restarts with the state that it had made durable.
- R19: While a leader holds a read lease, no leader of a later term has been elected.
- B3: The data in flight to a follower stays within its flow control window.
- L11: No follower is sent the same snapshot repeatedly.
- H1: A replica stops only because of an injected fault.

Each check is O(1) or linear in the new data, so all of them can run in every simulation.
"""

import asyncio
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import pairwise, product
from struct import Struct
from typing import Final

from labrpc.sim.disk import SimDrive, Write
from labrpc.sim.loop import true_clock
from raft.core.log import Log
from raft.core.messages import (
    AnyMessage,
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    VoteReply,
)
from raft.core.progress import Progress
from raft.core.quorum import VoterConfig
from raft.core.state import State
from raft.disk.promise import ReplicaPromise, decode_promise
from raft.disk.records import (
    HARD_STATE,
    REPLICA,
    START,
    TAIL,
    LogStart,
    LogTail,
    decode_entry,
    decode_hard_state,
    decode_replica,
    decode_start,
    decode_tail,
    entry_key,
    group_key,
    index_of,
)
from raft.disk.state_rows import PROGRESS, decode_progress
from raft.errors import LOST_DATA, DataUnusable
from raft.host.envelope import Envelope
from raft.host.replica import Replica
from raft.host.sender import Sender
from raft.host.snapshot_stream import ChunkReply, SnapshotChunk
from raft.ports import Reader, Rows, StateMachine
from raft.types import (
    NO_REPLICA,
    ZERO,
    Entry,
    EntryId,
    EntryKind,
    GroupId,
    HardState,
    Index,
    Membership,
    ReplicaId,
    Role,
    SnapshotMeta,
    Term,
)
from simulator.canonical import SnapshotInvariants
from simulator.observer import InvariantBroken, Observer
from simulator.probes import RaftProbes
from simulator.raft_traces import format_message

Content = tuple[EntryKind, bytes]

NO_TERM: Final = Term(0)
NO_INDEX: Final = Index(0)
NO_STATE: Final = HardState()
NO_START: Final = LogStart(SnapshotMeta(), b"")
NO_TAIL: Final = LogTail(ZERO, b"")


@dataclass(slots=True)
class _Durable:
    """The durable state of one replica, decoded from the batches that its drive has synced."""

    hard_state: HardState = NO_STATE
    start: LogStart = NO_START
    tail: LogTail = NO_TAIL
    promise: HardState = NO_STATE  # from the promise file
    promise_of: ReplicaId = NO_REPLICA  # the replica that `promise` belongs to
    applied: Index = NO_INDEX  # the state machine's durable applied index
    incarnation: int = 0
    entries: dict[int, tuple[Term, bytes]] = field(default_factory=dict)  # term and chain value
    truncated: int = 0  # entries that the last batch truncated
    replica: ReplicaId = NO_REPLICA  # the ID of this node's replica of the group

    @property
    def exists(self) -> bool:
        return self.replica != NO_REPLICA

    def term_at(self, index: int) -> Term | None:
        """Return the term at `index`, or None if `index` is outside the log."""
        if index == self.start.meta.last.index:
            return self.start.meta.last.term
        held = self.entries.get(index)
        return held[0] if held is not None else None

    def terms_from(self, lo: int, hi: int) -> list[Term]:
        """Return the terms of the entries in [lo, hi] that the log holds."""
        found = map(self.entries.get, range(lo, hi + 1))
        return [held[0] for held in found if held is not None]


@dataclass(slots=True)
class _Incarnation:
    """One incarnation of a replica, from its start until it stops."""

    replica: Replica
    state: State  # the core's state, read directly on every check
    applied: Index
    commit: Index
    led_term: Term = NO_TERM  # the term it led at the last check, or 0
    last: EntryId = ZERO  # its last log entry, tracked while it leads
    start: Index = NO_INDEX  # its log start at the last check
    members_at: Index = NO_INDEX  # index of the active membership at the last check
    transfer: tuple[ReplicaId, float] | None = None  # target and start time
    start_term: Term = NO_TERM  # its term at startup
    members_last: Index = NO_INDEX  # index of the last membership in its log


class RaftInvariants:
    """Checker for the Raft invariants of one group, across all of its replicas.

    Args:
        gid: The group to check. Messages and writes of other groups are ignored.
        observer: Receives events and violations. If None, a new one is created.
    """

    def __init__(self, gid: GroupId, observer: Observer | None = None) -> None:
        self.gid = gid
        self.observer = observer or Observer()
        self.leaders: dict[Term, str] = {}
        self.checks = 0  # iterations checked, to detect a run that checked nothing
        self._durable: dict[str, _Durable] = {}
        self._running: dict[str, _Incarnation] = {}
        self.probes = RaftProbes(self.observer)
        self.messages = 0  # messages sent so far, excluding snapshots
        self.healed = False
        """Whether fault injection has stopped, after which snapshot resends are limited (L11)."""
        self.snapshots = SnapshotInvariants(gid, self.observer)
        self._streams: dict[tuple[ReplicaId, Index], dict[int, None]] = {}
        self._recovered_at = NO_INDEX
        """The index of the first membership entry of a recovered group."""
        self.superseded = False
        """Whether the group has lost its quorum permanently, so its replicas may stop."""
        self._last_members: dict[
            str, Membership
        ] = {}  # last membership of each replica that is down
        self._nodes: dict[ReplicaId, str] = {}
        self.lost: dict[ReplicaId, _Durable] = {}
        """The last durable state of replicas whose disk was lost.

        Their acknowledgments may still be in flight.
        """
        # includes the term of the preceding entry
        self._entries: dict[tuple[int, Term], tuple[Term, Content]] = {}
        self._verified: dict[Index, tuple[bytes, tuple[Term, bytes], tuple[Term, bytes]]] = {}
        """By index: the last bytes stored, their predecessor, and their term and chain value."""
        self._canonical: list[tuple[Term, Content]] = [(Term(0), (EntryKind.EMPTY, b""))]
        self._committed_in: list[Term] = [Term(0)]  # the term in which canonical[i] was first seen
        self.committed_at = [0.0]
        """The time at which each index was committed, for the checks of backups."""
        self._now = true_clock()
        self._kinds = {group_key(kind, gid): kind for kind in (REPLICA, HARD_STATE, START, TAIL)}
        self._progress_key = group_key(PROGRESS, gid)
        self._entry_prefix = entry_key(gid, 0)[:-8]
        self._loop = asyncio.get_running_loop()
        self._recorder = self.observer.recorder_for(f"group {gid}")

    @property
    def broken(self) -> list[InvariantBroken]:
        return self.observer.violations

    def after_recovery(self, log: Log) -> "tuple[RaftInvariants, Index]":
        """Start checking a group that `ctl recover` re-creates under the same gid.

        Args:
            log: The survivor's log.

        Returns:
            The checker for the re-created group, and the index up to which the survivor's log
            matches the committed entries.
        """
        at = min(log.last.index, len(self._canonical) - 1)
        while at > log.start.last.index and log.term(Index(at)) != self._canonical[at][0]:
            at -= 1
        after = RaftInvariants(self.gid, self.observer)
        after.probes.count_unserved = self.probes.count_unserved
        after.healed, after.lost = self.healed, self.lost
        after._durable, after._nodes = self._durable, self._nodes
        after._recovered_at = Index(log.last.index + 1)
        after._canonical = self._canonical[: at + 1]
        after._committed_in = self._committed_in[: at + 1]
        after.committed_at = self.committed_at[: at + 1]
        return after, Index(at)

    def on_restored(self, last: EntryId) -> None:
        """Start checking a group that is restored from a snapshot that ends at `last`.

        No log of the restored group holds an entry up to `last`, so placeholders stand in for them.
        """
        self._canonical += [(last.term, (EntryKind.EMPTY, b""))] * last.index
        self._committed_in += [last.term] * last.index
        self.committed_at += [0.0] * last.index

    def memberships(self) -> list[Membership]:
        """Return the membership of every replica, using the last known one for stopped replicas.

        Any of them may be the newest, and any of them may still be truncated away.
        """
        running = [life.replica.core.membership for life in self._running.values()]
        return running + list(self._last_members.values())

    @property
    def max_applied(self) -> Index:
        """The highest index that any replica has ever applied."""
        return Index(len(self._canonical) - 1)

    def term_of(self, index: Index) -> Term:
        """Return the term of a committed entry."""
        return self._canonical[index][0] if index < len(self._canonical) else NO_TERM

    def finish(self) -> None:
        """Raise the first recorded violation at the end of a run, if there is one.

        Raises:
            InvariantBroken: An invariant was violated.
        """
        self.observer.finish()

    def _fail(self, invariant: str, text: str) -> None:
        self.observer.fail(invariant, f"group {self.gid}: {text}")

    # Hooks into the production code

    def watch_drive(self, node: str, drive: SimDrive, *, log: str, data: str) -> None:
        """Track what becomes durable on a node's drive: its log, its data and its promise slots."""
        watch_drive({self.gid: self}, node, drive, log=log, data=data)

    def register_node(self, node: str) -> None:
        self._durable[node] = _Durable()

    def sender(self, name: str, inner: Sender) -> Sender:
        """Wrap a node's sender to check every outgoing message."""
        return _WatchedSender(self, name, inner)

    def machine(self, name: str, inner: StateMachine) -> StateMachine:
        """Wrap a replica's state machine to check every applied entry."""
        return _WatchedMachine(
            inner, partial(self._check_applied, name), partial(self._on_installed, name)
        )

    def started(self, name: str, replica: Replica) -> None:
        """Register a replica that has just been loaded, and check its initial state (R18)."""
        durable, core = self._durable[name], replica.core
        self._last_members.pop(name, None)
        self._running[name] = _Incarnation(replica, core._state, core.applied, core.commit)
        log = core.log
        self._running[name].start = log.start.last.index
        self._running[name].members_at = log.membership_index
        self._running[name].members_last = log.membership_index
        self._running[name].start_term = core.term
        if self._recorder is not None:
            self._recorder.on_started(self.observer.now(), name, core._state)
        if not (durable.exists):
            self._fail("R18", f"{name} started a replica that it never persisted")
        if (core.term, core.vote) != durable.hard_state:
            self._fail(
                "R18",
                f"{name} started with term and vote {(core.term, core.vote)}, but had synced "
                f"{durable.hard_state}",
            )
        if not (log.start == durable.start.meta and log.last == durable.tail.last):
            self._fail(
                "R18",
                f"{name} started with log {log.start.last}..{log.last}, but had synced "
                f"{durable.start.meta.last}..{durable.tail.last}",
            )
        for index in range(log.first, log.last.index + 1):
            if durable.term_at(index) != log.term(Index(index)):
                self._fail(
                    "R18", f"{name} loaded entry {index} with a different term than it had synced"
                )
        hi = Index(log.last.index + 1)
        for entry in log.slice(log.first, hi, PAGE_BYTES) if hi > log.first else ():
            known = self._entries.get((entry.index, entry.term))
            if known is not None and known[1] != (entry.kind, entry.data):
                self._fail(
                    "R18", f"{name} loaded {entry.id} with different content than it had synced"
                )

    def stopped(self, name: str) -> None:
        """Record that a replica is down until its node restarts."""
        if self._recorder is not None:
            self._recorder.on_stopped(self.observer.now(), name)
        self._end_incarnation(name)

    def _end_incarnation(self, name: str) -> None:
        life = self._running.pop(name, None)
        if life is not None:
            self._last_members[name] = life.replica.core.membership
            self.probes.on_exit(name)

    def on_resumed(self, name: str) -> None:
        """Restart the transfer clock after a pause, since overdue timers fire only now."""
        life = self._running.get(name)
        if life is not None:
            life.transfer = None

    def on_data_lost(self, name: str, left: Mapping[bytes, bytes]) -> None:
        """Record that a fault destroyed durable state machine data on a node's disk.

        The replica may rebuild the state from its log, but must not start if the log no longer
        covers the loss.

        Args:
            left: The records that remain.
        """
        raw = left.get(self._progress_key)
        if raw is None:
            self._durable[name].applied = NO_INDEX
            return
        try:
            progress = decode_progress(self.gid, self._progress_key, raw)
        except DataUnusable:
            return  # the replica will reject the record too
        self._durable[name].applied = progress.applied.index

    def on_disk_lost(self, name: str) -> None:
        """Record that a node's disk, and the replica on it, are permanently lost.

        Memberships that still include the replica can no longer rely on it.
        """
        replica = self._durable[name].replica
        if replica != NO_REPLICA:
            self.lost[replica] = self._durable[name]
        self._durable[name] = _Durable()
        self._last_members.pop(name, None)

    def remember_disk(self, name: str) -> Callable[[], None]:
        """Return a callback that records a rollback of the node's disk to its present state."""
        image = deepcopy(self._durable[name])

        def on_rolled_back() -> None:
            self.on_disk_lost(name)
            self._durable[name] = deepcopy(image)

        return on_rolled_back

    def dropped(self, name: str) -> None:
        """Record that a replica was deleted after its removal from the group."""
        self._end_incarnation(name)
        self._last_members.pop(name, None)

    # Durable writes

    def on_log_durable(self, node: str, batch: Sequence[Write]) -> None:
        durable = self._durable[node]
        ended = durable.tail.last.index
        entries: list[tuple[Index, bytes | None]] = []
        for key, value in batch:
            kind = self._kinds.get(key)
            if kind is None:
                if key.startswith(self._entry_prefix):
                    entries.append((index_of(key), value))
            elif kind == REPLICA:
                if value is None:
                    self._durable[node] = durable = _Durable()
                else:
                    durable.replica = decode_replica(key, value).replica
                    self._nodes[durable.replica] = node
            elif value is None:
                continue
            elif kind == TAIL:
                before, durable.tail = durable.tail, _cached_tail(self.gid, value)
                durable.truncated = max(before.last.index - durable.tail.last.index, 0)
            elif kind == HARD_STATE:
                self._check_hard_state(node, durable, decode_hard_state(self.gid, value))
            else:
                start = decode_start(self.gid, value)
                if not (start.meta.last.index >= durable.start.meta.last.index):
                    self._fail(
                        "R7", f"{node}: the start of the log moved back to {start.meta.last}"
                    )
                if not (start.meta.last.index <= durable.applied):
                    self._fail(
                        "R7",
                        f"{node}: the log was compacted up to {start.meta.last}, but the "
                        f"durable applied index is {durable.applied}",
                    )
                held = durable.term_at(start.meta.last.index)
                if held not in (None, start.meta.last.term):
                    self.observer.probe("snapshot installed over a conflicting log")
                durable.start = start
        replaced = durable.terms_from(entries[0][0], ended) if entries else []
        for index, value in entries:  # after the log start and tail have been updated
            self._check_entry(node, durable, index, value)
        if replaced and durable.term_at(entries[0][0]) not in (None, replaced[0]):
            self.probes.on_overwritten(replaced)

    def on_data_durable(self, node: str, batch: Sequence[Write]) -> None:
        durable = self._durable[node]
        own_key = self._progress_key
        for key, value in batch:
            if key == own_key and value is not None:
                progress = decode_progress(self.gid, key, value)
                if not (
                    progress.applied.index >= durable.applied
                    or progress.incarnation != durable.incarnation
                ):
                    self._fail(
                        "R7", f"{node}: the durable applied index decreased to {progress.applied}"
                    )
                durable.applied = progress.applied.index
                durable.incarnation = progress.incarnation

    def on_promise_durable(self, node: str, promised: ReplicaPromise) -> None:
        """Check this group's record in a promise file that has become durable."""
        durable = self._durable[node]
        if promised.replica == durable.promise_of and promised.hard_state == durable.promise:
            return  # unchanged
        if promised.replica > durable.promise_of:  # a newer replica of the group on this node
            durable.promise_of, durable.promise = promised.replica, NO_STATE
        if not (promised.hard_state.term >= durable.promise.term):
            self._fail(
                "R12",
                f"{node}: the term in the promise file decreased from {durable.promise} to "
                f"{promised.hard_state}",
            )
        durable.promise = promised.hard_state

    def _check_hard_state(self, node: str, durable: _Durable, new: HardState) -> None:
        old = durable.hard_state
        if not (new.term >= old.term):
            self._fail("R12", f"{node}: the durable term decreased from {old} to {new}")
        if new.term == old.term and old.vote not in (NO_REPLICA, new.vote):
            self._fail("R2", f"{node}: the durable vote changed from {old} to {new}")
        durable.hard_state = new

    def _check_entry(self, node: str, durable: _Durable, index: Index, value: bytes | None) -> None:
        before = durable.entries.pop(index, None)
        term: Term | None = None
        if value is not None:
            at_start = index - 1 == durable.start.meta.last.index
            previous = (
                (durable.start.meta.last.term, durable.start.chain)
                if at_start
                else durable.entries.get(index - 1)
            )
            if previous is None:
                self._fail("R3", f"{node}: stored entry {index} without the preceding entry")
                return
            proven = self._verified.get(index)
            if proven is not None and proven[0] == value and proven[1] == previous:
                held = proven[2]  # identical to the bytes that another node stored
            else:
                held = self._verify_entry(node, index, value, previous)
                self._verified[index] = (value, previous, held)
            durable.entries[index] = held
            term = held[0]
        if before is None or before[0] == term or index <= durable.start.meta.last.index:
            return
        if index < len(self._canonical) and self._canonical[index][0] == before[0]:
            self._fail("R8", f"{node}: lost committed entry {index} of term {before[0]}")
        self.observer.probe("uncommitted tail overwritten")

    def _verify_entry(
        self, node: str, index: Index, value: bytes, previous: tuple[Term, bytes]
    ) -> tuple[Term, bytes]:
        """Decode an entry as startup would, and return its term and chain value.

        The entry must chain to its predecessor and equal every other node's entry with the same
        index and term.
        """
        entry, chain = decode_entry(self.gid, index, value, previous[1])
        content = (previous[0], (entry.kind, entry.data))
        known = self._entries.setdefault((index, entry.term), content)
        if known != content:
            self._fail(
                "R3",
                f"{node}: entry {index} of term {entry.term} differs from the same entry on "
                f"another node, or follows an entry of term {previous[0]} instead of {known[0]}",
            )
        return entry.term, chain

    # Outgoing messages

    def on_send(self, node: str, envelope: Envelope) -> None:
        """Check an outgoing message for durability (R9) and for a valid term (R17)."""
        message = envelope.content
        kind = type(message)
        if self._recorder is not None and envelope.gid == self.gid:
            self._recorder.on_send(self.observer.now(), node, message, self._nodes)
        if isinstance(message, (SnapshotChunk, ChunkReply)):
            replica = self._running[node].replica if node in self._running else None
            if isinstance(message, SnapshotChunk):
                self.probes.on_chunk_sent(node, message)
                if message.number == 0 and replica is not None:
                    self.snapshots.on_sent(node, replica, message)
                if self.healed and message.number == 0:
                    self._check_snapshot_resends(node, message)
            elif replica is not None:
                self.probes.on_chunk_reply(replica)
            return
        if envelope.gid != self.gid:
            return
        self.messages += 1
        life = self._running.get(node)
        if life is None:
            return  # the replica is still starting
        durable, state = self._durable[node], life.state
        term, now = message.term, state.term
        if not (isinstance(message, (RequestVote, VoteReply)) and message.pre):
            if term > durable.hard_state.term or term > durable.promise.term:
                self._fail(
                    "R9",
                    f"{node} sent term {message.term}, but has synced {durable.hard_state} and "
                    f"its promise file holds {durable.promise}: {message!r:.200}",
                )
            if term > now:
                self._fail("R17", f"{node} is in term {now} but sent {message!r}")
        if self.observer.wire:
            to = self._nodes.get(message.target) or _node_of(life, message.target)
            self.observer.trace_wire(f"g{self.gid} {node}->{to} {format_message(message)}")
        if isinstance(message, HeartbeatReply):
            self._check_last_index(node, durable, message.last)
        elif kind is Heartbeat or kind is AppendEntries:
            leads_now = term == now and state.role is Role.LEADER
            if not (leads_now or self.leaders.get(term) == node):
                self._fail(
                    "R17", f"{node} is not the leader of term {term} but sent {message!r:.200}"
                )
            if kind is AppendEntries and leads_now:
                progress = life.replica.core.progress.get(message.target)
                if progress is not None and not self._fits_window(life, progress):
                    amount = f"{len(progress.inflight)} messages ({progress.inflight_bytes} bytes)"
                    self._fail("B3", f"{node} has {amount} in flight to {progress.id}")
        elif isinstance(message, AppendReply) and message.rejected == 0:
            self._check_acknowledgement(node, durable, message)
        elif kind is not AppendReply:
            self._check_vote_message(node, durable, message)

    def _check_last_index(self, node: str, durable: _Durable, last: Index) -> None:
        """Check the last index in a heartbeat reply against the durable log (R9).

        A reply that was built before a truncation in the same iteration may be sent after it. This
        is safe because the leader acts on the index only if it is below the acknowledged one, and
        acknowledged entries are never truncated.
        """
        held = max(durable.tail.last.index, durable.start.meta.last.index)
        if last > held + durable.truncated:
            self._fail(
                "R9",
                f"{node} reported entries up to {last}, but its log is durable only up to {held}",
            )

    def _fits_window(self, life: _Incarnation, progress: Progress) -> bool:
        """Return whether the data in flight to a follower fits its window.

        While below the limit, the leader may send one more message, which is either a full message
        or a single entry of any size.
        """
        config, flights = life.replica.core.config, progress.inflight
        last = max(config.append_bytes_max, flights[-1].size if flights else 0)
        return (
            len(flights) <= config.inflight_messages_max
            and progress.inflight_bytes <= config.inflight_bytes_max + last
        )

    def _check_snapshot_resends(self, node: str, chunk: SnapshotChunk) -> None:
        """Check that a follower is not sent the same snapshot too many times (L11)."""
        key = (chunk.target, chunk.meta.last.index)
        streams = self._streams.setdefault(key, {})
        streams[chunk.stream] = None
        if len(streams) > STREAMS_MAX:
            self._fail(
                "L11",
                f"{node} sent the snapshot at index {key[1]} to replica {chunk.target} too "
                "many times",
            )

    def _check_vote_message(self, node: str, durable: _Durable, message: AnyMessage) -> None:
        match message:
            case RequestVote(pre=False):
                self.probes.on_vote_request(message, self.leaders)
                voted = HardState(message.term, message.source)
                # The term may have advanced since. If so, the self-vote was durable before that
                # (R2).
                if not (
                    (durable.hard_state == voted or durable.hard_state.term > message.term)
                    and (durable.promise == voted or durable.promise.term > message.term)
                ):
                    self._fail(
                        "R9",
                        f"{node} requested votes with only {durable.hard_state} on disk: "
                        f"{message!r}",
                    )
            case VoteReply(pre=True, granted=False):
                self.probes.on_pre_vote_rejected(self._running[node].replica)
            case VoteReply(granted=False):
                life = self._running[node]
                self.probes.on_vote_rejected(message, life.start_term, durable.hard_state)
            case VoteReply(pre=False, granted=True):
                voted = HardState(message.term, message.target)
                # The term may have advanced since. If so, this vote was durable before that (R2).
                if not (durable.hard_state == voted or durable.hard_state.term > message.term):
                    self._fail(
                        "R9",
                        f"{node} granted a vote with only {durable.hard_state} on disk: "
                        f"{message!r}",
                    )

    def _check_acknowledgement(self, node: str, durable: _Durable, message: AppendReply) -> None:
        """Check that the log up to `match` is durable and matches the leader's.

        By R3, it is enough to compare the terms at `match`, as long as the leader is still in that
        term.
        """
        match = message.match
        start = durable.start.meta.last
        if match <= start.index:
            return  # covered by a durable snapshot, and therefore committed
        term = durable.term_at(match)
        replaced = durable.hard_state.term > message.term
        if not (term is not None or replaced):
            self._fail(
                "R9",
                f"{node} acknowledged index {match}, but has synced only "
                f"{start}..{durable.tail.last}",
            )
        leader = self.leaders.get(message.term)
        life = self._running.get(leader) if leader is not None else None
        if life is None or term is None or replaced:
            return
        log = life.state.log
        in_log = log.start.last.index < match <= log.last.index
        if life.state.term == message.term and in_log and log.term(match) != term:
            self._fail(
                "R9",
                f"{node} acknowledged index {match} with an entry of term {term}, but the "
                f"entry on leader {leader} has term {log.term(match)}",
            )

    # Elections and commits

    def on_iteration(self, node: str) -> None:
        """Check a replica's state at the end of an iteration of its node's host."""
        life = self._running.get(node)
        if life is None:
            return
        if life.replica.stop_reason is not None:
            is_fenced = life.replica.stop_reason == LOST_DATA and life.replica.id in self.lost
            if not (self.superseded or is_fenced):
                self._fail("H1", f"{node} stopped: {life.replica.stop_reason}")
            self._running.pop(node)
            return
        self.checks += 1
        state = life.state
        if self._recorder is not None:
            self._recorder.on_iteration(self.observer.now(), node, state)
        log, applied, commit = state.log, state.applied, state.commit
        leads = state.role is Role.LEADER
        proposed = log.membership_index != life.members_at
        if leads:
            self._check_leader(node, life)
        elif life.led_term:
            self._on_step_down(node, life)
        members_at = log.memberships[-1][0]
        if members_at != life.members_last:
            if members_at < life.members_last:
                self.observer.probe("change of members truncated")
            life.members_last = members_at
        start, last = log.start.last.index, log.last.index
        if start != life.start:
            life.start = start
            if any(p.match < start for p in life.replica.core.progress.values()):
                self.observer.probe("log cut while a peer lagged")
        # During a snapshot install, the in-memory log is reset before the state is.
        installing = log.durable < start
        if not (start <= commit and applied <= commit <= last and (start <= applied or installing)):
            self._fail(
                "R7",
                f"{node}: indexes are out of order: start {start}, applied {applied}, commit "
                f"{commit}, last {last}",
            )
        if applied < life.applied:
            self._fail("R7", f"{node}: the applied index decreased to {applied}")
        life.applied = applied
        if commit < life.commit:
            self._fail("R7", f"{node}: the commit index decreased to {commit}")
        elif commit > life.commit:
            self._check_commit(node, life, leads, proposed)
            life.commit = commit

    def _on_step_down(self, node: str, life: _Incarnation) -> None:
        core = life.replica.core
        self.observer.trace(f"g{self.gid} {node} steps down term={life.led_term}")
        if life.last.index > core.commit:
            self.observer.probe("leader deposed with uncommitted tail")
        if core.term == life.led_term:
            self.observer.probe("leader stepped down without a quorum")
        self.probes.on_step_down(node, life.replica.id, core.membership)
        if life.transfer is not None:
            self.probes.on_transfer_step_down(life.led_term, life.transfer[0])
        life.led_term, life.transfer = NO_TERM, None

    def _check_leader(self, node: str, life: _Incarnation) -> None:
        core, state = life.replica.core, life.state
        term, log = state.term, state.log
        last = log.last
        if life.led_term != term:
            other = self.leaders.get(term)
            if other is not None:
                self._fail("R1", f"{node} leads term {term}, which {other} has already led")
            self.leaders[term] = node
            self.probes.on_elected(term, life.replica.id)
            self.observer.trace(f"g{self.gid} {node} leads term={term} last={last.index}")
            self._check_leader_completeness(node, life)
            life.led_term = term
        elif last is not life.last and last != life.last:
            kept = last.index >= life.last.index and (
                life.last.index < log.start.last.index or log.matches(life.last)
            )
            if not (kept):
                self._fail(
                    "R4", f"{node} overwrote {life.last} in its own log while leading term {term}"
                )
        life.last = last
        if state.vote_hold is not None:
            self._check_leases()
        if log.memberships[-1][0] != life.members_at:
            self._check_membership(node, life)
        target = core.transfer_target
        if target != NO_REPLICA or life.transfer is not None:
            self._check_transfer(node, life, target)

    def _check_leases(self) -> None:
        """Check that only the latest leader holds a read lease, even among paused nodes (R19)."""
        latest = max(self.leaders)
        for node, life in self._running.items():
            if (
                life.state.term < latest
                and life.replica.is_leader
                and life.replica.core.holds_lease
            ):
                self._fail(
                    "R19",
                    f"{node} holds a read lease in term {life.state.term}, but "
                    f"{self.leaders[latest]} was elected in term {latest}",
                )

    def _check_membership(self, node: str, life: _Incarnation) -> None:
        """Check membership changes (R11).

        The commit index is read after the append, so a premature change is detected only while the
        leader still has no committed entry in its term.
        """
        core = life.replica.core
        log = core.log
        at, life.members_at = log.membership_index, log.membership_index
        self.probes.on_members_changed(log.membership)
        proposed_here = at > log.start.last.index and log.term(at) == core.term
        if proposed_here and log.term(core.commit) != core.term:
            self._fail(
                "R11",
                f"{node} proposed a membership change at index {at} in term {core.term}, but "
                f"has committed only up to {log.id_at(core.commit)}",
            )
        # After the whole group restarts, the leader does not yet know what was committed.
        committed = max(core.commit, len(self._canonical) - 1)
        open_ = [index for index, _ in log.memberships if index > committed]
        if not (len(open_) <= 1):
            self._fail(
                "R11", f"{node}: multiple uncommitted membership changes, at indexes {open_}"
            )
        for (_, before), (index, after) in pairwise(log.memberships):
            if index == self._recovered_at:
                continue  # recovery replaces the membership on purpose
            if not (not before.voters or quorums_intersect(before, after)):
                self._fail(
                    "R11",
                    f"{node}: the quorums of {VoterConfig.of(before)} and of "
                    f"{VoterConfig.of(after)}, at index {index}, do not always intersect",
                )

    def _check_transfer(self, node: str, life: _Incarnation, target: ReplicaId) -> None:
        core = life.replica.core
        if target == NO_REPLICA:
            life.transfer = None
        elif life.transfer is None or life.transfer[0] != target:
            life.transfer = (target, self._loop.time())
        else:
            lasted = self._loop.time() - life.transfer[1]
            # The leader aborts the transfer on its next timer.
            longest = core.config.election_seconds_max + core.config.heartbeat_seconds
            if not (lasted <= longest):
                self._fail(
                    "R16", f"{node}: a leadership transfer has been pending for {lasted:.3f} s"
                )

    def _check_leader_completeness(self, node: str, life: _Incarnation) -> None:
        """Check leader completeness (R5).

        By R3, it is enough that the leader has the last entry committed in an earlier term.
        """
        core = life.replica.core
        last = bisect_left(self._committed_in, core.term) - 1
        if last <= core.log.start.last.index:
            return
        entry = EntryId(Index(last), self._canonical[last][0])
        if not (core.log.matches(entry)):
            self._fail(
                "R5",
                f"{node} became leader of term {core.term} with a log up to {core.log.last}, "
                f"which lacks the committed {entry}",
            )

    def _check_commit(self, node: str, life: _Incarnation, leads: bool, proposed: bool) -> None:
        """Check newly committed entries (R6, R10).

        Args:
            proposed: Whether a membership entry was appended in this iteration.
        """
        log, term, commit = life.state.log, life.state.term, life.state.commit
        lo = Index(max(life.commit, log.start.last.index) + 1)
        if leads:
            if log.term(lo) != term:
                self.observer.probe("entry of an old term committed with a new one")
            if log.term(commit) != term:
                self._fail("R10", f"{node} leads term {term} but committed {log.id_at(commit)}")
            memberships = [log.membership]
            if proposed and log.membership_index > commit:
                # The membership was appended in this iteration, after the commit was counted under
                # the previous one.
                memberships.append(log.membership_at(Index(log.membership_index - 1)))
            holds = partial(self._durable_index, commit, term)
            agreed = max(VoterConfig.of(one).quorum_acked(holds) for one in memberships)
            if not (agreed >= commit):
                self._fail(
                    "R10", f"{node} committed index {commit}, which is not durable on a majority"
                )
        canonical = self._canonical
        known = len(canonical)
        # Compare all new entries and the last known one. By R3, that covers the earlier entries.
        for index, entry_term, kind, data in _entries_between(
            log, Index(max(lo, min(known - 1, commit))), commit
        ):
            content = (entry_term, (kind, data))
            if index < known:
                if canonical[index] != content:
                    self._fail(
                        "R6",
                        f"{node} committed {EntryId(index, entry_term)}, but a different entry "
                        f"of term {canonical[index][0]} was already committed at that index",
                    )
            elif index == len(canonical):
                canonical.append(content)
                self._committed_in.append(term)
                self.committed_at.append(self._now())

    def _durable_index(self, index: Index, term: Term, replica: ReplicaId) -> int:
        """Return `index` if entry (index, term) is durable on the replica, and 0 otherwise."""
        node = self._nodes.get(replica)
        if node is None:
            return NO_INDEX  # not created yet
        durable = self.lost.get(replica, self._durable[node])
        if durable.replica != replica:
            return NO_INDEX  # deleted
        held = durable.term_at(index) == term or index < durable.start.meta.last.index
        return index if held else 0

    # Applied entries

    def _on_installed(self, node: str) -> None:
        self.probes.on_installed()
        life = self._running.get(node)
        if life is not None:
            self.snapshots.check_state(node, life.replica, "installed")

    def _check_applied(self, node: str, entries: Sequence[Entry]) -> None:
        life = self._running.get(node)
        durable, canonical = self._durable[node], self._canonical
        next_ = entries[0].index if life is None else Index(life.replica.applied + 1)
        for index, term, kind, data in entries:
            if index != next_:
                self._fail("R6", f"{node} applied index {index} directly after index {next_ - 1}")
            if index < len(canonical) and canonical[index] != (term, (kind, data)):
                what = EntryId(index, term)
                self._fail("R6", f"{node} applied {what}, which differs from the committed entry")
            if durable.term_at(index) != term:
                what = EntryId(index, term)
                self._fail("R9", f"{node} applied {what} before it was durable locally")
            next_ = Index(index + 1)


def watch_drive(
    watchers: Mapping[GroupId, RaftInvariants], node: str, drive: SimDrive, *, log: str, data: str
) -> None:
    """Route each durable batch on a node's drive to the checkers of the groups that it touches.

    Most batches touch only one group.
    """
    by_key = {_GROUP_OF_KEY.pack(gid): gid for gid in watchers}  # a checker may be replaced later

    def watch(name: str, batch: Sequence[Write]) -> None:
        if name not in (log, data):
            for _, record in batch:
                promise = decode_promise(record) if record is not None else None
                for promised in promise.promises if promise is not None else ():
                    if (watcher := watchers.get(promised.gid)) is not None:
                        watcher.on_promise_durable(node, promised)
            return
        groups = {key[1:9]: None for key, _ in batch}
        for group in groups:
            gid = by_key.get(group)
            if gid is None:
                continue
            found = watchers[gid]
            if name == log:
                found.on_log_durable(node, batch)
            else:
                found.on_data_durable(node, batch)

    for watcher in watchers.values():
        watcher.register_node(node)
    drive.watch(watch)


class _WatchedSender:
    """A sender that passes every message to the checker."""

    def __init__(self, invariants: RaftInvariants, name: str, inner: Sender) -> None:
        self._invariants, self._name, self._inner = invariants, name, inner

    def post(self, address: str, envelope: Envelope) -> None:
        self._invariants.on_send(self._name, envelope)
        self._inner.post(address, envelope)

    def flush(self) -> None:
        self._invariants.on_iteration(self._name)
        self._inner.flush()

    def close(self) -> None:
        self._inner.close()


class NodeSender:
    """The checking sender of a node with many groups.

    A flush checks only the groups that have run since the previous flush.

    Args:
        touched: The groups that have run since the last flush. `flush` clears it.
    """

    def __init__(
        self,
        watchers: Mapping[GroupId, RaftInvariants],
        name: str,
        inner: Sender,
        touched: dict[GroupId, None],
    ) -> None:
        self._watchers, self._name, self._inner, self._touched = watchers, name, inner, touched

    def post(self, address: str, envelope: Envelope) -> None:
        self._watchers[envelope.gid].on_send(self._name, envelope)
        self._inner.post(address, envelope)

    def flush(self) -> None:
        for gid in self._touched:
            self._watchers[gid].on_iteration(self._name)
        self._touched.clear()
        self._inner.flush()

    def close(self) -> None:
        self._inner.close()


class _WatchedMachine:
    """A state machine wrapper that passes applied entries and snapshots to the checker."""

    def __init__(
        self, inner: StateMachine, watch: "partial[None]", installed: "partial[None]"
    ) -> None:
        self._inner, self._watch, self._installed = inner, watch, installed

    def apply(self, entries: Sequence[Entry], rows: Rows) -> int:
        count = self._inner.apply(entries, rows)
        self._watch(entries[:count])
        return count

    def reload(self, rows: Reader) -> None:
        self._inner.reload(rows)

    def on_leadership_change(self, is_leader: bool) -> None:
        self._inner.on_leadership_change(is_leader)

    def on_snapshot_installed(self, index: Index) -> None:
        self._installed()
        self._inner.on_snapshot_installed(index)

    def on_stop(self) -> None:
        self._inner.on_stop()

    def find_garbage(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        return self._inner.find_garbage(rows, rows_max)


_cached_tail = lru_cache(maxsize=64)(decode_tail)
"""Cached, because most replicas of a group store the same bytes in quick succession."""
STREAMS_MAX: Final = 3
PAGE_BYTES: Final = 2**62
_GROUP_OF_KEY: Final = Struct(">Q")  # follows the first byte of a key, in both databases


def _node_of(life: _Incarnation, replica: ReplicaId) -> str:
    """Return the node of a member that has not stored anything yet."""
    members = life.replica.core.membership
    everyone = (*members.voters, *members.outgoing, *members.learners)
    found = [str(member.node) for member in everyone if member.id == replica]
    return found[0] if found else f"replica {replica}"


def _entries_between(log: Log, lo: Index, hi: Index) -> Sequence[Entry]:
    """Return the entries in `[lo, hi]`, or nothing if `lo` has been compacted."""
    if lo > hi or lo <= log.start.last.index:
        return ()
    return log.slice(lo, Index(hi + 1), PAGE_BYTES)


def quorums_intersect(before: Membership, after: Membership) -> bool:
    """Return whether every quorum of `before` intersects every quorum of `after` (R11)."""
    return _configs_intersect(VoterConfig.of(before), VoterConfig.of(after))


@lru_cache(maxsize=256)
def _configs_intersect(one: VoterConfig, other: VoterConfig) -> bool:
    if one == other:
        return True
    halves = (one.voters, one.outgoing, other.voters, other.outgoing)
    all_voters = {voter for voters in halves for voter in voters}
    # Voters that belong to the same voter sets are interchangeable, so only their count matters.
    kinds = Counter(tuple(voter in voters for voters in halves) for voter in all_voters)
    for counts in product(*(range(count + 1) for count in kinds.values())):
        chosen = [
            sum(count for kind, count in zip(kinds, counts, strict=True) if kind[half])
            for half in range(4)
        ]
        # The chosen voters form a quorum of `one`, and the rest form a quorum of `other`.
        if all(2 * chosen[half] > len(halves[half]) for half in (0, 1) if halves[half]) and all(
            2 * (len(halves[half]) - chosen[half]) > len(halves[half])
            for half in (2, 3)
            if halves[half]
        ):
            return False
    return True
