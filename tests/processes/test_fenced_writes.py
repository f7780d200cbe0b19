"""A blocking client's writes under a lock, whose route depends on the groups of the keys."""

import pytest

import shardkv
from shardkv.client.txn.transactions import Transactions
from tests.support.processes import running, wait_for
from tests.support.thread_handoffs import hand_offs

pytestmark = pytest.mark.long


def test_a_write_stays_fenced_when_its_shard_leaves_and_rejoins_the_locks_group(tmp_path):
    with (
        running(tmp_path, nodes=1, replicas=1, groups=2, shards=8) as cluster,
        shardkv.connect(cluster.endpoints) as kv,
        shardkv.connect(cluster.endpoints) as rival,
    ):
        locks_shard, shard = kv.shards_of(["{job}", "log"])
        assert locks_shard != shard

        def move(shard, group):
            assert cluster.cli("ctl", "move", str(shard), str(group)).status == 0

        def wait_for_calling_thread():
            wait_for(lambda: not hand_offs(lambda: kv.append("log", "")), "a direct write")

        move(locks_shard, 1)
        move(shard, 1)
        with pytest.raises(shardkv.LockLost), kv.lock("job", ttl=600) as held:
            wait_for_calling_thread()
            kv.append("log", "a")
            move(shard, 2)
            with pytest.MonkeyPatch.context() as patch:  # The news of the move may be late.
                patch.setattr(Transactions, "is_known_cross_group", lambda *_: False)
                kv.append("log", "b")
            kv.append("log", "c")
            move(shard, 1)
            wait_for_calling_thread()
            rival.delete_many([claim.key for claim in rival.list("{job}/lock/")])
            with pytest.raises(shardkv.LockLost):
                kv.append("log", "d")
            assert held.lost.wait(10)

        assert kv.get("log") == b"abc"
