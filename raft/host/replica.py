"""One group's replica: the pure core, and the only code that carries out what it decides.

The effect order (what must hold whatever instruction the process dies at)
1. Hard state and entries are durable before any message that depends on them leaves: votes and
   append acknowledgements wait for the save they follow (`_send_promises`); so does a candidate's
   vote for itself, a message to oneself. Appends of a leader may overlap its own save
   (dissertation, section 10.2.1): the leader counts itself only in `persisted`.
2. A save is one batch; a cut suffix and what replaces it are in the same one. `persisted` names
   (index, term), so a save whose entries were replaced meanwhile counts for nothing.
3. `committed` holds only what is durable here; it is applied in order, once, and the rows, the
   applied index and the membership go into one write.
4. A failed save ends the process (`Disk` does); an exception in this group's core or machine stops
   this replica alone: it falls silent and `stopped_because` says why.

The core runs on while saves are on their way. Everything is done on the loop by callbacks, with no
task an operation.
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
    ReadReply,
    ReadRequest,
    TimeoutNow,
)
from raft.core.ready import NOTHING, Ready
from raft.disk.log_store import LogStore, ReplicaRecord
from raft.errors import NotLeader, ReplicaStopped, StopReplica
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
from raft.ports import Capture, StateMachine, StateStore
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
"""What is applied in one turn of the loop (one entry at least). Some 200 writes, a millisecond or
two: heartbeats, acknowledgements and answers leave in between."""
AGE_BEATS: Final = 13
"""Between two answers about its age a follower at rest gets at most so many heartbeats."""
SILENT_TIMEOUTS: Final = 3
"""After this many election timeouts without a word a leader counts as gone."""
APPLY_BEHIND_MAX: Final = 64
"""A follower that is so many entries behind applies beside its saves. An entry is all that came in
one turn of its leader's loop, so that is a tenth of a second at most under load."""
LAST_SLICES_MAX: Final = 16
"""When a leadership ends, at most this many slices (some 3,000 writes) are applied at once. If it
ends because the node had too much to do, megabytes may be left, and while they are applied none of
the node's groups is heard."""
TERM_ONLY: Final = (Heartbeat, HeartbeatReply, ReadRequest, ReadReply, TimeoutNow)
"""Messages that promise a term and nothing about entries on their way to this replica's disk: they
need not wait for those. (The index of a read is committed already, on whichever disks.)"""
APPENDS: Final = (AppendEntries, AppendReply)


