"""Sends the same commands to a gateway and to a real Redis server, and compares the replies."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import redis

from tests.support.processes import wait_for
from tests.support.redis_gateways import is_served

Command = Sequence[Any]
READ_ALL = {
    "hash": ("HGETALL",),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    "list": ("LRANGE", 0, -1),
    "stream": ("XRANGE", "-", "+"),
}
SCRIPT = """
local replies, at = {}, 1
while at <= #ARGV do
    local last = at + tonumber(ARGV[at])
    replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, last))
    at = last + 1
end
return replies
"""


@contextmanager
def connected(url: str) -> Iterator[redis.Redis]:
    """Yield a client of a server that is ready. It returns replies without converting them."""
    with redis.Redis.from_url(url, socket_timeout=120, protocol=2) as client:
        wait_for(lambda: is_served(client), "the cluster")
        client.response_callbacks.clear()
        yield client


def send(client: redis.Redis, commands: Sequence[Command], way: str = "pipeline") -> list[Any]:
    """Send commands in a `pipeline`, a `multi` or a `script`, and return comparable replies."""
    if way == "script":
        words = [word for command in commands for word in (len(command), *command)]
        replies = client.execute_command("EVAL", SCRIPT, 0, *words)
    else:
        with client.pipeline(transaction=way == "multi") as pipe:
            for command in commands:
                pipe.execute_command(*command)
            replies = pipe.execute(raise_on_error=False)
    return [_comparable(*pair) for pair in zip(commands, replies, strict=True)]


def _comparable(command: Command, reply: Any) -> Any:
    if isinstance(reply, Exception):
        return str(reply)
    if command[0] == "HGETALL":
        return sorted(zip(reply[::2], reply[1::2], strict=True))
    if command[0] in ("SMEMBERS", "SINTER", "SDIFF"):
        return sorted(reply)
    if command[0] == "XPENDING" and len(command) > 3:  # Leave out the idle times.
        return [(id, consumer, times) for id, consumer, _, times in reply]
    return reply


def compare(
    ours: redis.Redis, real: redis.Redis, commands: Sequence[Command], way: str = "pipeline"
) -> None:
    """Send the commands to both servers, and fail at the first reply that differs."""
    replies = zip(commands, send(ours, commands, way), send(real, commands, way), strict=True)
    for command, found, expected in replies:
        if found != expected:  # An `assert` would spend minutes on the difference of long replies.
            raise AssertionError(f"{way} {command!r:.300}: {found!r:.300} != {expected!r:.300}")


def read_all(kind: str, key: str) -> list[Command]:
    """Return the commands that read a whole key. A stream must have the group `g`."""
    name, *options = READ_ALL[kind]
    pending = [("XPENDING", key, "g"), ("XPENDING", key, "g", "-", "+", 10**6)]
    return [("TYPE", key), (name, key, *options), *pending * (kind == "stream")]
