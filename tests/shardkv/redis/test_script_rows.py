"""Tests for scripts that discover their keys or share a round, with real workers and a store."""

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from shardkv import aio
from shardkv.client.internals import ClientInternals
from shardkv.client.point_reads import PointReads
from shardkv.errors import InvalidArgument, PermissionDenied
from shardkv.redis import scripts
from shardkv.redis.batching import CommandBatcher
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import ReadRow
from shardkv.redis.executor import CommandExecutor
from shardkv.redis.script_frames import RowRequest
from shardkv.redis.script_rows import ScriptRows
from shardkv.store.async_store import AsyncStore
from tests.support.redis_keys import format_reply
from tests.support.redis_scenarios import in_loop, no_rows

pytestmark = pytest.mark.retryable


@asynccontextmanager
async def opened(path: Path) -> AsyncIterator[tuple[AsyncStore, CommandBatcher]]:
    async with aio.open(path / "store", shards=4) as kv:
        batcher = CommandBatcher(CommandExecutor(kv, time.time))
        try:
            yield kv, batcher
        finally:
            await batcher.close()


def script(text: str, *keys: str) -> Call:
    return Call("eval", [text.encode(), b"%d" % len(keys), *map(str.encode, keys)])


async def reply(batcher: CommandBatcher, call: Call) -> str:
    try:
        answers = await batcher.run([call])
    except (ErrorReply, InvalidArgument) as refusal:
        return f"ERR {refusal}"
    assert answers is not None
    return format_reply(answers[0])


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[RowRequest]:
    """The row requests of all workers, in order."""
    load, found = ScriptRows.load, []

    async def noted(source: ScriptRows, request: RowRequest) -> Any:
        found.append(request)
        return await load(source, request)

    monkeypatch.setattr(ScriptRows, "load", noted)
    return found


@pytest.mark.long
@in_loop
async def test_independent_keys_are_read_together_and_dependent_keys_in_order(
    tmp_path: Path, requests: list[RowRequest]
) -> None:
    async with opened(tmp_path) as (kv, batcher):
        await kv.put_many({str(n): str(n + 1) for n in range(300)})
        total = "local sum = 0 for n = 0, 299 do sum = sum + (redis.call('GET', n) or 0) end"
        assert await reply(batcher, script(total + " return sum")) == str(sum(range(301)))
        assert len(requests) < 10

        # The lookahead sees an absent key, which sends it into an endless loop.
        chain = "local at = 0 for _ = 1, 12 do at = redis.call('GET', at) while not at do end end"
        assert await reply(batcher, script(chain + " return at")) == '"12"'


@in_loop
async def test_a_guessed_key_that_must_not_be_read_does_not_fail_the_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, requests: list[RowRequest]
) -> None:
    read, read_together = ClientInternals.read_with_ttl, PointReads.read

    async def restricted(client: Any, name: bytes, *more: Any) -> Any:
        if name == b"secret":
            raise PermissionDenied("no permission")
        return await read(client, name, *more)

    async def without_secret(reads: PointReads, names: list[bytes]) -> Any:
        return await read_together(reads, [name for name in names if name != b"secret"])

    monkeypatch.setattr(ClientInternals, "read_with_ttl", restricted)
    monkeypatch.setattr(PointReads, "read", without_secret)
    async with opened(tmp_path) as (kv, batcher):
        await kv.put_many({str(n): "x" for n in range(20)})
        text = "for n = 0, {} do local _ = redis.call('GET', n) or redis.pcall('GET', 'secret') end"
        assert await reply(batcher, script(text.format(19))) == "(nil)"
        assert any(b"secret" in request.guessed for request in requests)
        with pytest.raises(PermissionDenied):
            await reply(batcher, script(text.format(20)))


