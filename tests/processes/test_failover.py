"""Tests that real nodes replace a killed leader before the election timeout, but not a live one."""

import asyncio
from pathlib import Path

import pytest

import shardkv
from tests.support import certs, proxied_cluster
from tests.support.processes import Cluster, StatusPoller, replicas_in, run, running

pytestmark = pytest.mark.long


def election_timeout(seconds: int) -> dict[str, str]:
    return {
        "SHARDKV_ELECTION_MIN_MS": str(seconds * 1000),
        "SHARDKV_ELECTION_MAX_MS": str(seconds * 1000 + 1000),
        "SHARDKV_HEAL": "false",
    }


@pytest.mark.parametrize("use_tls", [False, True])
def test_a_killed_leader_is_replaced_before_any_timeout(tmp_path: Path, use_tls: bool) -> None:
    """The election timeout is longer than the client waits, so it cannot explain the success."""
    tls = certs.Authority(tmp_path).sign("node", ("IP:127.0.0.1",)) if use_tls else None
    settings = election_timeout(50) | (certs.variables(tls) if tls else {})
    with (
        running(tmp_path / "cluster", settings=settings) as cluster,
        shardkv.connect(cluster.endpoints, tls=tls, timeout=20) as kv,
    ):
        kv.append("k", "a")

        cluster.kill("n1")  # It bootstrapped the controller and the group, and still leads both.

        kv.append("k", "b")
        with shardkv.connect(cluster.endpoints, tls=tls, timeout=20) as newcomer:
            assert newcomer.get("k") == b"ab"


def test_proxies_that_reset_connections_depose_no_leader(tmp_path: Path) -> None:
    """The nodes use gRPC streams here, because direct connections would bypass the proxies."""

    async def terms(poller: StatusPoller) -> list[int]:
        await poller.wait_caught_up(40)
        return await poller.until(
            lambda seen: [one.term for gid in (0, 1) for _, one in replicas_in(seen, gid)], "terms"
        )

    def reports(cluster: Cluster, name: str) -> int:
        return (cluster.nodes[name].data / "node.log").read_text().count(" is down: ")

    async def scenario(cluster: Cluster) -> None:
        async with (
            proxied_cluster.through_proxies(cluster) as links,
            cluster.status_poller() as poller,
        ):
            before = await terms(poller)
            leader = await poller.leader(1)
            follower, other = (name for name in cluster.nodes if name != leader)
            earlier = reports(cluster, follower)

            for _ in range(5):
                await asyncio.sleep(0.5)
                for link in links:
                    link.reset()
            await asyncio.sleep(0.5)
            assert reports(cluster, follower) == earlier

            while reports(cluster, follower) < earlier + 3:  # These reports are false.
                links[follower, leader].refuse()
                links[leader, follower].refuse()
                await asyncio.sleep(0.2)
                links.reconnect()
                await asyncio.sleep(1)
            assert await terms(poller) == before

            earlier = reports(cluster, other)
            cluster.kill(leader)
            await poller.leader(1, other_than=leader)
            assert reports(cluster, other) == earlier + 1

    with running(tmp_path, settings=election_timeout(3)) as cluster:
        run(scenario(cluster))
