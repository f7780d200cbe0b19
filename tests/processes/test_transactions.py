"""Tests for transactions on a real cluster that temporarily runs two versions."""

import asyncio
import time
from pathlib import Path

import pytest

import shardkv
from shardkv import Add, AtLeast, Put, Version, aio
from tests.support.cluster_operations import bootstrapped_by, restart_as
from tests.support.processes import Cluster, run
from tests.support.versions import first_version


@pytest.mark.release
def test_first_version_node_blocks_only_transactions_until_upgraded(
    tmp_path: Path,
) -> None:
    """The old node blocks transactions whether it follows or leads.

    They work one second after its upgrade, and its replicas then match the others.
    """
    first_version(tmp_path / "first")

    async def refused(kv: aio.AsyncStore, says: str) -> None:
        with pytest.raises(shardkv.Unavailable, match=says):
            await kv.add("visits", timeout=2.0)
        for number in range(50):
            began = time.monotonic()
            await kv.put(f"plain {number}", str(number))
            assert time.monotonic() - began < 2.0
        assert await kv.get("visits") is None

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, aio.connect(cluster.endpoints) as kv:
            await poller.wait_caught_up()
            for name in ("n1", "n2"):
                await restart_as(cluster, poller, name, None)
            led = await asyncio.to_thread(cluster.cli, "ctl", "transfer", "1", "n1")
            assert led.status == 0, led
            await refused(kv, "n3 runs an older version")
            led = await asyncio.to_thread(cluster.cli, "ctl", "transfer", "1", "n3")
            assert led.status == 0, led
            await refused(kv, "older version")

            waiting = asyncio.ensure_future(kv.add("visits", 41, timeout=60.0))
            await restart_as(cluster, poller, "n3", None)
            upgraded = time.monotonic()
            assert await waiting == 41
            assert time.monotonic() - upgraded < 5.0
            done = await kv.txn(
                [AtLeast("visits", 1), Version("order", 0)], [Add("visits"), Put("order", "x")]
            )
            assert done.numbers == (42, None)
            led = await asyncio.to_thread(cluster.cli, "ctl", "transfer", "1", "n3")
            assert led.status == 0, led
            assert await kv.get("visits") == b"42"
            assert await kv.add("visits") == 43
            same = await asyncio.to_thread(cluster.cli, "ctl", "verify")
            assert same.status == 0, same

    with bootstrapped_by(tmp_path / "first", tmp_path / "cluster") as cluster:
        run(scenario(cluster), 200)
