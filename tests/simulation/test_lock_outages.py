"""Tests for which outages and delays locks and leases survive.

The tests run consecutive outages of every length below the TTL, starting at every offset between
two renewals. Another client waits for the lock throughout.
"""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

import pytest

from labrpc.sim.network import HEALTHY
from shardkv.client.engine import shared_state
from shardkv.errors import LockLost, LockTimeout
from shardkv.recipes.lock_queue import LOST_FRACTION, SURE_FRACTION
from shardkv.recipes.locks import ATTEMPTS_PER_RENEWAL, RENEWALS, HeldLock, Lock
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.seeds import some
from tests.support.simulated_locks import run_scenario

TTL: Final = 10.0
NOTICE: Final = TTL * (1 + 1 / ATTEMPTS_PER_RENEWAL) / RENEWALS
"""The time between the last renewal before an outage and the first after it, minus the outage."""
A_MOMENT: Final = 0.1
SLOW_SECONDS: Final = 3.0

Outage = Callable[[SimCluster], Awaitable[None]]


async def nobody_is_reached(cluster: SimCluster) -> None:
    nodes = [node.address for node in cluster.nodes.values()]
    cluster.network.isolate(cluster.client_addresses[0], nodes)


async def all_stand_still(cluster: SimCluster) -> None:
    for node in cluster.nodes.values():
        node.pause()


async def leaders_are_cut_off(cluster: SimCluster) -> None:
    """Isolate the leaders from their peers and the client, so reachable ones are elected."""
    led = {leader.name for gid in cluster.gids if (leader := cluster.leader(gid)) is not None}
    name = min(led)
    others = [node.address for node in cluster.nodes.values() if node.name != name]
    address = cluster.nodes[name].address
    cluster.network.isolate(address, [*others, *cluster.client_addresses])


async def answers_are_slow(cluster: SimCluster) -> None:
    slow = HEALTHY.with_(delay_seconds_min=SLOW_SECONDS, delay_seconds_max=SLOW_SECONDS + 0.1)
    for node in cluster.nodes.values():
        cluster.network.set_faults(slow, node.address, cluster.client_addresses[0])


def heal(cluster: SimCluster) -> None:
    cluster.network.heal()
    for node in cluster.nodes.values():
        node.resume()


class Rival:
    """Another client that waits for the lock throughout."""

    def __init__(self, clerk: AsyncStore) -> None:
        self._lock: Lock = clerk.lock("a", ttl=TTL)
        self._waiting = asyncio.ensure_future(self._lock.acquire())

    @property
    def has_it(self) -> bool:
        return self._waiting.done()

    async def leave(self) -> None:
        self._waiting.cancel()
        await asyncio.gather(self._waiting, return_exceptions=True)
        await self._lock.end(is_failing=True)


async def is_sure_throughout(held: HeldLock, rival: Rival, seconds: float) -> bool:
    """Return whether the holder stays sure of the lock for `seconds`.

    Once the rival has the lock, the holder must be unsure and must know that it has lost it.
    """
    loop = asyncio.get_running_loop()
    until, was_sure = loop.time() + seconds, True
    while loop.time() < until:
        was_sure = was_sure and held.sure
        if rival.has_it:
            assert held.lost.is_set()
            assert not held.sure
            return False
        await asyncio.sleep(0.05)
    return was_sure


