"""Tests that a cache needs no event from its watch to be right for its own client or in a lock."""

import asyncio

import pytest

from shardkv import OutcomeUnknown, Put
from shardkv.recipes.cache import Cache
from tests.support.both_clients import done, entered, locked, on_both_clients, transact
from tests.support.one_node import in_virtual_time, one_node

HOUR = 3600
KEYS = [f"c/{number}" for number in range(8)]


@pytest.fixture(autouse=True)
def late_events(monkeypatch):
    """Withhold the events of the cache's watch, which would otherwise race with the test."""

    async def apply_nothing(self, watch):
        await watch._feed.finished()

    monkeypatch.setattr(Cache, "_apply_changes", apply_nothing)
    monkeypatch.setattr("shardkv.client.watches.Watch.knows", lambda *_: True)


async def in_transaction(kv, cache):
    async def function(t):
        await done(cache.put(KEYS[0], "2"))

    await transact(kv, function)


async def under_lock(kv, cache):
    async with locked(kv):
        await done(kv.put(KEYS[0], "2"))


WRITES = {
    "put": lambda kv, _: kv.put(KEYS[0], "2"),
    "put to one node": lambda kv, _: kv.put(KEYS[0], "2", consistency="one"),
    "append": lambda kv, _: kv.append(KEYS[0], "2"),
    "add": lambda kv, _: kv.add(KEYS[0]),
    "delete": lambda kv, _: kv.delete(KEYS[0]),
    "batch": lambda kv, _: kv.batch([Put(key, "2") for key in KEYS]),
    "txn": lambda kv, _: kv.txn([], [Put(key, "2") for key in KEYS]),
    "put_many": lambda kv, _: kv.put_many(dict.fromkeys(KEYS, "2")),
    "delete_many": lambda kv, _: kv.delete_many(KEYS),
    "delete_prefix": lambda kv, _: kv.delete_prefix("c/"),
    "delete_range": lambda kv, _: kv.delete_range(KEYS[2], KEYS[5]),
    "view": lambda kv, _: kv.view("c/").put("0", 2),
    "transaction": in_transaction,
    "lock": under_lock,
}


@pytest.mark.parametrize("write", WRITES)
@on_both_clients
async def test_every_write_of_the_client_is_visible_in_its_caches(kv, write):
    await done(kv.put_many(dict.fromkeys(KEYS, "1")))
    async with entered(kv.cache("c/", max_age=HOUR)) as one, entered(kv.cache("")) as other:
        for cache in (one, other):
            assert {await done(cache.get(key)) for key in KEYS} == {b"1"}

        await done(WRITES[write](kv, one))

        stored = await done(kv.get_many(KEYS))
        for cache in (one, other):
            assert {key: await done(cache.get(key)) for key in KEYS} == stored
        assert one.hits == [*stored.values()].count(b"1") < len(KEYS)


@on_both_clients
async def test_a_read_under_a_lock_is_current_and_no_later_read_is_older(kv):
    async with entered(kv.cache("c/", max_age=HOUR)) as cache:
        assert await done(cache.get("c/n")) is None
        client = getattr(kv, "_wrapped", kv)._internals
        caches, client.caches = client.caches, frozenset()  # Write as another client would.
        await done(kv.put("c/n", "1"))
        client.caches = caches
        assert await done(cache.get("c/n")) is None

        async with locked(kv):
            assert await done(cache.get("c/n")) == b"1"
        assert await done(cache.get("c/n")) == b"1"


@in_virtual_time
async def test_a_write_with_an_unknown_outcome_invalidates_its_key():
    async with one_node(1) as node, node.kv.cache("c/", max_age=HOUR) as cache:
        await node.kv.put("c/n", "1")
        await cache.get("c/n")
        (server,) = node.cluster.nodes.values()
        node.cluster.network.cut(
            server.address, node.kv._internals.engine.network.transport.address
        )
        with pytest.raises(OutcomeUnknown):
            await node.kv.put("c/n", "2", timeout=1)
        node.cluster.network.heal()
        await asyncio.sleep(5)
        assert await cache.get("c/n") == b"2"
