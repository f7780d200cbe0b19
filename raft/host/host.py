"""The multi-Raft host, which runs all replicas on a node.

The replicas share one timer, one log store and one outbox per peer node. A *turn* is one event loop
callback that processes every replica with pending work. Their saves become one batch with one
fsync, and their messages become one frame per peer. The heartbeats of all groups are aligned in
time (see `raft/core/leader.py`), so an idle node wakes ten times per second however many groups it
hosts.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from math import floor
from random import Random
from typing import Final

from raft.core.config import RaftConfig
from raft.core.election_timeout import SharedElectionTimeout
from raft.core.entry_cache import EntryCache
from raft.core.leases import LeaseOptions
from raft.core.log import Log
from raft.core.membership import IDS_SKIPPED, members
from raft.core.messages import AppendEntries
from raft.core.quorum import VoterConfig
from raft.disk.data_store import OrphanSweep, ReplicaData, reconcile
from raft.disk.leveldb_options import LARGE_BYTES
from raft.disk.log_store import LogStore, ReplicaRecord
from raft.disk.records import REJOIN_ADVICE
from raft.disk.state_rows import ROWS, split_row_key
from raft.errors import BadMessage, DataUnusable, UnreadableValue
from raft.host.background import start_supervised_task
from raft.host.catch_up_guard import CatchUpGuard
from raft.host.deadlines import NEVER, DeadlineQueue
from raft.host.debt_monitor import DebtMonitor
from raft.host.disk_monitor import DiskMonitor
from raft.host.envelope import Envelope
from raft.host.follower_retention import limit_for_followers, snapshot_cost
from raft.host.frames import FrameCodec
from raft.host.log_retention import LogRetention
from raft.host.log_trimming import LogTrimmer
from raft.host.pacing import Pacer
from raft.host.quiescence import QuiescentRaft
from raft.host.replica import Replica
from raft.host.sender import Sender
from raft.host.silent_leaders import report_unreachable_leaders
from raft.host.snapshot_stream import SnapshotChunk
from raft.host.tracing import EntryTracer
from raft.ports import Disk, StateMachine
from raft.types import (
    NO_REPLICA,
    Entry,
    GroupId,
    GroupUuid,
    Index,
    Member,
    Membership,
    NodeId,
    ReplicaId,
    SnapshotMeta,
)

GARBAGE_ROWS_MAX: Final = 1_000
GARBAGE_PAUSE_SECONDS: Final = 0.01
"""Minimum pause between two batches on a busy node, and in `Host.collect_garbage`."""
BUSY_GARBAGE_ROWS: Final = 125
"""Replaces `GARBAGE_ROWS_MAX` on a busy node, where a request may have to wait for one batch."""
DROP_REASONS_MAX: Final = 64
"""Maximum number of distinct reasons for which dropped frames are counted. Beyond it, undecodable
frames are counted as "malformed".
"""
SENDER_MISMATCH: Final = "said in another node's name"
APPLY_STALL_SECONDS_MAX: Final = 5.0
"""The node transfers its leaderships if backpressure from the data disk has blocked all applies for
this long, except in groups whose other replicas stall too (`Raft.tolerate_disk_stall`).
"""
HOUSEKEEPING_SECONDS: Final = 0.5
GC_SECONDS_MAX: Final = 0.05
"""Maximum time spent on garbage collection per housekeeping pass."""
GC_BATCHES_MAX: Final = 20
"""Maximum number of garbage collection batches per housekeeping pass."""
STREAM_DOUBLINGS_MAX: Final = 6
"""Each aborted snapshot stream doubles the log retention limit for the next one, up to this many
times.
"""
PACED_BACKLOG_DIVISOR: Final = 8
"""A snapshot stops pausing for clients once it retains `1 / PACED_BACKLOG_DIVISOR` of the log
retention limit, so that the pauses do not cause it to be aborted.
"""
LARGE_LOG_FACTOR: Final = 8
"""Factor by which a log of large entries may exceed the size limit.

