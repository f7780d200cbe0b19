"""Tests for automatic scale-out when three nodes join three nodes that are at capacity."""

import json
import time
from pathlib import Path

import pytest

import shardkv
from tests.processes.test_moving_nodes import add_node
from tests.support.processes import Cluster, running, wait_for

SECONDS_MAX = 120.0


def shares(cluster: Cluster) -> dict[int, int]:
    """How many shards each group serves."""
    found = json.loads(cluster.cli("status", "--json").out)
    return {
        group["gid"]: len((group["shards"] or {}).get("serving", ()))
        for group in found["groups"]
        if group["gid"]
    }


def wait_for_shares(cluster: Cluster, wanted: dict[int, int]) -> None:
    ends = time.monotonic() + SECONDS_MAX
    while (found := shares(cluster)) != wanted:
        assert time.monotonic() < ends, (found, cluster.cli("ctl", "plan").out)
        time.sleep(1.0)


@pytest.mark.release
def test_new_nodes_get_their_share_and_give_it_back(tmp_path: Path) -> None:
    """Once an operator has sent the group away, it is not called back."""
    with running(tmp_path, shards=16) as cluster, shardkv.connect(cluster.endpoints) as kv:
        for number in range(200):
            kv.put(f"k{number}", str(number))
        wanted = [str(number).encode() for number in range(200)]
        for number in (4, 5, 6):
            add_node(cluster, number)
        planned = b"create group 2 on n4, n5, n6 to rebalance shards onto the new nodes"
        wait_for(lambda: planned in cluster.cli("ctl", "plan").out, "healing's next look")
        assert "healing: in" in cluster.cli("status").out.decode()

        wait_for_shares(cluster, {1: 8, 2: 8})

        assert [kv.get(f"k{number}") for number in range(200)] == wanted
        assert cluster.cli("ctl", "leave", "2").status == 0
        wait_for_shares(cluster, {1: 16, 2: 0})
        time.sleep(25.0)  # longer than it waited before
        assert shares(cluster) == {1: 16, 2: 0}
        assert [kv.get(f"k{number}") for number in range(200)] == wanted
