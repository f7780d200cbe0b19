"""Scripted tests for TTL edge cases that random runs rarely reach.

`simulator/ttl_checker.py` checks each scenario, and `tests/scorecard/coordination.py` has a
mutation for the rule that each one covers.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import HEALTHY
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.common.transactions import Version
from shardkv.common.types import Append, Put
from shardkv.store.async_store import AsyncStore
from simulator.node import SimNode
from simulator.observer import InvariantBroken
from simulator.ttl_checker import TtlCluster
from tests.support.simulated_ttl import ONE, TWO, run_scenario

pytestmark = pytest.mark.long

Scenario = Callable[[TtlCluster, AsyncStore], Coroutine[Any, Any, None]]
GRACE_SECONDS = 6.0


async def scene(cluster: TtlCluster, clerk: AsyncStore) -> tuple[GroupId, SimNode]:
    """Return the group that owns `k` and its leader, long after the election."""
    await clerk.put(b"{k}", b"warm", ttl=60.0)
    await asyncio.sleep(GRACE_SECONDS)
    (shard,) = await clerk.shards_of([b"k"])
    gid = next(gid for gid in cluster.gids if cluster.machines(gid)[0].serves(shard))
    leader = cluster.leader(gid)
    assert leader is not None
    return gid, leader


async def is_gone(clerk: AsyncStore, seconds: float) -> None:
    """Wait, and raise `InvariantBroken` (K2) unless the key `k` has expired."""
    await asyncio.sleep(seconds)
    if await clerk.get(b"k", timeout=30.0) is not None:
        raise InvariantBroken("K2", f"the key is still there after {seconds:g} s")


async def a_machine_sleeps_for_an_hour(cluster: TtlCluster, clerk: AsyncStore) -> None:
    _, leader = await scene(cluster, clerk)
    await clerk.put(b"k", b"v", ttl=20.0)
    leader.jump_clock(3600.0)


async def a_shard_goes_and_comes_back(cluster: TtlCluster, clerk: AsyncStore) -> None:
    """Move a shard away and back while the clocks of its former group jump ahead."""
    here, _ = await scene(cluster, clerk)
    there = TWO if here == ONE else ONE
    (shard,) = await clerk.shards_of([b"k"])
    _, admin = cluster.client()
    await admin.move(shard, there)
    await clerk.put(b"k", b"v", ttl=60.0, timeout=30.0)
    other = cluster.leader(there)
    for _ in range(60):
        for node in cluster.nodes.values():
            if node is not other:
                node.jump_clock(3600.0)
        await asyncio.sleep(0.3)
    await clerk.put(b"k", b"v", ttl=25.0)
    await admin.move(shard, here)


async def a_shard_hears_the_time_all_the_time(cluster: TtlCluster, clerk: AsyncStore) -> None:
    """Update a shard's clock continuously, with a delay before each update is applied."""
    await scene(cluster, clerk)
    cluster.network.set_faults(HEALTHY.with_(delay_seconds_min=0.02, delay_seconds_max=0.03))
    await clerk.put(b"k", b"v", ttl=5.0)
    over = asyncio.get_running_loop().time() + 7.0
    while asyncio.get_running_loop().time() < over:
        await clerk.put(b"other {k}", b"v", ttl=60.0)
    await is_gone(clerk, 0.0)


async def a_key_gets_a_shorter_ttl(cluster: TtlCluster, clerk: AsyncStore) -> None:
    await scene(cluster, clerk)
    await clerk.put(b"k", b"v", ttl=60.0)
    await clerk.put(b"k", b"w", ttl=2.0)
    await is_gone(clerk, 5.0)


async def a_cross_group_transaction_sets_a_ttl(cluster: TtlCluster, clerk: AsyncStore) -> None:
    """Set TTLs in a cross-group transaction, one in the home shard. All must expire together."""
    await scene(cluster, clerk)
    names = [b"k", *[b"key %d" % number for number in range(12)]]
    await clerk.txn([], [Put(name, b"v", ttl=2.0) for name in names])
    await is_gone(clerk, 5.0)
    assert [row async for row in clerk.list(b"key ")] == [], "K2: some keys did not expire"


async def a_part_is_written_late(cluster: TtlCluster, clerk: AsyncStore) -> None:
    """The client crashes, and the TTLs start when a leader finishes the transaction 2 s later."""
    await scene(cluster, clerk)
    dying, _ = cluster.client()
    done = asyncio.Event()
    cluster.oracle.transactions.on_step = lambda step: done.set() if step == "commit" else None
    writes = [Put(b"key %d" % number, b"v", ttl=2.0) for number in range(12)]
    asking = asyncio.ensure_future(dying.txn([], writes, timeout=1.0))
    await done.wait()
    cluster.network.crash(cluster.client_addresses[-1])
    await asyncio.gather(asking, return_exceptions=True)
    found = [row async for row in clerk.list(b"key ", timeout=30.0)]  # waits until it is finished
    if len(found) < len(writes):
        raise InvariantBroken("K1", f"some ended before they could be seen: {found}")
    await asyncio.sleep(5.0)
    if left := [row async for row in clerk.list(b"key ", timeout=30.0)]:
        raise InvariantBroken("K2", f"they have a ttl of two seconds: {left}")