Large entries are stored in files that the data database shares (`raft/disk/large_values/`), so
they use extra space only if a key was overwritten. Without this allowance, a follower that is
unavailable for a few seconds during a file upload would need a full snapshot.
"""
MIN_GAIN_DIVISOR: Final = 4
"""A log is compacted only if that removes at least `1 / MIN_GAIN_DIVISOR` of its limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactionConfig:
    """Thresholds for Raft log compaction.

    When a log exceeds either limit, the host flushes the data database and discards the log's
    prefix. It does so only if enough can be discarded (`MIN_GAIN_DIVISOR`), because each flush
    writes tables that LevelDB must later compact.
    """

    log_bytes_max: int = 32 * 1024 * 1024
    log_entries_max: int = 100_000
    keep_entries: int = 2_000
    """Number of trailing entries to keep so that a slow follower needs no snapshot. They are also
    limited to half of `log_bytes_max`.
    """
    snapshot_log_bytes_max: int = 1024 * 1024 * 1024
    """Limit on the log retained after an outgoing snapshot, which the follower needs to catch up.

    If it is exceeded, the stream is aborted and restarted, with twice the limit if the disk has
    free space. This keeps a follower that receives snapshots more slowly than the group writes from
    filling the leader's disk. While there is space to spare, the limit is at least the size of the
    group's data, because a retry would have to send all of that again.
    """


