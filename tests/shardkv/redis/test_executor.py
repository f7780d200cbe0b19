"""Tests that concurrent Redis commands run as serializable transactions on a real store."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from shardkv import aio
from shardkv.client.internals import ClientInternals
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import ErrorReply, Reply, SimpleString
from shardkv.redis.executor import CommandExecutor
from shardkv.store.async_store import AsyncStore
from tests.support.redis_keys import parse_call
from tests.support.redis_scenarios import in_loop


@asynccontextmanager
async def opened(path: Path) -> AsyncIterator[tuple[AsyncStore, CommandExecutor]]:
    async with aio.open(path / "store", shards=4) as kv:
        yield kv, CommandExecutor(kv, time.time)


async def ask(executor: CommandExecutor, *lines: str) -> Sequence[Reply]:
    """Run commands as one transaction, and return their replies as plain values."""
    calls = []
    for line in lines:
        asked = parse_call(line.encode().split(), 0)
        assert asked is not None, line
        calls.append(asked)
    answers = await executor.run(calls)
    assert answers is not None
    return [each.text if isinstance(each, SimpleString | ErrorReply) else each for each in answers]


@in_loop
async def test_watched_key_created_and_deleted_during_a_read_aborts_exec(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path) as (kv, executor):
        await ask(CommandExecutor(kv, time.time), "HSET h a 1")
        read = ClientInternals.read_with_ttl

        async def read_and_delete(client: Any, name: bytes, *more: Any) -> Any:
            row = await read(client, name, *more)
            await kv.delete(name)
            return row

        monkeypatch.setattr(ClientInternals, "read_with_ttl", read_and_delete)

        assert await executor.run([Call("hset", [b"h", b"b", b"2"])], {b"h": 0}) is None
        assert await kv.get("h") is None


@in_loop
async def test_failed_command_does_not_abort_the_transaction(tmp_path: Path) -> None:
    async with opened(tmp_path) as (kv, executor):
        answers = await ask(executor, "SET a x", "INCR a", "SET b 1")

        assert answers == [b"OK", "ERR value is not an integer or out of range", b"OK"]
        assert await kv.get("b") == b"1"


@pytest.mark.long
@in_loop
async def test_concurrent_appends_are_not_lost(tmp_path: Path) -> None:
    async with opened(tmp_path) as (kv, executor):
        others = CommandExecutor(kv, time.time)
        await asyncio.gather(*[ask(each, "APPEND a x") for each in (executor, others) * 20])

        assert await kv.get("a") == b"x" * 40


@in_loop
async def test_transaction_aborts_if_a_watched_key_was_written(tmp_path: Path) -> None:
    async with opened(tmp_path) as (kv, executor):
        version = await kv.put("a", "1")
        wanted = [parse_call([b"SET", b"b", b"1"], 0)]
        assert wanted[0] is not None

        assert await executor.run([wanted[0]], {b"a": version}) is not None
        await kv.put("a", "1")
        assert await executor.run([wanted[0]], {b"a": version}) is None


@pytest.mark.long
@pytest.mark.parametrize(
    ("grows", "shrinks"), [("ZADD k 1 @", "ZPOPMIN k"), ("SADD k @", "SPOP k")]
)
@in_loop
async def test_a_collection_of_large_members_grows_and_drains_in_transactions(
    grows: str, shrinks: str, tmp_path: Path
) -> None:
    async with opened(tmp_path) as (kv, executor):
        for number in range(60):
            await ask(executor, grows.replace("@", f"{number:050000}"))

        for done in range(60):
            assert (await ask(executor, shrinks, "INCR n"))[1] == done + 1
        assert await kv.get("k") is None


@pytest.mark.long
@in_loop
async def test_a_large_stream_can_be_consumed_at_once(tmp_path: Path) -> None:
    async with opened(tmp_path) as (_, executor):
        count = 20_000
        await ask(executor, "XGROUP CREATE s g 0 MKSTREAM", *["XADD s * f " + "v" * 50] * count)

        ([(_, entries)],) = await ask(executor, "XREADGROUP GROUP g me STREAMS s >")
        ids = b" ".join([id for id, _ in entries]).decode()
        assert await ask(executor, f"XACK s g {ids}") == [count]
        await ask(executor, "XADD s MAXLEN 5 * f " + "x" * 50_000)
        assert await ask(executor, "XLEN s") == [5]