async def a_key_is_due_while_it_is_locked(cluster: TtlCluster, clerk: AsyncStore) -> None:
    """The client that locked the key crashes."""
    await scene(cluster, clerk)
    names = [b"key %d" % number for number in range(12)]
    for name in names:
        await clerk.put(name, b"v", ttl=2.0)
    dying, _ = cluster.client()
    prepared = asyncio.Event()
    cluster.oracle.transactions.on_step = lambda step: prepared.set()
    checks = [Version(name, (await clerk.get_row(name)).version) for name in names]
    asking = asyncio.ensure_future(dying.txn(checks, [Put(b"x", b"v")], timeout=1.0))
    await prepared.wait()
    cluster.network.crash(cluster.client_addresses[-1])
    await asyncio.gather(asking, return_exceptions=True)


async def a_key_expires_and_is_recreated(cluster: TtlCluster, clerk: AsyncStore) -> None:
    await scene(cluster, clerk)
    first = await clerk.put(b"k", b"v", ttl=1.0)
    await is_gone(clerk, 4.0)
    assert await clerk.put(b"k", b"w", if_version=0) > first, "C11: a version was reused"


async def a_counter_is_counted_on(cluster: TtlCluster, clerk: AsyncStore) -> None:
    """Additions preserve the expiry time, and the first one after expiry starts a new counter."""
    await scene(cluster, clerk)
    await clerk.put(b"k", b"0", ttl=2.0)
    total = 0
    while (number := await clerk.add(b"k")) > total:
        total = number
        if total > 10_000:
            raise InvariantBroken("K2", "each addition makes it live longer")
    assert total > 100 and number == 1
    assert await clerk.remaining(b"k") is None, "an absent key has no TTL to keep"


async def a_log_is_appended_to(cluster: TtlCluster, clerk: AsyncStore) -> None:
    """Appends keep the expiry time, and one that comes after it does not expire with the key."""
    await scene(cluster, clerk)
    for write in (partial(clerk.append, b"k", b"+"), lambda: clerk.batch([Append(b"k", b"+")])):
        await clerk.put(b"k", b"old", ttl=0.3)
        await write()
        assert await clerk.remaining(b"k") is not None
        await asyncio.sleep(0.31)
        await write()
        await asyncio.sleep(3.0)
        assert await clerk.get(b"k") == b"+"


async def all_nodes_restart(cluster: TtlCluster, clerk: AsyncStore) -> None:
    await scene(cluster, clerk)
    await clerk.put(b"k", b"v", ttl=4.0)
    await asyncio.gather(*[node.flush() for node in cluster.nodes.values()])
    for node in cluster.nodes.values():
        node.kill()
    for node in cluster.nodes.values():
        await node.start()
    await is_gone(clerk, 20.0)


@pytest.mark.parametrize(
    "scenario",
    [
        a_machine_sleeps_for_an_hour,
        a_shard_goes_and_comes_back,
        a_shard_hears_the_time_all_the_time,
        a_key_gets_a_shorter_ttl,
        a_cross_group_transaction_sets_a_ttl,
        a_part_is_written_late,
        a_key_is_due_while_it_is_locked,
        a_key_expires_and_is_recreated,
        all_nodes_restart,
        a_counter_is_counted_on,
        a_log_is_appended_to,
    ],
)
def test_keys_expire_on_time(scenario: Scenario) -> None:
    run_scenario(scenario)


def test_a_ttl_begins_when_its_transaction_is_finished() -> None:
    """The home shard is paused for longer than the TTL of keys that another group has prepared.

    The keys stay locked meanwhile, and a client that is told of the commit must find them.
    """

    async def main() -> None:
        names = [f"n{number}" for number in range(1, 7)]
        placement = {CONTROLLER: names[:3], ONE: names[:3], TWO: names[3:]}
        cluster = TtlCluster(RngStreams("still"), nodes=6, groups=2, nshards=6, placement=placement)
        clerk, _ = await cluster.bootstrap()
        keys = [b"key %d" % number for number in range(12)]
        await clerk.txn([], [Put(key, b"old", ttl=60.0) for key in keys])
        home = max(await clerk.shards_of(keys))
        gid = next(gid for gid in cluster.gids if cluster.machines(gid)[0].serves(home))
        prepared = asyncio.Event()
        cluster.oracle.transactions.on_step = lambda step: prepared.set()
        writes = [Put(key, b"new", ttl=4.0) for key in keys]
        with cluster.checker.watching():
            asking = asyncio.ensure_future(clerk.txn([], writes, timeout=60.0))
            await prepared.wait()
            for name in placement[gid]:
                cluster.nodes[name].pause()
            await asyncio.sleep(6.0)
            for name in placement[gid]:
                cluster.nodes[name].resume()
            await asking
            await asyncio.sleep(3.8)
            assert {await clerk.get(key) for key in keys} == {b"new"}
            await asyncio.sleep(10.0)
            assert {await clerk.get(key) for key in keys} == {None}
        cluster.observer.finish()

    run(main(), seed="still")


def test_a_lease_that_is_due_after_a_move_can_still_be_renewed() -> None:
    """The owner's renewals may not have been received while the shard was migrating."""

    async def scenario(cluster: TtlCluster, clerk: AsyncStore) -> None:
        for number in range(12):  # so that the other group's grace period ends too
            await clerk.put(b"key %d" % number, b"v", ttl=30.0)
        here, _ = await scene(cluster, clerk)
        (shard,) = await clerk.shards_of([b"k"])
        version = await clerk.put(b"k", b"v", ttl=2.0)
        await clerk.renew({b"k": version})
        await cluster.client()[1].move(shard, TWO if here == ONE else ONE)

        await asyncio.sleep(3.5)
        assert not await clerk.renew({b"k": version})

    run_scenario(scenario)
