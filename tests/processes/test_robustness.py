"""Runs the workload in `tests/robustness/` on real processes, on both transports."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import pytest

from tests.robustness.checker import Checker
from tests.robustness.generator import generate
from tests.robustness.real import REAL_FEATURES, RealDeployment
from tests.robustness.runner import Runner
from tests.support.platforms import require_linux
from tests.support.processes import Cluster, running

pytestmark = pytest.mark.long


def local_ports(pid: int) -> set[int]:
    """Return the local ports of a process's TCP sockets, whether they listen or are connected."""
    require_linux("/proc")
    sockets = set()
    for file in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            sockets.add(os.readlink(file))
    tables = [Path(f"/proc/{pid}/net/{name}").read_text() for name in ("tcp", "tcp6")]
    rows = [line.split() for table in tables for line in table.splitlines()[1:]]
    return {int(row[1][-4:], 16) for row in rows if f"socket:[{row[9]}]" in sockets}


@pytest.mark.parametrize(("direct", "seed"), [("true", 1), ("false", 2)])
def test_all_interfaces_agree_with_the_model(tmp_path: Path, direct: str, seed: int) -> None:
    async def check(cluster: Cluster) -> None:
        async with RealDeployment.started(cluster) as deployment:
            plan = generate(seed, 150, REAL_FEATURES, required=REAL_FEATURES)
            await Runner(deployment, Checker(), is_real_time=True).run(plan)

    settings = {"SHARDKV_DIRECT_CONNECTIONS": direct, "SHARDKV_HEAL": "false"}
    with running(tmp_path, groups=2, shards=4, settings=settings) as cluster:
        asyncio.run(check(cluster))

        for node in cluster.nodes.values():
            first = int(node.client.rpartition(":")[2])
            # The ports for direct connections listen only briefly, so look for connections.
            used = {port - first for port in local_ports(node.pid) if 0 <= port - first < 10}
            assert used - {4} == ({0, 1, 2, 5} if direct == "true" else {0, 1, 2})
