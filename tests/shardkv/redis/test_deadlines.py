"""Tests for when a request gives up, and for what its client is told then."""

import asyncio
from typing import Any

import pytest

from shardkv.errors import VersionMismatch
from shardkv.redis.outages import GRACE_SECONDS, OUTAGE_SECONDS
from tests.support.redis_cluster import Client, World, gateway_test, run_with_gateways

EXTENSION_SECONDS = 10.0


def hold_commits(world: World, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Delay every commit, whatever its timeout, until the returned event is set."""
    kv, released = world.account().kv, asyncio.Event()
    txn = kv.txn

    async def held(*args: Any, **options: Any) -> Any:
        await released.wait()
        return await txn(*args, **options)

    monkeypatch.setattr(kv, "txn", held)
    return released


async def reply_after(client: Client, seconds: float) -> Any:
    """Return the client's next reply, which must arrive this many seconds from now."""
    await asyncio.sleep(seconds - 0.05)
    assert not client.heard and not client.is_closing()
    return await client.next(0.1)


@pytest.mark.long
def test_a_push_that_times_out_before_its_round_gets_tryagain_and_never_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        worker, producer = world.client(), world.client()
        await producer.ask("RPUSH q a b")
        released = hold_commits(world, monkeypatch)
        worker.send("LPOP q")
        await asyncio.sleep(1)

        producer.send("RPUSH q c")
        reply = await reply_after(
            producer, world.account().batcher.executor.timeout + GRACE_SECONDS
        )
        released.set()

        assert reply.startswith("TRYAGAIN")
        assert await worker.next() == "a"
        assert await producer.ask("LRANGE q 0 -1") == ["b"]

    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
@pytest.mark.parametrize("shares_round", [False, True])
def test_a_push_that_times_out_in_its_round_gets_outcomeunknown(
    shares_round: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The round is canceled unless another request still waits for it."""

    async def scenario(world: World) -> None:
        worker, producer = world.client(), world.client()
        await producer.ask("RPUSH q a")
        released = hold_commits(world, monkeypatch)
        if shares_round:
            worker.send("LSET q 0 b")

        producer.send("RPUSH q c")
        reply = await reply_after(
            producer, world.account().batcher.executor.timeout + GRACE_SECONDS
        )
        await asyncio.sleep(0.1)
        released.set()
        await asyncio.sleep(1)

        assert reply.startswith("OUTCOMEUNKNOWN")
        assert await producer.ask("LRANGE q 0 -1") == (["b", "c"] if shares_round else ["a"])

    run_with_gateways(scenario, gateways=1)


def test_a_large_round_extends_the_deadline_of_its_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        hold_commits(world, monkeypatch)
        monkeypatch.setattr("shardkv.redis.row_reader.extra_seconds", lambda _: EXTENSION_SECONDS)
        seconds = world.account().batcher.executor.timeout + EXTENSION_SECONDS + GRACE_SECONDS

        client.send("RPUSH q a")

        assert (await reply_after(client, seconds)).startswith("OUTCOMEUNKNOWN")

    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
def test_a_waiting_command_that_times_out_is_withdrawn_and_its_connection_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        released = hold_commits(world, monkeypatch)

        client.send("HSET h f v")
        with pytest.raises(ConnectionError):
            await reply_after(client, world.account().batcher.executor.timeout + OUTAGE_SECONDS)
        await asyncio.sleep(0.1)
        released.set()
        await asyncio.sleep(1)

        assert await world.client().ask("EXISTS h") == 0

    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
def test_a_waiting_command_that_loses_every_conflict_gets_tryagain_at_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Conflicts are not an outage, so the run gives up long before the request's deadline."""

    async def conflict(*args: Any, **options: Any) -> Any:
        await asyncio.sleep(0.01)
        raise VersionMismatch(1)

    async def scenario(world: World) -> None:
        client = world.client()
        monkeypatch.setattr(world.account().kv, "txn", conflict)

        client.send("HSET h f v")
        await asyncio.sleep(world.account().batcher.executor.timeout - 0.2)
        assert not client.heard

        assert (await client.next(0.4)).startswith("TRYAGAIN")
        assert await client.ask("EXISTS h") == 0

    run_with_gateways(scenario, gateways=1)


async def client_of_a_dead_cluster(world: World) -> Client:
    """Return a client whose gateway has reached the cluster before all nodes crashed."""
    client = world.client()
    await client.ask("SET k 1", "GET k")
    for node in world.cluster.nodes.values():
        node.crash()
    await asyncio.sleep(1)
    return client


@gateway_test
async def test_a_fast_path_increment_gets_tryagain_at_the_store_timeout(world: World) -> None:
    client = await client_of_a_dead_cluster(world)

    client.send("INCR k")
    reply = await reply_after(client, world.account().batcher.executor.timeout)

    assert reply.startswith("TRYAGAIN")


@gateway_test
async def test_a_fast_path_read_starts_its_deadline_after_the_store_timeout(world: World) -> None:
    client = await client_of_a_dead_cluster(world)
    timeout = world.account().batcher.executor.timeout

    client.send("GET k")
    await asyncio.sleep(timeout)

    with pytest.raises(ConnectionError):
        await reply_after(client, timeout + OUTAGE_SECONDS)


@pytest.mark.long
@pytest.mark.parametrize("command", ["SET k 1", "GET k", "TTL k"])
def test_a_fast_path_command_that_its_client_abandons_frees_its_capacity(command: str) -> None:
    """Otherwise outages would use up the account's budget, and it would stay overloaded."""

    async def scenario(world: World) -> None:
        client = await client_of_a_dead_cluster(world)
        budget = world.account().kv._internals.engine.shared.budget

        client.send(command)
        await asyncio.sleep(0.5)
        assert budget.operations == 1
        client.close()
        await asyncio.sleep(world.account().batcher.executor.timeout)

        assert (budget.operations, budget.size) == (0, 0)

    run_with_gateways(scenario, gateways=1)
