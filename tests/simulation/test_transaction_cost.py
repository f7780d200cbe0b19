"""Tests for the round trips and latency of transactions in virtual time, where CPU time is free."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import SimNetwork
from raft.types import GroupId
from shardkv.common.routing import SlotRouting
from shardkv.common.transactions import Add, AtLeast
from shardkv.common.types import Put
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster

pytestmark = pytest.mark.long

Act = Callable[[Random], Awaitable[object]]


async def clerk_of_two_groups() -> tuple[AsyncStore, list[str], list[str], SimNetwork]:
    """Return a clerk of a cluster with two groups, and keys of each group."""
    cluster = SimCluster(RngStreams("costs"), nodes=3, groups=2, nshards=64)
    clerk, _ = await cluster.bootstrap()
    await clerk.put("first", "")
    config, routing = clerk._internals.config, SlotRouting(64)
    assert config is not None
    keys: dict[GroupId, list[str]] = {}
    for number in range(4000):
        key = f"key {number}"
        keys.setdefault(config.owner(routing(key.encode())), []).append(key)
    one, two = keys.values()
    return clerk, one, two, cluster.network


async def took(act: Act, clients: int, times: int) -> list[list[float]]:
    """Return the latency of each call of each client."""
    loop = asyncio.get_running_loop()

    async def client(rng: Random) -> list[float]:
        found = []
        for _ in range(times):
            begun = loop.time()
            await act(rng)
            found.append(loop.time() - begun)
        return found

    return await asyncio.gather(*[client(Random(number)) for number in range(clients)])


def median(found: list[list[float]]) -> float:
    every = sorted(one for of_client in found for one in of_client)
    return every[len(every) // 2]


@pytest.mark.parametrize("clients", [1, 10, 100])
def test_two_group_transaction_takes_about_two_put_latencies(clients: int) -> None:
    """The client waits for two sequential commits, but not for the keys to be unlocked."""

    async def main() -> float:
        clerk, one, two, _ = await clerk_of_two_groups()

        async def transact(rng: Random) -> None:
            await clerk.txn([], [Put(rng.choice(one), "x"), Put(rng.choice(two), "x")])

        async def put(rng: Random) -> None:
            await clerk.put(rng.choice(one), "x")

        for act in (put, transact):  # warm up to open sessions
            await took(act, clients, 10)
        return median(await took(transact, clients, 10)) / median(await took(put, clients, 10))

    assert run(main(), seed="two groups") < 2.3


@pytest.mark.parametrize("clients", [10, 100])
def test_concurrent_transactions_share_rpcs(clients: int) -> None:
    """All transactions share one RPC to prepare and one to commit.

    Unlocking steps, and retries after a lock conflict, are sent with the next transactions.
    """

    async def main() -> float:
        clerk, one, two, network = await clerk_of_two_groups()

        async def transact(rng: Random) -> None:
            await clerk.txn([], [Put(rng.choice(one), "x"), Put(rng.choice(two), "x")])

        await took(transact, clients, 600 // clients)  # warm up to open sessions
        before = network.counts.calls
        await took(transact, clients, 10)
        return (network.counts.calls - before) / 10

    assert run(main(), seed="two groups") < 3.0


def test_locks_are_released_promptly_without_next_transaction() -> None:
    """The unlocking step waits to share a frame with other steps, but only briefly."""

    async def main() -> None:
        clerk, one, two, _ = await clerk_of_two_groups()
        loop = asyncio.get_running_loop()
        for first, second in zip(one[:20], two[:20], strict=True):
            await clerk.txn([], [Put(first, "x"), Put(second, "x")])
            begun = loop.time()

            await asyncio.gather(clerk.put(first, "y"), clerk.put(second, "y"))

            assert loop.time() - begun < 0.03

    run(main(), seed="two groups")


def test_hundred_clients_on_ten_accounts_all_make_progress() -> None:
    async def main() -> None:
        clerk, _, _, _ = await clerk_of_two_groups()
        accounts = [f"account {number}" for number in range(10)]
        await clerk.batch([Put(account, "1000") for account in accounts])

        async def transfer(rng: Random) -> None:
            source, target = rng.sample(accounts, 2)
            await clerk.txn([AtLeast(source, 1)], [Add(source, -1), Add(target, 1)], timeout=60)

        loop = asyncio.get_running_loop()
        begun = loop.time()
        found = await took(transfer, 100, 6)
        seconds = loop.time() - begun

        assert 600 / seconds > 300
        assert max(sum(of_client) for of_client in found) < 3.0

    run(main(), seed="hot accounts")
