"""Tests that fill a separate real disk for each node under load.

Below the free-space watermark, a node leads no groups and rejects client writes. With no space
left, it exits, and then restarts using the space freed by its ballast. Acknowledged writes remain
available throughout, and the restrictions are lifted automatically. `test_healing.py` has shorter
versions in which all nodes share one disk.
"""

import asyncio
import json
import os
import signal
import time
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from shardkv import aio
from shardkv.datadir.disk_space import BALLAST_FILE
from shardkv.errors import DiskFull
from shardkv.settings.table import TABLE
from shardkv.store.async_store import AsyncStore
from tests.support.load import Load
from tests.support.processes import Cluster, Seen, StatusPoller, leader_in, run, running, wait_for
from tests.support.small_disk import SmallDisk, small_disk

pytestmark = [
    pytest.mark.long,
    pytest.mark.timing,
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting a disk of one's own takes root"),
]

MIB = 1024 * 1024
DISK_BYTES = 2048 * MIB
BALLAST_BYTES = TABLE["ballast_bytes"].default
"""The default ballast size, which is slightly more than a node needs to open its databases."""
PROBE_SECONDS_MAX = 1.0
Disks = Mapping[str, SmallDisk]


@contextmanager
def with_disks(directory: Path) -> Iterator[tuple[Cluster, Disks]]:
    """Run a cluster with one disk per node, and unmount the disks after all nodes have exited."""
    settings = {"SHARDKV_BALLAST_BYTES": str(BALLAST_BYTES), "SHARDKV_FREE_PERCENT_MIN": "5"}
    with ExitStack() as mounts, running(directory, settings=settings) as cluster:
        assert cluster.interrupt() == 0
        disks = {}
        for name, node in cluster.nodes.items():
            (node.data / BALLAST_FILE).unlink(missing_ok=True)
            disks[name] = mounts.enter_context(small_disk(directory, DISK_BYTES, node.data))
        cluster.start("--nodes", str(len(cluster.nodes)))
        for node in cluster.nodes.values():
            wait_for((node.data / BALLAST_FILE).exists, f"the ballast of {node.name}")
        yield cluster, disks


def test_leader_with_a_full_disk_steps_down_and_restarts_on_its_ballast(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster, disks: Disks) -> None:
        async with cluster.status_poller() as poller, Load(cluster.endpoints) as load:
            await load.wait_for_operations(300)
            victim = await poller.leader(1)
            disk, node = disks[victim], cluster.nodes[victim]

            disk.fill(percent_left=4.0)
            begun = time.monotonic()
            await poller.until(
                lambda seen: leads_nothing(seen, victim), "led from where there is room", 30
            )
            print(f"led from elsewhere {time.monotonic() - begun:.1f} s after the watermark")
            await load.wait_for_operations(300)

            disk.fill_up()
            await asyncio.to_thread(cluster.wait_ended, victim, 30)
            assert cluster.exit_report(victim)[0] == "exited with status 4"
            assert "storage failed" in cluster.up_stderr()
            await load.wait_for_operations(300)

            disk.fill_up()
            await asyncio.to_thread(cluster.restart, victim)
            await poller.wait_caught_up(60)
            assert not (node.data / BALLAST_FILE).exists(), (
                "the ballast must be freed to open the databases"
            )
            assert leads_nothing(await looked(poller), victim)
            await load.wait_for_operations(300)

            os.kill(node.pid, signal.SIGKILL)
            await asyncio.to_thread(cluster.wait_ended, victim)
            disk.fill_up()
            process = cluster.restart(victim, wait=False)
            assert await asyncio.to_thread(process.wait, 20) == 4, (
                "there is no second ballast to free"
            )
            said = (cluster.directory / f"{victim}.err").read_text()
            assert "bytes are free, but a node needs" in said and "Free some space" in said
            assert "Traceback" not in said
            await load.wait_for_operations(300)

            disk.empty()
            await asyncio.to_thread(cluster.restart, victim)
            await poller.wait_caught_up(60)
            wait_for((node.data / BALLAST_FILE).exists, "a ballast again")
            await load.wait_for_operations(300)
            await load.finish()

    with with_disks(tmp_path) as (cluster, disks):
        run(scenario(cluster, disks), 240)


def test_majority_of_full_disks_rejects_puts_but_accepts_deletes(tmp_path: Path) -> None:
    """Two of the three disks are full, whichever node leads, and then all three are."""

    async def scenario(cluster: Cluster, disks: Disks) -> None:
        async with cluster.status_poller() as poller, aio.connect(cluster.endpoints) as clerk:
            await clerk.put("kept", "before")
            await clerk.put("deleted", "x" * 1000)
            leader = await poller.leader(1)
            others = [name for name in disks if name != leader]

            for full in (others, [leader]):
                for name in full:
                    disks[name].fill(percent_left=4.0)
                await refused(clerk)
                ended = await asyncio.to_thread(cluster.cli, "put", "kept", "after")
                assert ended.status == 1 and "nothing was written" in ended.err
                assert await clerk.get("kept") == b"before", "reads must continue"
                await clerk.delete("deleted")
                for name in full:
                    assert_reports_full_disk(cluster, name)

            for disk in disks.values():
                disk.empty()
            await wait_until_writable(clerk)
            await poller.wait_caught_up()

    with with_disks(tmp_path) as (cluster, disks):
        run(scenario(cluster, disks))


def assert_reports_full_disk(cluster: Cluster, name: str) -> None:
    """Check that probes promptly report that the node serves, but rejects client writes."""
    host, _, port = cluster.nodes[name].client.rpartition(":")
    base = f"http://{host}:{int(port) + 2}"

    def probed(path: str) -> bytes:
        with urllib.request.urlopen(base + path, timeout=PROBE_SECONDS_MAX) as answer:
            content: bytes = answer.read()
            return content

    (warning,) = wait_for(lambda: json.loads(probed("/readyz"))["warnings"], "a warning")
    assert "free_percent_min" in warning and "writes are rejected" in warning
    assert json.loads(probed("/readyz"))["status"] == "healthy", "a restart would not help"
    assert b"\nshardkv_disk_full 1.0\n" in probed("/metrics")
    said = b"below free_percent_min, so the node rejects client writes"
    wait_for(lambda: said in cluster.cli("ctl", "explain", name).out, f"{name} explained")


async def refused(clerk: AsyncStore, seconds: float = 30.0) -> None:
    """Wait until a put is rejected for lack of space. Nodes check and report it once a second."""
    deadline = time.monotonic() + seconds
    while True:
        assert time.monotonic() < deadline
        try:
            await clerk.put("another", "x")
        except DiskFull as error:
            assert "free_percent_min" in str(error)
            return


async def wait_until_writable(clerk: AsyncStore, seconds: float = 30.0) -> None:
    """Wait until a put succeeds."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            await clerk.put("kept", "lifted by itself")
        except DiskFull:
            assert time.monotonic() < deadline
        else:
            return


def leads_nothing(seen: Seen, name: str) -> bool:
    """Return whether other nodes lead both groups."""
    return all(leader_in(seen, gid) not in ("", name) for gid in (0, 1))


async def looked(poller: StatusPoller) -> Seen:
    """Return the nodes' current status."""
    return await poller.until(lambda seen: seen, "a look")
