"""Tests that calls do not wait for a migration, even if only some of their shards have arrived.

A configuration assigns all shards to their new group at once, but they arrive one after another,
which can take minutes. Each case stops a migration in such a state, and then makes the calls in
`CALLS`, each of which involves several keys.
"""

import asyncio
from itertools import count

import pytest

from shardkv import Add, Put, Range, Version
from shardkv.group.server.transfer_source import TransferSource
from shardkv.group.statemachine.phases import Phase
from tests.support.paced_moves import NEW, OLD, ONE, TWO, World, run_scenario

pytestmark = pytest.mark.long

SECONDS_MAX = 5.0
"""This allows for finding out that a group is down."""
NUMBERS = count()


async def txn(kv, keys):
    done = await kv.txn([Version(keys[0] + b"none", 0)], [Put(key, "txn") for key in keys])
    assert [(await kv.get_row(key)).version for key in keys] == [*done.versions]


async def txn_with_ttl(kv, keys):
    await kv.txn([], [Put(key, "ttl", ttl=600) for key in keys])
    assert all([await kv.remaining(key) for key in keys])


async def txn_with_range(kv, keys):
    await kv.txn([Range("empty/")], [Put(keys[0], "range")])
    assert await kv.get(keys[0]) == b"range"


async def additions_apply_once(kv, keys):
    await kv.put_many(dict.fromkeys(keys, "1"))
    await kv.txn([], [Add(key, 1) for key in keys])
    assert await kv.get_many(keys) == dict.fromkeys(keys, b"2")


async def batch(kv, keys):
    await kv.batch([Put(key, "batch") for key in keys])
    assert await kv.get_many(keys) == dict.fromkeys(keys, b"batch")


async def transact(kv, keys):
    await kv.put_many(dict(zip(keys, "ab", strict=True)))

    async def swap(t):
        t[keys[0]], t[keys[1]] = await t.get(keys[1]), await t.get(keys[0])

    await kv.transact(swap)
    assert await kv.get_many(keys) == {keys[0]: b"b", keys[1]: b"a"}


async def snapshot(kv, keys):
    for wanted in keys, *[[key, key + b"neighbor"] for key in keys]:
        rows = await kv.snapshot(wanted)
        assert rows == {key: await kv.get_row(key) for key in wanted}


async def ranges(kv, keys):
    await kv.put_many({f"range/{number}": "x" for number in range(8)})
    assert len(await kv.snapshot(prefix="range/")) == await kv.count("range/") == 8
    assert await kv.delete_prefix("range/") == 8
    assert [row async for row in kv.list("range/")] == []


async def unique_values(kv, keys):
    users = kv.view("user/")
    for name in "abcdefgh":  # A value's guard is in another shard than its record half the time.
        email = next(NUMBERS)
        await users.put(name, {"email": email})
        assert [key async for key, _ in users.where(email=email)] == [name]


async def index_build(kv, keys):
    await kv.view("other/").create_index("name", unique=True)
    await kv.view("other/").drop_index("name")


async def file(kv, keys):
    for key in keys:
        async with kv.files.open(key + b"file", "wb") as writer:
            await writer.write(bytes(1_500_000))
        assert (await kv.files.stat(key + b"file")).size == 1_500_000
        await kv.files.delete(key + b"file")


async def fenced_write(kv, keys):
    for name, key in keys, reversed(keys):
        async with kv.lock(name + b"lock") as held:
            await held.put(key, "fenced")
        assert await kv.get(key) == b"fenced"


CALLS = (
    txn, txn_with_ttl, txn_with_range, additions_apply_once, batch, transact, snapshot, ranges,
    unique_values, index_build, file, fenced_write,
)  # fmt: skip


@pytest.mark.parametrize(
    ("arrived", "obstacle"), [(None, "down"), (None, "slow"), (0, "slow"), (1, "slow")]
)
def test_no_call_waits_for_the_rest_of_a_migration(arrived, obstacle, monkeypatch) -> None:
    async def slow_pull(source, request):
        await asyncio.sleep(3600)

    async def scenario(world: World) -> None:
        await world.start([OLD, NEW], keys=1)
        await world.clerk.view("user/").create_index("email", unique=True)
        await world.join(TWO)
        for shard in 0, 1:
            await world.admin.move(shard, TWO if shard == arrived else ONE)
        await world.settled()
        if obstacle == "down":
            for node in NEW:
                world.cluster.nodes[node].crash()
        else:
            monkeypatch.setattr(TransferSource, "pull", slow_pull)
        await asyncio.sleep(2.0)
        await world.admin.leave([ONE])

        stalled = []
        for call in CALLS:
            for client, kv in ("old", world.clerk), ("new", world.cluster.client()[0]):
                try:
                    await asyncio.wait_for(call(kv, [world.key(0), world.key(1)]), SECONDS_MAX)
                except TimeoutError:
                    stalled.append(f"{call.__name__} with the {client} client")
        assert stalled == []
        assert all(world.phase(ONE, shard) is Phase.MOVING for shard in {0, 1} - {arrived})

    run_scenario(scenario)
