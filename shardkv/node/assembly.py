"""Assembly of a node's services: the controller server and the group servers.

The components and their startup order are the same in a production process (`process/node.py`), an
embedded store (`embedded/single_node.py`) and the simulator (`simulator/cluster.py`). Everything
that differs is injected.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from labrpc.address_book import book_of
from labrpc.transport import Address, Transport
from raft.core.membership import members
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.batcher import Batcher
from raft.host.host import Host
from raft.host.rsm import ReplicatedStateMachine
from raft.ports import Disk
from raft.types import GroupId, GroupUuid
from shardctrler.client import ControllerClient
from shardctrler.machine import ControllerMachine
from shardctrler.server import ControllerServer
from shardctrler.types import CONTROLLER, ConfigNumber, NodeAddresses, ShardId
from shardkv.client.engine.operations import Operations
from shardkv.client.internals import internals_of
from shardkv.cluster.backup.service import BackupService
from shardkv.cluster.recovery.replay import concerns_shards, replay_log
from shardkv.cluster.recovery.service import RecoveryService
from shardkv.common.routing import SlotRouting
from shardkv.group.migration.driver import MigrationDriver
from shardkv.group.server.abandoned_transactions import TransactionResolver
from shardkv.group.server.authorization import AuthorizingService
from shardkv.group.server.change_feed import ChangeFeedService
from shardkv.group.server.chunk_owners import ChunkOwners
from shardkv.group.server.cluster_level import ClusterLevel
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.server.feature_levels import FeatureLevelUpgrader
from shardkv.group.server.group import GroupServer
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.locks import QueueService, locks_held
from shardkv.group.server.node_services import NodeServices
from shardkv.group.server.read_service import ReadService
from shardkv.group.server.replica_waits import ReplicaWaitService
from shardkv.group.server.service import StoreService
from shardkv.group.server.session_expiry import SessionExpiry
from shardkv.group.server.session_owners import SessionOwners
from shardkv.group.server.shard_sizes import ShardSizes
from shardkv.group.server.usage_service import UsageService
from shardkv.group.server.version_raiser import VersionRaiser
from shardkv.group.server.wall_clocks import WallClocks, serve_clock
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ABSENT_RECORD, ShardRecord
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.node.debt_reports import DebtReporter
from shardkv.node.file_gc import FileGarbageCollector
from shardkv.node.index_suspension import IndexSuspender
from shardkv.node.local_reads import LocalReads
from shardkv.node.registration import keep_registered, redirect_to_controller
from shardkv.node.stored_sizes import StoredSizes
from shardkv.protocol.admin import ShardStatus
from shardkv.protocol.kv import KV_TXN
from shardkv.protocol.locks import LockInfo
from shardkv.protocol.monitoring import Moves
from shardkv.protocol.recovery import ShardState, ShardStates
from shardkv.protocol.views import Page
from shardkv.store.async_store import AsyncStore
from shardkv.upgrade.previous_release import controller as previous_controller
from shardkv.upgrade.previous_release import kv as previous_kv
from shardkv.upgrade.previous_release import listings as previous_listings

if TYPE_CHECKING:
    from shardkv.node.hinted_handoff.queue import HintedWriteQueue


class _Group(NamedTuple):
    """The running components of one store group."""

    server: GroupServer
    migration: MigrationDriver
    resolver: TransactionResolver
    file_gc: FileGarbageCollector
    sessions: SessionExpiry
    suspender: IndexSuspender
    sizes: StoredSizes

    async def close(self) -> None:
        self.server.key_expirer.close()
        if self.server.versions is not None:
            self.server.versions.close()
        parts = self.migration, self.resolver, self.file_gc, self.sessions, self.suspender
        closing = [part.close() for part in parts]
        if self.server.levels is not None:
            closing.append(self.server.levels.close())
        await asyncio.gather(*closing)


class GroupServices:
    """All services that one node runs on top of its replicas.

    Args:
        host: Holds the replicas. The caller is responsible for stopping it.
        transport: The node's client transport, for incoming and outgoing RPCs. It must not serve
            any store or controller methods yet.
        addresses: The addresses that this node registers with the controller.
        nshards: The number of shards in the cluster.
        endpoints: Client addresses of nodes that host the controller or can redirect to it.
        rng: The RNG for jitter.
        new_machine: Creates a group's state machine. The simulator uses it to observe them.
        services: The dependencies that the node provides to its groups. If None, the defaults are
            used.
    """

    def __init__(
        self,
        host: Host,
        transport: Transport,
        *,
        addresses: NodeAddresses,
        nshards: int,
        endpoints: Sequence[Address],
        rng: Random,
        new_machine: Callable[[GroupId, int], StoreMachine] = StoreMachine,
        services: NodeServices | None = None,
    ) -> None:
        self.host = host
        self.transport = transport
        self.nshards = nshards
        self.client = ControllerClient(transport, endpoints, rng)
        self.feed = ConfigFeed(self.client, rng)
        self.cluster_level = ClusterLevel(
            self.client, transport, self.feed, self._leads_a_group, rng
        )
        self.service = StoreService(transport, services := services or NodeServices())
        previous_kv.serve(transport, self.service)
        self.reads = ReadService(transport, self.service, lambda: self.feed.view, self.config_page)
        previous_listings.serve(transport, self.reads)
        self.replica_waits = ReplicaWaitService(transport, self.service, services.write_quorum)
        self.change_feed = ChangeFeedService(transport, self.service)
        self.queues = QueueService(transport, self.change_feed)
        self._batcher = Batcher(services.group_commit_min)
        self.shard_sizes = ShardSizes(self.service)
        self.usage = UsageService(transport, self.service)
        owners = SessionOwners(transport, self.service.groups, lambda: self.feed.view)
        files = ChunkOwners(lambda: internals_of(self._get_store()).engine)
        self.authorizing = AuthorizingService(self.service, self.reads, owners, files)
        self.controller: ControllerServer | None = None
        self.backups = BackupService(
            host, self, lambda: self.feed.view, lambda: self.service.throttle.is_busy, rng
        )
        self.recovery = RecoveryService(host, self, self.client, self.feed, host.boot)
        self._controller_rsm: ReplicatedStateMachine | None = None
        self.groups: dict[GroupId, _Group] = {}
        self._closed = False
        self._control_operations: Operations | None = None
        self._store: AsyncStore | None = None
        self.hint_queue: HintedWriteQueue | None = None
        host.set_disk_space_check(services.has_disk_space)
        host.pacer = self.service.throttle
        self._debt_reporter = DebtReporter(host, transport, self.feed, self.service.pacer)
        self._services = services
        self._rng = rng
        self._routing = SlotRouting(nshards)
        self._new_machine = new_machine
        self._registering: asyncio.Task[None] | None = None
        self._addresses = addresses
        if services.wall is not None:
            serve_clock(transport, services.wall)
        if (book := book_of(transport)) is not None:
            book.fallback = self._nodes_at

    def _nodes_at(self, address: str) -> list[str]:
        """Return the nodes that this one expects at an address without the controller's help.

        The controller cannot elect a leader until its members have verified each other this way.
        """
        if address in self._addresses:
            return [self.host.node]
        found = [
            member.node
            for replica in self.host.replicas.values()
            for member in members(replica.core.membership).values()
            if member.address == address
        ]
        return list(dict.fromkeys(found))

    async def open(self) -> None:
        """Start every replica on this node's disk, and start following configuration changes.

        Raises:
            DataUnusable: A replica's log or data is unusable. The message identifies which.
        """
        records = self.host.records()
        if CONTROLLER not in [record.gid for record in records]:
            redirect_to_controller(self.transport, self.client, Address(self._addresses.client))
        for record in records:
            await self.start(record.gid, is_starting=True)
        self.backups.serve(self.transport)
        previous_controller.serve(self.transport, self.reads.view)
        self.recovery.serve(self.transport)
        self.feed.start()
        register = partial(keep_registered, self.host, self.feed, self.client, self._addresses)
        self._registering = start_supervised_task(
            register, "registration with the controller failed"
        )
        self._debt_reporter.start()
        self.cluster_level.start()

    async def start(self, gid: GroupId, *, is_starting: bool = False) -> None:
        """Start a replica that exists on disk. `is_starting` says whether the whole node is."""
        if gid in self.groups or (gid == CONTROLLER and self.controller is not None):
            await self._stop_group(gid)  # the services of an earlier replica that was deleted
        if gid == CONTROLLER:
            await self._start_controller()
            return
        machine = self._new_machine(gid, self.nshards)
        machine.set_uuid(next(record.uuid for record in self.host.records() if record.gid == gid))
        services, host = self._services, self.host
        tracer = None if services.tracing is None else services.tracing.group(gid)
        rsm = GroupStateMachine(machine, services, tracer, self._batcher)
        rsm.on_chunks_applied = self.service.throttle.charge
        replica = await host.start_replica(gid, rsm, tracer)
        if self._closed:
            return  # the node has stopped, so nothing would close services started now
        rsm.attach(replica)
        clocks = versions = None
        if (wall := services.wall) is not None:
            clocks = WallClocks(
                str(host.node), replica, machine, self.feed, self.transport, wall,
                is_embedded=services.is_embedded, is_starting=is_starting,
            )  # fmt: skip
            versions = VersionRaiser(replica, rsm, machine, clocks, is_first_run=host.started_empty)
        server = GroupServer(
            replica,
            rsm,
            machine,
            self.feed,
            self._routing,
            has_disk_space=lambda: services.has_disk_space() and host.quorum_has_space(gid),
            full_members=partial(host.full_members, replica),
            levels=FeatureLevelUpgrader(replica, rsm, machine, self.cluster_level),
            wall_clocks=clocks,
            versions=versions,
            services=services,
        )
        migration = MigrationDriver(
            server, self.feed, self.transport, self._rng, self.service.throttle
        )
        self.groups[gid] = _Group(
            server,
            migration,
            TransactionResolver(server, self._get_control_operations),
            FileGarbageCollector(server, self._get_store),
            SessionExpiry(server),
            IndexSuspender(server, self._get_store),
            StoredSizes(machine, replica.store.reader, self.service.metrics.clock),
        )
        self.service.groups[gid] = server

    async def check_new_members(self, gid: GroupId, nodes: Sequence[str]) -> None:
        """Raise `Refused` unless these nodes support the feature level of a group led here."""
        server = self.service.groups.get(gid)
        if server is not None and server.levels is not None and server.replica.is_leader:
            await server.levels.check_new_members(nodes)

    def _leads_a_group(self) -> bool:
        return any(replica.is_leader for replica in self.host.replicas.values())

    def local_reads(self) -> LocalReads:
        """Return a reader of this node's replicas, for a `NodeStore`."""
        return LocalReads(self.service, lambda: self.feed.view, self._routing)

    def start_hinted_handoff(
        self,
        disk: Disk,
        prefixes: Sequence[str],
        *,
        wall_ms: Callable[[], int],
    ) -> "HintedWriteQueue":
        """Start hinted handoff: accept writes without a quorum, and deliver the stored ones.

        Args:
            disk: Storage that syncs every write.
            prefixes: The key prefixes that accept hinted writes.
        """
        # Imported here, because an embedded store has no hinted handoff.
        from shardkv.client.engine.deliveries import Deliveries
        from shardkv.node.hinted_handoff.queue import HintedWriteQueue
        from shardkv.node.hinted_handoff.replicas import Replicas
        from shardkv.node.hinted_handoff.service import HintedHandoffService

        self.hint_queue = HintedWriteQueue(
            str(self.host.node),
            prefixes,
            disk=disk,
            deliveries=Deliveries(
                self.transport,
                self.client,
                rng=self._rng,
                routing=self._routing,
                nodes=lambda: self.client.endpoints,
            ),
            reads=Operations(
                self.transport,
                self.client,
                rng=self._rng,
                routing=self._routing,
                nodes=lambda: self.client.endpoints,
            ),
            replicas=Replicas(self.service.groups),
            routing=self._routing,
            rng=self._rng,
            wall_ms=wall_ms,
            has_disk_space=self._services.has_disk_space,
            is_durable=self._services.is_durable,
        )
        self.hint_queue.open()
        HintedHandoffService(self.hint_queue).serve(
            self.transport, self.service.metrics.admission.reading
        )
        return self.hint_queue

    def _get_control_operations(self) -> Operations:
        """Return the client that resolves abandoned transactions, creating it on first use."""
        if self._control_operations is None:
            self._control_operations = Operations(
                self.transport, self.client, rng=self._rng, routing=self._routing, method=KV_TXN
            )
        return self._control_operations

    def _get_store(self) -> AsyncStore:
        """Return the client for file records and background work, created on first use."""
        if self._store is None:
            self._store = AsyncStore(
                self.transport, self.client, rng=self._rng, routing=self._routing
            )
            previous_listings.adapt_client(internals_of(self._store))
        return self._store

    async def _start_controller(self) -> None:
        rsm = ReplicatedStateMachine(ControllerMachine(self.nshards))
        replica = await self.host.start_replica(CONTROLLER, rsm)
        if self._closed:
            return
        rsm.attach(replica)
        self._controller_rsm = rsm
        self.controller = ControllerServer(rsm, self.transport)
        self.controller.start()

    async def retire(self, gid: GroupId) -> None:
        """Stop and durably delete a replica that was permanently removed from its group."""
        replica = self.host.replicas.get(gid)
        await self._stop_group(gid)
        if self.host.replicas.get(gid) is replica:  # otherwise it was replaced in the meantime
            await self.host.drop_replica(gid)

    async def recreate_group(self, gid: GroupId, uuid: GroupUuid) -> None:
        """See `shardkv.cluster.recovery.service.Groups`."""
        await self._stop_group(gid)
        await self.host.recreate_group(gid, uuid)
        await self.start(gid)

    async def redirect_controller_calls(self) -> None:
        """See `shardkv.cluster.recovery.service.Groups`."""
        await self._stop_group(CONTROLLER)

    async def _stop_group(self, gid: GroupId) -> None:
        """Stop the services that run on top of a replica."""
        if gid == CONTROLLER and self.controller is not None:
            controller, self.controller = self.controller, None
            self._controller_rsm = None
            await controller.close()
            redirect_to_controller(self.transport, self.client, Address(self._addresses.client))
        group = self.groups.pop(gid, None)
        self.service.groups.pop(gid, None)
        if group is not None:
            await group.close()

    async def close(self) -> None:
        """Stop all services. The replicas belong to the host and keep running."""
        self._closed = True
        if self.hint_queue is not None:
            await self.hint_queue.close()
        self.backups.close()
        self.change_feed.close()
        await asyncio.gather(
            cancel_and_wait(self._registering),
            self._debt_reporter.close(),
            self.shard_sizes.close(),
            self.cluster_level.close(),
            self.recovery.close(),
            self.feed.close(),
            *[group.close() for group in self.groups.values()],
        )
        if self._control_operations is not None:
            await self._control_operations.close()
        if self._store is not None:
            await self._store.close()
        if self.controller is not None:
            await self.controller.close()
        await self.client.close()

    # Status queries

    @property
    def transferred_bytes(self) -> int:
        """Bytes of shard data transferred to the groups led here since startup."""
        return self.service.throttle.received.charged_bytes

    def stored_bytes(self, gid: GroupId) -> Mapping[int, int]:
        """Return the estimated bytes on disk of each shard of a group's local replica.

        Incoming and outgoing shards are included. The result is empty for the controller and for a
        group without a replica here. See `stored_sizes.py` for the cost and accuracy.
        """
        group = self.groups.get(gid)
        return {} if group is None else group.sizes.latest()

    def config_number(self, gid: GroupId) -> int:
        """Return the number of the configuration that a group has applied here, or 0 if none."""
        group = self.groups.get(gid)
        return 0 if group is None else group.server.machine.config_number

    def config_page(self, number: ConfigNumber) -> Page:
        """Look up a configuration in the feed's cache and in the local groups."""
        applied = [
            config
            for group in self.groups.values()
            if (config := group.server.machine.config) is not None
        ]
        page = self.feed.cached_config(number)
        if page is None:
            page = next((config for config in applied if config.number == number), None)
        return Page(max([self.feed.number, *[config.number for config in applied]]), page)

    def rebuild_directory(self, gid: GroupId) -> None:
        """Make the local replica of a group, if there still is one, rebuild its key directory."""
        if (group := self.groups.get(gid)) is not None:
            group.server.rsm.directory.rebuild()

    def state_machine(self, gid: GroupId) -> ReplicatedStateMachine | None:
        """See `shardkv.cluster.backup.service.Groups`."""
        if gid == CONTROLLER:
            return self._controller_rsm
        group = self.groups.get(gid)
        return None if group is None else group.server.rsm

    def latest_config_number(self, gid: GroupId) -> int:
        """Return the latest configuration number of a group or of the controller (gid 0)."""
        if gid == CONTROLLER and self._controller_rsm is not None:
            machine = self._controller_rsm.machine
            assert isinstance(machine, ControllerMachine), machine
            return machine.view.config.number
        return self.config_number(gid)

    async def shard_states(self, gid: GroupId, *, whole: bool) -> ShardStates | None:
        """See `shardkv.cluster.recovery.service.Groups`."""
        replica = self.host.replicas.get(gid)
        if replica is None:
            return None
        identity = (str(self.host.node), int(gid), replica.record.uuid)
        if gid == CONTROLLER:
            number = self.latest_config_number(gid)
            if whole:
                machine = await replay_log(replica, ControllerMachine(self.nshards))
                number = machine.view.config.number
            return ShardStates(*identity, number, ())
        group = self.groups.get(gid)
        if group is None:
            return None
        shards = group.server.machine
        if whole:
            shards = await replay_log(replica, StoreMachine(gid, self.nshards), concerns_shards)
        records = enumerate(shards.status.records)
        known = [(shard, record) for shard, record in records if record != ABSENT_RECORD]
        return ShardStates(
            *identity,
            shards.config_number,
            tuple(
                ShardState(shard, record.phase, record.number, record.taken_in, record.peer)
                for shard, record in known
            ),
        )

    def is_migrating(self, gid: GroupId) -> bool:
        """Return whether a group has incoming or outgoing shards."""
        return gid in self.groups and bool(self.groups[gid].server.machine.migrating)

    def moves(self) -> Moves:
        """Return the node's move budget, and the transfers of the groups that it leads."""
        outgoing, incoming = [], []
        for gid, group in self.groups.items():
            if group.server.rsm.is_leader and (migrating := group.server.machine.migrating):
                sizes = group.sizes.latest()
                sent = [shard for shard, record in migrating if record.phase is not Phase.ARRIVING]
                outgoing += [(shard, sizes[shard]) for shard in sent]
                incoming.append((gid, *group.migration.inflow()))
        return Moves(self.service.throttle.budget.percent, tuple(outgoing), tuple(incoming))

    def locks(self) -> dict[GroupId, list[LockInfo]]:
        """Return the locks of each group that is led here."""
        led = {gid: g.server for gid, g in self.groups.items() if g.server.rsm.is_leader}
        return {
            gid: [*locks_held(server.machine, server.replica.store.reader)]
            for gid, server in led.items()
        }

    def shards(self, gid: GroupId) -> tuple[ShardStatus, ...]:
        """Return the status of a group's owned, incoming and outgoing shards."""
        group = self.groups.get(gid)
        if group is None:
            return ()
        records = enumerate(group.server.machine.status.records)
        return tuple(
            _shard_status(ShardId(shard), record, group.migration)
            for shard, record in records
            if record.phase is not Phase.ABSENT
        )


def _shard_status(shard: ShardId, record: ShardRecord, migration: MigrationDriver) -> ShardStatus:
    fields = (shard, record.phase.name.lower(), record.peer)
    if record.phase is not Phase.ARRIVING:
        return ShardStatus(*fields, "")
    return ShardStatus(*fields, *migration.progress(shard, record))
