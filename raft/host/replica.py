"""The driver of one replica: the only code that executes the Raft core's effects.

These ordering rules keep the replica safe wherever the process crashes:

1. Hard state and entries are durable before any message that depends on them is sent. Votes and
   append acknowledgments wait for the preceding save (`_send_when_durable`), and so does a
   candidate's vote for itself, which is a message too. A leader's appends may overlap with its own
   save (dissertation, section 10.2.1), because the leader counts itself only in `on_persisted`.
2. A save is one atomic batch, including any truncation and the entries that replace the truncated
   ones. `on_persisted` identifies it by (index, term), and entries that were replaced in the
   meantime do not count as durable.
3. `committed` contains only locally durable entries. They are applied once and in order, and their
   writes are stored atomically with the applied index and the membership.
4. A failed save terminates the process (see `Disk`). An exception in a group's core or state
   machine stops only that replica, and `stop_reason` gives the reason.
5. A replica that learns that it has lost acknowledged entries is *fenced*: it stops, and stays
   stopped after a restart. Its vote could otherwise elect a leader that lacks those entries. The
   proof is a heartbeat whose commit index is past the end of the log, because a leader caps that
   index at what this replica has acknowledged, and committed entries are never truncated. If the
   process crashes before the fence is durable, that leader's next heartbeat repeats the proof.
6. A replica that cannot read one of its values stops too, because it could neither apply an entry
   that depends on the value nor send a snapshot. Its log and votes are intact, so this needs no
   durable fence. After a restart, it either finds the damage again or may continue.

The core keeps running while saves are in flight. The driver uses event loop callbacks and creates
no task per operation.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from math import inf
from typing import Any, Final

from raft.core.codec import decode_membership
from raft.core.membership import members
from raft.core.messages import (
    AnyMessage,
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LeaseGrant,
    ReadReply,
    ReadRequest,
    TimeoutNow,
)
from raft.core.ready import EMPTY_READY, Ready
from raft.disk.data_store import ReplicaData
from raft.disk.log_store import LogStore, ReplicaRecord
from raft.disk.state_snapshots import Capture
from raft.errors import (
    LOST_DATA,
    UNREADABLE_DATA,
    NotLeader,
    ReplicaStopped,
    StopReplica,
    UnreadableValue,
)
from raft.host.envelope import Envelope
from raft.host.quiescence import QuiescentRaft
from raft.host.read_barriers import ReadBarriers
from raft.host.sender import Sender
from raft.host.snapshot_stream import (
    ChunkReply,
    SnapshotChunk,
)
from raft.host.snapshot_transfers import SnapshotTransfers
from raft.host.tracing import EntryTracer, Traces
from raft.ports import StateMachine
from raft.types import (
    NO_REPLICA,
    Entry,
    EntryId,
    EntryKind,
    Index,
    Member,
    Membership,
    NodeId,
    ReplicaId,
    Role,
    SnapshotMeta,
)

log = logging.getLogger("raft.replica")

APPLY_ENTRIES_MAX: Final = 512
APPLY_BYTES_MAX: Final = 64 * 1024
"""Limit on the data applied per event loop iteration, though at least one entry is applied. This is
about 200 writes, or 1 to 2 ms. Heartbeats, acknowledgments and responses are sent between batches.
"""
IDLE_AGE_HEARTBEATS: Final = 13
"""Maximum number of heartbeats between two staleness confirmations on an idle follower."""
LEADER_LOST_TIMEOUTS: Final = 3
"""Number of election timeouts without a message after which the leader is considered lost."""
APPLY_LAG_MAX: Final = 64
"""A follower that lags by this many entries applies them even while a save is in flight. An entry
batches the commands that arrived in one iteration of the leader's event loop, so under load this
lag is at most 0.1 s.
"""
FINAL_BATCHES_MAX: Final = 16
"""Maximum number of batches (about 3,000 writes in total) applied synchronously when leadership is
lost. An overloaded node may have megabytes left, and applying them all would stall every group on
the node.
"""
TERM_ONLY: Final = (Heartbeat, HeartbeatReply, ReadRequest, ReadReply, TimeoutNow, LeaseGrant)
"""Messages that depend on the term but not on entries that are being saved, so they need not wait
for those entries. A read index is already committed, even if it is not yet on the local disk.
"""
APPENDS: Final = (AppendEntries, AppendReply)


class Replica:
    """One member of a Raft group, driven by its `Host`.

    Args:
        wake: Asks the host to schedule a turn for this replica.
        boot: The node's boot number, which makes read contexts unique across restarts.
        tracer: Traces individual entries, or None to disable tracing.
    """

    # This class and the core classes on the heartbeat path use slots. With hundreds of groups, each
    # attribute access misses the CPU cache, and a separate attribute dictionary would double the
    # misses. `__dict__` remains so that tests can inject faults and mutations into single objects.
    __slots__ = (
        "__dict__",
        "_addresses",
        "_awaited_index",
        "_awaited_since",
        "_cached_membership",
        "_capture_waiters",
        "_committed",
        "_hard_state_save",
        "_installing",
        "_last_save",
        "_leader_until",
        "_log_store",
        "_loop",
        "_machine",
        "_seen_addresses",
        "_sender",
        "_tasks",
        "_tracer",
        "_wake",
        "_was_leader",
        "core",
        "elections_won",
        "gid",
        "id",
        "leased_reads",
        "reads",
        "record",
        "stop_reason",
        "store",
        "transfers",
        "uuid",
    )  # fmt: skip

    def __init__(
        self,
        record: ReplicaRecord,
        core: QuiescentRaft,
        log_store: LogStore,
        store: ReplicaData,
        machine: StateMachine,
        sender: Sender,
        *,
        wake: Callable[["Replica"], None],
        boot: int,
        tracer: EntryTracer | None = None,
    ) -> None:
        self.record = record
        self.gid = record.gid
        self.uuid = record.uuid
        self.id = record.replica
        self.core = core
        self.store = store
        self.stop_reason: str | None = None
        self._tracer = tracer
        self._log_store = log_store
        self._machine = machine
        self._sender = sender
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self._committed: deque[Entry] = deque()
        self._capture_waiters: list[tuple[bytes, Callable[[Capture], None]]] = []
        self._last_save: asyncio.Future[None] | None = None
        self._hard_state_save: asyncio.Future[None] | None = None
        self._was_leader = False
        self._leader_until = -inf
        self._awaited_index = 0  # see `measure_log_wait`
        self._awaited_since = 0.0
        self.elections_won = 0
        """The number of times this replica has become leader since it started."""
        self.leased_reads = 0
        """The number of reads that a lease has confirmed since this replica started."""
        self.holds_follower_reads: Callable[[], bool] = bool
        """Returns whether the application is not ready for reads. Followers then ask again."""
        self._seen_addresses: dict[ReplicaId, str] = {}  # the source of each replica's last frame
        self._addresses: dict[ReplicaId, str] = {}  # addresses from the membership
        self._cached_membership: Membership | None = None
        self._installing: asyncio.Task[None] | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}  # strong references, in creation order
        wake_self = partial(wake, self)
        self.reads = ReadBarriers(core, boot, wake_self, lambda: self.leader)
        self.transfers = SnapshotTransfers(
            self.gid, self.id, core, store, boot,
            post=self._send_chunk, wake=wake_self, guarded=self._run_guarded, spawn=self.spawn,
        )  # fmt: skip
        try:
            machine.reload(store.reader)
        except (StopReplica, UnreadableValue) as error:  # the stored state cannot be used
            self._stop_on_error(error)
        if log_store.is_fenced(self.gid):
            self.stop(LOST_DATA)

    # Status

    @property
    def is_leader(self) -> bool:
        """Whether this replica believes it is the leader. Only a read barrier confirms it."""
        return self.core.role is Role.LEADER and self.stop_reason is None

    @property
    def leader(self) -> Member | None:
        """The leader known to this replica, or None."""
        return self.member(self.core.leader) if self.core.leader != NO_REPLICA else None

    @property
    def has_leader_contact(self) -> bool:
        """Whether this replica is the leader or has recently received a message from it.

        Checking `leader` is not enough, because a non-voter never campaigns and so never forgets
        its leader.
        """
        core = self.core
        if self.stop_reason is not None or core.leader == NO_REPLICA:
            return False
        silent_at = core.last_contact + LEADER_LOST_TIMEOUTS * core.config.election_seconds_max
        return core.role is Role.LEADER or self._loop.time() < silent_at

    @property
    def applied(self) -> Index:
        return self.store.applied.index

    @property
    def unapplied_bytes(self) -> int:
        """The size of the committed entries in the local log that have yet to be applied."""
        if self.stop_reason is not None or self.installing:
            return 0
        store, gid = self._log_store, self.gid
        end = min(self.core.commit, store.last(gid).index)
        return store.bytes_up_to(gid, end) - store.bytes_up_to(gid, self.applied)

    @property
    def age(self) -> float:
        """An upper bound on the staleness of the applied state, in seconds, or infinity if unknown.

        See `raft/host/staleness.py`.
        """
        return self.reads.staleness.age(self._loop.time())

    @property
    def lag_seconds(self) -> float:
        """The replication lag in seconds, or 0 if this replica is the leader or is keeping up.

        This is `age` minus the normal age of an idle follower, which refreshes it only
        occasionally.
        """
        if self.is_leader:
            return 0.0
        idle_age = IDLE_AGE_HEARTBEATS * self.core.config.heartbeat_seconds
        return max(0.0, min(self.age, self._loop.time() - self._leader_until) - idle_age)

    @property
    def installing(self) -> bool:
        """Whether a snapshot is replacing this replica's state."""
        return self._installing is not None or self.transfers.receiver.staged is not None

    def measure_log_wait(self) -> float:
        """Return a lower bound on how long an entry of the log has waited to be applied.

        One entry is timed until it is applied or truncated, and then the one that is last by then.
        """
        now, last = self._loop.time(), self.core.log.last.index
        if not self.applied < self._awaited_index <= last:
            self._awaited_index, self._awaited_since = last, now
        return now - self._awaited_since

    async def probe(self) -> None:
        """Prove that the disk syncs and that a leader with a quorum responds, without a new entry.

        This raises the errors of `read_barrier`.
        """
        if self.stop_reason is None:
            await asyncio.shield(self._log_store.save(self.gid, None, ()))
        await self.read_barrier()

    def member(self, replica: ReplicaId) -> Member | None:
        """Return the member with this ID in the current membership, or None."""
        membership = self.core.membership
        for member in (*membership.voters, *membership.outgoing, *membership.learners):
            if member.id == replica:
                return member
        return None

    # Requests

    def propose(self, data: bytes) -> EntryId | None:
        """Append a command to the log and return its entry ID, or None if this is not the leader.

        None is also returned until a turn has observed the new leadership. Otherwise leadership
        could be won and lost between two turns without the state machine being notified.

        Raises:
            Overloaded: Too much data is uncommitted.
        """
        if self.stop_reason is not None or not self._was_leader:
            return None
        entry_id = self.core.propose(data)
        self._wake(self)
        return entry_id

    def read_barrier(self) -> "asyncio.Future[None]":
        """Return a future that resolves once all previously acknowledged writes are applied here.

        Concurrent reads share one ReadIndex round. The future fails with:

        - `NotLeader` if there is no leader, the leader changed, or too many reads are pending.
        - `Unavailable` if the leader did not confirm the read in time.
        - `ReplicaStopped` if this replica has stopped.
        """
        future: asyncio.Future[None] = self._loop.create_future()
        if self.stop_reason is not None:
            future.set_exception(ReplicaStopped(self.stop_reason))
        else:
            self.reads.waiting.append(future)
            self._wake(self)
        return future

    def leased_read_barrier(self) -> "asyncio.Future[None] | None":
        """Like `read_barrier`, but skip the ReadIndex round if this replica holds a read lease.

        The result then depends on clocks (`raft/core/leases.py`).

        Returns:
            None if the applied state may be read immediately, or else the future to wait for.
        """
        core = self.core
        index = core.leased_read_index() if self.stop_reason is None else Index(0)
        if not index:
            return self.read_barrier()  # its turn also sends the requests for a lease
        self.leased_reads += 1
        if core.has_early_messages:
            self._wake(self)
        if index <= self.applied:
            return None
        future: asyncio.Future[None] = self._loop.create_future()
        self.reads.ready.append((index, [future]))
        return future

    def capture_after(self, data: bytes, callback: Callable[[Capture], None]) -> Callable[[], None]:
        """Capture the state once, right after the next entry whose data equals `data` is applied.

        A committed index always identifies the same entry, so replicas that wait for the same entry
        capture byte-identical states despite concurrent writes. The caller needs a timeout, because
        a replica never applies the entry if it stops or skips it by installing a snapshot.

        Args:
            callback: Called with the capture in the callback that applied the entry. It must close
                the capture.

        Returns:
            A function that cancels the wait.
        """
        waiting = (data, callback)
        self._capture_waiters.append(waiting)

        def cancel() -> None:
            if waiting in self._capture_waiters:
                self._capture_waiters.remove(waiting)

        return cancel

    def change_members(
        self,
        *,
        add: Sequence[tuple[NodeId, str]] = (),
        remove: Sequence[ReplicaId] = (),
    ) -> EntryId:
        """Start a membership change, which then proceeds through the log (see `Membership`).

        Raises:
            NotLeader, MembershipRefused: Nothing was proposed.
        """
        if not self.is_leader:
            raise NotLeader(self.leader)
        entry_id = self.core.change_members(add=add, remove=remove)
        self._wake(self)
        return entry_id

    def transfer_leadership(self, to: ReplicaId) -> None:
        """Transfer leadership to another voter.

        Raises:
            NotLeader, TransferRefused: The transfer was not started.
        """
        if not self.is_leader:  # a stopped replica's core may still be leader, but can send nothing
            raise NotLeader()
        self.core.transfer_leadership(to)
        self._wake(self)

    # Host interface

    def receive(
        self,
        content: AnyMessage | SnapshotChunk | ChunkReply,
        address: str,
        traces: Traces = (),
    ) -> None:
        """Process a message from another replica of the group."""
        if self.stop_reason is not None:
            return
        if content.target != self.id or content.source == self.id:
            return
        self._seen_addresses[content.source] = address
        if self._tracer is not None:
            self._tracer.on_receive(content, traces)
        try:
            if isinstance(content, APPENDS):  # the common case under load
                self.core.step(content, self._loop.time())
            elif isinstance(content, Heartbeat):
                self._handle_heartbeat(content, address, self._loop.time())
                return
            elif isinstance(content, ReadRequest) and self.holds_follower_reads():
                return
            elif isinstance(content, HeartbeatReply):
                if content.read_context and self.holds_follower_reads():
                    content = content._replace(read_context=b"")
                if self.core.try_idle_reply(content, self._loop.time()):
                    return
                self.core.step(content, self._loop.time())
            elif isinstance(content, SnapshotChunk):
                if self._installing is None:
                    self.transfers.receive_chunk(content)
            elif isinstance(content, ChunkReply):
                self.transfers.handle_reply(content)
            elif not isinstance(content, InstallSnapshot):  # only the local driver may step it
                self.core.step(content, self._loop.time())
        except Exception as error:
            self._stop_on_error(error)
        self._wake(self)

    def _handle_heartbeat(self, heartbeat: Heartbeat, address: str, now: float) -> None:
        """Process a heartbeat. An idle replica replies to `address` without waiting for a turn.

        This is safe because the reply depends on the term but not on entries that are being saved
        (see `_send_when_durable`).
        """
        reply = None if self._is_saving_hard_state else self.core.try_idle_heartbeat(heartbeat, now)
        if reply is None:
            if heartbeat.commit > self.core.log.last.index and self._installing is None:
                self._fence(heartbeat.commit)
                return
            self.core.step(heartbeat, now)
        else:
            traces = () if self._tracer is None else self._tracer.on_send(reply)
            self._sender.post(address, Envelope(self.gid, self.uuid, reply, traces))
        reads = self.reads
        if reads.staleness.is_refresh_due(now):
            reads.refresh_staleness(now)
        if reply is None or heartbeat.urgent or reads.in_flight:
            self._wake(self)

    def _fence(self, acknowledged: Index) -> None:
        """Stop this replica permanently (rule 5)."""
        log.error(
            "group %d: stopping replica %d: %s; its log ends at entry %d instead of %d or later",
            self.gid, self.id, LOST_DATA, self.core.log.last.index, acknowledged,
        )  # fmt: skip
        self.stop(LOST_DATA)
        saved = self._log_store.fence_replica(self.gid)
        saved.add_done_callback(partial(self._on_saved, (), None))
        self._wake(self)

    def on_peer_down(self, address: str) -> None:
        """Start an early election if the process at `address`, which is down, was the leader."""
        if self.stop_reason is None and self._address_of(self.core.leader) == address:
            self._run_guarded(partial(self.core.report_leader_down, self._loop.time()))
            self._wake(self)

    def tick(self, now: float) -> float:
        """Fire the core's timer if it is due, and return the next deadline.

        An idle leader sends its heartbeats without waiting for a turn.
        """
        core = self.core
        try:
            beats = core.try_idle_tick(now)
            if beats is not None:
                for beat in beats:
                    self._send(beat)
            elif core.deadline <= now:
                self._wake(self)
                core.tick(now)
                self.measure_log_wait()
        except Exception as error:
            self._stop_on_error(error)
        return core.deadline

    def run_turn(self) -> None:
        """Execute all effects that the core has produced since the last turn."""
        if self.stop_reason is not None:
            return
        try:
            self._drain_ready()
        except Exception as error:
            self._stop_on_error(error)

    @property
    def should_apply(self) -> bool:
        """Whether committed entries are waiting and should be applied now.

        A follower normally finishes its save first. The leader is waiting for the acknowledgment,
        and applying would compete with the fsync thread for the GIL. The replica is woken when the
        save completes.

        A follower applies during a save if local reads are waiting or if it has a backlog. Under
        steady load, saves run back to back, so a follower that waited for a gap would never apply.
        It could not compact its log, and would be slow to take over as leader.
        """
        if not self._committed or self._installing is not None or self.stop_reason is not None:
            return False
        return (
            not self._is_saving
            or self.core.role is Role.LEADER
            or bool(self.reads.ready)
            or self.core.commit - self.applied >= APPLY_LAG_MAX
        )

    def apply(self) -> None:
        """Apply one batch of committed entries."""
        self._run_guarded(self._apply_batch)

    def compact(self, durable: Index, keep_from: Index) -> None:
        """Compact the log up to `durable`, keeping entries after `keep_from` for slow followers.

        This is safe because the state machine's tables contain the effects of every entry up to
        `durable` (redisraft#43 lost data by violating this). Entries that an in-flight snapshot's
        follower will need are also kept.
        """
        self._run_guarded(partial(self._compact, durable, keep_from))

    def _compact(self, durable: Index, keep_from: Index) -> None:
        index = self.transfers.limit_compaction(min(durable, keep_from))
        if index > self.core.log.start.last.index:
            start = self.core.compact(Index(index))
            self._log_store.compact(self.gid, start)

    def abort_snapshots(self, floor: Index) -> None:
        """Abort the snapshot transfers that retain the log from `floor`."""
        self._run_guarded(partial(self.transfers.abort_streams, floor))

    def collect_garbage(self, rows_max: int) -> bool:
        """Delete one batch of data that the state machine will never read again.

        Each replica does this independently, without a log entry.

        Returns:
            Whether more garbage may remain.
        """
        if self.stop_reason is not None or self._installing is not None:
            return False
        try:
            deletes = self._machine.find_garbage(self.store.reader, rows_max)
            if deletes:
                self.store.commit(deletes, self.store.applied, None)
            return bool(deletes)
        except Exception as error:
            self._stop_on_error(error)
            return False

    def stop(self, reason: str) -> None:
        """Stop the replica. It sends, saves and applies nothing afterward."""
        if self.stop_reason is not None:
            return
        self.stop_reason = reason
        for task in list(self._tasks):
            task.cancel()
        self.reads.stop(ReplicaStopped(reason))
        self.core.release_cache()
        self._machine.on_stop()

    def stop_as_unreadable(self, damage: UnreadableValue) -> None:
        """Stop the replica because one of its values is damaged (rule 6)."""
        if self.stop_reason is None:
            log.error("group %d: stopping replica %d: %s", self.gid, self.id, damage)
            self.stop(UNREADABLE_DATA)

    # Executing effects

    def _run_guarded(self, action: Callable[[], object]) -> None:
        if self.stop_reason is not None:
            return
        try:
            action()
        except Exception as error:
            self._stop_on_error(error)

    def _stop_on_error(self, error: BaseException) -> None:
        """Stop this replica after an error, leaving the node's other replicas running."""
        if isinstance(error, UnreadableValue):
            self.stop_as_unreadable(error)
            return
        log.error("group %d: replica %d stopped", self.gid, self.id, exc_info=error)
        self.stop(f"{type(error).__name__}: {error}")

    def _drain_ready(self) -> None:
        reads = self.reads
        if reads.waiting or reads.in_flight:
            reads.maybe_start_round()
        disk_reads = self.core.log.disk_reads
        while self._installing is None and (ready := self.core.ready()) is not EMPTY_READY:
            self._handle_ready(ready)
            if self.core.is_quiet:
                break  # the common case, and cheaper than another `ready()`
            if self.core.log.disk_reads > disk_reads:
                self._wake(self)  # let other replicas run between two pages read from disk
                break
        transfers = self.transfers
        if self._installing is None and transfers.receiver.staged is not None:
            transfers.receiver.abort()  # the core did not need the snapshot
        if transfers.streams:
            transfers.close_obsolete()
        if (self.core.role is Role.LEADER) is not self._was_leader:
            self._on_leadership_change()

    def _handle_ready(self, ready: Ready) -> None:
        """Execute one `Ready` according to the ordering rules in the module docstring."""
        for append in ready.early_messages:
            self._send(append)
        if ready.must_save:
            saved = self._log_store.save(self.gid, ready.hard_state, ready.entries)
            self._last_save = saved
            if self._tracer is not None:
                self._tracer.on_save(ready.entries, saved)
            if ready.hard_state is not None:
                self._hard_state_save = saved
        if ready.snapshot is not None:
            self._installing = self.spawn(self._install_snapshot(ready, ready.snapshot))
        elif ready.must_save:
            last = ready.entries[-1].id if ready.entries else None
            saved.add_done_callback(partial(self._on_saved, ready.messages, last))
        else:
            self._send_when_durable(ready.messages)
        self._committed.extend(ready.committed)
        if self._tracer is not None:
            self._tracer.on_committed(ready.committed)
        for read in ready.reads:
            self.reads.handle_read_state(read, self.applied)
        for follower in ready.send_snapshot:
            self.transfers.send(follower)

    def _on_saved(
        self,
        messages: Sequence[AnyMessage],
        last: EntryId | None,
        saved: "asyncio.Future[None]",
    ) -> None:
        if self.stop_reason is not None or saved.cancelled():
            return
        saved.result()  # a failed save has already terminated the process
        if last is not None:
            self._run_guarded(partial(self.core.on_persisted, last.index, last.term))
        for message in messages:
            self._send(message)
        self._wake(self)

    def _send_when_durable(self, messages: Sequence[AnyMessage]) -> None:
        """Send the messages of a `Ready` that has no save, once the earlier saves allow it."""
        if not messages:
            return
        held: list[AnyMessage] = []
        saving, voting = self._is_saving, self._is_saving_hard_state
        durable = self.core.log.durable
        for message in messages:
            # A leadership transfer caused by a slow disk must not wait for that disk, and a read
            # must not wait for unrelated writes.
            must_wait = saving and (voting or not isinstance(message, TERM_ONLY))
            # A save may have completed without the core knowing yet. A heartbeat processed in that
            # window (uvloop reads sockets first) gets a reply with a lower index than this
            # acknowledgment, and the leader would treat that as data loss
            # (`Replication.handle_heartbeat_reply`).
            if must_wait or (isinstance(message, AppendReply) and message.match > durable):
                held.append(message)
            else:
                self._send(message)
        if held:
            assert self._last_save is not None
            self._last_save.add_done_callback(partial(self._on_saved, held, None))

    @property
    def _is_saving(self) -> bool:
        return self._last_save is not None and not self._last_save.done()

    @property
    def _is_saving_hard_state(self) -> bool:
        return self._hard_state_save is not None and not self._hard_state_save.done()

    def _send(self, message: AnyMessage) -> None:
        if message.target == self.id:
            self._run_guarded(partial(self.core.step, message, self._loop.time()))
            self._wake(self)
            return
        address = self._address_of(message.target)
        if address is not None:
            traces = () if self._tracer is None else self._tracer.on_send(message)
            envelope = (self.gid, self.uuid, message, traces)
            self._sender.post(address, tuple.__new__(Envelope, envelope))

    def _address_of(self, replica: ReplicaId) -> str | None:
        """Return the address that `replica` last sent from, or else its address in the membership.

        The current membership may be uncommitted. An entry that a new leader is about to truncate
        can map an ID to one node although that ID has since been assigned on another. A replica
        that trusted the entry would send its replies to the wrong node, so the leader could never
        replace the entry. This rule also finds nodes whose address has changed.
        """
        seen = self._seen_addresses.get(replica)
        if seen is not None:
            return seen
        return self._member_addresses().get(replica)

    def _member_addresses(self) -> dict[ReplicaId, str]:
        membership = self.core.membership
        if membership is not self._cached_membership:
            all_members = (*membership.outgoing, *membership.learners, *membership.voters)
            self._addresses = {member.id: member.address for member in all_members}
            self._cached_membership = membership
        return self._addresses

    def override_address(self, node: NodeId, address: str) -> None:
        """Override the last known address of `node`.

        The override lasts until that node's replica sends a message or the membership changes.
        """
        addresses = self._member_addresses()
        for member in members(self.core.membership).values():
            if member.node == node:
                addresses[member.id] = address
                self._seen_addresses.pop(member.id, None)

    # Applying

    def _apply_batch(self) -> None:
        entries: list[Entry] = []
        size = 0
        awaited = [data for data, _ in self._capture_waiters] if self._capture_waiters else ()
        while self._committed and len(entries) < APPLY_ENTRIES_MAX and size < APPLY_BYTES_MAX:
            entry = self._committed.popleft()
            entries.append(entry)
            size += len(entry.data)
            if awaited and entry.data in awaited:
                break  # the capture must not include later entries
        assert entries[0].index == self.applied + 1, "entries must be applied once, in order (R6)"
        rows = self.store.overlay()
        count = self._machine.apply(entries, rows)
        while len(entries) > count:
            self._committed.appendleft(entries.pop())
        last = entries[-1]
        membership: Membership | None = None
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                membership = decode_membership(entry.data)
        self.store.commit(rows.writes(), last.id, membership)
        if awaited and last.data in awaited:
            self._deliver_captures(last.data)
        self.core.applied_to(last.index)
        self.transfers.receiver.abort_if_obsolete(last.index)
        self.reads.release_up_to(self.applied)
        if self.core.commit > last.index:
            self._wake(self)  # applying freed the core's window, and more entries are waiting

    def _deliver_captures(self, data: bytes) -> None:
        callbacks = [callback for awaited, callback in self._capture_waiters if awaited == data]
        self._capture_waiters = [waiting for waiting in self._capture_waiters if waiting[0] != data]
        for callback in callbacks:
            callback(self.store.capture())

    def _on_leadership_change(self) -> None:
        if self._was_leader:  # give clients of committed entries a result, not `OutcomeUnknown`
            for _ in range(FINAL_BATCHES_MAX):
                if self._committed and self._installing is None:
                    self._apply_batch()
        self._was_leader = not self._was_leader
        if self._was_leader:
            self.elections_won += 1
        self._leader_until = self._loop.time()
        event = "became leader" if self._was_leader else "lost leadership"
        log.info("group %d: replica %d %s, term %d", self.gid, self.id, event, self.core.term)
        self._machine.on_leadership_change(self._was_leader)

    # Snapshots

    def _send_chunk(self, content: SnapshotChunk | ChunkReply) -> None:
        address = self._address_of(content.target)
        if address is not None and self.stop_reason is None:
            self._sender.post(address, Envelope(self.gid, self.uuid, content))
            self._wake(self)

    async def _install_snapshot(self, ready: Ready, meta: SnapshotMeta) -> None:
        """Replace the state and the log with the staged snapshot, tolerating a crash at any point.

        1. One batch switches the data, applied index and membership, and is made durable.
        2. A second, synced batch restarts the log at the snapshot. A crash before it leaves the
           applied index past the log, and the next startup completes the reset.
        3. Only then is the snapshot acknowledged.

        Saves that are in flight, including those of a new term or vote, continue concurrently. They
        are durable before the log reset, because a log's saves are ordered. Their entries do not
        matter, because the next startup resets any log that is behind the applied index.

        The state machine reloads its in-memory state in the same event loop callback as the switch.
        A reader that uses no barrier therefore never sees a mix of the old and new states.
        """
        await self.transfers.receiver.claim().install()
        self._machine.reload(self.store.reader)
        self._machine.on_snapshot_installed(meta.last.index)
        await asyncio.shield(self._log_store.reset(self.gid, meta))
        while self._committed and self._committed[0].index <= meta.last.index:
            self._committed.popleft()
        self._installing = None
        self._run_guarded(partial(self._finish_install, ready, meta))

    def _finish_install(self, ready: Ready, meta: SnapshotMeta) -> None:
        self.core.applied_to(meta.last.index)
        self.core.on_persisted(*meta.last)
        for message in ready.messages:
            self._send(message)
        self.reads.release_up_to(self.applied)
        self._wake(self)

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task: asyncio.Task[None] = self._loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._stop_on_error(error)
