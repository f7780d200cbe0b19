"""All replicas of one node: one timer, one log, one outbox a peer node.

A *turn* of the loop serves every replica that something happened to: their saves become one batch
and one sync, their messages one frame a peer. Heartbeats of all groups fall on one grid of time
(`raft/core/leader.py`), so an idle node wakes ten times a second however many groups it hosts.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from math import floor
from random import Random
from typing import Final

from raft.core.config import RaftConfig
from raft.core.election_timeout import SharedElectionTimeout
from raft.core.entry_cache import EntryCache
from raft.core.log import Log
from raft.core.membership import IDS_SKIPPED, members
from raft.core.quorum import VoterConfig
from raft.disk.data_store import OrphanSweep, ReplicaData, reconcile
from raft.disk.leveldb_options import LARGE_BYTES
from raft.disk.log_store import LogStore, ReplicaRecord
from raft.errors import BadMessage, DataUnusable
from raft.host.background import start_supervised_task
from raft.host.deadlines import NEVER, Deadlines
from raft.host.envelope import Envelope
from raft.host.frames import FrameCodec
from raft.host.quiescence import QuiescentRaft
from raft.host.replica import Replica
from raft.host.sender import Sender
from raft.host.tracing import EntryTracer
from raft.mypyc_attributes import mypyc_attr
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

log = logging.getLogger("raft.host")

GARBAGE_ROWS_MAX: Final = 1_000
REASONS_MAX: Final = 64
"""Frames that were not taken are counted by reason; past this many reasons the rest is counted
together, as malformed."""
ANOTHERS_NAME: Final = "said in another node's name"
BEHIND_SECONDS_MAX: Final = 5.0
"""When the data disk has been too far behind to apply anything for this long, the node gives its
leaderships away."""
HOUSEKEEPING_SECONDS: Final = 0.5
CLEANING_SECONDS: Final = 0.05
"""After this long no further slice of garbage is deleted until the next housekeeping ..."""
SLICES_MAX: Final = 20
"""... nor after this many."""
STREAM_DOUBLINGS_MAX: Final = 6
"""Each snapshot stream that is given up doubles what the log may hold behind the next one, this
many times at most."""
LARGE_TIMES: Final = 8
"""A log of large entries may hold so many times as much. They lie in files, which the data shares
(`raft/disk/large_values.py`): so they take room only where a key was written again. And a follower
that was away for some seconds, while a file was written, would need a snapshot of everything."""
WORTH: Final = 4
"""A log is cut only where that removes at least one part in `WORTH` of what it may hold."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactionConfig:
    """When a group's log is cut. Past either bound the data is flushed and the prefix dropped, if
    that removes enough (`WORTH`): each flush writes tables that LevelDB has to merge again."""

    log_bytes_max: int = 32 * 1024 * 1024
    log_entries_max: int = 100_000
    keep_entries: int = 2_000
    """Entries kept at the log's end, so that a slow follower needs no snapshot; but no more of them
    than fit in half of `log_bytes_max`."""
    snapshot_log_bytes_max: int = 1024 * 1024 * 1024
    """What the log may hold behind a snapshot on its way out, whose follower will need it from
    there. Past it the stream is given up and a new one begun, with twice the bound while the disk
    has room: a follower that takes snapshots more slowly than its group writes must not fill its
    leader's disk."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Host:
    """The replicas that this node holds, and what they share.

    Args:
        node: This node's id.
        address: Where peers dial this node; it goes into the memberships of groups born here.
        log_store: Every group's log.
        data_disk: Every group's state-machine rows.
        courier: Takes what replicas say to other nodes.
        codec: Unpacks frames from other nodes.
        config: The one Raft configuration of all groups.
        rng: The source of election time-outs.
        boot: A number that no earlier life of this node used.
    """

    def __init__(
        self,
        *,
        node: NodeId,
        address: str,
        log_store: LogStore,
        data_disk: Disk,
        courier: Sender,
        codec: FrameCodec,
        config: RaftConfig,
        rng: Random,
        boot: int,
        compaction: CompactionConfig | None = None,
    ) -> None:
        self.node, self.address = node, address
        self.replicas: dict[GroupId, Replica] = {}
        self.entry_memory: Final = EntryCache(config.cache_bytes_max)
        """What the logs of all replicas keep of their entries in memory."""
        self.dropped: Counter[str] = Counter()  # parcels and frames not taken, by reason
        self._places: dict[GroupId, tuple[Membership, dict[ReplicaId, NodeId]]] = {}
        self._log_store = log_store
        self._data_disk = data_disk
        self._courier = courier
        self._codec = codec
        self._config = config
        self._compaction = compaction or CompactionConfig()
        self._rng = rng
        self._patience = SharedElectionTimeout(Random(rng.random()))
        self._boot = boot
        self._loop = asyncio.get_running_loop()
        self._due: dict[Replica, None] = {}  # an ordered set: who gets a turn
        self._turn_scheduled = False
        self._applying: dict[Replica, None] = {}  # an ordered set: who has entries to apply
        self._apply_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = NEVER  # uvloop gives a due timer no `when`
        self._deadlines: Deadlines[Replica] = Deadlines()
        self._closed = False
        self._dropping: dict[GroupId, None] = {}  # not yet durably
        self._cramped: dict[NodeId, None] = {}  # nodes that said last that their disks are full
        self._orphans = True  # rows of dropped replicas may lie on the data disk
        self._sweep = OrphanSweep(data_disk)
        self._housekeeper = start_supervised_task(
            self._keep_house, "log compaction failed, so the Raft logs on this node keep growing"
        )

    def messages_dropped(self) -> "Counter[str]":
        """What came from other nodes and was not taken, by reason: by this host, and by the cores
        of its replicas, which take nothing that no correct peer sends."""
        counts = Counter(self.dropped)
        for replica in self.replicas.values():
            counts.update(replica.core.dropped)
        return counts

    # Replicas

    def records(self) -> list[ReplicaRecord]:
        """The replicas on this node's disk, started or not."""
        return self._log_store.replicas()

    def record(self, gid: GroupId) -> ReplicaRecord | None:
        """A group's replica on this node's disk, started or not."""
        return self._log_store.find(gid)

    @property
    def boot(self) -> int:
        """A number that no earlier life of this node on this directory used."""
        return self._boot

    def log_bytes(self, gid: GroupId) -> int:
        """What a group's log holds here, in bytes; framing not counted."""
        return self._log_store.bytes(gid)

    @property
    def frames_sent(self) -> int:
        """Frames made for other nodes so far; one holds the messages of many groups."""
        return self._codec.frames_packed

    @property
    def messages_sent(self) -> int:
        """What these frames held."""
        return self._codec.parcels_packed

    async def put_up_sign(self, flags: int = 0) -> None:
        """See `LogStore.put_up_sign`."""
        await self._log_store.put_up_sign(flags=flags)

    async def found_group(self, gid: GroupId, uuid: GroupUuid, incarnation: int) -> ReplicaRecord:
        """Give birth to a group: one voter, this node. The explicit, synced command that draws
        `uuid` is the caller's; every other member comes in through the group's own log."""
        founder = Member(ReplicaId(1), self.node, self.address)
        membership = Membership(voters=(founder,), next_id=ReplicaId(2))
        record = ReplicaRecord(gid, uuid, founder.id, incarnation)
        await self._log_store.create_replica(record, SnapshotMeta(membership=membership))
        return record

    async def create_replica(self, record: ReplicaRecord) -> None:
        """Create a blank replica, to be filled by its group's leader. Never done by a message."""
        await self._log_store.create_replica(record, SnapshotMeta())

    async def drop_replica(self, gid: GroupId) -> None:
        """Delete this node's replica of a group; a tombstone keeps its id from coming back.

        Its rows go in slices, by housekeeping; a crash in between is noticed by the next life.
        """
        replica = self.replicas.pop(gid, None)
        if replica is not None:
            replica.stop("removed from this node")
            self.dropped.update(replica.core.dropped)
        self._dropping[gid] = None
        dropped = self._log_store.drop_replica(gid)
        dropped.add_done_callback(partial(self._dropped, gid))
        await asyncio.shield(dropped)  # a caller that gives up takes nothing back

    def _dropped(self, gid: GroupId, dropped: "asyncio.Future[None]") -> None:
        """It is durable that the replica is gone. Its rows go only now: a crash that kept their
        deletion and lost the drop would leave a log without the state that it builds on."""
        self._dropping.pop(gid, None)
        self._orphans, self._sweep = True, OrphanSweep(self._data_disk)

    async def rebirth(self, gid: GroupId, uuid: GroupUuid) -> ReplicaRecord:
        """Make this node's replica the only voter of a group born from it, under `uuid`.

        The replica must have been asked first whether it may (`shardkv/recovery/service.py`). It is
        stopped here; `start_replica` starts it again as what it is now.
        """
        replica = self.replicas.pop(gid)
        replica.stop("it is being re-created by recovery")
        old = replica.record
        id = ReplicaId(replica.core.membership.next_id + IDS_SKIPPED)
        record = ReplicaRecord(gid, uuid, id, old.incarnation)
        founder = Member(id, self.node, self.address)
        membership = Membership(voters=(founder,), next_id=ReplicaId(id + 1))
        await self._log_store.rebirth(record, membership)
        return record

    async def start_replica(
        self, gid: GroupId, machine: StateMachine, tracer: EntryTracer | None = None
    ) -> Replica:
        """Load a replica from disk, check it, and let it take part.

        Args:
            tracer: Follows single entries; None: nobody does.

        Raises:
            DataUnusable: the log or the data is damaged, or they do not belong together.
        """
        data = ReplicaData(self._data_disk, gid)
        await reconcile(self._log_store, data, gid)
        assert gid not in self.replicas, f"the replica of group {gid} is already running"
        saved = self._log_store.load(gid)
        log_ = Log(saved.start, self._reader(gid), self.entry_memory)
        log_.restore(saved.entries)
        applied = data.applied.index
        if not saved.start.last.index <= applied <= log_.last.index:
            raise DataUnusable(
                f"group {gid}: applied index {applied} is outside the log "
                f"({saved.start.last.index}, {log_.last.index}], so the log and data databases "
                "do not belong together; remove this replica and add it again"
            )
        core = QuiescentRaft(
            self._config,
            id=saved.record.replica,
            log=log_,
            hard_state=saved.hard_state,
            applied=applied,
            rng=Random(f"{self._rng.random()}/{gid}"),
            now=self._loop.time(),
            patience=self._patience,
        )
        replica = Replica(
            saved.record,
            core,
            self._log_store,
            data,
            machine,
            self._courier,
            wake=self._wake,
            boot=self._boot,
            tracer=tracer,
        )
        self.replicas[gid] = replica
        self._wake(replica)
        return replica

    def _reader(self, gid: GroupId) -> Callable[[Index, Index, int], Sequence[Entry]]:
        return lambda lo, hi, bytes_max: self._log_store.read(gid, lo, hi, bytes_max)

    # What comes in

    def receive(self, data: bytes, speaker: str = "") -> None:
        """Take a frame from a peer node; what does not fit is counted by reason and dropped.

        Args:
            speaker: The node that the sender was shown to be; "" if nobody has looked. It speaks
                for itself alone, whatever the frame says: a vote or an acknowledgement in the name
                of another node would count as that one's.
        """
        try:
            frame = self._codec.unpack(data)
        except BadMessage as error:
            reason = str(error)  # it may quote what a stranger sent
            self.dropped[reason if len(self.dropped) < REASONS_MAX else "malformed"] += 1
            return
        if speaker and frame.node != speaker:
            self.dropped[ANOTHERS_NAME] += 1
            return
        if not frame.roomy:
            self._cramped[frame.node] = None
        elif self._cramped:
            self._cramped.pop(frame.node, None)
        for parcel in frame.parcels:
            if speaker and not self._is_of(parcel, speaker):
                self.dropped[ANOTHERS_NAME] += 1
            else:
                self.deliver(parcel, frame.address)

    def _is_of(self, parcel: Envelope, node: str) -> bool:
        """Whether a parcel may come from a replica on this node.

        Only what is committed says where a replica is: an id in an entry that is cut away later may
        be given to another node. A replica that is not known here yet may be anywhere: it came
        while this one was away, and may lead its group by now.
        """
        gid, uuid, content, _ = parcel
        replica = self.replicas.get(gid)
        if replica is None or replica.uuid != uuid:
            return True  # nobody will listen
        membership = replica.core.log.membership_at(replica.core.commit)
        known = self._places.get(gid)
        if known is None or known[0] is not membership:
            places = {id: member.node for id, member in members(membership).items()}
            known = self._places[gid] = (membership, places)
        return known[1].get(content.source, node) == node

    def deliver(self, parcel: Envelope, address: str) -> None:
        """Hand a parcel to its replica, if it is for one of ours. A message creates nothing."""
        gid, uuid, content, traces = parcel
        replica = self.replicas.get(gid)
        if replica is None:
            self.dropped["no such replica"] += 1
        elif replica.uuid != uuid:
            self.dropped["another group's uuid"] += 1
        else:
            replica.take(content, address, traces)

    def peer_down(self, address: str) -> None:
        """Start early elections in the groups that the process at `address` led until it died."""
        for replica in self.replicas.values():
            replica.peer_down(address)

    # Room on the disks

    def watch_disk(self, roomy: Callable[[], bool]) -> None:
        """Tell the other nodes, in every frame, whether this one has room for clients' writes."""
        self._codec.roomy = roomy

    def has_room(self, gid: GroupId) -> bool:
        """Whether a majority of a group's voters answer, and have room for what clients write, as
        far as their nodes said last.

        What is committed needs a majority's disks, and a full one ends its node: a leader with room
        of its own would write its followers' disks full, one after the other, until the group has
        no majority. Each frame says it anew, so a late or lost one means nothing for long; who was
        never heard is taken to have room. A dead voter's room is of no use: with one of three dead
        and one full, each write would need the full one.
        """
        if not self._cramped and self._codec.roomy():
            return True
        core = self.replicas[gid].core
        cramped = {
            member.id
            for member in members(core.membership).values()
            if member.node in self._cramped
            or (member.node == self.node and not self._codec.roomy())
        }
        now = self._loop.time()
        return VoterConfig.of(core.membership).agrees(
            lambda voter: voter not in cramped and core.hears(voter, now)
        )

    # Turns and time

    def _wake(self, replica: Replica) -> None:
        self._due[replica] = None
        if not self._turn_scheduled:  # of all calls the most frequent one
            self._schedule_turn()

    def _schedule_turn(self) -> None:
        if not self._turn_scheduled and not self._closed:
            self._turn_scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._turn_scheduled = False
        if self._closed:
            return
        due, self._due = self._due, {}
        for replica in due:
            replica.turn()
            deadline = replica.core.deadline
            if not self._deadlines.covers(replica, deadline) and replica.stopped_because is None:
                self._deadlines.note(replica, self._look_at(deadline, self._loop.time()))
        self._courier.flush()
        self._arm()
        for replica in due:
            if replica.may_apply:
                self._applying[replica] = None
        self._schedule_apply()

    def _schedule_apply(self) -> None:
        """Apply later in this turn of the loop: what was said to peers is handed to their
        connections first, and what came in meanwhile is looked at between two slices. While the
        disk is far behind, nothing is applied, and the loop does all else."""
        if self._applying and not self._apply_scheduled:
            self._apply_scheduled = True
            relief = self._data_disk.relief
            if relief is None:
                self._loop.call_soon(self._apply_turn)
            else:
                self._hold_back(on=True)
                relief.add_done_callback(lambda _: self._relieved())
                self._loop.call_later(BEHIND_SECONDS_MAX, self._still_behind, relief)

    def _hold_back(self, *, on: bool) -> None:
        """What waits to be applied is bounded for each group: of hundreds, that is no bound."""
        for replica in self.replicas.values():
            replica.core.hold_back(on=on)

    def _relieved(self) -> None:
        self._hold_back(on=False)
        self._apply_turn()

    def _still_behind(self, relief: "asyncio.Future[None]") -> None:
        """Where nothing could be applied for so long, a leader here has answered nobody."""
        if not (self._closed or relief.done()):
            self.hand_over()
            self._loop.call_later(BEHIND_SECONDS_MAX, self._still_behind, relief)

    def _apply_turn(self) -> None:
        """A slice of each replica that has something committed. Who may not apply now is woken
        when it may, and comes back by way of a turn."""
        self._apply_scheduled = False
        if self._closed:
            return
        applying, self._applying = self._applying, {}
        for replica in applying:
            if replica.may_apply:
                replica.apply()
                if replica.may_apply:
                    self._applying[replica] = None
        self._schedule_apply()

    def _arm(self) -> None:
        """Wake at the first deadline, unless an earlier timer already will."""
        deadline = self._deadlines.first
        if deadline >= self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self._loop.call_at(deadline, self._on_timer)

    def _on_timer(self) -> None:
        rang_for, self._timer, self._timer_at = self._timer_at, None, NEVER
        if self._closed:
            return
        now = max(self._loop.time(), rang_for)  # it may ring early by the clock's resolution
        for replica in self._deadlines.take(now):
            if replica.stopped_because is not None:
                continue
            deadline = replica.timeout(now)
            if now < deadline < NEVER:  # else it was woken, and its turn will tell
                self._deadlines.note(replica, self._look_at(deadline, now))
        self._schedule_turn()  # which sends the heartbeats
        self._arm()

    def _look_at(self, deadline: float, now: float) -> float:
        """When to look again for a deadline: with the last beat of this node before it, since by
        then it has nearly always moved on, and so a node at rest wakes for its beats alone."""
        if deadline == NEVER:
            return NEVER
        every = self._config.heartbeat_seconds
        beat = floor(deadline / every) * every
        return beat if now < beat < deadline else deadline

    # Housekeeping

    async def _keep_house(self) -> None:
        """Cut logs that have grown, and delete what no state needs, in slices."""
        while True:
            await asyncio.sleep(HOUSEKEEPING_SECONDS)
            for replica in self.replicas.values():
                self._bound_streams(replica)
            if any(self._log_is_long(replica) for replica in self.replicas.values()):
                await self.compact()
            self._log_store.sweep(GARBAGE_ROWS_MAX)  # once: it is a sync
            until = self._loop.time() + CLEANING_SECONDS
            for _ in range(SLICES_MAX):
                if self._data_disk.relief is not None or not self._clean_up():
                    break
                if self._loop.time() >= until:
                    break
                await asyncio.sleep(0)

    def _clean_up(self) -> bool:
        """Delete a slice of each kind; returns whether there may be more."""
        more = False
        for replica in list(self.replicas.values()):
            more = replica.collect_garbage(GARBAGE_ROWS_MAX) or more
            if isinstance(replica.store, ReplicaData):
                more = replica.store.collect_garbage(GARBAGE_ROWS_MAX) or more
        if self._orphans:
            held = {record.gid: None for record in self.records()} | self._dropping
            self._orphans = self._sweep.slice(held, GARBAGE_ROWS_MAX)
        return more or self._orphans

    def _log_is_long(self, replica: Replica) -> bool:
        if replica.stopped_because is not None:
            return False
        gid, config = replica.gid, self._compaction
        start, last = replica.core.log.start.last.index, replica.core.log.last.index
        bytes_max = self._log_bytes_max(replica)
        if last - start <= config.log_entries_max and self._log_store.bytes(gid) <= bytes_max:
            return False
        end = min(replica.applied, self._keep_from(replica))
        if replica.transfers.floor is not None:
            end = min(end, replica.transfers.floor)
        return end > start and (
            end - start >= config.log_entries_max // WORTH
            or self._log_store.bytes_up_to(gid, end) >= bytes_max // WORTH
        )

    def _log_bytes_max(self, replica: Replica) -> int:
        """What a log may hold before it is cut."""
        entries = replica.core.log.last.index - replica.core.log.start.last.index
        are_large = self._log_store.bytes(replica.gid) >= max(entries, 1) * LARGE_BYTES
        # On a disk that is nearly full deletes must give room back. The log has their files, too.
        times = LARGE_TIMES if are_large and self._codec.roomy() else 1
        return self._compaction.log_bytes_max * times

    def _bound_streams(self, replica: Replica) -> None:
        floor, gid = replica.transfers.floor, replica.gid
        if floor is None or replica.stopped_because is not None:
            return
        # Who has just stepped down does not know any more how far the follower was: the log may be
        # cut past where its stream began.
        kept = max(floor, self._log_store.start(gid).last.index)
        behind = self._log_store.bytes(gid) - self._log_store.bytes_up_to(gid, kept)
        # The next one begins anew: with the same bound none would ever end. But where the disk is
        # all but full it holds.
        more = min(replica.transfers.given_up, STREAM_DOUBLINGS_MAX) if self._codec.roomy() else 0
        if behind > self._compaction.snapshot_log_bytes_max << more:
            replica.give_up_snapshots(floor)

    def _keep_from(self, replica: Replica) -> Index:
        """The end of what may be cut from a log, were it all applied durably."""
        bytes_max = self._log_bytes_max(replica) // 2
        return self._log_store.floor(replica.gid, self._compaction.keep_entries, bytes_max)

    async def compact(self) -> None:
        """Flush the data once for all groups, then cut each log up to what that made durable."""
        noted = [(replica, replica.applied) for replica in self.replicas.values()]
        await self._data_disk.flush()
        for replica, durable in noted:
            if replica.stopped_because is None:
                replica.compact(durable, self._keep_from(replica))

    # The end

    def hand_over(self, avoid: Collection[str] = ()) -> None:
        """Begin to hand each leadership that is held here to another voter. Whoever needs to know
        looks whether that one took it.

        All go to one node where it could lead them at once, since groups of the same nodes cost
        least together. A group that none of those could lead at once goes to the voter that is
        furthest.

        Args:
            avoid: Nodes that are chosen only if no other node could lead the group at once.
        """
        now = self._loop.time()
        led = [
            replica
            for replica in self.replicas.values()
            if replica.leads and replica.core.transfer_target == NO_REPLICA
        ]
        able = [(replica, replica.core.successors(now)) for replica in led]
        count = Counter(node for _, nodes in able for node in nodes)
        for replica, nodes in able:
            best = max(nodes, key=lambda node: (node not in avoid, count[node], node), default=None)
            to = replica.core.best_successor() if best is None else nodes[best]
            if to is not None:
                replica.transfer(to)

    def stop(self, because: str = "the node is stopping") -> None:
        """Let every replica fall silent at once; saves under way may still land."""
        self._closed = True
        self._housekeeper.cancel()
        if self._timer is not None:
            self._timer.cancel()
        for replica in self.replicas.values():
            replica.stop(because)
        self._courier.close()
