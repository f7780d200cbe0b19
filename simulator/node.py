"""A simulated node: the production components on a simulated loop, network and disk.

A *node* is a name and a drive, which outlive its processes. `start` begins a new incarnation, and
`crash` and `kill` end it. All work of a process runs in the node's context, so that the loop can
pause it and give it its own clock (`labrpc/sim/loop.py`).
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from random import Random
from typing import Any, Final, Protocol

from labrpc.sim.chance import RngStreams
from labrpc.sim.disk import DiskFailed, SimDrive
from labrpc.sim.loop import VirtualLoop, process_context, true_clock
from labrpc.sim.network import SimNetwork, SimTransport
from labrpc.transport import Address
from raft.core.config import RaftConfig
from raft.core.leases import LeaseOptions
from raft.core.log import Log
from raft.disk.log_store import LogStore, NodeIdentity, ReplicaRecord
from raft.errors import DataUnusable
from raft.host.frames import DAMAGED, FrameCodec
from raft.host.host import CompactionConfig, Host
from raft.host.replica import Replica
from raft.host.sender import FrameSender
from raft.host.tracing import EntryTracer
from raft.ports import Disk, StateMachine
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.types import NodeAddresses
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.healing.healer import Healer
from shardkv.datadir.disk_space import UNLIMITED, DiskSpace, DiskUsage
from shardkv.group.server.node_services import NodeServices
from shardkv.group.statemachine.phases import Phase
from shardkv.node.admin_service import AdminService
from shardkv.node.assembly import GroupServices
from shardkv.node.hinted_handoff.queue import HintedWriteQueue
from shardkv.node.maintenance import Maintenance
from shardkv.protocol.admin import (
    NodeStatus,
)
from shardkv.protocol.heartbeats import Heartbeat, Utilization
from shardkv.protocol.placement import Volume
from simulator.checkers import NodeSender, RaftInvariants, watch_drive
from simulator.directory_checker import DirectoryChecker
from simulator.observer import Observer
from simulator.store_invariants import WatchedMachine
from simulator.weaker_reads import watch_barrier

CLUSTER: Final = bytes(range(16))
EPOCH: Final = datetime(2026, 1, 1, tzinfo=UTC).timestamp()
"""The wall clock at the start of a run."""
LOG, DATA, PROMISES = "log", "data", ("promise-a", "promise-b")
HINTS: Final = "kept"


_HEALING_PROBES: Final = {
    "add": "healing gave a group more copies",
    "replace": "healing made a replica anew",
    "cancel": "healing took a change back",
    "discard": "healing took a change back",
    "transfer": "healing handed a leadership on",
    "create": "healing founded groups on new nodes",
    "move": "healing moved a replica further from others",
}
"""Probe names by the first word of a healing step (`describe` in `healing/step_types.py`)."""


class NodeEnvironment(Protocol):
    """The interface that a node needs from its cluster."""

    chance: RngStreams
    observer: Observer
    network: SimNetwork
    watchers: dict[GroupId, RaftInvariants]
    raft: RaftConfig
    compaction: CompactionConfig
    controllers: list[Address]
    nshards: int
    heal: HealPolicy | None
    keeps: tuple[str, ...]
    write_quorum: int
    may_be_ruined: bool
    checks_directories: bool
    lease_options: Callable[[str, int], LeaseOptions] | None

    def new_machine(self, gid: GroupId, nshards: int) -> WatchedMachine: ...

    def on_group_recovered(self, gid: GroupId, uuid: GroupUuid, log: Log) -> None: ...


class WatchedHost(Host):
    """A host that reports what its replicas send, store and apply to the checkers (R1 to R18)."""

    watchers: Mapping[GroupId, RaftInvariants]
    touched: dict[GroupId, None]
    last_barrier: dict[GroupId, "asyncio.Future[None]"]
    """The most recently requested read barrier of each group."""
    sim_cluster: NodeEnvironment
    directories: DirectoryChecker

    async def recreate_group(self, gid: GroupId, uuid: GroupUuid) -> ReplicaRecord:
        self.sim_cluster.on_group_recovered(gid, uuid, self.replicas[gid].core.log)
        return await super().recreate_group(gid, uuid)

    async def start_replica(
        self, gid: GroupId, machine: StateMachine, tracer: EntryTracer | None = None
    ) -> Replica:
        watcher = self.watchers[gid]
        replica = await super().start_replica(gid, watcher.machine(self.node, machine), tracer)
        watcher.started(self.node, replica)
        watcher.snapshots.enable()
        return replica

    def _wake(self, replica: Replica) -> None:
        self.touched[replica.gid] = None
        # A request for a barrier is queued first and then wakes the replica.
        waiting = replica.reads.waiting
        if waiting and waiting[-1] is not self.last_barrier.get(replica.gid):
            self.last_barrier[replica.gid] = waiting[-1]
            watch_barrier(self.watchers[replica.gid], self.node, replica, waiting[-1])
        if self.sim_cluster.checks_directories:
            self.directories.on_wake(replica)
        Host._wake(self, replica)  # hot path, so avoid `super`


class SimNode:
    """A node: its drive, and the process that is running on it, if any."""

    def __init__(self, cluster: NodeEnvironment, name: str) -> None:
        self.name = NodeId(name)
        self.address = Address(name)
        self.drive = SimDrive(cluster.chance.rng(f"drive/{name}"), on_failure=self._on_disk_failed)
        watch_drive(cluster.watchers, name, self.drive, log=LOG, data=DATA)
        self.starts = 0
        self.clock_offset = 0.0
        """The offset of the TTL clock from the loop's clock, in seconds."""
        self.wall_error = 0.0
        """How far the machine's wall clock is ahead of the true time, in seconds."""
        self._true_time = true_clock()
        self.on_jump: Callable[[], None] | None = None
        self.hosted_groups: dict[GroupId, None] = {}
        """The groups that have had a replica on this node, in any incarnation."""
        self._created = False
        self.condemned = False
        """Whether the node is permanently out of service because its disk is untrusted."""
        self.start_error = ""
        """Why the node last refused to start, or "" if it did not."""
        self.known_addresses: list[Address] = []
        """Known node addresses, which production stores in a file (`node_directory.py`)."""
        self.context = process_context(name)
        """The context that the node's processes run in, which the loop can pause."""
        self.transport: SimTransport | None = None
        self.host: WatchedHost | None = None
        self.assembly: GroupServices | None = None
        self.healer: Healer | None = None
        self.space: DiskUsage | None = None
        """The simulated disk usage, or None for plenty of free space."""
        self.disk_space = DiskSpace(lambda: self.space or UNLIMITED)
        """The process's view of its disk usage. It is refreshed only if self-healing is enabled."""
        self.location = ""
        self._new = True  # it has never held a replica
        self.work = Utilization(0, 0, name, ())
        """The load that the node reports. Work takes no virtual time, so it is not measured."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        self._loop = loop
        self._cluster = cluster
        self._log_store: LogStore | None = None
        self._starting: asyncio.Task[None] | None = None
        self._background_tasks: dict[asyncio.Task[None], None] = {}
        self._steps_counted = 0  # healing steps of this process already counted
        self._ending: list[asyncio.Task[None]] = []
        self._closers: list[Callable[[], Coroutine[Any, Any, None]]] = []

    @property
    def alive(self) -> bool:
        """Whether a process exists on this node, even if it is still starting."""
        return self._starting is not None or self.host is not None

    @property
    def hint_queue(self) -> HintedWriteQueue | None:
        """The hinted write queue, or None if the node is down or hinted handoff is disabled."""
        return self.assembly.hint_queue if self.assembly is not None else None

    @property
    def running(self) -> bool:
        return self._starting is None and self.host is not None

    def flush_probes(self) -> None:
        """Add this process's counts since the last call to the probes."""
        if self.assembly is None or self.host is None:
            return
        probes = self._cluster.observer.probes
        probes["damaged frame dropped"] += self.host.dropped.pop(DAMAGED, 0)
        for group in self.assembly.groups.values():
            server = group.server
            probes["freeze held a request"] += server.incoming.requests
            probes["writers slowed by a copy"] += server.transfers.throttled
            server.incoming.requests = server.transfers.throttled = 0
        if self.healer is not None:
            steps = self.healer.health_report().done
            for step in steps[self._steps_counted :]:
                probes[_HEALING_PROBES[step.partition(" ")[0]]] += 1
            self._steps_counted = len(steps)

    async def start(self) -> bool:
        """Start a new process from the drive's contents. The first start initializes the node.

        Returns:
            Whether the process is running. False if it was stopped during startup or its disk
            failed.
        """
        assert not self.alive, f"{self.name} is already running"
        self.starts += 1
        self._steps_counted = 0
        self._cluster.observer.trace(f"{self.name} starts life={self.starts}")
        starting = self._loop.create_task(self._start(), context=self.context)
        self._starting = starting
        starting.add_done_callback(self._on_start_done)
        # Canceling the caller must not cancel the process.
        await asyncio.gather(asyncio.shield(starting), return_exceptions=True)
        return self.running

    def _on_start_done(self, starting: "asyncio.Task[None]") -> None:
        error = None if starting.cancelled() else starting.exception()
        if self._starting is not starting:
            return  # the process was stopped in the meantime
        self.start_error = ""
        if isinstance(error, DataUnusable) and (self.condemned or self._cluster.may_be_ruined):
            self.start_error = str(error)
            self._stop_process(f"refuses to start: {error}", self.drive.end_process)
        self._starting = None
        if error is not None and not isinstance(error, DiskFailed) and not self.start_error:
            raise error

    async def _open_log_store(self) -> LogStore:
        log_disk = self.drive.disk(LOG)
        slots = (self.drive.slot(PROMISES[0]), self.drive.slot(PROMISES[1]))
        identity = NodeIdentity(CLUSTER, self.name)
        opening = LogStore.open if self._created else LogStore.create
        log_store = await opening(log_disk, slots, identity)
        self._created = True
        return log_store

    @asynccontextmanager
    async def open_databases(self) -> AsyncIterator[tuple[LogStore, Disk]]:
        """Open the log store and the data disk of a stopped node, as an offline command does."""
        assert not self.alive, f"{self.name} is still running"
        log_store = await self._open_log_store()
        try:
            yield log_store, self.drive.disk(DATA)
        finally:
            await log_store.close()
            self.drive.end_process()

    async def _start(self) -> None:
        cluster = self._cluster
        rng = cluster.chance.rng(f"node/{self.name}/{self.starts}")
        self._log_store = await self._open_log_store()
        transport = self.transport = cluster.network.transport(self.address)
        codec = FrameCodec(CLUSTER, self.name, self.address)
        touched: dict[GroupId, None] = {}
        sender = NodeSender(
            cluster.watchers,
            self.name,
            FrameSender(
                lambda to, bulk: transport.channel(Address(to), bulk=bulk),
                codec,
                cluster.raft.heartbeat_seconds,
            ),
            touched,
        )
        self._data_disk = self.drive.disk(DATA)
        self.host = WatchedHost(
            node=self.name,
            address=self.address,
            log_store=self._log_store,
            data_disk=self._data_disk,
            sender=sender,
            codec=codec,
            config=cluster.raft,
            rng=Random(rng.random()),
            boot=self._log_store.boot,
            compaction=cluster.compaction,
            leases=cluster.lease_options(self.name, self.starts) if cluster.lease_options else None,
        )
        self.host.watchers, self.host.touched = cluster.watchers, touched
        self.host.last_barrier = {}
        self.host.sim_cluster = cluster
        transport.listen(self.host.receive)
        transport.on_peer_down(self.host.on_peer_down)
        self.host.watch_leaders(transport.is_unreachable)
        space = self.disk_space = DiskSpace(lambda: self.space or UNLIMITED)
        self.host.catch_up.read_usage = space.measure
        self.assembly = GroupServices(
            self.host,
            transport,
            addresses=NodeAddresses(self.address, self.address),
            nshards=cluster.nshards,
            endpoints=list(
                dict.fromkeys([*cluster.controllers, *self.known_addresses, self.address])
            ),
            rng=Random(rng.random()),
            new_machine=cluster.new_machine,
            services=NodeServices(
                has_disk_space=lambda: space.has_disk_space,
                group_commit_min=2,  # so that a few clients exercise group commit
                now=lambda: self._loop.time() + self.clock_offset,
                wall=self.wall,
                write_quorum=cluster.write_quorum,
            ),
        )
        self.host.directories = self._new_directory_checker(self.assembly)
        await self.assembly.open()
        self._start_hinted_handoff(self.assembly)
        if cluster.heal is not None:
            self._start_maintenance(self.assembly, self.host, transport, Random(rng.random()))

    def _new_directory_checker(self, assembly: GroupServices) -> DirectoryChecker:
        rng = self._cluster.chance.rng(f"directory/{self.name}/{self.starts}")
        return DirectoryChecker(self.name, assembly.service.groups, self._cluster.observer, rng)

    def _start_hinted_handoff(self, assembly: GroupServices) -> None:
        if prefixes := self._cluster.keeps:
            assembly.start_hinted_handoff(
                self.drive.disk(HINTS), prefixes, wall_ms=lambda: int(self._loop.time() * 1000)
            )

    def _start_maintenance(
        self, assembly: GroupServices, host: Host, transport: SimTransport, rng: Random
    ) -> None:
        """Start the remaining services of a production node: the admin API and self-healing."""
        assert self._cluster.heal is not None

        async def retire(gid: GroupId) -> None:
            self._cluster.observer.trace(f"{self.name} retires g{gid}")
            self._cluster.watchers[gid].dropped(str(self.name))
            await assembly.retire(gid)

        boot = rng.getrandbits(62)
        self.serve_admin(boot, rng)
        space = self.disk_space
        space.start()
        maintenance = Maintenance(
            host,
            assembly,
            transport,
            transport,
            rng=rng,
            retire=retire,
            own=lambda: Heartbeat(
                self.name,
                boot,
                has_disk_space=int(space.has_disk_space and not host.catch_up.warnings),
                work=self.work,
                new=int(self._is_new(host)),
                location=self.location,
                volume=Volume("", *space.measure(), space.reserved_bytes),
            ),
            policy=self._cluster.heal,
        )
        self.healer = maintenance.healer
        maintenance.start()
        self._closers = [maintenance.close, maintenance.verifier.close, space.close]

    def serve_admin(self, boot: int, rng: Random) -> None:
        """Serve the admin RPCs until this process ends, replacing any earlier handlers."""
        assert self.host is not None and self.assembly is not None and self.transport is not None
        admin = AdminService(lambda: self._node_status(boot), boot, self.host, self.assembly, rng)
        admin.serve(self.transport)

    def _is_new(self, host: Host) -> bool:
        self._new = self._new and not host.replicas
        return self._new

    def _node_status(self, boot: int) -> NodeStatus:
        view = self.assembly.feed.view if self.assembly is not None else None
        return NodeStatus(
            node=str(self.name), cluster=CLUSTER, version="sim", pid=0, boot=boot, uptime_ms=0,
            client=self.address, peer=self.address, http="", nshards=self._cluster.nshards,
            state="running", config_number=view.config.number if view is not None else 0,
            known=(), replicas=(),
        )  # fmt: skip

    @property
    def paused(self) -> bool:
        return self._loop.is_paused(self.name)

    def pause(self) -> None:
        """Pause the process, like SIGSTOP. Frames and timers wait while the clock advances."""
        self._cluster.observer.trace(f"{self.name} pauses")
        self._loop.pause(self.name)

    def resume(self) -> None:
        """Resume the process, like SIGCONT."""
        if self.paused:
            self._cluster.observer.trace(f"{self.name} resumes")
            for watcher in self._cluster.watchers.values():
                watcher.on_resumed(self.name)
            self._loop.resume(self.name)

    def wall(self) -> float:
        """Return the machine's wall clock."""
        return EPOCH + self._true_time() + self.wall_error

    def jump_clock(self, seconds: float) -> None:
        """Move the machine's monotonic clock, as a faulty hypervisor does."""
        self.clock_offset += seconds
        if self.on_jump is not None:
            self.on_jump()

    def crash(self) -> None:
        """Simulate a power failure, which may lose writes that were not synced."""
        self._stop_process("loses power", self.drive.crash)

    def kill(self) -> None:
        """Simulate `kill -9`. Writes that were already handed to the disk still complete."""
        self._stop_process("killed", self.drive.end_process, SimTransport.kill)

    def _on_disk_failed(self, error: DiskFailed) -> None:
        self._stop_process(f"disk failed: {error}", self.drive.crash)

    def _stop_process(
        self,
        how: str,
        end_drive: Callable[[], None],
        end_transport: Callable[[SimTransport], None] = SimTransport.crash,
    ) -> None:
        if not self.alive:
            return
        self._cluster.observer.trace(f"{self.name} {how}")
        self.flush_probes()
        self.resume()
        if self.transport is not None:
            end_transport(self.transport)  # nothing is sent or received from here on
        self._probe_migrations()
        if self._starting is not None:
            self._starting.cancel()
        for job in self._background_tasks:
            job.cancel()
        lost, torn = self.drive.lost_writes, self.drive.torn_records
        end_drive()
        if self.drive.torn_records > torn:
            self._cluster.observer.probe("half-written promise left by a power cut")
        if self.drive.lost_writes > lost:
            self._cluster.observer.probe("writes under way lost by a power cut")
        if self._log_store is not None:
            self._log_store.abandon()
        if self.host is not None:
            self.host.stop("crashed")
        for watcher in self._cluster.watchers.values():
            watcher.stopped(self.name)
        if self.assembly is not None:  # closing only stops tasks, since its RPCs fail immediately
            self.known_addresses = list(self.assembly.client.endpoints)
            loop, self._closers, closers = self._loop, [], self._closers
            closing = [loop.create_task(self.assembly.close())]
            closing += [loop.create_task(close()) for close in closers]
            self._ending = [task for task in self._ending if not task.done()] + closing
        self.host = self.assembly = self.transport = self._log_store = self._starting = None
        self.healer = None

    def _probe_migrations(self) -> None:
        groups = self.assembly.groups.values() if self.assembly is not None else ()
        for group in groups:
            phases = {record.phase for _, record in group.server.machine.migrating}
            if Phase.ARRIVING in phases:
                self._cluster.observer.probe("destination down during a hand-over")
            if phases - {Phase.ARRIVING}:
                self._cluster.observer.probe("source down during a hand-over")

    def lose_disk(self) -> None:
        """Wipe the disk of a stopped node.

        The next process starts as a new node with the same name, and knows only the other nodes'
        addresses.
        """
        assert not self.alive, f"{self.name} is still running"
        for name in (LOG, DATA, HINTS, *PROMISES):
            self.drive.wipe(name)
        for watcher in self._cluster.watchers.values():
            watcher.on_disk_lost(str(self.name))
        self._cluster.observer.trace(f"{self.name} loses its disk")
        self._created = False

    def snapshot_disk(self) -> Callable[[], None]:
        """Copy the disk, and return a function that restores the copy once the node has stopped."""
        image = self.drive.image()
        callbacks = [one.remember_disk(str(self.name)) for one in self._cluster.watchers.values()]

        def roll_back() -> None:
            self.drive.restore(image)
            for on_rolled_back in callbacks:
                on_rolled_back()
            self._cluster.observer.trace(f"{self.name} is rolled back")

        return roll_back

    # Creating and deleting replicas

    async def create_replica(self, record: ReplicaRecord) -> bool:
        """Create and start an empty replica, as `shardkv up` does.

        Return False if the process stopped first.
        """
        return await self._spawn(self._create_replica(record))

    async def _create_replica(self, record: ReplicaRecord) -> None:
        host, assembly = self.host, self.assembly
        assert host is not None and assembly is not None
        self.hosted_groups[record.gid] = None
        await host.create_replica(record)
        self._cluster.observer.trace(f"{self.name} creates g{record.gid}/{record.replica}")
        await assembly.start(record.gid)

    async def bootstrap_group(self, gid: GroupId, uuid: GroupUuid, incarnation: int) -> bool:
        """Bootstrap a group on this node."""
        return await self._spawn(self._bootstrap_group(gid, uuid, incarnation))

    async def _bootstrap_group(self, gid: GroupId, uuid: GroupUuid, incarnation: int) -> None:
        host, assembly = self.host, self.assembly
        assert host is not None and assembly is not None
        self.hosted_groups[gid] = None
        await host.bootstrap_group(gid, uuid, incarnation)
        await assembly.start(gid)

    async def drop_replica(self, gid: GroupId) -> bool:
        """Delete a removed replica. Return False if the process stopped first."""
        return await self._spawn(self._drop_replica(gid))

    async def _drop_replica(self, gid: GroupId) -> None:
        assembly = self.assembly
        assert assembly is not None
        self._cluster.observer.trace(f"{self.name} drops g{gid}")
        self._cluster.watchers[gid].dropped(self.name)
        await assembly.retire(gid)

    async def flush(self) -> bool:
        """Flush the state and compact the logs. Return False if the process stopped first."""
        assert self.host is not None
        return await self._spawn(self.host.compact())

    async def _spawn(self, work: Coroutine[Any, Any, None]) -> bool:
        """Run `work` as a task of the current process, and return whether it completed.

        The task is canceled when the process stops, because its disk operations would never
        complete.
        """
        job = asyncio.get_running_loop().create_task(work, context=self.context)
        self._background_tasks[job] = None
        try:
            (error,) = await asyncio.gather(job, return_exceptions=True)
        finally:
            self._background_tasks.pop(job, None)
        if isinstance(error, Exception) and not isinstance(error, DiskFailed):
            raise error
        return error is None
