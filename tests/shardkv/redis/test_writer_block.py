"""Tests that a slow command on a frequently written key eventually commits."""

import asyncio
from typing import Any

import pytest

from shardkv.redis import committer
from shardkv.redis.writer_block import BLOCK_SECONDS_MAX, WriterBlock
from tests.support.redis_cluster import World, gateway_test, run_with_gateways

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "command", ["RENAME k new", "COPY k new", "ZUNIONSTORE new 1 k", "ZRANGESTORE new k 0 -1"]
)
def test_a_slow_command_commits_while_another_gateway_writes(command: str, monkeypatch) -> None:
    stage = committer.stage_segments

    async def scenario(world: World) -> None:
        async def stage_slowly(kv: Any, *args: Any) -> Any:
            await asyncio.sleep(0.4 if kv is world.account(0).kv else 0)
            return await stage(kv, *args)

        slow, writer = world.client(0), world.client(1)
        await writer.ask("ZADD k 0 n")
        monkeypatch.setattr(committer, "stage_segments", stage_slowly)
        slow.send(command)
        count = 0
        while not slow.heard:
            assert (await writer.ask("ZINCRBY k 1 n")).isdigit()
            count += 1
            await asyncio.sleep(0.05)

        assert await slow.next() in ("OK", 1)
        left, copied = [int(await writer.ask(f"ZSCORE {key} n") or 0) for key in ("k", "new")]
        assert copied > 10 and left + copied * command.startswith("RENAME") == count

    run_with_gateways(scenario)


@gateway_test
async def test_writers_continue_if_the_block_is_never_released(world: World) -> None:
    time = asyncio.get_running_loop().time
    await world.kv.put("k", "old")
    block = WriterBlock(world.account().kv)
    await block.block(b"k", 60)
    blocked_at = time()

    await world.kv.put("k", "new")

    assert BLOCK_SECONDS_MAX - 0.1 < time() - blocked_at < BLOCK_SECONDS_MAX + 0.5
    await block.release()


@gateway_test
async def test_blocking_the_writers_of_a_missing_key_has_no_effect(world: World) -> None:
    block = WriterBlock(world.account().kv)
    await block.block(b"k", 60)

    assert await world.kv.put("k", "v", timeout=0.5)
    await block.release()
