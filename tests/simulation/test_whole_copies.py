"""Tests that a restored backup of a store with one of everything behaves like the original."""

import pytest

from labrpc.sim.chance import RngStreams
from raft.disk.memory import MemoryDisk
from shardkv.cluster.backup.history import replay
from simulator.cluster import SimCluster
from simulator.memory_backups import MemorySink
from simulator.restores import restore_cut
from tests.support.backup_runs import quiet_cluster
from tests.support.following import History
from tests.support.one_node import in_virtual_time
from tests.support.one_of_everything import assert_is_copy, filled


@pytest.mark.long_except("single", "history of the log")
@pytest.mark.parametrize("way", ["single", "history of snapshots", "history of the log"])
@in_virtual_time
async def test_a_restored_cluster_behaves_like_the_original(way: str, tmp_path):
    async with quiet_cluster("everything", nodes=1, groups=2) as scene:
        sink, history = MemorySink(), History(tmp_path, scene.cluster)

        async def add_point() -> None:
            async with history.following(scene.access()):
                await history.next_point()

        if way == "history of the log":
            await add_point()
        async with filled(scene.kv):
            if way == "single":
                cut = await scene.creator().read_cut(sink, settle_seconds=5)
            else:
                await add_point()
                cut, _ = await replay.extract(
                    history.target, history.points[-1], MemoryDisk(), sink
                )
        assert not any("new snapshot" in line for line in history.lines)
        await scene.kv.close()
        new = SimCluster(RngStreams("copy"), nodes=1, replicas=1, groups=2, nshards=6)
        await restore_cut(scene.cluster, new, sink.settle(cut), sink.chunks)

    await assert_is_copy(new.client()[0], has_lock=True)
