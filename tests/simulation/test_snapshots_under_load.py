"""Tests for cross-group snapshot reads of keys that are written continuously."""

import asyncio
from collections.abc import Sequence
from itertools import count
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.client.txn import snapshots
from shardkv.client.txn.snapshots import IncompleteReason
from shardkv.client.txn.transactions import Transactions
from shardkv.common.routing import SlotRouting
from shardkv.common.types import KeyVersion, Put
from shardkv.errors import OutcomeUnknown
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster


@pytest.mark.long
def test_snapshot_retries_if_key_changes_before_validation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The keys are locked at once, and one in the home shard is written all the time."""
    monkeypatch.setattr(snapshots, "CONFLICTS_MAX", 0)

    async def main() -> None:
        cluster = SimCluster(RngStreams("last moment"), nodes=3, groups=2, nshards=4)
        await cluster.start()
        clerk, admin = cluster.client()
        writer, _ = cluster.client()
        await admin.join([cluster.joining(gid) for gid in cluster.gids])
        keys = [b"key %d" % number for number in range(20)]
        await clerk.txn([], [Put(key, "0") for key in keys])

        home = next(key for key in keys if SlotRouting(4)(key) == 3)

        async def write() -> None:
            for number in range(1, 100):
                await writer.put(home, str(number))
                await asyncio.sleep(0.01)

        writing = asyncio.ensure_future(write())
        taken = 0
        while not writing.done():
            rows = await clerk.snapshot(keys, timeout=20.0)
            assert {row.value for key, row in rows.items() if key != home} == {b"0"}
            taken += 1
        await writing
        assert taken > 10
        cluster.observer.finish()

    run(main(), seed=1)


@pytest.mark.parametrize(
    ("lost_max", "kind", "call"),
    [
        pytest.param(2, AsyncStore, "txn", id="the keys are checked"),
        pytest.param(0, Transactions, "read_locked", id="the keys are locked"),
    ],
)
def test_snapshot_retries_if_validation_outcome_is_unknown(
    lost_max: int, kind: type, call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snapshot only reads, so it never raises `OutcomeUnknown`."""
    monkeypatch.setattr(snapshots, "CONFLICTS_MAX", lost_max)

    async def main() -> None:
        cluster = SimCluster(RngStreams("unknown"), nodes=3, groups=2, nshards=4)
        clerk, _ = await cluster.bootstrap()
        keys = [b"key %d" % number for number in range(20)]
        await clerk.txn([], [Put(key, "old") for key in keys])
        real, attempts = getattr(kind, call), count()

        async def unanswered(*arguments: Any, **named: Any) -> Any:
            is_first = next(attempts) == 0
            result = await real(*arguments, **named)
            if not is_first:
                return result
            await clerk.txn([], [Put(key, "new") for key in keys])
            raise OutcomeUnknown("no answer came")

        monkeypatch.setattr(kind, call, unanswered)
        rows = await clerk.snapshot(keys, timeout=20.0)

        assert [row.value for row in rows.values()] == [b"new"] * len(keys)
        cluster.observer.finish()

    run(main(), seed=1)


@pytest.mark.long
@pytest.mark.parametrize("shards", [(0, 3), (3, 3)], ids=["two groups", "one shard"])
def test_hot_key_does_not_starve_snapshot_read(
    shards: Sequence[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hot key is in the home shard, and is written several times per round trip."""

    async def too_long(*_: object) -> IncompleteReason:
        return IncompleteReason.NEEDS_SPLIT

    monkeypatch.setattr(snapshots, "read_in_one_frame", too_long)  # as if one reply were too small

    async def main() -> float:
        cluster = SimCluster(RngStreams("never rests"), nodes=3, groups=2, nshards=4)
        clerk, _ = await cluster.bootstrap()
        routing, names = SlotRouting(4), iter(b"key %d" % number for number in range(99))
        keys = [next(key for key in names if routing(key) == shard) for shard in shards]
        await clerk.txn([], [Put(key, "0") for key in keys])
        loop, newest = asyncio.get_running_loop(), [KeyVersion(0)]

        async def write() -> None:
            writer, _ = cluster.client()
            while True:
                newest.append(max(newest[-1], await writer.put(keys[-1], "x", timeout=20.0)))

        writing = [asyncio.ensure_future(write()) for _ in range(8)]
        await asyncio.sleep(1.0)
        longest = 0.0
        for _ in range(10):
            began, before = loop.time(), newest[-1]
            rows = await clerk.snapshot(keys, timeout=20.0)
            longest = max(longest, loop.time() - began)
            assert rows[keys[-1]].version >= before > 0
        for task in writing:
            task.cancel()
        await asyncio.gather(*writing, return_exceptions=True)
        cluster.observer.finish()
        return longest

    assert run(main(), seed=1) < 0.5
