"""Tests for how the harness repairs a cluster: choosing survivors and creating missing replicas."""

import asyncio

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.disk.log_store import ReplicaRecord
from raft.types import ReplicaId
from simulator.cluster import SimCluster
from simulator.scenario import has_majority


def test_has_majority_uses_membership_of_crashed_replicas() -> None:
    """A group needs a majority of its voters even while none of its replicas is running."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("down"), groups=1)
        await cluster.start()
        gid = cluster.gids[0]
        for name in cluster.placement[gid]:
            cluster.nodes[name].crash()
        first, second, _ = cluster.placement[gid]

        assert not has_majority(cluster, gid, {first})
        assert has_majority(cluster, gid, {first, second})

    run(main())


def test_replica_creation_fails_when_its_node_crashes() -> None:
    """The disk of a crashed node never completes a sync, so the caller must not wait for it."""

    async def main() -> bool:
        cluster = SimCluster(RngStreams("dies"), groups=1)
        await cluster.start()
        gid = cluster.gids[0]
        node = next(n for n in cluster.nodes.values() if n.name not in cluster.placement[gid])
        node.drive.sync_seconds = 1.0
        asyncio.get_running_loop().call_later(0.5, node.crash)
        record = ReplicaRecord(gid, cluster.uuids[gid], ReplicaId(9), 1)
        async with asyncio.timeout(5.0):
            return await node.create_replica(record)

    assert not run(main())


def test_rows_of_dropped_replica_stay_until_drop_is_durable() -> None:
    """Otherwise a crash could keep the deletes but lose the drop, and the node would refuse to
    start with a log whose state is missing."""

    async def main() -> tuple[int, int]:
        cluster = SimCluster(RngStreams("drop"), groups=1)
        await cluster.start()
        gid = cluster.gids[0]
        _, admin = cluster.client()
        await admin.join([cluster.joining(gid)])
        node = cluster.nodes[cluster.placement[gid][-1]]
        assert node.host is not None
        rows = node.host._data_disk
        node.drive.stall()
        dropping = asyncio.ensure_future(node.drop_replica(gid))
        await asyncio.sleep(2.0)
        before = sum(1 for _ in rows.range(b"", b"\xff"))
        node.drive.heal()
        await dropping
        await asyncio.sleep(2.0)
        await admin.close()
        return before, sum(1 for _ in rows.range(b"", b"\xff"))

    before, after = run(main())

    assert before > 0, "a crash now would lose the drop, so it must not lose the rows"
    assert after == 0
