"""Tests for blocking Redis commands across several gateways, in virtual time."""

import asyncio
from typing import Any

import pytest

from shardkv.client.internals import ClientInternals
from shardkv.client.watches import Feed
from shardkv.redis import executor, waiters
from shardkv.redis.contention_backoff import STREAK_MAX
from tests.support.redis_cluster import Client, World, gateway_test, run_with_gateways


async def waiting(world: World, command: str, gateway: int = 0) -> Client:
    client = world.client(gateway)
    client.send(command)
    await asyncio.sleep(0.2)
    assert not client.heard, command
    return client


@gateway_test
async def test_blocking_commands_wake_on_a_write_at_another_gateway(world: World) -> None:
    other = world.client(1)
    await other.ask("XGROUP CREATE s g $ MKSTREAM")
    for command, brings, answer in [
        ("BLPOP a b 0", "RPUSH b x", ["b", "x"]),
        ("BRPOP a 0", "RPUSH a x y", ["a", "y"]),
        ("BLMOVE b c LEFT LEFT 0", "RPUSH b z", "z"),
        ("BRPOPLPUSH b c 0", "RENAME a b", "x"),
        ("BLMPOP 0 2 a b RIGHT COUNT 5", "RENAME c a", ["a", ["z", "x"]]),
        ("BZPOPMIN a 0", "ZADD a 1 x", ["a", "x", "1"]),
        ("BZPOPMAX a 0", "ZADD a 2 x", ["a", "x", "2"]),
        ("BZMPOP 0 1 a MIN", "ZADD a 3 x", ["a", [["x", "3"]]]),
        (
            "XREADGROUP GROUP g me BLOCK 0 STREAMS s >",
            "XADD s 1 f v",
            [["s", [["1-0", ["f", "v"]]]]],
        ),
        ("XREAD BLOCK 0 STREAMS s $", "XADD s 2 f w", [["s", [["2-0", ["f", "w"]]]]]),
    ]:
        client = await waiting(world, command)
        assert world.gateways[0].accounts.blocked == 1
        await other.ask(brings)
        assert await client.next(0.1) == answer, command
    assert world.gateways[0].accounts.blocked == 0


@pytest.mark.long
@gateway_test
async def test_blocking_command_times_out_and_the_pipeline_continues(world: World) -> None:
    client, time = world.client(), asyncio.get_running_loop().time
    begun = time()
    client.send("LLEN q", "BLPOP q 1.5", "RPUSH q x", "MULTI", "BLPOP none 0", "EXEC")

    assert [await client.next() for _ in range(2)] == [0, None]
    assert time() - begun == pytest.approx(1.5, abs=0.1)
    assert [await client.next() for _ in range(4)] == [1, "OK", "QUEUED", [None]]


@pytest.mark.long
@gateway_test
async def test_waiters_are_served_in_fifo_order(world: World) -> None:
    clients = [await waiting(world, "BLPOP q 0") for _ in range(30)]

    await world.client(1).ask("RPUSH q 0")
    late = world.client()
    late.send("BLPOP q 0")  # The gateway's watch has not reported the push yet.
    await world.client(0).ask("RPUSH q 1 2")
    await world.client(1).ask(["RPUSH", "q", *map(str, range(3, 31))])

    assert [(await each.next())[1] for each in (*clients, late)] == [*map(str, range(31))]


def test_push_between_the_read_and_the_watch_wakes_the_waiter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = Feed._run

    async def late(feed: Feed) -> None:
        await asyncio.sleep(1)
        await run(feed)

    async def scenario(world: World) -> None:
        client = await waiting(world, "BRPOP q 0")
        await world.client(1).ask("LPUSH q x")
        assert await client.next(5) == ["q", "x"]

    monkeypatch.setattr(Feed, "_run", late)
    run_with_gateways(scenario)


@gateway_test
async def test_disconnecting_waiter_never_loses_an_element(world: World) -> None:
    other = world.client(1)
    taken = []
    for step in range(20):
        command, brings, rest = [
            ("BLMPOP 0 1 q LEFT COUNT 2", "RPUSH q a b c", "LRANGE q 0 -1"),
            ("BZPOPMIN q 0", "ZADD q 0.5 a 2 b 3 c", "ZRANGE q 0 -1"),
        ][step % 2]
        client = await waiting(world, command)
        other.send(brings)
        await asyncio.sleep(0.0002 * 1.4**step)
        client.close()
        await asyncio.sleep(1)
        await other.next()
        taken.append(bool(client.heard))
        assert client.heard or await other.ask(rest) == ["a", "b", "c"], step
        await other.ask("DEL q")
    assert not taken[0] and taken[-1], "from before the push until after the answer"


@gateway_test
async def test_waiter_that_cannot_pop_wakes_the_next_waiter(world: World) -> None:
    other = world.client(1)
    await other.ask("SET text x")
    sorting = [await waiting(world, "BZPOPMIN q 0") for _ in range(waiters.WOKEN_AT_ONCE)]
    wrong = [await waiting(world, "BRPOPLPUSH q text 0") for _ in range(2 * waiters.WOKEN_AT_ONCE)]
    last = await waiting(world, "BLPOP a q 0")

    await other.ask("SET a x")
    await other.ask("RPUSH q x")

    assert await last.next() == ["q", "x"], "a key of another type does not end a wait"
    assert {each.heard[0][:9] for each in wrong} == {"WRONGTYPE"}
    assert not any(each.heard for each in sorting)
    assert (await other.ask("BLPOP a 0")).startswith("WRONGTYPE")