@pytest.mark.long
@pytest.mark.parametrize(
    "reaction",
    ["return 'torn'", "error('torn')", "while true do end", "redis.call('SET', 'torn', 1)"],
)
@in_loop
async def test_script_result_from_an_inconsistent_read_is_discarded(
    reaction: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path) as (kv, batcher):
        await kv.put_many({"a": "1", "b": "1"})
        load = ScriptRows.load

        async def after_a_write(source: ScriptRows, request: RowRequest) -> Any:
            monkeypatch.undo()  # Only the first run is torn, and has the short time limit.
            await kv.put_many({"a": "2", "b": "2"})
            return await load(source, request)

        await reply(batcher, script("return 1"))
        monkeypatch.setattr(ScriptRows, "load", after_a_write)
        monkeypatch.setattr(scripts, "SECONDS_MAX", 0.5)
        text = "local a = redis.call('GET', 'a') if a ~= redis.call('GET', 'b') then {} end "

        assert await reply(batcher, script(text.format(reaction) + "return a", "a")) == '"2"'
        assert await kv.get("torn") is None


@pytest.mark.long
@in_loop
async def test_script_waiting_for_rows_neither_times_out_nor_blocks_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    waiting: asyncio.Queue[None] = asyncio.Queue()
    is_ready, user = asyncio.Event(), scripts.Scripts()

    async def load(request: RowRequest) -> Mapping[bytes, ReadRow]:
        waiting.put_nowait(None)
        await is_ready.wait()
        return dict.fromkeys(request.needed, ReadRow(b"x", 1, None))

    async def run(text: str) -> str:
        return format_reply((await user.run([script(text)], {}, 0.0, {}, load)).answers[0])

    try:
        tasks = [asyncio.ensure_future(run("return redis.call('GET', 'k')")) for _ in range(2)]
        for _ in tasks:
            await waiting.get()
        assert await run("return 1") == "1"
        loop = asyncio.get_running_loop()
        clock = loop.time
        monkeypatch.setattr(loop, "time", lambda: clock() + 2 * scripts.SECONDS_MAX)
        is_ready.set()
        assert await asyncio.gather(*tasks) == ['"x"', '"x"']
    finally:
        await user.close()


@pytest.mark.long
@in_loop
async def test_scripts_on_one_key_share_a_commit_but_no_state_or_failure(tmp_path: Path) -> None:
    # The call returns the previous setting, which is 200 in a new interpreter.
    count = "return redis.call('HINCRBY', KEYS[1], 'n', collectgarbage('setpause', 201) - 199)"
    async with opened(tmp_path) as (_, batcher):

        async def together(calls: Sequence[Call]) -> list[str]:
            return await asyncio.gather(*[reply(batcher, call) for call in calls])

        plain = Call("hincrby", [b"h", b"n", b"1"])
        answers = await together([script(count, "h"), plain] * 8)
        assert sorted(map(int, answers)) == [*range(1, 17)]
        assert (batcher.executor.backoff.commits, batcher.executor.backoff.conflicts) == (2, 0)

        too_large = script("redis.call('SET', 'big', string.rep('x', 2^23))", "h")
        first, error, last = await together([script(count, "h"), too_large, script(count, "h")])
        assert (first, last) == ("17", "18") and error.startswith("ERR")


@pytest.mark.long
@in_loop
async def test_a_worker_does_not_reuse_a_value_that_was_never_committed() -> None:
    user, push = scripts.Scripts(), script("return redis.call('RPUSH', 'k', 'x')", "k")

    async def run(row: ReadRow) -> Any:
        return await user.run([push], {b"k": row}, 0.0, {}, no_rows)

    try:
        stored = ReadRow((await run(ReadRow(None, 0, None))).writes[0].value, 1, None)
        assert [format_reply((await run(stored)).answers[0]) for _ in range(3)] == ["2"] * 3
    finally:
        await user.close()


@pytest.mark.long
@in_loop
async def test_a_retry_reads_the_discovered_keys_in_advance(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, requests: list[RowRequest]
) -> None:
    async with opened(tmp_path) as (kv, batcher):
        load = ScriptRows.load

        async def then_write(source: ScriptRows, request: RowRequest) -> Any:
            rows = await load(source, request)
            await kv.put(request.needed[0], "5")
            return rows

        monkeypatch.setattr(ScriptRows, "load", then_write)
        text = "return redis.call('INCR', 'a') + redis.call('INCR', 'b')"

        assert await reply(batcher, script(text)) == "12"
        assert [request.needed for request in requests] == [[b"a"], [b"b"]]
