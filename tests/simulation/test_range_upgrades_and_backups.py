"""Tests range transactions and indexes below feature level 8, and ranges in backups."""

import asyncio
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.host.background import cancel_and_wait
from shardkv import Put, Range, Unavailable
from shardkv.protocol.commands import TICKET_FORMAT
from simulator.cluster import SimCluster
from simulator.memory_backups import MemorySink
from simulator.restores import restore_cut
from tests.support.backup_runs import quiet_cluster
from tests.support.following import History
from tests.support.older_nodes import run_as_older


async def book(t) -> None:
    t[f"seat/{len(await t.list('seat/')):03}"] = ""


CALLS = {
    "txn": lambda kv: kv.txn([Range("none/")], [Put("seat/x", "")], timeout=3.0),
    "tagged txn": lambda kv: kv.txn([Range("{tag}/")], [Put("seat/{tag}", "")], timeout=3.0),
    "transact": lambda kv: kv.transact(book, timeout=3.0),
    "snapshot": lambda kv: kv.snapshot(prefix="seat/", timeout=3.0),
    "create_index": lambda kv: kv.view("seat/", "json").create_index("row", timeout=3.0),
    "tagged create_index": lambda kv: kv.view("{tag}/", "json").create_index("row", timeout=3.0),
}


@pytest.mark.long
@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize(
    ("older", "level"), [("n1", TICKET_FORMAT - 1), ("n2", TICKET_FORMAT - 1), ("n3", 2)]
)
def test_below_level_8_a_range_or_an_index_has_no_effect(
    older: str, level: int, groups: int
) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("older"), nodes=3, groups=groups, nshards=4)
        await cluster.start()
        upgrade = run_as_older(cluster.nodes[older], level)
        kv, _ = await cluster.join_all()
        await kv.put("seat/000", "")
        for name, call in CALLS.items():
            if name == "snapshot" and groups == 1:  # One response of one group needs no check.
                assert [*await call(kv)] == [b"seat/000"]
                continue
            with pytest.raises(Unavailable, match=r"feature level.*shardkv status") as caught:
                await call(kv)
            assert "may have been applied" not in str(caught.value), name
            await kv.put("seat/000", name, timeout=0.5)  # Nothing is locked or reserved.

        upgrade()
        await asyncio.sleep(5.0)
        assert [*await kv.snapshot(prefix="seat/")] == [b"seat/000"]
        assert not await kv.view("seat/", "json").indexes()
        for call in CALLS.values():
            await call(kv)

    run(main(), seed="older")


async def keep_moving_a_token(kv) -> None:
    """Rename the only key under `token/`, which takes it from shard to shard."""

    async def move(t) -> None:
        (row,) = await t.list("token/")
        del t[row.key]
        t[f"token/{next(numbers)}"] = ""

    numbers = count(1)
    while True:
        with suppress(Unavailable):
            await kv.transact(move)


def tokens_in(keys) -> int:
    return sum(key.startswith(b"token/") for key in keys)


def test_a_backup_with_range_locks_restores_without_them() -> None:
    async def main() -> None:
        async with quiet_cluster("locked", nodes=3, groups=2) as scene:
            await scene.kv.put("token/0", "")
            moving = asyncio.ensure_future(keep_moving_a_token(scene.kv))
            for _ in range(20):
                await asyncio.sleep(0.013)
                sink = MemorySink()
                taken = await scene.creator().read_cut(sink, settle_seconds=3.0)
                is_locked = any(found.prepared for found in taken.contents.values())
                cut = sink.settle(taken)
                assert tokens_in(sink.keys(cut)) == 1
                if is_locked:
                    break
            assert is_locked, "no backup caught a prepared transaction"
            await cancel_and_wait(moving)
            await scene.kv.close()

            new = SimCluster(RngStreams("restored"), nodes=3, groups=2, nshards=6)
            await restore_cut(scene.cluster, new, cut, sink.chunks)

        machines = [machine for gid in new.gids for machine in new.machines(gid)]
        assert not [held for each in machines for held in each.shards if held.txns.range_locks]
        kv, _ = new.client()
        assert tokens_in(await kv.snapshot(prefix="token/")) == 1

    run(main(), seed="locked")


@pytest.mark.long
def test_every_point_of_a_history_replays_range_transactions(tmp_path: Path) -> None:
    async def main() -> None:
        async with quiet_cluster("history", nodes=1, groups=2) as scene:
            history = History(tmp_path, scene.cluster)
            await scene.kv.put("token/0", "")
            async with history.following(scene.access(), every=0.2):
                moving = asyncio.ensure_future(keep_moving_a_token(scene.kv))
                await asyncio.gather(*[scene.kv.transact(book) for _ in range(4)])  # These reserve.
                await history.next_point()
                await cancel_and_wait(moving)

            assert await history.check_every_point() >= 2
            states = [await history.extract(point) for point in history.points]
            assert {tokens_in(keys) for keys in states} == {1}
            assert b"token/0" not in states[-1] and b"seat/003" in states[-1]

    run(main(), seed="history")