@pytest.mark.long
@gateway_test
async def test_a_client_can_be_unblocked(world: World) -> None:
    client, other = world.client(), world.client()
    number = await client.ask("CLIENT ID")
    assert await other.ask(f"CLIENT UNBLOCK {number}") == 0
    for how, answer in (("", None), ("ERROR", waiters.UNBLOCKED)):
        client.send("BLPOP q 0")
        await asyncio.sleep(1)
        assert await other.ask(f"CLIENT UNBLOCK {number} {how}") == 1
        assert await client.next() == answer


@pytest.mark.long
def test_keys_beyond_the_bound_on_watches_are_served(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        clients = [await waiting(world, f"BLPOP q{at} 0") for at in range(4)]
        assert world.account().waiters._watches == 2
        for at, client in enumerate(clients):
            await world.client(1).ask(f"RPUSH q{at} x")
            assert await client.next(1) == [f"q{at}", "x"]
        await asyncio.sleep(waiters.LINGER_SECONDS + 1)
        assert world.account().waiters._watches == 0

    monkeypatch.setattr(waiters, "WATCHES_MAX", 2)
    run_with_gateways(scenario)


def crowd(count: int, kills: bool = False, seed: int = 1) -> dict[str, Any]:
    """Have 50 clients push `count` elements each, and 50 pop them, through three gateways."""

    async def scenario(world: World) -> dict[str, Any]:
        time = asyncio.get_running_loop().time
        popped: list[str] = []
        waits = [0.0]

        async def push(number: int) -> None:
            client = world.client(number % 3)
            for at in range(count):
                begun = time()
                answer = await client.ask(f"LPUSH q {number}/{at}")
                assert isinstance(answer, int), answer
                waits.append(time() - begun)

        async def pop(number: int) -> None:
            client = world.client(number % 3)
            while (answer := await client.ask("BRPOP q 8")) is not None:
                assert isinstance(answer, list), answer
                popped.append(answer[1])

        killing = [world.kill_leaders()] if kills else []
        await asyncio.gather(*map(push, range(50)), *map(pop, range(50)), *killing)
        assert sorted(popped) == sorted([f"{n}/{at}" for n in range(50) for at in range(count)])
        backoffs = [world.account(at).batcher.executor.backoff for at in range(3)]
        return {
            "commits": sum([backoff.commits for backoff in backoffs]),
            "lost": sum([backoff.conflicts for backoff in backoffs]),
            "longest": max(waits),
        }

    return run_with_gateways(scenario, gateways=3, seed=seed)


@pytest.mark.long
def test_a_hundred_clients_share_a_queue_through_three_gateways() -> None:
    figures = crowd(10)

    assert figures["commits"] < 1000 / 5 and figures["lost"] < 3 * figures["commits"], figures


@pytest.mark.long
def test_each_element_is_popped_once_while_leaders_die() -> None:
    crowd(60, kills=True)


@gateway_test
async def test_busy_gateway_does_not_starve_another(world: World) -> None:
    async def busy() -> None:
        client = world.client(0)
        while True:
            await client.ask("HINCRBY h n 1")

    async def read_and_decode(*args: Any, **options: Any) -> Any:
        row = await read(*args, **options)
        await asyncio.sleep(0.007)  # The busy gateway has the value cached, and saves this time.
        return row

    client = world.account(1).kv._internals
    read, client.read_with_ttl = client.read_with_ttl, read_and_decode
    crowd = [asyncio.ensure_future(busy()) for _ in range(3)]
    await asyncio.sleep(0.1)
    backoff = world.account(0).batcher.executor.backoff
    commits = []
    for _ in range(6):
        await asyncio.sleep(0.02)
        before = backoff.commits
        assert isinstance(await world.client(1).ask("HINCRBY h n 1"), int)
        commits.append(backoff.commits - before)
    assert max(commits) < 4 * STREAK_MAX, commits
    for task in crowd:
        task.cancel()


@pytest.mark.long
def test_busy_gateway_does_not_starve_another_with_slow_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The other gateway gets its turn even if its reads are as slow as those of a large value."""
    read = ClientInternals.read_with_ttl

    async def slowly(kv: Any, *args: Any, **more: Any) -> Any:
        row = await read(kv, *args, **more)
        await asyncio.sleep(0.1)
        return row

    async def scenario(world: World) -> None:
        busy, other = world.client(0), world.client(1)
        await busy.ask("HSET h n 0", "EXPIRE h 100")
        await other.ask("SET opens session")
        other.send("HSET h other 1")
        count = 0
        while not other.heard:
            count += 1
            assert await busy.ask("HINCRBY h n 1") == count

        assert await other.next() == 1
        assert 90 < await other.ask("TTL h") < 100

    monkeypatch.setattr(ClientInternals, "read_with_ttl", slowly)
    monkeypatch.setattr(executor, "STARVATION_SECONDS", 0.3)
    run_with_gateways(scenario)
