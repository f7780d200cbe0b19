"""Tests for one-way and partial partitions and for slow or broken links, under load.

These are real-process scenarios 3 to 6. Each link goes through a proxy, so the tests do not need
root. The long version of each test has more operations and cycles.
"""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from tests.support.load import Load
from tests.support.processes import Cluster, StatusPoller, run, running
from tests.support.proxied_cluster import through_proxies
from tests.support.proxy import Links

Scenario = Callable[[Cluster, StatusPoller, Links, Load, int, int], Coroutine[Any, Any, None]]
SHORT = (1, 120)
LONG = (2, 1200)
"""Cycles, and acknowledged operations in each state of the network."""
pytestmark = pytest.mark.long

LENGTHS = [
    pytest.param(*SHORT, id="short"),
    pytest.param(*LONG, id="long"),
]


def run_scenario(
    directory: Path,
    scenario: Scenario,
    cycles: int,
    operations: int,
    *,
    nodes: int = 3,
    clients: int = 10,
) -> None:
    """Run a scenario on a cluster with proxied links, and check the client history."""

    async def whole(cluster: Cluster) -> int:
        async with through_proxies(cluster) as links, cluster.status_poller() as poller:
            await poller.wait_caught_up(40)
            dense = operations > SHORT[1]
            load = Load(
                cluster.endpoints,
                clients=clients if dense else 6,
                lists=2 * clients if dense else 16,
                registers=6 * clients if dense else 8,
                pause=0.002 if dense else 0.012,
            )
            async with load:
                await load.wait_for_operations(operations, 60)
                await scenario(cluster, poller, links, load, cycles, operations)
                links.reconnect()
                await poller.wait_caught_up(60)
                await load.wait_for_operations(operations, 90)
                judged = await load.fill_history() if dense else len(load.history)
                await load.finish()
                return judged

    with running(directory, nodes=nodes, replicas=nodes, settings={"SHARDKV_HEAL": "false"}) as of:
        print(f"{run(whole(of), 300)} operations judged")


async def one_way(
    cluster: Cluster, poller: StatusPoller, links: Links, load: Load, cycles: int, operations: int
) -> None:
    """(4) Block the leader's messages to its followers, and then theirs to the leader."""
    for cycle in range(cycles):
        leader = await poller.leader(1)
        others = sorted(cluster.nodes.keys() - {leader})
        if cycle % 2 == 0:
            links.stall_one_way(leader, others)
        else:
            for other in others:
                links.stall_one_way(other, [leader])
        await poller.leader(1, other_than=leader)
        await load.wait_for_operations(operations, 90)
        links.reconnect()
        await poller.wait_caught_up(60)


@pytest.mark.parametrize(("cycles", "operations"), LENGTHS)
def test_a_leader_that_is_cut_off_one_way_is_replaced(
    tmp_path: Path, cycles: int, operations: int
) -> None:
    run_scenario(tmp_path, one_way, 2 * cycles, operations)


async def partial(
    cluster: Cluster, poller: StatusPoller, links: Links, load: Load, cycles: int, operations: int
) -> None:
    """(5) Howard's five nodes: n1, n2 and n3 are connected, n4 reaches only n2, and n5 only n3."""
    for _ in range(cycles):
        links.keep_only(("n1", "n2"), ("n1", "n3"), ("n2", "n3"), ("n2", "n4"), ("n3", "n5"))
        await asyncio.sleep(3)
        before = await load_leader(poller)
        await load.wait_for_operations(operations, 90)
        await asyncio.sleep(2)
        assert await load_leader(poller) == before, "the leader must not change"
        links.reconnect()
        await poller.wait_caught_up(60)


async def load_leader(poller: StatusPoller) -> str:
    return await poller.leader(1)


@pytest.mark.parametrize(("cycles", "operations"), LENGTHS)
def test_five_nodes_keep_a_stable_leader_in_a_partial_partition(
    tmp_path: Path, cycles: int, operations: int
) -> None:
    run_scenario(tmp_path, partial, max(1, cycles // 2), operations, nodes=5)


async def far_apart(
    cluster: Cluster, poller: StatusPoller, links: Links, load: Load, cycles: int, operations: int
) -> None:
    """(6) Add latency, stalls and resets.

    The latency is 50 ± 30 ms each way, links stall for as long as a TCP retransmission takes, and
    connections break in the middle of a frame.
    """
    for link in links:
        link.delay_seconds = (0.02, 0.08)
    every = list(links)
    for cycle in range(8 * cycles):
        link = every[cycle * 5 % len(every)]
        link.stall()
        await asyncio.sleep(0.25)
        link.reconnect()
        link.delay_seconds = (0.02, 0.08)
        every[cycle * 3 % len(every)].reset()
        await load.wait_for_operations(max(5, operations // 60), 90)


@pytest.mark.parametrize(("cycles", "operations"), LENGTHS[1:])
def test_cluster_tolerates_slow_stalled_and_broken_links(
    tmp_path: Path, cycles: int, operations: int
) -> None:
    # A response takes 0.1 s, so many clients are needed to reach the request rate.
    run_scenario(tmp_path, far_apart, cycles, operations, clients=64)


async def noise(
    cluster: Cluster, poller: StatusPoller, links: Links, load: Load, cycles: int, operations: int
) -> None:
    """Inject garbage into new connections, limit links to 300 kB/s, then refuse connections."""
    every = list(links)
    for cycle in range(3 * cycles):
        link = every[cycle % len(every)]
        link.garbled = True
        link.reset()
        every[(cycle + 2) % len(every)].bytes_per_second = 300_000
        every[(cycle + 4) % len(every)].refuse()
        await load.wait_for_operations(operations // 3, 90)
        links.reconnect()
        await load.wait_for_operations(operations // 3, 90)
    for name in cluster.nodes:
        assert cluster.runs(name), "garbage must not crash a node"
        log = (cluster.nodes[name].data / "node.log").read_text()
        assert "Traceback" not in log, log[-3000:]


@pytest.mark.parametrize(("cycles", "operations"), LENGTHS[1:])
def test_cluster_tolerates_garbage_refused_connections_and_low_bandwidth(
    tmp_path: Path, cycles: int, operations: int
) -> None:
    run_scenario(tmp_path, noise, cycles, operations)
