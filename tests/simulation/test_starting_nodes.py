"""Tests for a node's responses before its replicas have started."""

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.access.rpc_table import DEFERRED_AT_STARTUP
from shardkv.protocol.admin import STATUS
from shardkv.upgrade.previous_release.aliases import with_aliases
from simulator.cluster import SimCluster


def test_startup_defers_every_rpc_method_that_the_node_serves() -> None:
    """Otherwise a starting node would look like an older version, and would block new commands."""

    async def main() -> set[str]:
        cluster = SimCluster(RngStreams("methods"), nodes=1, groups=1, replicas=1)
        await cluster.start()
        node = cluster.nodes["n1"]
        assert node.transport is not None
        return set(node.transport._handlers)

    assert run(main(), seed="methods") - set(with_aliases(DEFERRED_AT_STARTUP)) <= {STATUS}
