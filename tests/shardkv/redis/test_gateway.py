"""End-to-end tests for the Redis gateway on a real store, using redis-py and raw sockets."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from redis import asyncio as redis
from redis.exceptions import ResponseError, WatchError

from shardkv import aio
from shardkv.errors import IncompatibleCluster
from shardkv.redis import keyspace_commands, transaction
from shardkv.redis.gateway import Gateway
from shardkv.redis.listener import serving
from shardkv.redis.server_commands import ARITIES
from tests.support.redis_wire import Marked, is_error, wired


@asynccontextmanager
async def served(path: Path) -> AsyncIterator[tuple[Gateway, Any]]:
    """Start a gateway, and connect redis-py to it."""
    async with aio.open(path / "store", shards=4) as kv, serving(kv, "127.0.0.1", 0) as gateway:
        client = redis.Redis(port=gateway.port, socket_timeout=None)
        try:
            yield gateway, client
        finally:
            await client.aclose()


async def sent(gateway: Gateway, data: bytes) -> bytes:
    """Return everything that the gateway sends until it closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", gateway.port)
    try:
        writer.write(data)
        return await asyncio.wait_for(reader.read(), 20)
    finally:
        writer.close()
        await writer.wait_closed()


def test_pipelined_replies_are_ordered_and_see_earlier_writes(tmp_path: Path) -> None:
    async def use() -> None:
        async with served(tmp_path) as (gateway, _):
            lines = (
                b"SET a 1\nINCR a\nGET a\nSET b 5\nGET none\nAPPEND b 6\nGET b\nMGET a b\nPING\n"
            )
            wanted = b"+OK\r\n:2\r\n$1\r\n2\r\n+OK\r\n$-1\r\n:2\r\n$2\r\n56\r\n"
            wanted += b"*2\r\n$1\r\n2\r\n$2\r\n56\r\n+PONG\r\n+OK\r\n"
            assert await sent(gateway, lines + b"QUIT\n") == wanted

            many = [b"SET k%d %d\n" % (n, n) for n in range(600)]
            many += [b"GET k%d\n" % n for n in reversed(range(600))]
            answers = (await sent(gateway, b"".join(many) + b"QUIT\n")).split(b"\r\n")
            assert answers[601:1800:2] == [b"%d" % n for n in reversed(range(600))]

    asyncio.run(use())


def test_protocol_error_is_sent_after_earlier_replies(tmp_path: Path) -> None:
    async def use() -> None:
        async with served(tmp_path) as (gateway, client):
            answer = await sent(gateway, b"SET a 1\r\n*1\r\n!")
            assert answer == b"+OK\r\n-ERR Protocol error: expected '$', got '!'\r\n"
            page = b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET a 2\r\n"
            assert await sent(gateway, page) == b""
            assert await client.get("a") == b"1"

    asyncio.run(use())


def test_exec_commits_only_if_watched_keys_are_unchanged(tmp_path: Path) -> None:
    async def use() -> None:
        async with served(tmp_path) as (_, client):
            await client.set("a", "1")
            async with client.pipeline() as pipe:
                await pipe.watch("a")
                pipe.multi()
                pipe.incr("a").get("a").select(0).set("b", "x")
                assert await pipe.execute() == [2, b"2", True, True]

                await pipe.watch("a")
                await client.set("a", "2")  # Writing the same value still counts as a change.
                pipe.multi()
                pipe.set("b", "lost")
                with pytest.raises(WatchError):
                    await pipe.execute()
                assert await client.get("b") == b"x"

                with pytest.raises(ResponseError, match="unknown command"):
                    pipe.multi()
                    pipe.set("b", "lost").execute_command("NOSUCH")
                    await pipe.execute()
            assert await client.get("b") == b"x"

    asyncio.run(use())


@pytest.mark.long
def test_keyspace_commands_see_exactly_the_selected_database(tmp_path: Path) -> None:
    async def use() -> None:
        async with served(tmp_path) as (gateway, client):
            names = {b"user:%d" % n for n in range(700)}
            await client.mset(dict.fromkeys(sorted(names)[:400], "x"))
            await client.mset(dict.fromkeys(sorted(names)[400:], "x"))
            await client.set("other", "y")
            async with redis.Redis(port=gateway.port, db=3, socket_timeout=None) as third:
                await third.set("there", "z")
                assert await third.keys() == [b"there"]
                assert await third.dbsize() == 1

                assert {key async for key in client.scan_iter("user:*")} == names
                assert await client.keys("o[a-t]?e*") == [b"other"]
                assert await client.dbsize() == 701
                assert await client.delete(*names) == 700
                await client.flushdb()
                assert await client.dbsize() == 0
                assert await third.get("there") == b"z"

    asyncio.run(use())


def test_keys_works_inside_multi_and_info_counts_keys(tmp_path: Path) -> None:
    async def use() -> None:
        async with served(tmp_path) as (_, client):
            await client.set("a", 1)
            pipe = client.pipeline().keys().select(2).mset({"b": 1, "c": 1}).dbsize().select(0)
            pipe.scan().execute_command("SCAN", "x")
            *answers, error = await pipe.execute(raise_on_error=False)

            assert answers == [[b"a"], True, True, 2, True, (0, [b"a"])]
            assert "invalid cursor" in str(error)
            counts = await client.info("keyspace")
            assert {db: each["keys"] for db, each in counts.items()} == {"db0": 1, "db2": 2}

    asyncio.run(use())


