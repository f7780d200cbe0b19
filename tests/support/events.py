"""Event recorders for simulated nodes, connected as in a production node."""

import asyncio
from datetime import UTC, datetime
from typing import Any

from shardkv.cli.status import merge_event_logs
from shardkv.diagnosis.events import EventLog
from shardkv.node.event_log import EventRecorder, RecorderContext
from shardkv.node.migration_monitor import sent_bytes
from shardkv.protocol.admin import rpc_handler
from shardkv.protocol.monitoring import DETAILS, DetailsRequest, NodeDetails
from simulator.cluster import SimCluster, SimNode


def start_recorder(node: SimNode, events: EventLog) -> EventRecorder:
    """Start a recorder for the node's current process. The caller must close it."""
    assert node.host is not None and node.assembly is not None and node.transport is not None
    loop, healer = asyncio.get_running_loop(), node.healer
    context = RecorderContext(
        node.name,
        node.host,
        node.assembly.feed,
        nodes=lambda: () if healer is None else healer.nodes,
        transport=node.transport,
        format_time=lambda ago: datetime.fromtimestamp(loop.time() - ago, UTC).isoformat(),
        boot=node.starts,
    )

    async def check_readiness() -> None:
        """Simulated nodes have no gRPC health check to update."""

    async def details(request: DetailsRequest) -> NodeDetails:
        by_config = node.assembly.service.sent_bytes_by_config
        return NodeDetails(sent=sent_bytes(context.feed, by_config, request.config))

    node.transport.serve(DETAILS, rpc_handler(DetailsRequest, details))
    recorder = EventRecorder(context, events, check_readiness=check_readiness)
    if healer is not None:
        healer.decisions = recorder.decisions
    recorder.serve()
    recorder.start()
    return recorder


class Recorders:
    """The recorders of all nodes of a cluster. Their logs survive restarts, as on a disk."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._recorders = {n: start_recorder(node, EventLog()) for n, node in cluster.nodes.items()}

    async def add_node(self) -> None:
        node = await self._cluster.add_node()
        self._recorders[node.name] = start_recorder(node, EventLog())

    async def kill(self, name: str) -> None:
        self._cluster.nodes[name].kill()
        await self._recorders[name].close()

    async def start(self, name: str) -> None:
        node = self._cluster.nodes[name]
        await node.start()
        self._recorders[name] = start_recorder(node, EventLog(saved=self.log(name)))

    async def close(self) -> None:
        await asyncio.gather(*(recorder.close() for recorder in self._recorders.values()))

    def log(self, name: str) -> list[dict[str, Any]]:
        return self._recorders[name].events.after(0)

    def texts(self, *kinds: str) -> dict[str, list[str]]:
        """Return the texts of these kinds in each node's log and in `status --events`."""
        logs = {name: self.log(name) for name in self._recorders}
        logs["merged"] = merge_event_logs([[], *logs.values()])
        return {
            name: [event["text"] for event in log if event["kind"] in kinds]
            for name, log in logs.items()
        }
