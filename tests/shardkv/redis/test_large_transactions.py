"""Tests of MULTI, MSET, DEL, WATCH and scripts with more keys than one store command holds."""

import asyncio
from pathlib import Path

import pytest

from shardkv import aio
from shardkv.common.limits import LARGE_TRANSACTION_OPERATIONS_MAX
from shardkv.redis.listener import serving
from tests.support.redis_cluster import World, gateway_test
from tests.support.redis_wire import wired

KEYS = [f"key:{number}" for number in range(600)]


def mset(keys: list[str], value: str) -> list[str]:
    return ["MSET", *[word for key in keys for word in (key, value)]]


@pytest.mark.long
@gateway_test
async def test_set_many_watch_and_del_take_more_than_one_command_of_keys(world: World) -> None:
    client, other = world.client(), world.client(1)
    expires = [f"EXPIRE {key} 300" for key in KEYS]
    assert await client.ask("MULTI", mset(KEYS, "v"), *expires, "EXEC") == ["OK", *[1] * 600]
    assert 290 <= await other.ask(f"TTL {KEYS[-1]}") <= 300

    assert await client.ask(["WATCH", *KEYS]) == "OK"
    await other.ask(f"SET {KEYS[-1]} w")
    assert await client.ask("MULTI", ["DEL", *KEYS], "EXEC") is None
    assert await other.ask(["EXISTS", *KEYS]) == 600
    assert await client.ask(["DEL", *KEYS, "absent"]) == 600


@pytest.mark.long
@gateway_test
async def test_del_counts_its_keys_without_reading_them(world: World) -> None:
    client, cluster = world.client(), world.cluster
    servers = [server for gid in cluster.gids for server in cluster.servers(gid)]
    await client.ask(mset(KEYS, "v"))
    await asyncio.sleep(10)
    await client.ask("SET brief v PX 1")
    await asyncio.sleep(0.002)
    before = sum(server.operation_count for server in servers)

    assert await client.ask(["DEL", *KEYS, KEYS[0], "absent", "brief"]) == len(KEYS)

    assert sum(server.operation_count for server in servers) - before < len(KEYS) // 2
    assert await client.ask(["EXISTS", *KEYS]) == 0


@gateway_test
async def test_a_read_only_multi_gets_a_snapshot_of_keys_that_keep_changing(world: World) -> None:
    reader, writer = world.client(), world.client(1)
    await writer.ask(mset(KEYS, "0"))

    async def count() -> None:
        while True:
            await writer.ask(f"INCR {KEYS[0]}")
            await writer.ask(f"INCR {KEYS[-1]}")

    counting = asyncio.create_task(count())
    values = await reader.ask("MULTI", *[f"GET {key}" for key in KEYS], "EXEC")
    counting.cancel()
    await asyncio.wait([counting])

    assert isinstance(values, list), values
    assert int(values[0]) - int(values[-1]) in (0, 1)
    assert int(values[0]) > 0


@pytest.mark.long
@gateway_test
async def test_too_many_keys_are_rejected_before_any_is_read(world: World) -> None:
    client = world.client()
    keys = [str(number) for number in range(LARGE_TRANSACTION_OPERATIONS_MAX + 1)]
    for node in world.cluster.nodes.values():
        node.crash()

    for commands in ([mset(keys, "")], ["MULTI", ["MGET", *keys], "EXEC"], [["WATCH", *keys]]):
        assert await client.ask(*commands) == "ERR transaction too large: the limit is 32768 keys"


@gateway_test
async def test_a_large_transaction_gets_more_time(world: World) -> None:
    loop, client = asyncio.get_running_loop(), world.client()
    timeout = world.account().batcher.executor.timeout
    for node in world.cluster.nodes.values():
        node.crash()

    begun = loop.time()
    # Without the push, the pipeline would wait for the end of the outage.
    answer = await client.ask(mset([str(number) for number in range(4000)], ""), "RPUSH q x")

    assert answer.startswith("TRYAGAIN")
    assert timeout + 1.9 < loop.time() - begun < timeout + 2.5


@pytest.mark.long
def test_ten_thousand_keys_in_mset_multi_and_a_script(tmp_path: Path) -> None:
    keys = [f"key:{number}" for number in range(10_000)]
    script = "for n = 0, 9999 do redis.call('APPEND', 'key:' .. n, '!') end return 1"

    async def use() -> None:
        async with (
            aio.open(tmp_path / "store", timeout=120) as kv,
            serving(kv, "127.0.0.1", 0) as at,
            wired(at.port) as wire,
        ):
            await wire.ask(*mset(keys, "v" * 200))
            assert await wire.ask("EVAL", script, "0") == 1
            await wire.ask("MULTI")
            await wire.ask("MGET", *keys)
            assert await wire.ask("EXEC") == [[b"v" * 200 + b"!"] * 10_000]
            assert await wire.ask("DEL", *keys) == 10_000

    asyncio.run(use())
