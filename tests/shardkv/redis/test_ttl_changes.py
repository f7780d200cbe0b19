"""Tests that only the store decides whether a key has expired, whoever changes its TTL."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from tests.support.redis_cluster import Client, World, gateway_test, run_with_gateways

EXTENSIONS: dict[str, Callable[[World], Awaitable[Any]]] = {
    "same gateway": lambda world: world.client(0).ask("EXPIRE k 3600"),
    "other gateway": lambda world: world.client(1).ask("EXPIRE k 3600"),
    "native expire": lambda world: world.kv.expire("k", 3600),
}
"""Ways to give the key `k` a TTL of an hour."""


def before_next_commit(world: World, action: Callable[[], Awaitable[Any]]) -> None:
    """Pause gateway 0 between its reads and its next commit, for as long as `action` takes."""
    kv = world.account(0).kv

    async def paused(*args: Any, **options: Any) -> Any:
        del kv.txn
        await action()
        return await kv.txn(*args, **options)

    kv.txn = paused


def after_next_read(world: World, action: Callable[[], Awaitable[Any]]) -> None:
    """Pause gateway 0 between its next reads and the commands that use them."""
    reader = world.account(0).batcher.executor.reader

    async def paused(*args: Any) -> None:
        del reader.read
        await reader.read(*args)
        await action()

    reader.read = paused


async def has_an_hour(client: Client, key: str) -> bool:
    return 3500 < await client.ask(f"TTL {key}") <= 3600


@pytest.mark.long
@pytest.mark.parametrize("extend", EXTENSIONS.values(), ids=list(EXTENSIONS))
def test_a_list_that_is_being_written_survives_its_old_deadline(extend) -> None:
    async def scenario(world: World) -> None:
        writer = world.client(0)
        await writer.ask("RPUSH k 0", "PEXPIRE k 500")
        for number in range(1, 40):
            assert await writer.ask(f"RPUSH k {number}") == number + 1
            if number == 5:
                assert await extend(world)
            await asyncio.sleep(0.02)
        assert await has_an_hour(writer, "k")

    run_with_gateways(scenario)


@pytest.mark.long
@pytest.mark.parametrize("pause", [after_next_read, before_next_commit])
@pytest.mark.parametrize("way", ["other gateway", "native expire"])
def test_a_gateway_that_is_paused_past_the_old_deadline_keeps_the_list(way: str, pause) -> None:
    async def scenario(world: World) -> None:
        async def extend_and_wait() -> None:
            assert await EXTENSIONS[way](world)
            await asyncio.sleep(1)

        writer = world.client(0)
        await writer.ask("RPUSH k a b", "PEXPIRE k 500")
        pause(world, extend_and_wait)

        assert await writer.ask("MULTI", "RPUSH k c", "INCR n", "EXEC") == [3, 1]
        assert await has_an_hour(writer, "k")

    run_with_gateways(scenario)


@pytest.mark.long
@gateway_test
async def test_a_jump_of_the_gateways_clock_expires_nothing(world: World) -> None:
    client, executor = world.client(0), world.account(0).batcher.executor
    clock = executor._clock

    async def jump() -> None:
        executor._clock = lambda: clock() + 86_400

    await client.ask("RPUSH k a b", "EXPIRE k 3600")
    after_next_read(world, jump)

    assert await client.ask("MULTI", "RPUSH k c", "RENAME k new", "EXEC") == [3, "OK"]
    assert await has_an_hour(world.client(1), "new")


@pytest.mark.long_except("SUNIONSTORE k source")
@pytest.mark.parametrize(
    "commands",
    [
        ["SUNIONSTORE k source"],
        ["ZUNIONSTORE k 1 source"],
        ["SORT source ALPHA STORE k"],
        ["COPY source k REPLACE"],
        ["RENAME source k"],
        ["MULTI", "DEL k", "SADD k new", "EXEC"],
        ["MULTI", "SREM k old", "SADD k new", "EXEC"],
        ["MULTI", "SCARD k", "MSET k v", "EXEC"],
    ],
    ids=" ".join,
)
def test_a_replaced_key_loses_a_ttl_that_was_set_after_it_was_read(commands: list[str]) -> None:
    async def scenario(world: World) -> None:
        client = world.client(0)
        await client.ask("SADD source a b", "SADD k old")
        before_next_commit(world, lambda: world.kv.expire("k", 60))

        await client.ask(*commands)

        assert await client.ask("TTL k") == -1

    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
@pytest.mark.parametrize(("command", "key"), [("RENAME k new", "new"), ("EXPIRE k 90 GT", "k")])
def test_a_command_that_used_the_old_ttl_runs_again(command: str, key: str) -> None:
    async def scenario(world: World) -> None:
        client = world.client(0)
        await client.ask("SET k v EX 60")
        before_next_commit(world, lambda: EXTENSIONS["other gateway"](world))

        await client.ask(command)

        assert await has_an_hour(client, key)

    run_with_gateways(scenario)


@pytest.mark.long
@gateway_test
async def test_every_command_treats_a_key_as_absent_once_its_ttl_has_elapsed(world: World) -> None:
    client = world.client(0)
    expected = {
        "DEL k": 0,
        "UNLINK k": 0,
        "DEL k other": 0,
        "EXPIRE k 100": 0,
        "PERSIST k": 0,
        "LPOP k": None,
        "LLEN k": 0,
        "RPUSHX k a": 0,
        "RPUSH k a": 1,
        "INCR k": 1,
        "SETNX k v": 1,
        "COPY k other": 0,
    }
    for command, reply in expected.items():
        await client.ask("DEL k", "RPUSH k old")
        await world.kv.expire("k", 0.01)  # The gateway has cached the list without a TTL.
        await asyncio.sleep(0.012)
        assert await client.ask(command) == reply, command
        assert await client.ask("TTL k") < 0, command


@pytest.mark.long
@gateway_test
async def test_watch_detects_a_ttl_change_and_an_elapsed_ttl(world: World) -> None:
    client = world.client(0)
    await client.ask("SET k v", "WATCH k")
    await world.client(1).ask("EXPIRE k 100")
    assert await client.ask("MULTI", "SET other v", "EXEC") is None

    for _ in range(3):  # The periodic expiry cannot come first every time.
        await client.ask("SET k v PX 50", "WATCH k")
        await asyncio.sleep(0.051)
        assert await client.ask("MULTI", "SET other v", "EXEC") is None


@pytest.mark.long
@pytest.mark.parametrize("before", [None, 100])
@pytest.mark.parametrize("after", [None, 50, 100, 200, "unchanged"])
def test_watch_detects_a_native_ttl_change(before: int | None, after: Any) -> None:
    async def scenario(world: World) -> None:
        client = world.client(0)
        await world.kv.put("k", "1", ttl=before)
        await client.ask("WATCH k")
        await asyncio.sleep(2)
        if after != "unchanged":
            await (world.kv.persist("k") if after is None else world.kv.expire("k", after))

        is_unchanged = after == "unchanged" or before is after is None
        assert await client.ask("MULTI", "SET k 2", "EXEC") == (["OK"] if is_unchanged else None)

    run_with_gateways(scenario, gateways=1)


@gateway_test
async def test_a_key_whose_expiry_the_store_postpones_stays_whole(world: World) -> None:
    client = world.client(0)
    await client.ask("RPUSH k a b", "SET text v PX 900", "PEXPIRE k 900")
    await world.kv.renew({row.key: row.version async for row in world.kv.list("")})
    await asyncio.gather(*[restart_leader(world, gid) for gid in world.cluster.gids])
    await asyncio.sleep(2)
    assert await world.kv.remaining("k") == 0, "a new leader gives clients time to renew"

    assert await client.ask("GET text") == "v"
    assert await client.ask("RPUSH k c") == 3
    assert await client.ask("EXPIRE k 3600") == 1
    await asyncio.sleep(8)
    assert await client.ask("LRANGE k 0 -1") == ["a", "b", "c"]
    assert await client.ask("GET text") is None


async def restart_leader(world: World, gid: int) -> None:
    leader = world.cluster.leader(gid)
    if leader is not None:  # Both groups may have had the same leader.
        leader.crash()
        await asyncio.sleep(0.5)
        await leader.start()


@pytest.mark.long
@gateway_test
async def test_a_merge_of_siblings_keeps_a_ttl_that_was_set_just_before_it(world: World) -> None:
    kv = world.account(0).kv
    version = await kv.put("k", "old")
    before_next_commit(world, lambda: world.kv.expire("k", 3600))

    await kv.merge("k", "merged", [], if_version=version)

    assert await has_an_hour(world.client(0), "k")


@pytest.mark.long
@gateway_test
async def test_rotating_a_list_with_one_item_keeps_its_ttl(world: World) -> None:
    client = world.client()
    await client.ask("RPUSH k a", "EXPIRE k 3600")

    for command in ("RPOPLPUSH k k", "LMOVE k k LEFT LEFT", "BLMOVE k k LEFT RIGHT 0"):
        assert await client.ask(command) == "a"
        assert await client.ask("LRANGE k 0 -1") == ["a"] and await has_an_hour(client, "k")


@pytest.mark.long
@gateway_test
async def test_a_shard_migration_does_not_extend_a_ttl(world: World) -> None:
    _, controller = clients = world.cluster.client()
    world.opened += clients
    await world.kv.put("k", "v", ttl=100)
    await asyncio.sleep(30)
    (shard,) = await world.kv.shards_of(["k"])
    owner = (await controller.newest()).config.shards[shard]

    number = await controller.move(shard, next(gid for gid in world.cluster.gids if gid != owner))
    await asyncio.sleep(2)

    assert world.cluster.is_stable_at(number)
    assert await world.client().ask("TTL k") == 68
