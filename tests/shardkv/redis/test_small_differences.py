"""Tests for oversized requests, `INCR`'s number syntax, `COMMAND GETKEYS` and `INFO`."""

import asyncio
from pathlib import Path

import pytest

from shardkv import aio
from shardkv.redis import parsing
from shardkv.redis.commands.key_positions import all_keys
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import encode
from shardkv.redis.listener import serving
from shardkv.redis.parsing import OversizedRequest, Parser
from tests.support.redis_cluster import World, gateway_test
from tests.support.redis_wire import Marked, is_error, wired


@pytest.mark.parametrize("step", [1, 3, 7, 50])
@pytest.mark.parametrize("words", [[b"a", b"x" * 40, b"b"], [b"a", b"x" * 40], [b"a"] * 300])
def test_an_oversized_request_is_skipped(
    words: list[bytes], step: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parsing, "REQUEST_BYTES_MAX", 20)
    monkeypatch.setattr(parsing, "WORDS_MAX", 256)
    data, parser = encode(words) + encode([b"PING"]), Parser()
    found: list[list[bytes]] = []
    for at in range(0, len(data), step):
        parser.feed(data[at : at + step], found)
        assert parser.held_bytes <= 20

    assert isinstance(found[0], OversizedRequest) and found[1:] == [[b"PING"]] and parser.is_idle


@pytest.mark.long
def test_client_still_sending_an_oversized_request_receives_the_error(tmp_path: Path) -> None:
    value = bytes(20 * 2**20)

    async def use() -> None:
        async with (
            aio.open(tmp_path / "store", shards=1) as kv,
            serving(kv, "127.0.0.1", 0) as gateway,
            wired(gateway.port) as wire,
            asyncio.timeout(120),
        ):
            replies = await wire.ask_all([["MULTI"], ["SET", "k", value], ["EXEC"], ["PING"]])
            assert is_error(replies[1], "ERR request too large")
            assert is_error(replies[2], "EXECABORT") and replies[3] == Marked("+", "PONG")

            wire.writer.write(b"SET k " + value)
            await wire.writer.drain()
            assert is_error(await wire.read(), "ERR Protocol error: too big inline")
            assert await wire.reader.read() == b""

    asyncio.run(use())


@pytest.mark.long
@gateway_test
async def test_incr_rejects_what_only_the_python_api_accepts(world: World) -> None:
    client = world.client()
    for text in ("007", "-0", "00", "-01"):
        await client.ask("DEL n", "INCR n", "INCR n")
        await world.kv.put("n", text)
        for command in ("INCR n", "DECRBY n 2"):
            assert await client.ask(command) == "ERR value is not an integer or out of range"
        assert await world.kv.add("n") == int(text) + 1


@pytest.mark.long
@gateway_test
async def test_incr_reads_a_counter_only_once(world: World) -> None:
    client, kv, reads = world.client(), world.account().kv, []
    read_row = kv._internals.read_row

    async def counted(key: bytes, timeout: float) -> object:
        reads.append(key)
        return await read_row(key, timeout=timeout)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kv._internals, "read_row", counted)
        assert [await client.ask("INCR n") for _ in range(2)] == [1, 2]
        assert await asyncio.gather(*[world.client().ask("INCR n") for _ in range(3)]) == [3, 4, 5]
        assert reads == [b"n"]
    sums = await asyncio.gather(*[world.client(n % 2).ask("INCR n", "INCR n") for n in range(6)])
    assert max(sums) == 17


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("sort a BY store GET store LIMIT 0 1 STORE b store c", "a c"),
        ("sort a STORE store", "a store"),
        ("sort_ro a", "a"),
        ("georadius a 1 2 3 km COUNT 1 STOREDIST b", "a b"),
        ("georadiusbymember a store 3 km STORE b", "a b"),
        ("zunionstore d 2 a b WEIGHTS 1 2", "d a b"),
        ("zdiffstore d 1 a", "d a"),
        ("xread COUNT 1 STREAMS a b 0 0", "a b"),
        ("xreadgroup GROUP streams streams STREAMS a >", "a"),
    ],
)
def test_getkeys_finds_keys_at_variable_positions(command: str, keys: str) -> None:
    name, *args = command.encode().split()

    assert all_keys(Call(name.decode(), args)) == keys.encode().split()


@pytest.mark.long
@gateway_test
async def test_info_reports_memory_cpu_and_hits(world: World) -> None:
    client = world.client()
    for command in ("SET a 1", "GET a", "GET b", "MGET a b c", "EXISTS a", "INCR a", "HGET h f"):
        await client.ask(command)

    info = dict(line.split(":", 1) for line in (await client.ask("INFO")).split() if ":" in line)
    assert (info["keyspace_hits"], info["keyspace_misses"]) == ("3", "4")
    assert 2**20 < int(info["used_memory_rss"]) <= int(info["used_memory_peak"])
    assert float(info["used_cpu_user"]) > 0