def test_failed_watch_aborts_exec_and_failed_flushdb_is_outcome_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*args: Any, **more: Any) -> None:
        raise IncompatibleCluster("nothing was done")

    async def use() -> None:
        async with served(tmp_path) as (gateway, client), wired(gateway.port) as wire:
            await client.set("a", 1)
            assert gateway.accounts.anonymous is not None
            clerk = gateway.accounts.anonymous.kv
            monkeypatch.setattr(clerk._internals, "get_ttl", fail)
            monkeypatch.setattr(clerk, "delete", fail)

            lines = ("WATCH a", "MULTI", "SET a 2", "EXEC", "GET a")
            watch, _, _, done, value = await wire.ask_all([line.split() for line in lines])
            assert is_error(watch, "TRYAGAIN") and done == Marked("*", "-1") and value == b"1"
            assert is_error(await wire.ask("FLUSHDB"), "OUTCOMEUNKNOWN")

    asyncio.run(use())


def test_scan_resumed_at_another_gateway_misses_no_key(tmp_path: Path) -> None:
    async def use() -> None:
        async with (
            aio.open(tmp_path / "store", shards=1) as kv,
            serving(kv, "127.0.0.1", 0) as first,
            serving(kv, "127.0.0.1", 0) as second,
            redis.Redis(port=first.port, socket_timeout=None) as before,
            redis.Redis(port=second.port, socket_timeout=None) as after,
        ):
            names = {b"%03d" % n for n in range(800)}
            await kv.put_many(dict.fromkeys(names, b"x"))
            await after.scan(count=700)  # Another client's cursor is further ahead.

            cursor, found = await before.scan()
            while cursor:
                cursor, more = await after.scan(cursor)
                found += more
            assert set(found) == names

    asyncio.run(use())


def test_commands_sent_before_a_half_close_are_executed(tmp_path: Path) -> None:
    async def use() -> None:
        async with served(tmp_path) as (gateway, _), wired(gateway.port) as wire:
            wire.writer.write(b"CLIENT REPLY SKIP\nSET a 1\nHSET h a 1\nINCR a\nBLPOP l 0\n")
            wire.writer.write_eof()

            assert await wire.reader.read() == b":1\r\n:2\r\n"

    asyncio.run(use())


def test_client_that_does_not_read_gets_backpressure(tmp_path: Path) -> None:
    async def use() -> None:
        async with served(tmp_path) as (gateway, client), wired(gateway.port) as wire:
            await client.set("large", bytes(500_000))
            wire.writer.write(b"GET large\n" * 1000)
            await wire.read()
            for _ in range(20):
                await client.get("large")

            assert gateway.commands["get"] < 200

    asyncio.run(use())


def test_only_allowlisted_commands_are_served(tmp_path: Path) -> None:
    never = {"dump", "restore", "migrate", "replicaof", "debug", "monitor", "swapdb", "module"}
    assert not never & ARITIES.keys()

    async def use() -> None:
        async with served(tmp_path) as (_, client):
            assert await client.command_count() == len(ARITIES)
            for name in sorted(never):
                with pytest.raises(ResponseError, match="unknown command"):
                    await client.execute_command(name, "a", 0, b"x")

    asyncio.run(use())


def test_hello_switches_between_resp2_and_resp3(tmp_path: Path) -> None:
    async def use() -> None:
        async with served(tmp_path) as (gateway, _):
            lines = (
                b"HELLO 3\nGET none\nCONFIG GET databases\nHELLO 2\nCONFIG GET databases\nQUIT\n"
            )
            answer = await sent(gateway, lines)
            assert answer.startswith(b"%7\r\n$6\r\nserver\r\n")
            assert b"_\r\n%1\r\n$9\r\ndatabases\r\n$2\r\n16\r\n*14\r\n" in answer
            assert answer.endswith(b"*2\r\n$9\r\ndatabases\r\n$2\r\n16\r\n+OK\r\n")

    asyncio.run(use())


@pytest.mark.parametrize("end", ["EXEC", "DISCARD", "RESET", "QUIT"])
def test_large_multi_queues_share_a_limit_that_small_ones_bypass(
    end: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction, "ALL_QUEUED_BYTES_MAX", 50_000)
    long = [["MULTI"], ["SET", "a", "x" * 49_970]]

    async def use() -> None:
        async with (
            served(tmp_path) as (gateway, _),
            wired(gateway.port) as first,
            wired(gateway.port) as second,
        ):
            await first.ask_all(long)
            _, queued, done = await second.ask_all([*long, ["EXEC"]])
            assert is_error(queued, "TRYAGAIN") and is_error(done, "EXECABORT")
            assert (await second.ask_all([["MULTI"], ["INCR", "n"], ["EXEC"]]))[2] == [1]

            await first.ask(end)
            if end == "QUIT":
                await first.reader.read()
            assert (await second.ask_all([*long, ["EXEC"]]))[2] == [Marked("+", "OK")]
            assert gateway.queued_bytes == 0

    asyncio.run(use())


def test_randomkey_skips_pages_of_another_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keyspace_commands, "PAGE_ROWS_MAX", 2)

    async def use() -> None:
        async with served(tmp_path) as (gateway, _), wired(gateway.port) as wire:
            lines = ("SELECT 1", "MSET a 1 b 1 c 1", "SELECT 0", "RANDOMKEY", "SET \x1f 1")
            assert (await wire.ask_all([line.split(" ") for line in lines]))[3] == Marked("$", "-1")
            assert await wire.ask("RANDOMKEY") == b"\x1f"

    asyncio.run(use())
