"""A simulated cluster whose nodes are named like the pods of a StatefulSet and report readiness."""

import asyncio
from random import Random
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.transport import Address
from raft.core.leases import LeaseOptions
from shardctrler.setting_types import ReplicationFactors
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.diagnosis.readiness import reasons_not_ready
from shardkv.group.server.cluster_level import record_first_level
from shardkv.node.admin_service import AdminService, node_progress
from shardkv.node.event_log import EventLog, EventRecorder, RecorderContext
from shardkv.protocol.admin import NodeStatus
from simulator.cluster import SimCluster, SimNode
from simulator.observer import Observer
from tests.signals.network import Network
from tests.signals.scenario import Scenario
from tests.support.healing_cluster import all_known, until

SHARDS: Final = 2


class Node(SimNode):
    def __init__(self, cluster: SimCluster, name: str) -> None:
        super().__init__(cluster, name)
        self.address = Address(f"{name}:7400")

    @property
    def is_active(self) -> bool:
        return self.running and not self.paused

    def reasons_not_ready(self) -> list[str]:
        """Return the reasons for which `/readyz` and the gRPC health check fail."""
        status, synced = self._admin.full_status(), self._recorder.synced_groups
        return reasons_not_ready(status, self.assembly.feed.view, synced, node_progress(self.host))

    async def start(self) -> bool:
        self.drive.heal()  # A process could not start on a stalled disk.
        return await super().start()

    def serve_admin(self, boot: int, rng: Random) -> None:
        super().serve_admin(boot, rng)
        self._admin = AdminService(
            lambda: self._node_status(boot), boot, self.host, self.assembly, rng
        )
        self._admin.serve(self.transport)

    def _start_maintenance(self, assembly, host, transport, rng) -> None:
        super()._start_maintenance(assembly, host, transport, rng)
        healer = self.healer
        context = RecorderContext(
            self.name, host, assembly.feed, nodes=lambda: healer.nodes, transport=transport,
            format_time=lambda _: "2000-01-01T00:00:00Z", boot=self.starts,
        )  # fmt: skip
        self._recorder = EventRecorder(
            context, EventLog(), check_readiness=lambda: asyncio.sleep(0)
        )
        self._recorder.serve()
        self._recorder.start()
        self._closers.append(self._recorder.close)

    def _node_status(self, boot: int) -> NodeStatus:
        view = self.assembly and self.assembly.feed.view
        known = view.directory.client_addresses() if view else {}
        return super()._node_status(boot)._replace(known=tuple(known.items()))


class Cluster(SimCluster):
    network: Network
    nodes: dict[str, Node]

    def __init__(self, scenario: Scenario, observer: Observer) -> None:
        names = [f"kv-{ordinal}" for ordinal in range(scenario.nodes)]
        super().__init__(
            RngStreams(f"signals/{scenario.seed}"),
            nodes=0,
            groups=scenario.groups,
            placement={
                gid: (names * 2)[max(0, gid - 1) :][: scenario.replicas]
                for gid in range(scenario.groups + 1)
            },
            nshards=SHARDS,
            observer=observer,
            heal=HealPolicy(heal=scenario.grace is not None, grace_seconds=scenario.grace or 600.0),
        )
        self.replication_factor = scenario.replicas
        self.network = Network(self.chance)
        self.network.on_handler_error = self._on_handler_error
        self.nodes = {name: Node(self, name) for name in names}
        self.controllers = [node.address for node in self.nodes.values()]
        if scenario.has_leases:
            self.lease_options = lambda *_: LeaseOptions(True, observer.now)

    async def form(self) -> None:
        """Start the nodes, and return when they serve every shard."""
        await self.start()
        clerk, controller = self.client()
        addresses = {name: node.address for name, node in self.nodes.items()}
        await record_first_level(controller, self.nodes["kv-0"].transport, addresses)
        number = await controller.join([self.joining(gid) for gid in self.gids])
        await controller.set_auto_grow(
            False
        )  # The simulator's checkers know a fixed set of groups.
        await controller.set_replication_factor(
            lambda _: ReplicationFactors(self.replication_factor)
        )
        await until(lambda: self.is_stable_at(number) and all_known(self), 30, "the cluster forms")
        await clerk.close()
        await controller.close()
