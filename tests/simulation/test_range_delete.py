"""Tests of range deletes against a model, under failovers, shard migrations and transactions."""

import asyncio
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import Faults
from shardkv.client import range_delete
from shardkv.common.types import Put
from shardkv.errors import OutcomeUnknown, Unavailable
from simulator.cluster import SimCluster
from tests.support.disruptions import disrupt

PATIENT = 300.0


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a delete of a few hundred keys take many steps and several seconds."""
    monkeypatch.setattr(range_delete, "FIRST_STEP_KEYS", 1)
    monkeypatch.setattr(range_delete, "STEP_KEYS", 3)
    monkeypatch.setattr(range_delete, "KEYS_PER_SECOND", 40)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_range_delete_matches_model_under_moves_and_failovers(seed: int) -> None:
    async def main() -> None:
        rng = Random(seed)
        cluster = SimCluster(RngStreams(f"range delete {seed}"), groups=2, nshards=6)
        clerk, admin = await cluster.bootstrap()
        rival, _ = cluster.client()
        names = [b"%c/%03d" % (letter, number) for letter in b"abc" for number in range(70)]
        model: set[bytes] = set()
        trouble = asyncio.create_task(disrupt(cluster, admin, rng))
        for turn in range(4):
            fresh = rng.sample(names, 150)
            await clerk.put_many(dict.fromkeys(fresh[10:], b"%d" % turn), timeout=PATIENT)
            # This returns before its participants have written and unlocked the keys.
            await clerk.txn([], [Put(key, b"t%d" % turn) for key in fresh[:10]], timeout=PATIENT)
            model.update(fresh)
            start, end = sorted(rng.sample(names, 2))
            doomed = {key for key in model if start <= key < end or key.startswith(b"b/")}
            listed = sorted(doomed)[::7]
            ranged, prefixed, existed = await asyncio.gather(
                clerk.delete_range(start, end, timeout=PATIENT),
                rival.delete_prefix(b"b/", timeout=PATIENT),
                rival.delete_many(listed, timeout=PATIENT),
            )
            assert ranged + prefixed + sum(existed.values()) == len(doomed)
            model -= doomed
            assert [row.key async for row in clerk.list(timeout=PATIENT)] == sorted(model)
        assert not trouble.done()
        trouble.cancel()
        await asyncio.wait([trouble])
        cluster.observer.finish()

    run(main(), seed=f"range delete {seed}")


@pytest.mark.long
def test_steps_whose_responses_are_lost_are_counted_once() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("lost responses"), nodes=3, groups=1, nshards=2)
        clerk, _ = await cluster.bootstrap()
        await clerk.put_many({f"k{number}": "v" for number in range(120)})
        cluster.network.set_faults(Faults(loss=0.1))

        assert await clerk.delete_prefix("k", timeout=PATIENT) == 120
        cluster.observer.finish()

    run(main(), seed="lost responses")


def test_a_failure_reports_how_many_keys_were_deleted() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("partway"), nodes=3, groups=1, nshards=1)
        clerk, _ = await cluster.bootstrap()
        await clerk.put_many({f"k{number}": "v" for number in range(30)})

        def stop_all(deleted: int) -> None:
            if deleted == 10:
                for node in cluster.nodes.values():
                    node.crash()

        with pytest.raises((Unavailable, OutcomeUnknown), match="deleted 10 keys") as caught:
            await clerk.delete_prefix("k", progress=stop_all, timeout=3.0)
        assert caught.value.deleted == 10
        for node in cluster.nodes.values():
            await node.start()
        assert await clerk.delete_prefix("k", timeout=PATIENT) == 20

    run(main(), seed="partway")


def test_delete_many_deletes_a_key_that_is_constantly_overwritten() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("hot"), nodes=3, groups=1, nshards=1)
        clerk, _ = await cluster.bootstrap()
        await clerk.put("hot", "first")

        async def overwrite() -> None:
            writer, _ = cluster.client()
            for number in range(40):
                await writer.put("hot", str(number))

        writers = asyncio.gather(*[overwrite() for _ in range(3)])
        await asyncio.sleep(0.05)
        assert await clerk.delete_many(["hot"]) == {"hot": True}
        assert not writers.done()
        await writers

    run(main(), seed="hot")