class Host:
    """The replicas on one node and the resources that they share.

    Args:
        node: This node's ID.
        address: This node's peer address, recorded in the memberships of groups bootstrapped here.
        log_store: Stores the Raft logs of all groups.
        data_disk: Stores the state machine data of all groups.
        sender: Sends messages to other nodes.
        codec: Decodes frames from other nodes.
        config: The Raft configuration of all groups.
        rng: The RNG for election timeouts.
        boot: A number that is unique to this process among all starts of the node.
        leases: The node's part in read leases, or None if it has never had any.
    """

    def __init__(
        self,
        *,
        node: NodeId,
        address: str,
        log_store: LogStore,
        data_disk: Disk,
        sender: Sender,
        codec: FrameCodec,
        config: RaftConfig,
        rng: Random,
        boot: int,
        compaction: CompactionConfig | None = None,
        leases: LeaseOptions | None = None,
    ) -> None:
        self.node = node
        self.address = address
        self.replicas: dict[GroupId, Replica] = {}
        self.entry_cache: Final = EntryCache(config.cache_bytes_max)
        """The entry cache shared by the logs of all replicas."""
        self.pacer: Pacer | None = None
        """Slows down optional snapshots and garbage collection. Set it before replicas start."""
        self.dropped: Counter[str] = Counter()  # dropped envelopes and frames, by reason
        self._member_nodes: dict[GroupId, tuple[Membership, dict[ReplicaId, NodeId]]] = {}
        self._log_store = log_store
        self._data_disk = data_disk
        self._sender = sender
        self._codec = codec
        self._config = config
        self._leases = leases
        self._compaction = compaction or CompactionConfig()
        self._rng = rng
        self._shared_timeout = SharedElectionTimeout(Random(rng.random()))
        self._boot = boot
        self.started_empty = not log_store.replicas()
        """Whether this process has created every replica that the node has."""
        self._loop = asyncio.get_running_loop()
        self.log_retention = LogRetention(log_store, self._loop.time)
        self.catch_up = CatchUpGuard(self._flush_and_trim)
        self.disk_monitor = DiskMonitor(log_store, data_disk, self.has_disk_space)
        self.debt_monitor = DebtMonitor((log_store.disk, data_disk), self._loop.time)
        self._due: dict[Replica, None] = {}  # ordered set of replicas with pending work
        self._turn_scheduled = False
        self._applying: dict[Replica, None] = {}  # ordered set of replicas with entries to apply
        self._apply_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = NEVER  # uvloop's handle for a timer that is already due has no `when`
        self._deadlines: DeadlineQueue[Replica] = DeadlineQueue()
        self._closed = False
        self._dropping: dict[GroupId, None] = {}  # drops that are not yet durable
        self._full_nodes: dict[NodeId, None] = {}  # nodes that last reported a full disk
        self._may_have_orphans = True  # whether the data disk may hold data of dropped replicas
        self._sweep = OrphanSweep(data_disk)
        self._housekeeper = start_supervised_task(
            self._run_housekeeping,
            "log compaction failed, so the Raft logs on this node keep growing",
        )
        self._heard_at: dict[str, float] = {}  # when each address last sent a frame
        self._leader_watch: asyncio.Task[None] | None = None

    def messages_dropped(self) -> "Counter[str]":
        """Return the number of incoming messages that the host or a core dropped, by reason."""
        counts = Counter(self.dropped)
        for replica in self.replicas.values():
            counts.update(replica.core.dropped)
        return counts

    # Replicas

    def records(self) -> list[ReplicaRecord]:
        """Return the replicas stored on this node, whether or not they are running."""
        return self._log_store.replicas()

    def record(self, gid: GroupId) -> ReplicaRecord | None:
        """Return the group's replica stored on this node, running or not, or None."""
        return self._log_store.find(gid)

    @property
    def boot(self) -> int:
        """A number that is unique to this process among all starts from this data directory."""
        return self._boot

    def log_bytes(self, gid: GroupId) -> int:
        """Return the size of a group's log on this node, excluding record framing."""
        return self._log_store.bytes(gid)

    @property
    def frames_sent(self) -> int:
        """The number of frames encoded for other nodes. Each can hold messages of many groups."""
        return self._codec.frames_packed

    @property
    def messages_sent(self) -> int:
        """The total number of messages in the frames counted by `frames_sent`."""
        return self._codec.envelopes_packed

    async def bootstrap_group(
        self, gid: GroupId, uuid: GroupUuid, incarnation: int
    ) -> ReplicaRecord:
        """Bootstrap a group with this node as its only voter.

        The caller must have generated and persisted `uuid` in response to an explicit command. All
        other members join through the group's own log.
        """
        first_member = Member(ReplicaId(1), self.node, self.address)
        membership = Membership(voters=(first_member,), next_id=ReplicaId(2))
        record = ReplicaRecord(gid, uuid, first_member.id, incarnation)
        await self._log_store.create_replica(record, SnapshotMeta(membership=membership))
        return record

    async def create_replica(self, record: ReplicaRecord) -> None:
        """Create an empty replica for the group's leader to fill. Messages never trigger this."""
        await self._log_store.create_replica(record, SnapshotMeta())

    async def drop_replica(self, gid: GroupId) -> None:
        """Delete this node's replica of a group, leaving a tombstone so its ID is not reused.

        Housekeeping deletes its data in batches, and resumes after a restart.
        """
        replica = self.replicas.pop(gid, None)
        if replica is not None:
            replica.stop("removed from this node")
            self.dropped.update(replica.core.dropped)
        self._dropping[gid] = None
        dropped = self._log_store.drop_replica(gid)
        dropped.add_done_callback(partial(self._on_replica_dropped, gid))
        await asyncio.shield(dropped)  # canceling the caller must not cancel the drop

    def _on_replica_dropped(self, gid: GroupId, dropped: "asyncio.Future[None]") -> None:
        """Start deleting a replica's data, now that the drop is durable.

        If deletion started earlier, a crash could persist it but lose the drop, leaving a log
        without the state that it builds on.
        """
        self._dropping.pop(gid, None)
        self._may_have_orphans, self._sweep = True, OrphanSweep(self._data_disk)

    async def recreate_group(self, gid: GroupId, uuid: GroupUuid) -> ReplicaRecord:
        """Make this node's replica the only voter of a recovered group with a new `uuid`.

        The caller must first check that the replica is eligible
        (`shardkv/cluster/recovery/service.py`). The replica is stopped, and `start_replica`
        restarts it with its new identity.
        """
        replica = self.replicas.pop(gid)
        replica.stop("it is being re-created by recovery")
        old = replica.record
        id = ReplicaId(replica.core.membership.next_id + IDS_SKIPPED)
        record = ReplicaRecord(gid, uuid, id, old.incarnation)
        first_member = Member(id, self.node, self.address)
        membership = Membership(voters=(first_member,), next_id=ReplicaId(id + 1))
        await self._log_store.recreate_group(record, membership)
        return record

    async def start_replica(
        self, gid: GroupId, machine: StateMachine, tracer: EntryTracer | None = None
    ) -> Replica:
        """Load a replica from disk, validate it and start it.

        Args:
            tracer: Traces individual entries, or None to disable tracing.

        Raises:
            DataUnusable: The log or the data is corrupt, or they do not belong together.
        """
        data = ReplicaData(self._data_disk, gid)
        await reconcile(self._log_store, data, gid)
        assert gid not in self.replicas, f"the replica of group {gid} is already running"
        saved = self._log_store.load(gid)
        log_ = Log(saved.start, self._entry_reader(gid), self.entry_cache)
        log_.restore(saved.entries)
        applied = data.applied.index
        if not saved.start.last.index <= applied <= log_.last.index:
            raise DataUnusable(
                f"group {gid}: applied index {applied} is outside the log "
                f"({saved.start.last.index}, {log_.last.index}], so the log and data databases "
                f"do not belong together. {REJOIN_ADVICE}"
            )
        core = QuiescentRaft(
            self._config,
            id=saved.record.replica,
            log=log_,
            hard_state=saved.hard_state,
            applied=applied,
            rng=Random(f"{self._rng.random()}/{gid}"),
            now=self._loop.time(),
            shared_timeout=self._shared_timeout,
            leases=self._leases,
        )
        replica = Replica(
            saved.record,
            core,
            self._log_store,
            data,
            machine,
            self._sender,
            wake=self._wake,
            boot=self._boot,
            tracer=tracer,
        )
        replica.transfers.pacer = self.pacer
        self.replicas[gid] = replica
        self._wake(replica)
        return replica

    def on_unreadable_value(self, damage: UnreadableValue) -> None:
        """Stop the replica whose current state has a damaged value. The others keep running."""
        if damage.key.startswith(ROWS):
            gid, install, _ = split_row_key(damage.key)
            replica = self.replicas.get(gid)
            if replica is not None and replica.store.install == install:
                replica.stop_as_unreadable(damage)

    def _entry_reader(self, gid: GroupId) -> Callable[[Index, Index, int], Sequence[Entry]]:
        return lambda lo, hi, bytes_max: self._log_store.read(gid, lo, hi, bytes_max)

    # Incoming messages

    def receive(self, data: bytes, authenticated_as: str = "") -> None:
        """Process a frame from a peer node. Invalid input is dropped and counted by reason.

        Args:
            authenticated_as: The sender's authenticated node ID, or "" if it was not authenticated.
                Messages that claim to be from another node are dropped, because a forged vote or
                acknowledgment would count toward a quorum.
        """
        try:
            frame = self._codec.unpack(data)
        except BadMessage as error:
            reason = str(error)  # may quote untrusted input
            self.dropped[reason if len(self.dropped) < DROP_REASONS_MAX else "malformed"] += 1
            return
        if authenticated_as and frame.node != authenticated_as:
            self.dropped[SENDER_MISMATCH] += 1
            return
        self._heard_at[frame.address] = self._loop.time()
        if not frame.has_disk_space:
            self._full_nodes[frame.node] = None
        elif self._full_nodes:
            self._full_nodes.pop(frame.node, None)
        for envelope in frame.envelopes:
            if authenticated_as and not self._is_valid_sender(envelope, authenticated_as):
                self.dropped[SENDER_MISMATCH] += 1
            else:
                self.deliver(envelope, frame.address)

    def _is_valid_sender(self, envelope: Envelope, node: str) -> bool:
        """Return whether the message's source replica could be on `node`.

        Only the committed membership is trusted, because an ID in an entry that is later truncated
        can be reassigned to another node. An unknown replica is accepted from any node. It may have
        joined while this replica was unavailable, and may be the leader by now.
        """
        gid, uuid, content, _ = envelope
        replica = self.replicas.get(gid)
        if replica is None or replica.uuid != uuid:
            return True  # `deliver` will drop it
        membership = replica.core.log.membership_at(replica.core.commit)
        known = self._member_nodes.get(gid)
        if known is None or known[0] is not membership:
            nodes = {id: member.node for id, member in members(membership).items()}
            known = self._member_nodes[gid] = (membership, nodes)
        return known[1].get(content.source, node) == node

    def deliver(self, envelope: Envelope, address: str) -> None:
        """Pass an envelope to its local replica, or drop it. A message never creates a replica."""
        gid, uuid, content, traces = envelope
        replica = self.replicas.get(gid)
        if replica is None:
            self.dropped["no such replica"] += 1
        elif replica.uuid != uuid:
            self.dropped["another group's uuid"] += 1
        elif isinstance(content, SnapshotChunk) or (
            isinstance(content, AppendEntries)
            and (content.commit > replica.core.log.last.index or self._is_outgrown(replica))
        ):
            if self.catch_up.admit(replica, content, address):
                replica.receive(content, address, traces)
        else:
            if self.catch_up.lagging and isinstance(content, AppendEntries):
                self.catch_up.lagging.pop(replica, None)
            replica.receive(content, address, traces)

    def _is_outgrown(self, replica: Replica) -> bool:
        """Return whether this disk is full although the leader may still accept client writes."""
        if self._codec.has_disk_space():
            return False
        return replica.leader is not None and not self._is_full(replica.leader)

    def on_peer_down(self, address: str) -> None:
        """Start early elections in the groups that the process at `address` led until it died."""
        for replica in self.replicas.values():
            replica.on_peer_down(address)

    def watch_leaders(self, is_unreachable: Callable[[str, bytes], Awaitable[bool]]) -> None:
        """Start early elections whenever a leader's machine stops responding, until `stop`.

        Args:
            is_unreachable: Sends a frame to an address, and returns whether the machine there
                failed to acknowledge it.
        """
        self._leader_watch = start_supervised_task(
            lambda: report_unreachable_leaders(
                self._config,
                self.replicas.values(),
                self._heard_at,
                lambda address: is_unreachable(address, self._codec.pack([])),
            ),
            "probing leaders failed, so only the election timeout detects a dead machine",
        )

    # Free disk space

    def has_disk_space(self) -> bool:
        """Return whether this node has enough free disk space for client writes."""
        return self._codec.has_disk_space()

    def set_disk_space_check(self, has_disk_space: Callable[[], bool]) -> None:
        """Set the check for free disk space, whose result is sent to peers in every frame."""
        self._codec.has_disk_space = has_disk_space

    @property
    def should_postpone_cleanup(self) -> bool:
        """Whether clients already compete with a move, and the node does not need the space now."""
        return self.pacer is not None and self.pacer.is_contended and self._codec.has_disk_space()

    def quorum_has_space(self, gid: GroupId) -> bool:
        """Return whether a quorum of the group's voters is responsive and has free disk space.

        A commit needs the disks of a quorum, and a node exits when its disk is full. A leader that
        checked only its own disk would fill its followers' disks one by one until the group lost
        its quorum. Unresponsive voters do not count: with one of three voters dead and one full,
        every write would need the full one.

        Every frame reports the sender's state, so a delayed or lost frame is soon corrected. A node
        that has never sent one is assumed to have space.
        """
        if not self._full_nodes and self._codec.has_disk_space():
            return True
        core = self.replicas[gid].core
        full = {member.id for member in members(core.membership).values() if self._is_full(member)}
        now = self._loop.time()
        return VoterConfig.of(core.membership).has_quorum(
            lambda voter: voter not in full and core.is_active(voter, now)
        )

    def full_members(self, replica: Replica) -> list[NodeId]:
        """Return the responsive members of a replica's group that are low on disk space."""
        if not self._full_nodes and self._codec.has_disk_space():
            return []
        core, now = replica.core, self._loop.time()
        return [
            member.node
            for member in members(core.membership).values()
            if self._is_full(member) and core.is_active(member.id, now)
        ]

    def _is_full(self, member: Member) -> bool:
        if member.node == self.node:
            return not self._codec.has_disk_space()
        return member.node in self._full_nodes

    # Turns and timers

    def _wake(self, replica: Replica) -> None:
        self._due[replica] = None
        if not self._turn_scheduled:  # checked inline because this is the hottest call
            self._schedule_turn()

    def _schedule_turn(self) -> None:
        if not self._turn_scheduled and not self._closed:
            self._turn_scheduled = True
            self._loop.call_soon(self._run_turn)

    def _run_turn(self) -> None:
        self._turn_scheduled = False
        if self._closed:
            return
        due, self._due = self._due, {}
        for replica in due:
            replica.run_turn()
            deadline = replica.core.deadline
            if not self._deadlines.is_due_by(replica, deadline) and replica.stop_reason is None:
                check_at = self._next_check_time(deadline, self._loop.time())
                self._deadlines.schedule(replica, check_at)
        self._sender.flush()
        self._arm_timer()
        for replica in due:
            if replica.should_apply:
                self._applying[replica] = None
        self._schedule_apply()

    def _schedule_apply(self) -> None:
        """Schedule committed entries to be applied in a later callback.

        This lets outgoing messages reach their connections first, and lets incoming ones be
        processed between batches. While the data disk exerts backpressure, nothing is applied, but
        all other work continues.
        """
        if self._applying and not self._apply_scheduled:
            self._apply_scheduled = True
            backpressure = self._data_disk.backpressure
            if backpressure is None:
                self._loop.call_soon(self._apply_turn)
            else:
                self._throttle_apply(on=True)
                backpressure.add_done_callback(lambda _: self._resume_applying())
                self._loop.call_later(APPLY_STALL_SECONDS_MAX, self._check_stall, backpressure)

    def _throttle_apply(self, *, on: bool) -> None:
        """Switch apply backpressure for all groups.

        The per-group limit on unapplied entries is too high in total for hundreds of groups.
        """
        for replica in self.replicas.values():
            replica.core.throttle_apply(on=on)

    def _resume_applying(self) -> None:
        self._throttle_apply(on=False)
        self._apply_turn()

    def _check_stall(self, backpressure: "asyncio.Future[None]") -> None:
        """Transfer leaderships if applies are still blocked, because clients get no responses."""
        if not (self._closed or backpressure.done()):
            now, replicas = self._loop.time(), self.replicas.values()
            self._transfer([one for one in replicas if now >= one.core.stall_tolerated_until], ())
            self._loop.call_later(APPLY_STALL_SECONDS_MAX, self._check_stall, backpressure)

    def _apply_turn(self) -> None:
        """Apply one batch on each replica that has committed entries.

        A replica that cannot apply now is woken later, and its next turn adds it again.
        """
        self._apply_scheduled = False
        if self._closed:
            return
        applying, self._applying = self._applying, {}
        for replica in applying:
            if replica.should_apply:
                replica.apply()
                if replica.should_apply:
                    self._applying[replica] = None
        self._schedule_apply()

    def _arm_timer(self) -> None:
        """Set the timer for the earliest deadline, unless it already fires by then."""
        deadline = self._deadlines.earliest
        if deadline >= self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self._loop.call_at(deadline, self._on_timer)

    def _on_timer(self) -> None:
        due_at = self._timer_at
        self._timer = None
        self._timer_at = NEVER
        if self._closed:
            return
        now = max(self._loop.time(), due_at)  # timers can fire early by the clock's resolution
        for replica in self._deadlines.pop_due(now):
            if replica.stop_reason is not None:
                continue
            deadline = replica.tick(now)
            if now < deadline < NEVER:  # otherwise its turn records the next deadline
                self._deadlines.schedule(replica, self._next_check_time(deadline, now))
        # The turn sends the heartbeats. If it were scheduled, they would wait for all the work of
        # another iteration, and a burst could depose the leader.
        self._run_turn()

    def _next_check_time(self, deadline: float, now: float) -> float:
        """Return when to check `deadline`: at the node's last heartbeat time before it.

        By then the deadline has usually been postponed, so an idle node wakes only for heartbeats.
        """
        if deadline == NEVER:
            return NEVER
        interval = self._config.heartbeat_seconds
        beat = floor(deadline / interval) * interval
        return beat if now < beat < deadline else deadline

    # Housekeeping

    async def _run_housekeeping(self) -> None:
        """Periodically compact long logs and collect garbage in small batches."""
        while True:
            await asyncio.sleep(HOUSEKEEPING_SECONDS)
            self.catch_up.prune()
            for replica in self.replicas.values():
                self._limit_snapshot_backlog(replica)
            if any(self._should_compact(replica) for replica in self.replicas.values()):
                await self.compact()
            self._log_store.sweep(GARBAGE_ROWS_MAX)  # only once, because it costs an fsync
            if self.pacer is not None and self.pacer.is_busy and self._codec.has_disk_space():
                await self._collect_garbage_between_requests(self.pacer)
            else:
                await self._collect_garbage_in_a_burst()

    def _is_disk_behind(self) -> bool:
        """Return whether garbage must wait, because deleting it writes tombstones."""
        if self._data_disk.backpressure is not None:
            return True
        return self.debt_monitor.severe_ms > 0 and self._codec.has_disk_space()

    async def _collect_garbage_in_a_burst(self) -> None:
        until = self._loop.time() + GC_SECONDS_MAX
        for _ in range(GC_BATCHES_MAX):
            if self._is_disk_behind() or not self._collect_garbage_batch():
                break
            if self._loop.time() >= until:
                break
            await asyncio.sleep(0)

    async def _collect_garbage_between_requests(self, pacer: Pacer) -> None:
        """Do the work of one pass in small batches with pauses between them.

        The batches are charged to the budget but do not wait for it. Deletion frees the space that
        transfers fill, so it goes before them.
        """
        spent, until = 0.0, self._loop.time() + HOUSEKEEPING_SECONDS
        while spent < GC_SECONDS_MAX and self._loop.time() < until:
            started = pacer.clock()
            if self._is_disk_behind():
                break
            if not self._collect_garbage_batch(BUSY_GARBAGE_ROWS):
                break
            seconds = pacer.clock() - started
            pacer.charge(seconds, 0)
            spent += seconds
            await asyncio.sleep(GARBAGE_PAUSE_SECONDS)

    async def collect_garbage(self) -> None:
        """Delete all garbage now, pausing after each batch for as long as the batch took."""
        more = True
        while more and not self._closed:
            started = self._loop.time()
            more = self._log_store.sweep(GARBAGE_ROWS_MAX)
            more = self._data_disk.backpressure is not None or self._collect_garbage_batch() or more
            await asyncio.sleep(max(self._loop.time() - started, GARBAGE_PAUSE_SECONDS))

    def _collect_garbage_batch(self, rows_max: int = GARBAGE_ROWS_MAX) -> bool:
        """Delete one batch of each kind of garbage, and return whether more may remain."""
        more = False
        for replica in list(self.replicas.values()):
            more = replica.collect_garbage(rows_max) or more
            more = replica.store.collect_garbage(rows_max) or more
        if self._may_have_orphans:
            live_groups = {record.gid: None for record in self.records()} | self._dropping
            self._may_have_orphans = self._sweep.delete_batch(live_groups, rows_max)
        return more or self._may_have_orphans

    def _should_compact(self, replica: Replica) -> bool:
        if replica.stop_reason is not None:
            return False
        gid, config = replica.gid, self._compaction
        start = replica.core.log.start.last.index
        last = replica.core.log.last.index
        bytes_max = self._log_bytes_max(replica)
        if last - start <= config.log_entries_max and self._log_store.bytes(gid) <= bytes_max:
            return False
        end = min(replica.applied, self._compaction_limit(replica))
        if replica.transfers.floor is not None:
            end = min(end, replica.transfers.floor)
        return end > start and (
            end - start >= config.log_entries_max // MIN_GAIN_DIVISOR
            or self._log_store.bytes_up_to(gid, end) >= bytes_max // MIN_GAIN_DIVISOR
        )

    def _log_bytes_max(self, replica: Replica) -> int:
        """Return the size above which the replica's log is compacted."""
        entries = replica.core.log.last.index - replica.core.log.start.last.index
        are_large = self._log_store.bytes(replica.gid) >= max(entries, 1) * LARGE_BYTES
        # On a nearly full disk, deletes must free space, but the log also links to their files.
        factor = LARGE_LOG_FACTOR if are_large and self._codec.has_disk_space() else 1
        return self._compaction.log_bytes_max * factor

    def _limit_snapshot_backlog(self, replica: Replica) -> None:
        floor, gid = replica.transfers.floor, replica.gid
        if floor is None or replica.stop_reason is not None:
            return
        # A leader that just stepped down no longer knows the follower's progress, so the log may
        # already be compacted past the start of the stream.
        kept = max(floor, self._log_store.start(gid).last.index)
        backlog = self._log_store.bytes(gid) - self._log_store.bytes_up_to(gid, kept)
        # A retry starts from scratch, so with the same limit no stream would ever finish. The limit
        # is not raised if the disk is nearly full.
        doublings = (
            min(replica.transfers.abort_count, STREAM_DOUBLINGS_MAX)
            if self._codec.has_disk_space()
            else 0
        )
        if backlog * PACED_BACKLOG_DIVISOR > self._compaction.snapshot_log_bytes_max:
            replica.transfers.stop_pacing()
        allowance = self._compaction.snapshot_log_bytes_max
        if backlog > allowance and self.log_retention.has_spare_space():
            allowance = max(allowance, snapshot_cost(replica, self._compaction.log_bytes_max))
        if backlog > allowance << doublings:
            replica.abort_snapshots(floor)

    def _compaction_limit(self, replica: Replica) -> Index:
        """Return the highest index that may be compacted once it is durably applied."""
        bytes_max = self._log_bytes_max(replica) // 2
        index = self._log_store.tail_start(replica.gid, self._compaction.keep_entries, bytes_max)
        if replica.is_leader and self.log_retention.has_spare_space():
            index = limit_for_followers(
                replica,
                self._log_store,
                index,
                self._loop.time(),
                entries_max=self._compaction.log_entries_max,
                bytes_max=self._compaction.log_bytes_max,
            )
        return self.log_retention.limit(replica.gid, index)

    async def compact(self) -> None:
        """Flush the data once for all groups, then compact each log up to its flushed index."""
        applied = [(replica, replica.applied) for replica in self.replicas.values()]
        await self._data_disk.flush()
        for replica, durable in applied:
            if replica.stop_reason is None:
                replica.compact(durable, self._compaction_limit(replica))

    async def _flush_and_trim(self) -> None:
        flush = self._data_disk.flush
        trimmer = LogTrimmer(self.replicas, self._log_store, flush, self.log_retention)
        await trimmer.trim(include_busy=True)
        await flush()

    # Shutdown

    def transfer_leaderships(self, avoid: Collection[str] = ()) -> None:
        """Start transferring every leadership on this node. The caller must check for completion.

        Where possible, all leaderships go to the same up-to-date node, because groups with the same
        members and leader are cheapest to run. A group without an up-to-date follower goes to the
        voter with the highest match index.

        Args:
            avoid: Nodes to choose only if no other node could take over immediately.
        """
        self._transfer(self.replicas.values(), avoid)

    def _transfer(self, replicas: Iterable[Replica], avoid: Collection[str]) -> None:
        now = self._loop.time()
        led = [
            replica
            for replica in replicas
            if replica.is_leader and replica.core.transfer_target == NO_REPLICA
        ]
        candidates = [(replica, replica.core.successors(now)) for replica in led]
        count = Counter(node for _, nodes in candidates for node in nodes)
        for replica, nodes in candidates:
            best = max(nodes, key=lambda node: (node not in avoid, count[node], node), default=None)
            to = replica.core.best_successor() if best is None else nodes[best]
            if to is not None:
                replica.transfer_leadership(to)

    def stop(self, reason: str = "the node is stopping") -> None:
        """Stop all replicas immediately. Saves that are in flight may still complete."""
        self._closed = True
        self._housekeeper.cancel()
        if self._leader_watch is not None:
            self._leader_watch.cancel()
        if self._timer is not None:
            self._timer.cancel()
        for replica in self.replicas.values():
            replica.stop(reason)
        self._sender.close()
