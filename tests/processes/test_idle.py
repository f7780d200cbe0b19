"""Tests for the resource usage of an idle cluster with three nodes, two groups and a controller.

The measurements depend on the machine. The targets are 100 MB and 2% of a core per node; the
assertions leave a margin for busy machines.
"""

import os
import time
from pathlib import Path

import pytest

from shardkv import aio
from tests.support.platforms import needs_linux
from tests.support.processes import Cluster, run, running

pytestmark = [pytest.mark.long, needs_linux("/proc")]

MEASURE_SECONDS = 5.0
MEMORY_BYTES_MAX = 100 * 1000 * 1000
CPU_SHARE_AIM = 0.02
CPU_SHARE_MAX = 0.04
"""Twice the target, because other load on a shared machine evicts our caches and adds CPU time."""


def cpu_seconds(pid: int) -> float:
    """Return the user and system CPU time of a process so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_bytes(pid: int) -> int:
    """Return the resident memory of a process, including shared libraries."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def used_a_little(cluster: Cluster) -> None:
    async with cluster.status_poller() as poller, aio.connect(cluster.endpoints) as clerk:
        for number in range(50):
            await clerk.put(f"key {number}", "x" * 256)
        await poller.wait_caught_up()


def test_idle_node_uses_little_memory_and_cpu(tmp_path: Path) -> None:
    with running(tmp_path, groups=2, shards=64) as cluster:
        run(used_a_little(cluster))
        pids = [node.pid for node in cluster.nodes.values()]
        before = [cpu_seconds(pid) for pid in pids]
        begun = time.monotonic()
        time.sleep(MEASURE_SECONDS)  # the idle period being measured
        seconds = time.monotonic() - begun
        shares = [
            (cpu_seconds(pid) - used) / seconds for pid, used in zip(pids, before, strict=True)
        ]
        memory = [memory_bytes(pid) for pid in pids]
        print(f"idle: {[f'{share:.1%}' for share in shares]} of a core (aim {CPU_SHARE_AIM:.0%}),")
        print(f"      {[f'{size / 1e6:.0f} MB' for size in memory]}")
        assert max(memory) < MEMORY_BYTES_MAX
        assert min(shares) < CPU_SHARE_AIM * 1.5 and max(shares) < CPU_SHARE_MAX
