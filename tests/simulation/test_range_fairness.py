"""Tests that neither the transactions on a busy range nor the writers of its keys starve."""

import asyncio
from itertools import count

import pytest

import shardkv
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import Faults
from shardkv import Add, Range
from shardkv.group.server.range_fairness import RangeFairness
from simulator.cluster import SimCluster

KEYS = [f"busy/{number}" for number in range(6)]


async def put(kv, number):
    await kv.put(KEYS[number % len(KEYS)], "0")


async def transfer(kv, number):
    await kv.txn([], [Add(KEYS[number % len(KEYS)], -1), Add(KEYS[(number + 1) % len(KEYS)], 1)])


async def delete_prefix(kv, number):
    await kv.put("busy/doomed/key", "")
    await kv.delete_prefix("busy/doomed/")


async def expire(kv, number):
    await kv.put(f"busy/brief/{number}", "", ttl=0.1)
    while f"busy/brief/{number}".encode() in [row.key async for row in kv.list("busy/brief/")]:  # noqa: ASYNC110
        await asyncio.sleep(0.05)


async def snapshot(kv, number):
    await kv.snapshot(prefix="busy/")


async def check(kv, number):
    await kv.txn([Range("busy/", end="busy/0")])


async def rotate(kv, number):
    async def function(t):
        rows = await t.list("busy/")
        t[rows[0].key] = str(len(rows))

    await kv.transact(function)


async def query(kv, number):
    await kv.transact(lambda t: kv.view("busy/").where(queue=1).first())


async def empty_query(kv, number):
    await kv.transact(lambda t: kv.view("busy/").where(queue__gt=2, queue__lt=1).first())


async def change_indexes(kv, number):
    await kv.view("busy/").create_index("owner")
    await kv.view("busy/").drop_index("owner")


def slow(seconds):
    async def slow_function(kv, number):
        async def function(t):
            t["total"] = str(len(await t.list("busy/")))
            await asyncio.sleep(seconds)

        await kv.transact(function)

    return slow_function


def longest_waits(clients, *, groups=3, seconds=0.5, seed=1, index=None):
    """Let each client repeat its call, and return the longest time that each kind has taken."""

    async def main():
        loop, numbers, longest = asyncio.get_running_loop(), count(), {}
        faults = Faults(delay_seconds_min=0.002, delay_seconds_max=0.01)
        cluster = SimCluster(RngStreams(seed), nodes=3, groups=groups, nshards=6, faults=faults)
        kv, _ = await cluster.bootstrap()
        await kv.put_many(dict.fromkeys(KEYS, "0"))
        if index:
            await kv.view("busy/").create_index(index)
        until, busy = loop.time() + seconds, set()

        async def repeat(call):
            client, _ = cluster.client()
            await asyncio.sleep(0.003 * next(numbers))
            # The load continues for as long as a call from the measured period is in flight.
            while (started := loop.time()) < until or busy:
                busy.update([client] if started < until else [])
                await call(client, next(numbers))
                busy.discard(client)
                longest[call.__name__] = max(longest.get(call.__name__, 0), loop.time() - started)

        async with asyncio.timeout(9):
            await asyncio.gather(*[repeat(call) for call, n in clients.items() for _ in range(n)])
        cluster.observer.finish()
        return longest

    return run(main())


@pytest.mark.long_except("put")
@pytest.mark.parametrize("write", [put, transfer, delete_prefix, expire], ids=lambda f: f.__name__)
def test_a_write_passes_a_stream_of_range_readers(write):
    assert max(longest_waits({snapshot: 10, write: 1}).values()) < 2


@pytest.mark.long
def test_a_write_passes_a_stream_of_range_checks():
    async def insert_and_delete(kv, number):
        await kv.delete("busy/+")

    assert max(longest_waits({check: 6, insert_and_delete: 1}).values()) < 2


@pytest.mark.long_except("query")
@pytest.mark.parametrize("read", [query, empty_query], ids=lambda f: f.__name__)
def test_a_change_of_indexes_passes_a_stream_of_queries(read):
    waits = longest_waits({read: 12, change_indexes: 1}, groups=2, index="queue")
    assert max(waits.values()) < 3


@pytest.mark.long
@pytest.mark.parametrize("groups", [1, 3])
@pytest.mark.parametrize("write", [put, transfer], ids=lambda f: f.__name__)
def test_functions_commit_beside_a_stream_of_writes(write, groups):
    assert max(longest_waits({rotate: 4, snapshot: 1, write: 3}, groups=groups).values()) < 2


@pytest.mark.long
@pytest.mark.parametrize("groups", [1, 3])
def test_a_function_of_three_seconds_commits_at_its_second_attempt(groups):
    async def rare_put(kv, number):
        await put(kv, number)
        await asyncio.sleep(0.2)

    assert longest_waits({slow(3): 1, rare_put: 2}, groups=groups)["slow_function"] < 7


@pytest.mark.long
@pytest.mark.parametrize("clients", [{snapshot: 10, put: 1}, {slow(0.1): 1, put: 3}])
def test_these_loads_starve_without_reservations(clients, monkeypatch):
    monkeypatch.setattr(RangeFairness, "is_relevant", lambda self, command: False)

    with pytest.raises((TimeoutError, AssertionError)):
        assert max(longest_waits(clients).values()) < 2


def test_other_keys_expire_while_a_range_is_reserved():
    async def main():
        cluster = SimCluster(RngStreams(1), nodes=3, groups=1, nshards=1)
        kv, _ = await cluster.bootstrap()
        await kv.put("busy/brief", "", ttl=2)
        await kv.put("other", "", ttl=2.1)
        runs = []

        async def function(t):
            runs.append(await t.list("busy/"))
            if len(runs) == 1:
                with shardkv.outside():
                    await kv.put("busy/new", "")
            await asyncio.sleep(1.2 if len(runs) == 1 else 1.9)
            with shardkv.outside():
                return await kv.get("busy/brief"), await kv.get("other")

        assert await kv.transact(function) == (b"", None)
        await asyncio.sleep(0.5)
        assert await kv.get("busy/brief") is None

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("shard", range(4))
def test_a_commit_ends_its_reservations_in_a_group_that_has_lost_a_shard(shard):
    async def main():
        cluster = SimCluster(RngStreams(1), nodes=2, groups=2, replicas=1, nshards=4)
        kv, admin = await cluster.bootstrap()
        (other,) = set(cluster.gids) - {(await admin.query()).shards[shard]}
        runs = []

        async def function(t):
            runs.append(await t.list("busy/"))
            if len(runs) == 1:
                with shardkv.outside():
                    await kv.put("busy/new", "")
            elif len(runs) == 2:
                await admin.move(shard, other)
            await asyncio.sleep(3 if len(runs) == 1 else 2)  # The lease is six seconds.

        await kv.transact(function)
        await kv.put_many({f"busy/{number}": "" for number in range(20)}, timeout=1)

    run(main())
