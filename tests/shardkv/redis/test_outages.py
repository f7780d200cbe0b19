"""Tests for what clients, and queue workers in particular, see while the cluster has no quorum."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from shardkv.redis.outages import OUTAGE_SECONDS
from tests.support.redis_cluster import World, gateway_test, run_with_gateways

pytestmark = pytest.mark.long


@asynccontextmanager
async def lost_quorum(world: World, key: str = "q") -> AsyncIterator[None]:
    """Leave only the key's leader running, which accepts writes but cannot commit them."""
    (shard,) = await world.kv.shards_of([key])
    assert world.kv._internals.config is not None
    leader = world.cluster.leader(world.kv._internals.config.shards[shard])
    others = [node for node in world.cluster.nodes.values() if node is not leader]
    for node in others:
        node.crash()
    yield
    for node in others:
        await node.start()


@asynccontextmanager
async def quorum_lost_at_commit(world: World, send: Callable[[], object]) -> AsyncIterator[None]:
    """Send a command, and lose the quorum between its reads and its commit."""
    kv = world.account().kv
    is_committing, has_outage = asyncio.Event(), asyncio.Event()

    async def commit(*args: Any, **options: Any) -> Any:
        is_committing.set()
        await has_outage.wait()
        return await kv.txn(*args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kv, "txn", commit)
        send()
        await is_committing.wait()
    async with lost_quorum(world):
        has_outage.set()
        yield


def timeout_of(world: World) -> float:
    return world.account().batcher.executor.timeout


@pytest.mark.parametrize(
    ("commands", "reply", "left"),
    [
        (["BRPOP q 1"], ["q", "b"], ["a"]),
        (["BLMOVE q other LEFT LEFT 1"], "a", ["b"]),
        (["LPOP q"], "a", ["b"]),
        (["MULTI", "RPUSH q c", "HSET unacked tag c", "EXEC"], [3, 1], ["a", "b", "c"]),
        (["WATCH q", "MULTI", "LPOP q", "EXEC"], ["a"], ["b"]),
        (["PUBLISH heartbeat x"], 0, ["a", "b"]),
        (["SET lock 1 NX PX 9000"], "OK", ["a", "b"]),
        (["LLEN q"], 2, ["a", "b"]),
        (["MGET x y"], [None, None], ["a", "b"]),
        (["KEYS q*"], ["q"], ["a", "b"]),
    ],
)
def test_a_command_gets_its_true_reply_after_an_outage(
    commands: list[str], reply: Any, left: list[str]
) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        await client.ask("RPUSH q a b")
        async with lost_quorum(world):
            client.send(*commands)
            await asyncio.sleep(3 * timeout_of(world))

        assert [await client.next() for _ in commands][-1] == reply
        assert await client.ask("LRANGE q 0 -1") == left

    run_with_gateways(scenario, gateways=1)


@pytest.mark.parametrize("command", ["GET q", "SET q 1", "DEL q", "HSET q f v", "SUBSCRIBE q"])
def test_a_long_outage_closes_the_connection_without_a_reply(command: str) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        await client.ask("GET q", "DEL q")
        async with lost_quorum(world):
            client.send("PING", command, "PING")
            await asyncio.sleep(OUTAGE_SECONDS + 3 * timeout_of(world))

            assert [*client.heard] == ["PONG"] and client.is_closing()
            assert not world.gateways[0].connections

    run_with_gateways(scenario, gateways=1)


@pytest.mark.parametrize("command", ["HSET q heartbeat 1", "EXPIRE q 480", "DEL q"])
def test_a_commit_that_is_caught_by_an_outage_gets_its_true_reply(command: str) -> None:
    """An RQ worker exits if it loses its connection during the HSET or EXPIRE of a heartbeat."""

    async def scenario(world: World) -> None:
        client = world.client()
        # The first run opens the session, without which the commit would not be sent at all.
        for each in ("HSET q state idle", command, "DEL q", "HSET q state idle"):
            await client.ask(each)
        async with quorum_lost_at_commit(world, lambda: client.send(command)):
            await asyncio.sleep(3 * timeout_of(world))
            assert not client.heard and not client.is_closing()

        assert await client.next() == 1

    run_with_gateways(scenario, gateways=1)


@gateway_test
async def test_a_commit_that_is_caught_by_a_long_outage_closes_the_connection(world: World) -> None:
    client = world.client()
    await client.ask("HSET q state idle", "EXPIRE q 480")
    async with quorum_lost_at_commit(world, lambda: client.send("EXPIRE q 480")):
        await asyncio.sleep(OUTAGE_SECONDS + 2 * timeout_of(world))

        assert not client.heard and client.is_closing()


@pytest.mark.parametrize("client_leaves", [False, True])
def test_a_pop_whose_commit_is_caught_by_an_outage_loses_no_element(client_leaves: bool) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        await client.ask("RPUSH q a b")
        async with quorum_lost_at_commit(world, lambda: client.send("BRPOP q 1")):
            await asyncio.sleep(1)
            if client_leaves:
                client.close()
            await asyncio.sleep(2 * OUTAGE_SECONDS)
        await asyncio.sleep(10)

        outcome = [*client.heard], await world.client().ask("LRANGE q 0 -1")
        assert outcome == (([], ["a", "b"]) if client_leaves else ([["q", "b"]], ["a"]))

    run_with_gateways(scenario, gateways=1)


@gateway_test
async def test_blocked_clients_outlast_an_outage_and_subscribers_a_short_one(world: World) -> None:
    subscriber, blocked = world.client(), world.client()
    await subscriber.ask("SUBSCRIBE news")
    blocked.send("BRPOP q 0")
    await asyncio.sleep(4.5)
    async with lost_quorum(world):
        await asyncio.sleep(20)
    await world.client(1).ask("PUBLISH news x")
    assert await subscriber.next() == ["message", "news", "x"]
    async with lost_quorum(world):
        await asyncio.sleep(2 * OUTAGE_SECONDS)

    await world.client(1).ask("MULTI", "RPUSH q a", "EXEC")

    assert await blocked.next() == ["q", "a"]
    assert subscriber.is_closing()


@gateway_test
async def test_a_conflict_after_an_outage_is_retried(world: World) -> None:
    clients = [world.client(0), world.client(1)]
    async with lost_quorum(world):
        for client in clients:
            client.send("HSETNX q owner me")
        await asyncio.sleep(3 * timeout_of(world))

    assert sorted([await client.next() for client in clients]) == [0, 1]


@gateway_test
async def test_a_push_fails_in_time_while_it_shares_a_round_with_a_pop(world: World) -> None:
    worker, producer = world.client(), world.client()
    await producer.ask("RPUSH q a b")
    async with lost_quorum(world):
        worker.send("BLPOP q 1")
        producer.send("RPUSH q c")
        assert (await producer.next(timeout_of(world) + 0.5)).startswith("OUTCOMEUNKNOWN")

    assert await worker.next() == ["q", "a"]
