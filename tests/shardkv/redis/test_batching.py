"""Tests that concurrent commands on one key share log entries and each get the correct reply."""

import asyncio
import time
from pathlib import Path

import pytest

from shardkv import aio
from shardkv.errors import VersionMismatch
from shardkv.redis.batching import CommandBatcher, Request
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.executor import CommandExecutor
from shardkv.redis.outages import Deadline
from shardkv.store.async_store import AsyncStore
from tests.support.redis_keys import parse_call


def asked(line: str) -> Call:
    found = parse_call(line.encode().split(), 0)
    assert found is not None, line
    return found


async def ask(batcher: CommandBatcher, line: str) -> object:
    answers = await batcher.run([asked(line)])
    assert answers is not None
    return answers[0]


def counted(kv: AsyncStore, monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """Return live counts of the store calls that are made from now on."""
    counts = dict.fromkeys(("txn", "read_with_ttl", "get_ttl"), 0)

    def count(name: str) -> None:
        owner = kv if name == "txn" else kv._internals
        whole = getattr(owner, name)

        def act(*args: object, **more: object) -> object:
            counts[name] += 1
            return whole(*args, **more)

        monkeypatch.setattr(owner, name, act)

    for name in counts:
        count(name)
    return counts


def test_concurrent_pushes_are_batched_into_two_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def use() -> None:
        async with aio.open(tmp_path / "store", shards=1) as kv:
            batcher = CommandBatcher(CommandExecutor(kv, time.time))
            counts = counted(kv, monkeypatch)

            lengths = await asyncio.gather(*[ask(batcher, f"RPUSH q {at}") for at in range(100)])
            assert lengths == [*range(1, 101)]
            popped = await asyncio.gather(*[ask(batcher, "LPOP q") for _ in range(100)])

            assert popped == [b"%d" % at for at in range(100)], "each its own"
            assert counts["txn"] == 2 and counts["read_with_ttl"] == 1

    asyncio.run(use())


def test_failed_command_does_not_affect_other_replies_in_its_batch(tmp_path: Path) -> None:
    async def use() -> None:
        async with aio.open(tmp_path / "store", shards=1) as kv:
            batcher = CommandBatcher(CommandExecutor(kv, time.time))
            await ask(batcher, "HSET h a 1")
            wide = "x" * 600_000
            lines = ["HINCRBY h a 1", "LPUSH h b", f"HSET h c {wide}", f"HSET h d {wide * 2}"]
            answers = await asyncio.gather(
                *[ask(batcher, line) for line in [*lines, "HGET h a"]], return_exceptions=True
            )

            shown = [each.text[:9] if isinstance(each, ErrorReply) else each for each in answers]
            assert shown[:3] == [2, "WRONGTYPE", 1] and shown[4] == b"2"
            assert isinstance(answers[3], Exception), "the value fits no segment"
            assert await ask(batcher, "HLEN h") == 2

    asyncio.run(use())


@pytest.mark.long
def test_cached_value_is_revalidated_against_its_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each gateway sees the other's writes, and a cache hit costs exactly one version query."""

    async def use() -> None:
        async with aio.open(tmp_path / "store", shards=1) as kv:
            one, other = (CommandBatcher(CommandExecutor(kv, time.time)) for _ in range(2))
            for at in range(20):
                assert await ask(one, "HINCRBY h n 1") == 2 * at + 1
                assert await ask(other, "HINCRBY h n 1") == 2 * at + 2
                assert await ask(one, "HGET h n") == b"%d" % (2 * at + 2)
                assert await ask(one, "HSETNX h n 0") == 0, "nothing is written, so nothing checked"

            counts = counted(kv, monkeypatch)
            assert await ask(one, "HGET h n") == b"40"
            assert counts == {"txn": 0, "read_with_ttl": 0, "get_ttl": 1}
            assert await ask(one, "HINCRBY h n 1") == 41
            assert counts == {"txn": 1, "read_with_ttl": 0, "get_ttl": 2}

    asyncio.run(use())


def test_a_request_does_not_join_a_round_that_was_just_abandoned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The round's only client leaves in the event loop iteration in which its commit conflicts."""

    async def use() -> None:
        async with aio.open(tmp_path / "store", shards=1) as kv:
            batcher = CommandBatcher(CommandExecutor(kv, time.time))
            await ask(batcher, "RPUSH q a b")
            latecomer = Request([asked("LPOP q")], Deadline(None))

            async def conflict(*args: object, **more: object) -> None:
                monkeypatch.undo()
                batcher.enqueue(latecomer)
                leaving.cancel()
                await asyncio.sleep(0)
                raise VersionMismatch(1)

            monkeypatch.setattr(kv, "txn", conflict)
            leaving = asyncio.ensure_future(ask(batcher, "RPOP q"))

            assert await latecomer.replies == [b"a"]
            await batcher.close()

    asyncio.run(use())
