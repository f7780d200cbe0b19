"""Tests for the guarantees that a comparison with one Redis server cannot show."""

import asyncio
from typing import Any

import pytest

from shardkv.common.limits import LARGE_TRANSACTION_OPERATIONS_MAX
from shardkv.datadir.disk_space import DiskUsage
from shardkv.redis.data.pubsub_messages import MESSAGE_SECONDS
from tests.support.redis_cluster import ONE_NODE_EACH, Error, World, gateway_test, run_with_gateways


@pytest.mark.parametrize("flush", ["FLUSHDB", "FLUSHALL"])
@pytest.mark.parametrize("kind", ["files", "indexes"])
def test_a_flush_spares_a_store_with_files_or_indexes(kind: str, flush: str) -> None:
    async def scenario(world: World) -> None:
        client, kv = world.client(), world.kv
        await client.ask("SET cached 1", "SELECT 1", "SET cached 1", "SELECT 0")
        if kind == "files":
            async with kv.files.open("report", "wb") as file:
                await file.write(b"text")
        else:
            await kv.view("user/").create_index("mail")

        assert kind in await client.ask(flush)
        assert await client.ask("EXISTS cached") == await client.ask("SELECT 1", "DBSIZE") == 1
        assert await client.ask("FLUSHDB", "DBSIZE") == 0

        await (kv.delete("report") if kind == "files" else kv.view("user/").drop_index("mail"))
        assert await client.ask("SELECT 0", flush, "DBSIZE") == 0

    run_with_gateways(scenario, gateways=1)


@gateway_test
async def test_wait_counts_the_followers_that_have_the_writes(world: World) -> None:
    client = world.client()
    await client.ask("SET a 1")
    assert [await client.ask(f"WAIT {count} 1000") for count in (1, 2, 3)] == [1, 2, 2]
    assert "only 2 of the 3" in await client.ask("WAIT 3 0")

    world.cluster.nodes["n3"].crash()
    await client.ask("SET a 2")

    assert [await client.ask(command) for command in ("WAIT 1 0", "WAIT 2 500")] == [1, 1]


@gateway_test
async def test_commands_that_cannot_keep_their_promise_are_refused(world: World) -> None:
    client = world.client()
    await client.ask("SET 0 kept")
    too_many = ["DEL", *map(str, range(LARGE_TRANSACTION_OPERATIONS_MAX + 1))]

    for command in ("SAVE", "BGSAVE", "LASTSAVE", "OBJECT IDLETIME 0", too_many):
        assert isinstance(await client.ask(command), Error)
    assert await client.ask("GET 0") == "kept"


@gateway_test
async def test_resetstat_resets_info_but_not_the_metrics(world: World) -> None:
    client = world.client()

    info = await client.ask("GET a", "NONE", "CONFIG RESETSTAT", "GET a", "INFO all")

    assert (
        "cmdstat_get:calls=1" in info and "keyspace_misses:1" in info and "errorstat_" not in info
    )
    assert world.gateways[0].commands["get"] == 2


@pytest.mark.parametrize(
    ("command", "reply"), [("KEYS *", []), ("SCAN 0", ["0", []]), ("RANDOMKEY", None)]
)
def test_a_listing_leaves_out_a_key_that_has_just_expired(command: str, reply: Any) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        for _ in range(3):  # The periodic expiry may come first once.
            await client.ask("SET a 1 PX 5")
            await asyncio.sleep(0.02)
            assert await client.ask(command) == reply

    run_with_gateways(scenario, gateways=1)


@pytest.mark.parametrize("only_the_watch", [False, True])
def test_a_subscriber_that_missed_a_message_is_disconnected(
    only_the_watch: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        subscriber, transport = (
            world.client(),
            world.account().kv._internals.engine.network.transport,
        )
        call, is_connected = transport.call, asyncio.Event()

        async def stalled(to: Any, method: str, *arguments: Any, **options: Any) -> bytes:
            if method == "news" or not only_the_watch:
                await is_connected.wait()
            return await call(to, method, *arguments, **options)

        await subscriber.ask("SUBSCRIBE news")
        monkeypatch.setattr(transport, "call", stalled)
        await world.client(1).ask("PUBLISH news first")  # It ends the poll that was in flight.
        await subscriber.next()
        await world.client(1).ask("PUBLISH news lost")
        await asyncio.sleep(MESSAGE_SECONDS + 12)
        is_connected.set()
        await world.client(1).ask("PUBLISH news later")
        await asyncio.sleep(1)

        assert subscriber.is_closing() and [type(each) for each in subscriber.heard] == [Error]

    run_with_gateways(scenario)


@gateway_test
async def test_a_newer_watch_does_not_overtake_a_lagging_one(world: World) -> None:
    subscriber, publisher = world.client(), world.client(1)
    transport = world.account().kv._internals.engine.network.transport
    call, is_caught_up = transport.call, asyncio.Event()

    async def lagging(to: Any, method: str, body: bytes, **options: Any) -> bytes:
        reply = await call(to, method, body, **options)
        if method == "news" and b"{chat}" in body:
            await is_caught_up.wait()
        return reply

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transport, "call", lagging)
        is_caught_up.set()
        await subscriber.ask("SUBSCRIBE chat")
        await asyncio.sleep(0.1)
        is_caught_up.clear()
        await publisher.ask("PUBLISH chat 1")
        await asyncio.sleep(0.1)
        await world.client().ask("PSUBSCRIBE c*")
        await publisher.ask("PUBLISH chat 2")
        await asyncio.sleep(0.1)
        is_caught_up.set()

        assert [(await subscriber.next())[-1] for _ in range(2)] == ["1", "2"]