class Replica:
    """One member of one group, run by its host's loop turns.

    Args:
        wake: Asks the host for a turn of this replica.
        boot: A number no earlier life of this node used; it makes read contexts unique.
        tracer: Follows single entries; None: nobody does.
    """

    # Slots, here and in what a heartbeat looks at of the core: a node with hundreds of groups finds
    # none of them in the processor's caches, so each look costs a trip to main memory, or two where
    # Python keeps attributes beside the object. (Faults and mutants of the tests are put into
    # single objects: these go to `__dict__`.)
    __slots__ = (
        "__dict__",
        "_addresses", "_addresses_of", "_awaited", "_committed", "_courier", "_hard_state_save",
        "_installing", "_last_save", "_learned", "_led", "_led_until", "_log_store", "_loop",
        "_machine", "_tasks", "_tracer", "_wake", "core", "gid", "id", "reads", "record",
        "stopped_because", "store", "times_led", "transfers", "uuid",
    )  # fmt: skip

    def __init__(
        self,
        record: ReplicaRecord,
        core: QuiescentRaft,
        log_store: LogStore,
        store: StateStore,
        machine: StateMachine,
        courier: Sender,
        *,
        wake: Callable[["Replica"], None],
        boot: int,
        tracer: EntryTracer | None = None,
    ) -> None:
        self.record = record
        self.gid, self.uuid, self.id = record.gid, record.uuid, record.replica
        self.core = core
        self.store = store
        self.stopped_because: str | None = None
        self._tracer = tracer
        self._log_store = log_store
        self._machine = machine
        self._courier = courier
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self._committed: deque[Entry] = deque()
        self._awaited: list[tuple[bytes, Callable[[Capture], None]]] = []
        self._last_save: asyncio.Future[None] | None = None
        self._hard_state_save: asyncio.Future[None] | None = None
        self._led = False
        self._led_until = -inf
        self.times_led = 0
        """How often this replica became the leader in this life."""
        self._learned: dict[ReplicaId, str] = {}  # addresses that frames last came from
        self._addresses: dict[ReplicaId, str] = {}  # addresses that the membership names
        self._addresses_of: Membership | None = None
        self._installing: asyncio.Task[None] | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}  # kept alive, in order of their birth
        wake_self = partial(wake, self)
        self.reads = ReadBarriers(core, boot, wake_self, lambda: self.leader)
        self.transfers = SnapshotTransfers(
            self.gid, self.id, core, store, boot,
            post=self._post_chunk, wake=wake_self, guarded=self._guarded, spawn=self._spawn,
        )  # fmt: skip
        try:
            machine.reload(store.reader)
        except StopReplica as error:  # what it has applied it cannot go on from
            self._fall_silent(error)

    # What others may know

    @property
    def leads(self) -> bool:
        """Whether this replica believes that it leads; only a read barrier makes that certain."""
        return self.core.role is Role.LEADER and self.stopped_because is None

    @property
    def leader(self) -> Member | None:
        """Who leads, as far as this replica knows."""
        return self.member(self.core.leader) if self.core.leader != NO_REPLICA else None

    @property
    def hears_leader(self) -> bool:
        """Whether it leads, or has heard its leader lately. One that is no voter never gives its
        leader up by itself: it has nobody else to turn to."""
        core = self.core
        if self.stopped_because is not None or core.leader == NO_REPLICA:
            return False
        silent_at = core.heard_at + SILENT_TIMEOUTS * core.config.election_seconds_max
        return core.role is Role.LEADER or self._loop.time() < silent_at

    @property
    def applied(self) -> Index:
        return self.store.applied.index

    @property
    def age(self) -> float:
        """How many seconds ago, at most, what is applied here was everything that anybody had been
        told of; infinite when that is not known. See `raft/host/staleness.py`."""
        return self.reads.staleness.age(self._loop.time())

    @property
    def behind_seconds(self) -> float:
        """How far this replica lags, in seconds; 0 while it leads, or keeps up. It is the `age`,
        less what that comes to in an idle group, whose followers seldom ask how far it is."""
        if self.leads:
            return 0.0
        natural = AGE_BEATS * self.core.config.heartbeat_seconds
        return max(0.0, min(self.age, self._loop.time() - self._led_until) - natural)

    @property
    def installing(self) -> bool:
        """Whether a snapshot is taking the place of this replica's state."""
        return self._installing is not None or self.transfers.receiver.staged is not None

    def member(self, replica: ReplicaId) -> Member | None:
        """The member with this id, in the membership in force."""
        membership = self.core.membership
        for member in (*membership.voters, *membership.outgoing, *membership.learners):
            if member.id == replica:
                return member
        return None

    # What others may ask

    def propose(self, data: bytes) -> EntryId | None:
        """Append a command to the group's log; None when this replica does not lead, or when no
        turn has seen yet that it does: nobody would be told if it ended before the next one.

        Raises:
            Overloaded: too many bytes wait for commit.
        """
        if self.stopped_because is not None or not self._led:
            return None
        placed = self.core.propose(data)
        self._wake(self)
        return placed

    def read_barrier(self) -> "asyncio.Future[None]":
        """A future that resolves when the local state holds all that was acknowledged before.

        All reads that wait share one round of confirmations. Fails with `NotLeader` when there is
        no leader, another one, or too many reads wait; with `Unavailable` when the leader did not
        confirm in time; with `ReplicaStopped` when this replica fell silent.
        """
        future: asyncio.Future[None] = self._loop.create_future()
        if self.stopped_because is not None:
            future.set_exception(ReplicaStopped(self.stopped_because))
        else:
            self.reads.waiting.append(future)
            self._wake(self)
        return future

    def capture_after(self, data: bytes, take: Callable[[Capture], None]) -> Callable[[], None]:
        """Give `take` the state as the next entry leaves it that holds just `data`, once.

        An index names one entry for ever, so replicas that wait for the same one get the same
        state, to the byte, whatever is written meanwhile. A replica that gets there by a snapshot
        applies no such entry, and one that stops applies none at all: the caller has a time-out.

        Args:
            take: Called in the step that applied the entry; the capture is its own to close.

        Returns:
            A function that ends the waiting.
        """
        waiting = (data, take)
        self._awaited.append(waiting)

        def end() -> None:
            if waiting in self._awaited:
                self._awaited.remove(waiting)

        return end

    def change_members(
        self,
        *,
        add: Sequence[tuple[NodeId, str]] = (),
        remove: Sequence[ReplicaId] = (),
    ) -> EntryId:
        """Begin a change of members; it goes on by itself, through the log (see `Membership`).

        Raises:
            NotLeader, MembershipRefused: nothing was proposed.
        """
        if not self.leads:
            raise NotLeader(self.leader)
        placed = self.core.change_members(add=add, remove=remove)
        self._wake(self)
        return placed

    def transfer(self, to: ReplicaId) -> None:
        """Hand the leadership to another voter.

        Raises:
            NotLeader, TransferRefused: nothing changed.
        """
        if not self.leads:  # its core leads on where it has stopped, and would hand over in silence
            raise NotLeader()
        self.core.transfer(to)
        self._wake(self)

    # What the host calls

    def take(
        self,
        content: AnyMessage | SnapshotChunk | ChunkReply,
        address: str,
        traces: Traces = (),
    ) -> None:
        """Take what another replica of the group said."""
        if self.stopped_because is not None:
            return
        if content.target != self.id or content.source == self.id:
            return
        self._learned[content.source] = address
        if self._tracer is not None:
            self._tracer.taken(content, traces)
        try:
            if isinstance(content, APPENDS):  # as nearly always under load
                self.core.step(content, self._loop.time())
            elif isinstance(content, Heartbeat):
                self._take_heartbeat(content, address, self._loop.time())
                return
            elif isinstance(content, HeartbeatReply):
                if self.core.hear(content, self._loop.time()):
                    return
                self.core.step(content, self._loop.time())
            elif isinstance(content, SnapshotChunk):
                if self._installing is None:
                    self.transfers.take(content)
            elif isinstance(content, ChunkReply):
                self.transfers.answered(content)
            elif not isinstance(content, InstallSnapshot):  # only its own driver may say that one
                self.core.step(content, self._loop.time())
        except Exception as error:
            self._fall_silent(error)
        self._wake(self)

    def _take_heartbeat(self, heartbeat: Heartbeat, address: str, now: float) -> None:
        """Where nothing else follows from it, the answer leaves without a turn, to where it came
        from: it shows the term and nothing of the entries on their way to the disk (see
        `_send_promises`)."""
        reply = None if self._saving_hard_state else self.core.answer(heartbeat, now)
        if reply is None:
            self.core.step(heartbeat, now)
        else:
            traces = () if self._tracer is None else self._tracer.sending(reply)
            self._courier.post(address, Envelope(self.gid, self.uuid, reply, traces))
        reads = self.reads
        if reads.staleness.is_due(now):
            reads.stay_fresh(now)
        if reply is None or heartbeat.asks or reads.asked:
            self._wake(self)

    def peer_down(self, address: str) -> None:
        """Start an early election if the process at `address`, which is down, was the leader."""
        if self.stopped_because is None and self._address(self.core.leader) == address:
            self._guarded(partial(self.core.leader_down, self._loop.time()))
            self._wake(self)

    def timeout(self, now: float) -> float:
        """Let the core's deadline have its effect, if it has come; returns the next one.
        Heartbeats alone leave without a turn."""
        core = self.core
        try:
            beats = core.beat(now)
            if beats is not None:
                for beat in beats:
                    self._post(beat)
            elif core.deadline <= now:
                self._wake(self)
                core.timeout(now)
        except Exception as error:
            self._fall_silent(error)
        return core.deadline

    def turn(self) -> None:
        """Carry out everything that the core decided since the last turn."""
        if self.stopped_because is not None:
            return
        try:
            self._turn()
        except Exception as error:
            self._fall_silent(error)

    @property
    def may_apply(self) -> bool:
        """Whether committed entries wait to be applied, and this is the time for it.

        A follower saves first: what its leader waits for is the acknowledgement, and a loop that
        applies would hold up the thread that syncs (both want the interpreter). The end of the
        save wakes the replica. Reads that wait here for what is applied change that; and so does
        a backlog: under a steady load the next save begins with the end of the last, and who waited
        for a pause would never apply, keep its whole log, and lead late when it is elected.
        """
        if not self._committed or self._installing is not None or self.stopped_because is not None:
            return False
        return (
            not self._saving
            or self.core.role is Role.LEADER
            or bool(self.reads.ready)
            or self.core.commit - self.applied >= APPLY_BEHIND_MAX
        )

    def apply(self) -> None:
        """Apply a slice of what is committed."""
        self._guarded(self._apply_some)

    def compact(self, durable: Index, keep_from: Index) -> None:
        """Cut the log up to what is durably applied, but for a tail that slow followers read: what
        lies above `keep_from`.

        Safe because the state machine's tables hold every entry up to `durable` (redisraft#43 is
        the loss that follows otherwise), and what a snapshot under way still needs is kept.
        """
        self._guarded(partial(self._compact, durable, keep_from))

    def _compact(self, durable: Index, keep_from: Index) -> None:
        index = self.transfers.may_cut(min(durable, keep_from))
        if index > self.core.log.start.last.index:
            start = self.core.compact(Index(index))
            self._log_store.cut(self.gid, start)

    def give_up_snapshots(self, floor: Index) -> None:
        """End the snapshots that keep the log from `floor` on; see `SnapshotTransfers.give_up`."""
        self._guarded(partial(self.transfers.give_up, floor))

    def collect_garbage(self, rows_max: int) -> bool:
        """Delete a slice of what the machine will never read again; each replica by itself.

        Returns:
            Whether there may be more.
        """
        if self.stopped_because is not None or self._installing is not None:
            return False
        try:
            deletes = self._machine.garbage(self.store.reader, rows_max)
            if deletes:
                self.store.commit(deletes, self.store.applied, None)
            return bool(deletes)
        except Exception as error:
            self._fall_silent(error)
            return False

    def stop(self, because: str) -> None:
        """Fall silent: nothing is sent, saved or applied from here on."""
        if self.stopped_because is not None:
            return
        self.stopped_because = because
        for task in list(self._tasks):
            task.cancel()
        self.reads.stop(ReplicaStopped(because))
        self.core.let_go()
        self._machine.stopped()

    # The turn

    def _guarded(self, act: Callable[[], object]) -> None:
        if self.stopped_because is not None:
            return
        try:
            act()
        except Exception as error:
            self._fall_silent(error)

    def _fall_silent(self, error: Exception) -> None:
        """A broken invariant stops this replica, not its neighbours."""
        log.error("group %d: replica %d stopped", self.gid, self.id, exc_info=error)
        self.stop(f"{type(error).__name__}: {error}")

    def _turn(self) -> None:
        reads = self.reads
        if reads.waiting or reads.asked:
            reads.ask()
        reads_back = self.core.log.reads_back
        while self._installing is None and (ready := self.core.ready()) is not NOTHING:
            self._carry_out(ready)
            if self.core.is_quiet:
                break  # as nearly always, and cheaper than to ask for nothing
            if self.core.log.reads_back > reads_back:
                self._wake(self)  # for what follows: others have their turn between two pages
                break
        transfers = self.transfers
        if self._installing is None and transfers.receiver.staged is not None:
            transfers.receiver.abort()  # the core had no use for it: older than what is committed
        if transfers.streams:
            transfers.end_stale()
        if (self.core.role is Role.LEADER) is not self._led:
            self._note_leadership()

    def _carry_out(self, ready: Ready) -> None:
        """The effect order; see the module's text. One save, then what it promises."""
        for append in ready.early:
            self._post(append)
        if ready.must_save:
            saved = self._log_store.save(self.gid, ready.hard_state, ready.entries)
            self._last_save = saved
            if self._tracer is not None:
                self._tracer.saving(ready.entries, saved)
            if ready.hard_state is not None:
                self._hard_state_save = saved
        if ready.snapshot is not None:
            self._installing = self._spawn(self._install(ready, ready.snapshot))
        elif ready.must_save:
            last = ready.entries[-1].id if ready.entries else None
            saved.add_done_callback(partial(self._saved, ready.messages, last))
        else:
            self._send_promises(ready.messages)
        self._committed.extend(ready.committed)
        if self._tracer is not None:
            self._tracer.committed(ready.committed)
        for read in ready.reads:
            self.reads.confirmed(read, self.applied)
        for follower in ready.send_snapshot:
            self.transfers.send(follower)

    def _saved(
        self,
        messages: Sequence[AnyMessage],
        last: EntryId | None,
        saved: "asyncio.Future[None]",
    ) -> None:
        if self.stopped_because is not None or saved.cancelled():
            return
        saved.result()  # a failed save has ended the process already
        if last is not None:
            self._guarded(partial(self.core.persisted, last.index, last.term))
        for message in messages:
            self._post(message)
        self._wake(self)

    def _send_promises(self, messages: Sequence[AnyMessage]) -> None:
        """Send what this Ready itself did not save for; an earlier save may still be under way."""
        if not messages:
            return
        held: list[AnyMessage] = []
        saving, voting = self._saving, self._saving_hard_state
        durable = self.core.log.durable
        for message in messages:
            # A hand-over because the own disk is slow must not wait for that disk; nor a read, for
            # what others wrote.
            waits = saving and (voting or not isinstance(message, TERM_ONLY))
            # A save has ended, and the core hears of it next. A heartbeat that is read before that
            # (by uvloop, which reads sockets first) is answered with less than this acknowledges,
            # and the leader takes that for a loss (`Replication.take_heartbeat_reply`).
            if waits or (isinstance(message, AppendReply) and message.match > durable):
                held.append(message)
            else:
                self._post(message)
        if held:
            assert self._last_save is not None
            self._last_save.add_done_callback(partial(self._saved, held, None))

    @property
    def _saving(self) -> bool:
        return self._last_save is not None and not self._last_save.done()

    @property
    def _saving_hard_state(self) -> bool:
        return self._hard_state_save is not None and not self._hard_state_save.done()

    def _post(self, message: AnyMessage) -> None:
        if message.target == self.id:
            self._guarded(partial(self.core.step, message, self._loop.time()))
            self._wake(self)
            return
        address = self._address(message.target)
        if address is not None:
            traces = () if self._tracer is None else self._tracer.sending(message)
            parcel = (self.gid, self.uuid, message, traces)
            self._courier.post(address, tuple.__new__(Envelope, parcel))

    def _address(self, replica: ReplicaId) -> str | None:
        """Where a replica is spoken to: where it was last heard, before what the membership says.

        A membership in force need not be committed. One that another leader is about to cut away
        may name a node for an id that was then given to a replica elsewhere: who believed it would
        answer its leader at the wrong node, never be heard, and so never lose that entry. (A node
        that moved to another address is found by what it says, too.)
        """
        heard = self._learned.get(replica)
        if heard is not None:
            return heard
        return self._named_addresses().get(replica)

    def _named_addresses(self) -> dict[ReplicaId, str]:
        membership = self.core.membership
        if membership is not self._addresses_of:
            everyone = (*membership.outgoing, *membership.learners, *membership.voters)
            self._addresses = {member.id: member.address for member in everyone}
            self._addresses_of = membership
        return self._addresses

    def find(self, node: NodeId, address: str) -> None:
        """A node is there by now, whatever the membership says: until its replica is heard, or the
        membership is another."""
        named = self._named_addresses()
        for member in members(self.core.membership).values():
            if member.node == node:
                named[member.id] = address

    # Applying

    def _apply_some(self) -> None:
        entries: list[Entry] = []
        size = 0
        awaited = [data for data, _ in self._awaited] if self._awaited else ()
        while self._committed and len(entries) < APPLY_ENTRIES_MAX and size < APPLY_BYTES_MAX:
            entry = self._committed.popleft()
            entries.append(entry)
            size += len(entry.data)
            if awaited and entry.data in awaited:
                break  # its state must not hold what comes after it
        last = entries[-1]
        assert entries[0].index == self.applied + 1, "entries must be applied once, in order (R6)"
        membership: Membership | None = None
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                membership = decode_membership(entry.data)
        rows = self.store.overlay()
        self._machine.apply(entries, rows)
        self.store.commit(rows.writes(), last.id, membership)
        if awaited and last.data in awaited:
            self._give_state(last.data)
        self.core.applied_to(last.index)
        self.transfers.receiver.reached(last.index)
        self.reads.serve(self.applied)
        if self.core.commit > last.index:
            self._wake(self)  # applied entries free the core's window, and more wait

    def _give_state(self, data: bytes) -> None:
        takers = [take for awaited, take in self._awaited if awaited == data]
        self._awaited = [waiting for waiting in self._awaited if waiting[0] != data]
        for take in takers:
            take(self.store.capture())

    def _note_leadership(self) -> None:
        if self._led:  # who waits for what is committed gets an answer, and not "unknown"
            for _ in range(LAST_SLICES_MAX):
                if self._committed and self._installing is None:
                    self._apply_some()
        self._led = not self._led
        self.times_led += self._led
        self._led_until = self._loop.time()
        words = "became leader" if self._led else "lost leadership"
        log.info("group %d: replica %d %s, term %d", self.gid, self.id, words, self.core.term)
        self._machine.leadership_changed(self._led)

    # Snapshots

    def _post_chunk(self, content: SnapshotChunk | ChunkReply) -> None:
        address = self._address(content.target)
        if address is not None and self.stopped_because is None:
            self._courier.post(address, Envelope(self.gid, self.uuid, content))
            self._wake(self)

    async def _install(self, ready: Ready, meta: SnapshotMeta) -> None:
        """Replace state and log by the staged snapshot, in the order that a crash may cut anywhere.

        First the rows, applied index and membership flip in one batch and become durable; then
        one synced batch restarts the log there. Dying between the two leaves an applied index
        past the log, which the next start finishes. Only then is the snapshot acknowledged.

        Saves that are under way go on beside it, a new term's or vote's too. They are durable
        before the log's reset is, because a log's saves are in order; and until then nothing that
        they bring matters: whatever log the next start finds behind the applied index, it resets.

        What the machine keeps in memory follows the rows in the same step of the loop: who looks
        at both in between, without asking for a barrier, must not find halves of two states.
        """
        await self.transfers.receiver.claim().install()
        self._machine.reload(self.store.reader)
        self._machine.snapshot_installed(meta.last.index)
        await asyncio.shield(self._log_store.reset(self.gid, meta))
        while self._committed and self._committed[0].index <= meta.last.index:
            self._committed.popleft()
        self._installing = None
        self._guarded(partial(self._installed, ready, meta))

    def _installed(self, ready: Ready, meta: SnapshotMeta) -> None:
        self.core.applied_to(meta.last.index)
        self.core.persisted(*meta.last)
        for message in ready.messages:
            self._post(message)
        self.reads.serve(self.applied)
        self._wake(self)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task: asyncio.Task[None] = self._loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._reap)
        return task

    def _reap(self, task: "asyncio.Task[None]") -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("group %d: replica %d stopped", self.gid, self.id, exc_info=error)
            self.stop(f"{type(error).__name__}: {error}")
