"""Tests that a missing or changed shard count setting cannot make a node diverge from its peers."""

import asyncio
import signal
from pathlib import Path

import pytest

from shardkv import aio
from shardkv.datadir.shard_count import FILE
from tests.support.processes import Cluster, Seen, StatusPoller, replicas_in, run, running

pytestmark = pytest.mark.long

SHARDS = 128


def at_one_configuration(seen: Seen) -> bool:
    """Return whether every replica of group 1 is at the same configuration and holds its shards.

    A replica with a different shard count would stay at configuration 0 and hold none.
    """
    found = [(r.config_number, len(r.shards)) for _, r in replicas_in(seen, 1)]
    return found == [(1, SHARDS)] * 3


async def restarted(cluster: Cluster, poller: StatusPoller, name: str) -> None:
    await asyncio.to_thread(cluster.restart, name)
    await poller.wait_caught_up()
    await poller.until(at_one_configuration, f"{name} at configuration 1, with all shards")


@pytest.mark.parametrize("older", [False, True], ids=["made today", "made by the first version"])
def test_missing_shard_count_is_harmless_and_a_wrong_one_is_refused(
    tmp_path: Path, older: bool
) -> None:
    """A node must not fall back to the default of 64 shards if the setting is missing.

    It would reject every configuration in its log but keep running, and its group would serve
    nothing once it became the leader.
    """

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, aio.connect(cluster.endpoints) as kv:
            await poller.wait_caught_up()
            for number in range(100):
                await kv.put(f"k{number}", str(number))
            node = cluster.nodes["n2"]
            settings = node.data / "node.yaml"
            text = settings.read_text()
            assert f"shards: {SHARDS}\n" in text

            cluster.send("n2", signal.SIGTERM)
            await asyncio.to_thread(cluster.wait_ended, "n2")
            if older:
                (node.data / FILE).unlink()
            settings.write_text(text.replace(f"shards: {SHARDS}", "shards: 64"))
            process = await asyncio.to_thread(cluster.restart, "n2", wait=False)
            assert await asyncio.to_thread(process.wait, 60) == 2
            said = (cluster.directory / "n2.err").read_text()
            assert f"set to 64, but {node.data} belongs to a cluster with {SHARDS} shards" in said

            settings.write_text(text.replace(f"shards: {SHARDS}\n", ""))
            await restarted(cluster, poller, "n2")
            led = await asyncio.to_thread(cluster.cli, "ctl", "transfer", "1", "n2")
            assert led.status == 0, led
            for number in range(100):
                assert await kv.get(f"k{number}") == str(number).encode()
                await kv.put(f"k{number}", "again")

    with running(tmp_path, shards=SHARDS) as cluster:
        run(scenario(cluster))