def test_pipelines_share_commits_but_only_if_they_need_the_same_groups() -> None:
    async def scenario(world: World) -> None:
        keys = [await world.key_in_each_group(f"key{number}:") for number in range(8)]
        clients, backoff = [world.client() for _ in keys], world.account().batcher.executor.backoff
        await clients[0].ask("MSET a 1 b 1")
        before = backoff.commits

        async def set_both(number: int) -> None:
            await clients[number].ask(*[f"SET {key} x" for key in keys[number]])

        await asyncio.gather(*map(set_both, range(8)))
        assert backoff.commits == before + 1

        await asyncio.sleep(1)
        world.cluster.nodes["n3"].pause()
        stalled = asyncio.ensure_future(set_both(0))
        await asyncio.sleep(0)
        async with asyncio.timeout(0.5):
            await clients[1].ask(f"SET {keys[1][0]} y", f"SET {keys[2][0]} y")
        assert not stalled.done()
        world.cluster.nodes["n3"].resume()
        await stalled

    run_with_gateways(scenario, gateways=1, placement=ONE_NODE_EACH)


async def fill_disks(world: World) -> None:
    for node in world.cluster.nodes.values():
        node.space = DiskUsage(free=1, total=1000)
        node.disk_space.check()
    await asyncio.sleep(1)


@gateway_test
async def test_a_full_disk_fails_only_the_pipelined_commands_that_need_space(world: World) -> None:
    client, (a, b) = world.client(), await world.key_in_each_group("key")
    await client.ask(f"MSET {a} 1 {b} 2")
    await fill_disks(world)

    async with asyncio.timeout(4):
        client.send(*[f"SET {a} x"] * 20, f"GET {a}", f"DEL {a} {b}", f"GET {b}")
        replies = [await client.next() for _ in range(23)]

    assert {reply[:3] for reply in replies[:20]} == {"OOM"}
    assert replies[20:] == ["1", 2, None]


@gateway_test
async def test_a_full_disk_does_not_fail_the_other_clients_of_a_round(world: World) -> None:
    waiter, deleter, (a, b) = world.client(), world.client(), await world.key_in_each_group("key")
    await deleter.ask(f"MSET {a} 1 {b} 2")
    waiter.send("BLPOP jobs 0")
    await fill_disks(world)

    async with asyncio.timeout(4):
        *refusals, deleted = await asyncio.gather(
            *[world.client().ask("RPUSH jobs x y") for _ in range(8)],
            *[world.client().ask(f"MSET {a} x {b} x") for _ in range(8)],
            deleter.ask(f"DEL {a} {b}"),
        )
    await asyncio.sleep(1)

    assert {reply[:3] for reply in refusals} == {"OOM"}
    assert (deleted, [*waiter.heard]) == (2, [])


def test_a_pipeline_within_one_group_does_not_join_a_busy_cross_group_lane() -> None:
    async def scenario(world: World) -> None:
        keys = [await world.key_in_each_group(f"key{number}:") for number in range(4)]
        clients = [world.client() for _ in range(3)]
        await clients[0].ask("MSET a 1 b 1")
        await asyncio.sleep(1)
        await asyncio.gather(*[clients[n].ask(*[f"SET {k} x" for k in keys[n]]) for n in (0, 1)])

        world.cluster.nodes["n3"].pause()
        clients[0].send(*[f"SET {key} y" for key in keys[0]])
        async with asyncio.timeout(0.5):
            assert await clients[2].ask(f"INCR {keys[2][0]}", f"INCR {keys[3][0]}") == 1
        world.cluster.nodes["n3"].resume()
        assert await clients[0].next() == "OK"

    run_with_gateways(scenario, gateways=1, placement=ONE_NODE_EACH)
