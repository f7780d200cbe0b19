"""Tests for the delivery counts and idle times of pending entries and consumers."""

import asyncio
import time
from pathlib import Path
from random import Random
from typing import Any

import pytest

from shardkv import aio
from shardkv.redis.listener import serving
from tests.support.redis_cluster import World, gateway_test
from tests.support.redis_wire import Wire, real_server, wired

pytestmark = pytest.mark.long

COMMANDS = """XADD s NEXT f v|XADD s NEXT f v|XDEL s ID|XACK s g ID|XGROUP SETID s g ID
XREADGROUP GROUP g NAME COUNT 2 STREAMS s >|XREADGROUP GROUP g NAME STREAMS s >
XREADGROUP GROUP g NAME NOACK COUNT 1 STREAMS s >|XREADGROUP GROUP g NAME BLOCK 1 STREAMS s >
XREADGROUP GROUP g NAME STREAMS s 0|XREADGROUP GROUP g NAME NOACK COUNT 1 STREAMS s ID
XREADGROUP GROUP g NAME STREAMS s s 0 >|XREADGROUP GROUP g NAME STREAMS s s > >
XCLAIM s g NAME 0 ID ID|XCLAIM s g NAME 0 ID JUSTID|XCLAIM s g NAME 9999999 ID
XCLAIM s g NAME 0 ID FORCE|XCLAIM s g NAME 9999999 ID FORCE JUSTID|XCLAIM s g NAME 0 ID TIME 5
XCLAIM s g NAME 0 ID RETRYCOUNT 7|XCLAIM s g NAME 0 ID IDLE 99999 JUSTID
XAUTOCLAIM s g NAME 0 ID COUNT 2|XAUTOCLAIM s g NAME 0 0 COUNT 1 JUSTID
XAUTOCLAIM s g NAME 9999999 0|XGROUP CREATECONSUMER s g NAME|XGROUP DELCONSUMER s g NAME"""


@gateway_test
async def test_rereading_a_pending_entry_counts_as_a_delivery(world: World) -> None:
    client = world.client()
    await client.ask("XGROUP CREATE s g 0 MKSTREAM", "XADD s 1-0 f v", "XADD s 2-0 f v")
    await client.ask("XREADGROUP GROUP g alice STREAMS s >", "XDEL s 2-0")
    await asyncio.sleep(60)

    await client.ask(*["XREADGROUP GROUP g alice STREAMS s 0"] * 2)

    pending = await world.client(1).ask("XPENDING s g - + 9")
    assert [(id, idle < 1000, count) for id, _, idle, count in pending] == [
        ("1-0", True, 3),
        ("2-0", False, 1),
    ]


async def effect_of(wire: Wire, command: list[str]) -> Any:
    """Run a command, and return its reply, the delivery counts, and which times it has reset."""
    await asyncio.sleep(0.003)  # Both servers store times in milliseconds.
    began = int(time.time() * 1000) - 1
    reply = await wire.ask(*command)
    (group,) = (await wire.ask("XINFO", "STREAM", "s", "FULL", "COUNT", "0"))[-1]
    pending = [(id, owner, at >= began, count) for id, owner, at, count in group[-3]]
    return reply, pending, [(consumer[1], consumer[3] >= began) for consumer in group[-1]]


@pytest.mark.parametrize("seed", range(3))
def test_delivery_counts_and_idle_times_match_redis(tmp_path: Path, seed: int) -> None:
    rng, templates = Random(seed), COMMANDS.replace("\n", "|").split("|")

    async def compare(port: int) -> None:
        async with (
            aio.open(tmp_path / "store", shards=1) as kv,
            serving(kv, "127.0.0.1", 0) as gateway,
            wired(gateway.port) as ours,
            wired(port) as real,
        ):
            for wire in (ours, real):
                await wire.ask("XGROUP", "CREATE", "s", "g", "0", "MKSTREAM")
            last = 1
            for step in range(400):
                words = rng.choice(templates).split()
                last += "NEXT" in words
                fills = {"NEXT": [last], "ID": range(max(last - 5, 1), last + 1), "NAME": "abc"}
                command = [str(rng.choice(fills.get(word, [word]))) for word in words]
                expected = await effect_of(real, command)
                assert await effect_of(ours, command) == expected, (seed, step, command)

    with real_server(tmp_path) as port:
        asyncio.run(compare(port))