@pytest.mark.long_except("0-answers_are_slow-10.0")
@pytest.mark.parametrize(
    ("outage", "outlives"),
    some(
        [
            (nobody_is_reached, SURE_FRACTION * TTL - NOTICE - A_MOMENT),
            (all_stand_still, SURE_FRACTION * TTL - NOTICE - A_MOMENT),
            (leaders_are_cut_off, TTL),
            (answers_are_slow, TTL),
        ],
        ordinary=4,
    ),
)
@pytest.mark.parametrize("seed", some(range(6)))
def test_lock_survives_short_outages(outage: Outage, outlives: float, seed: int) -> None:
    """The holder stays sure of the lock during outages of up to `outlives` seconds.

    A longer outage may cost the lock, but only if no renewal could succeed in time.
    """
    rng = Random(f"outages/{seed}")

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        lengths = [TTL * (number + rng.random()) / 6 for number in range(6)]
        for length in rng.sample(lengths, len(lengths)):
            lock = one.lock("a", ttl=TTL)
            held = await lock.acquire()
            rival = Rival(other)
            assert await is_sure_throughout(held, rival, rng.uniform(1, 1 + TTL / RENEWALS))
            await outage(cluster)
            was_sure = await is_sure_throughout(held, rival, length)
            heal(cluster)
            was_sure = await is_sure_throughout(held, rival, TTL) and was_sure
            assert was_sure or length > outlives
            assert not held.lost.is_set() or length > LOST_FRACTION * TTL - NOTICE - A_MOMENT
            assert held.lost.is_set() or held.sure
            await lock.end(is_failing=True)
            await rival.leave()

    run_scenario(scenario, seed=seed)


@pytest.mark.long
@pytest.mark.parametrize("outage", [nobody_is_reached, answers_are_slow])
def test_lease_keys_survive_outages_up_to_half_the_ttl(outage: Outage) -> None:
    """This holds wherever the outage starts between two renewals."""
    rng = Random("leases")

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        async with one.lease(ttl=TTL) as lease:
            versions = {f"key {n}": await lease.put(f"key {n}", "x") for n in range(20)}
            for number in range(6):
                await asyncio.sleep(rng.uniform(5, 8))
                await outage(cluster)
                await asyncio.sleep(TTL * (number + 1) / 12)
                heal(cluster)
            await asyncio.sleep(TTL)
            assert not lease.lost.is_set()
            for key, version in versions.items():
                assert (await other.get_row(key)).version == version

    run_scenario(scenario)


def test_holder_sees_lock_loss_before_next_holder_acquires() -> None:
    """The holder permanently stops receiving responses."""

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        inside: list[str] = []

        async def hold(clerk: AsyncStore, name: str, seconds: float) -> None:
            async with clerk.lock("a", ttl=TTL):
                assert not inside
                inside.append(name)
                try:
                    await asyncio.sleep(seconds)
                finally:
                    inside.remove(name)

        first = asyncio.ensure_future(hold(one, "one", 3600))
        await asyncio.sleep(1)
        second = asyncio.ensure_future(hold(other, "other", 1))
        await asyncio.sleep(3)
        await nobody_is_reached(cluster)
        async with asyncio.timeout(3 * TTL):
            await second
        with pytest.raises(LockLost):
            await first
        heal(cluster)

    run_scenario(scenario)


@pytest.mark.parametrize("wait", [8.0, None])
def test_waiter_does_not_see_errors_of_internal_requests(wait: float | None) -> None:
    """The cluster is unresponsive for two TTLs.

    The failure to write the claim during that time is internal, and must not reach the caller.
    """

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        async with one.lock("a"):  # opens a session, so that a claim can be in flight
            pass
        await all_stand_still(cluster)
        waiting = asyncio.ensure_future(one.lock("a", wait=wait, ttl=5).acquire())
        await asyncio.sleep(10)
        if wait is not None:
            with pytest.raises(LockTimeout):
                await waiting
        heal(cluster)
        if wait is None:
            await (await waiting).release()
        await asyncio.sleep(5)
        async with asyncio.timeout(1), other.lock("a"):
            pass

    run_scenario(scenario)


def test_the_end_of_a_lease_deletes_all_its_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes more keys than a client may have in flight, and other calls still succeed."""
    monkeypatch.setattr(shared_state, "OPERATIONS_MAX", 300)

    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        async with one.lease(ttl=60) as lease:
            for first in range(0, 600, 100):
                await asyncio.gather(*[lease.put(f"l/{first + n}", "x") for n in range(100)])
            closing = asyncio.ensure_future(lease.close())
            reads = []
            while not closing.done():  # These do not wait for each other, so some meet the peak.
                reads.append(asyncio.ensure_future(one.get("unrelated")))
                await asyncio.sleep(0.001)
            await closing
            assert set(await asyncio.gather(*reads)) == {None}
        assert [row async for row in other.list("l/")] == []

    run_scenario(scenario)
