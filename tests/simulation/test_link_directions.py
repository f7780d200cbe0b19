"""Tests that the link checks notice a firewall that lets only one of two nodes dial the other.

A one-way cut of the simulated network cannot show this, because it also drops the responses to
calls in the opposite direction.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import permutations
from unittest.mock import patch

import pytest

from labrpc.errors import Unreachable
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.healing.peer_links import RECHECK_SECONDS, LinkBroken, PeerLinks
from shardkv.diagnosis.health_checks import observe
from shardkv.diagnosis.survey import survey
from simulator.cluster import SimCluster


async def start_cluster() -> SimCluster:
    policy = HealPolicy(heal=False)
    cluster = SimCluster(RngStreams("links"), nodes=3, groups=1, nshards=1, heal=policy)
    await cluster.bootstrap()
    await asyncio.sleep(2)  # The nodes learn each other's addresses.
    return cluster


@contextmanager
def firewall(cluster: SimCluster, source: str, target: str) -> Iterator[None]:
    transport = cluster.nodes[source].transport
    call = transport.call

    async def filtered(to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        if to == cluster.nodes[target].address:
            raise Unreachable("connection refused")
        return await call(to, method, body, timeout=timeout)

    with patch.object(transport, "call", filtered):
        yield


def test_the_health_check_tests_both_directions_between_followers() -> None:
    async def main() -> None:
        cluster = await start_cluster()
        operator = cluster.network.transport(Address("operator"))
        found = await survey(operator, cluster.controllers)
        one, other = [name for name in cluster.nodes if name != cluster.leader(1).name]

        for link in ((one, other), (other, one)):
            with firewall(cluster, *link):
                assert (await observe(operator, found)).broken_links == [link]

    run(main())


def test_the_healer_tests_each_direction_until_it_works() -> None:
    async def main() -> None:
        cluster = await start_cluster()
        checker = PeerLinks(cluster.network.transport(Address("healer")))
        addresses = {name: node.address for name, node in cluster.nodes.items()}
        links = list(permutations(addresses, 2))

        for source, target in links:
            with (
                firewall(cluster, source, target),
                pytest.raises(LinkBroken, match=f"{source} cannot reach {target}"),
            ):
                await checker.require(links, addresses)
            assert checker.broken == {(source, target)}

        await asyncio.sleep(RECHECK_SECONDS + 0.1)
        await checker.recheck(addresses, addresses)
        assert not checker.broken

    run(main())
