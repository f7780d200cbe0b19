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
from tests.support.processes import LISTENING, Cluster, running


def listening_ports(pid: int) -> set[int]:
    sockets = set()
    for file in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            sockets.add(os.readlink(file))
    tables = [Path(f"/proc/{pid}/net/{name}").read_text() for name in ("tcp", "tcp6")]
    rows = [line.split() for table in tables for line in table.splitlines()[1:]]
    return {
        int(row[1][-4:], 16)
        for row in rows
        if row[3] == LISTENING and f"socket:[{row[9]}]" in sockets
    }


@pytest.mark.release
@pytest.mark.parametrize(("direct", "seed"), [("true", 1), ("false", 2)])
def test_all_interfaces_agree_with_the_model(tmp_path: Path, direct: str, seed: int) -> None:
    async def check(cluster: Cluster) -> None:
        async with RealDeployment.started(cluster) as deployment:
            plan = generate(seed, 150, REAL_FEATURES, required=REAL_FEATURES)
            await Runner(deployment, Checker(), is_real_time=True).run(plan)

    settings = {"SHARDKV_DIRECT_CONNECTIONS": direct, "SHARDKV_HEAL": "false"}
    with running(tmp_path, groups=2, shards=4, settings=settings) as cluster:
        asyncio.run(check(cluster))

        # Besides its client, peer and HTTP ports, a node has two for direct connections.
        counts = {len(listening_ports(node.pid)) for node in cluster.nodes.values()}
        assert counts == {5 if direct == "true" else 3}
