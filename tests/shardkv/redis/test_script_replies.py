"""Tests that scripts give the replies of a real Redis server. They run in a confined worker."""

import asyncio
import re
import shlex
from pathlib import Path
from typing import Any

import pytest

from shardkv import aio
from shardkv.redis.listener import serving
from tests.support.redis_keys import session
from tests.support.redis_wire import Wire, is_error, real_server, wired

pytestmark = [pytest.mark.long, pytest.mark.retryable]

HELPERS = (
    "local function all(...) local r = {} for i = 1, select('#', ...) do "
    "r[i] = tostring((select(i, ...))) end return r end "
    "local function keys(t) local r = {} for k in pairs(t) do r[#r + 1] = k end "
    "table.sort(r) return r end "
)
PLACE = r"user_script:\d+: | script: [0-9a-f]{40}.*"
LINES = Path(__file__).with_name("scripts.txt").read_text().splitlines()
SCRIPTS = [line for line in LINES if line and not line.startswith("--")]
RECORDED = session(Path(__file__).with_name("answers.txt").read_text())
# Redis 7.0 rejects blocking commands in scripts.
COMMANDS = [command for command, _ in RECORDED if not re.search(r"^B[LRZ]|BLOCK", command)]


async def run(wire: Wire, line: str) -> Any:
    """Run a script of the table. An error loses its place, which Lua omits after a tail call."""
    script = line.replace("\\n", "\n") if line.startswith("#!") else HELPERS + line.lstrip("~")
    await wire.ask("DEL", *"aghklsz")  # These are all the keys that the scripts write.
    reply = await wire.ask("EVAL", script, "0")
    if not is_error(reply):
        return reply
    return "an error" if line[0] == "~" else re.sub(PLACE, "", reply.value)


async def replies_of(port: int, protocol: str) -> dict[str, Any]:
    async with wired(port) as wire, wired(port) as subscriber:
        await subscriber.ask_all([("SUBSCRIBE", "news"), ("PSUBSCRIBE", "n*")])
        await wire.ask("HELLO", protocol)
        found = {script: await run(wire, script) for script in SCRIPTS}
        await wire.ask("FLUSHALL")
        call = f"redis.setresp({protocol}) return redis.pcall(unpack(ARGV))"
        for at, command in enumerate(COMMANDS):
            found[f"{at}: {command}"] = await wire.ask("EVAL", call, "0", *shlex.split(command))
        transaction = [("MULTI",), ("PUBSUB", "NUMSUB", "news"), ("EXEC",)]
        return found | {"PUBSUB in MULTI": await wire.ask_all(transaction)}


@pytest.mark.parametrize("protocol", ["2", "3"])
def test_scripts_give_the_replies_of_redis(protocol: str, tmp_path: Path) -> None:
    async def of_the_gateway() -> dict[str, Any]:
        async with aio.open(":memory:", shards=1) as kv, serving(kv, "127.0.0.1", 0) as at:
            return await replies_of(at.port, protocol)

    with real_server(tmp_path) as port:
        expected = asyncio.run(replies_of(port, protocol))
    found = asyncio.run(of_the_gateway())

    differences = [
        f"{script}\n  Redis:   {expected[script]!r:.400}\n  gateway: {reply!r:.400}"
        for script, reply in found.items()
        if reply != expected[script]
    ]
    assert not differences, "\n".join([f"{len(differences)} of {len(found)} differ", *differences])
