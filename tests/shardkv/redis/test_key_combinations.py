"""Tests that commands leave the same values and TTLs as in Redis, whichever keys they are given.

Every write command, and every command with several keys, runs on each combination of a few keys.
This includes a repeated key, and a destination that is also a source. `key_combinations.json` has
Redis's reply to each case, followed by the TTL and value of each key. To record it again with Redis
7.0, run `python -m tests.shardkv.redis.test_key_combinations`.
"""

import json
import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from shardkv.redis.commands.table import COMMANDS, SCRIPTS, Call
from tests.support.redis_cluster import World, run_with_gateways
from tests.support.redis_keys import Keys, format_reply
from tests.support.redis_recordings import as_text, expand, save_recording
from tests.support.redis_wire import wired

RECORDED = Path(__file__).with_name("key_combinations.json")
TTLS = {"a": 1000, "b": 2000}
"""In seconds. The key `p` has no TTL, `w` has the wrong type, and `n` does not exist."""
CHOICES = {1: "abnw", 2: "abpnw", 3: "abn"}
"""The keys that replace each `?` of a command, by the number of keys that it takes."""


class DataType(NamedTuple):
    create: str
    contents: tuple[str, str, str]
    """For the keys `a`, `b` and `p`. `b` has a single element, so removing it deletes the key."""
    read: str
    commands: str


TYPES = {
    "string": DataType("SET ? {}", ("12", "7", "345"), "GET ?", """
        {APPEND|INCRBY|DECRBY|INCRBYFLOAT|GETSET|SETNX} ? 5
        {INCR|DECR|GETDEL|GETEX|PERSIST|DEL} ?
        SET ? 7 {|NX|XX|GET|KEEPTTL|EX 5000|PX 5000000}
        {SETEX ? 5000|PSETEX ? 5000000|SETRANGE ? 1|SETBIT ? 1|BITFIELD ? SET u4 4} 1
        {EXPIRE ? 5000|PEXPIRE ? 5000000|EXPIREAT ? 1|PEXPIREAT ? 1|GETEX ? PERSIST}
        {MGET|EXISTS|TOUCH|DEL|UNLINK|LCS|RENAME|RENAMENX} ? ?
        {MSET|MSETNX} ? 1 ? 2
        COPY ? ? {|REPLACE|DB 1}
        MOVE ? 1
        BITOP XOR ? ? ?
    """),
    "hash": DataType("HSET ? {}", ("f 1 g 2", "f 3", "h 4"), "HMGET ? f g h", """
        {HSET|HMSET|HSETNX|HINCRBY|HINCRBYFLOAT} ? g 5
        {HDEL ? f f|MOVE ? 1|RENAME ? ?}
    """),
    "list": DataType("RPUSH ? {}", ("3 1 2", "1", "4 5"), "LRANGE ? 0 -1", """
        {LPUSH|RPUSH|LPUSHX|RPUSHX|LPOP|RPOP} ? 2
        {LINSERT ? AFTER|LREM ?|LSET ?|LTRIM ?} 1 1
        {RPOPLPUSH ? ?|BRPOPLPUSH ? ? 1|LMOVE ? ? LEFT RIGHT|BLMOVE ? ? LEFT LEFT 1}
        {BLPOP|BRPOP} ? ? 1
        {LMPOP|BLMPOP 1} 2 ? ? RIGHT COUNT 2
        SORT ? STORE ?
    """),
    "set": DataType("SADD ? {}", ("1 2", "1", "2 3"), "SORT ?", """
        {SADD|SREM} ? 1 4 4
        {SPOP ? 9|SPOP ? 0|SMOVE ? ? 1}
        {SDIFF|SINTER|SUNION|SINTERCARD 2} ? ?
        {SDIFF|SINTER|SUNION}STORE ? ? ?
    """),
    "zset": DataType("ZADD ? {}", ("1 x 2 y", "4 x", "8 y 9 z"), "ZRANGE ? 0 -1 WITHSCORES", """
        {ZADD|ZINCRBY} ? 5 x
        {ZPOPMIN ?|ZPOPMAX ?|ZREM ? x x}
        ZREMRANGEBY{LEX ? - [x|RANK ? 0 0|SCORE ? 2 4}
        {BZPOPMIN|BZPOPMAX} ? ? 1
        {ZMPOP|BZMPOP 1} 2 ? ? MAX
        {ZDIFF 2 ? ?|ZINTER 2 ? ? WEIGHTS 2 3|ZUNION 2 ? ? WEIGHTS 2 3} WITHSCORES
        {ZDIFF|ZINTER|ZUNION}STORE ? 2 ? ?
        {ZINTERCARD 2 ? ?|ZRANGESTORE ? ? 1 1}
    """),
    "geo": DataType("GEOADD ? {}", ("1 1 x 5 5 y", "9 9 x", "1 1 z 2 2 x"), "ZRANGE ? 0 -1", """
        GEOADD ? 3 3 z
        {GEORADIUS ? 1 1|GEORADIUSBYMEMBER ? x} 9 KM STORE ?
        GEOSEARCHSTORE ? ? FROMLONLAT 1 1 BYRADIUS 9 KM
    """),
    "hyperloglog": DataType("PFADD ? {}", ("x y", "x", "z"), "PFCOUNT ?", """
        {PFADD ? y|PFCOUNT a ?|PFMERGE a ?|PFMERGE n a a}
    """),
    "stream": DataType(
        "XADD ? 1 f v; XGROUP CREATE ? g 0; XREADGROUP GROUP g ada STREAMS ? >; {}",
        ("XADD ? 2 f v", "XLEN ?", "XADD ? 3 f v"), "XLEN ?", """
        {XADD ? 5 f v|XDEL ? 1 1|XTRIM ? MAXLEN 0|XSETID ? 9|XACK ? g 1 1}
        {XCLAIM|XAUTOCLAIM} ? g bo 0 1 JUSTID
        XGROUP {CREATE ? h 0|SETID ? g 0|DESTROY ? g|CREATECONSUMER ? g bo|DELCONSUMER ? g ada}
        {XREAD STREAMS ? ? 0 1|XREADGROUP GROUP g bo STREAMS ? ? > >}
    """),
}  # fmt: skip


def call(command: str, db: int = 0) -> Call:
    name, *args = command.split()
    return Call(name.lower(), [arg.encode() for arg in args], db)


def transaction(calls: list[Call]) -> list[list[str]]:
    """Return the requests that run the calls in their databases, followed by `SELECT 0`."""
    requests = [["MULTI"]]
    for each in calls:
        requests += [["SELECT", str(each.db)], [each.name, *map(bytes.decode, each.args)]]
    return [*requests, ["SELECT", "0"], ["EXEC"]]


class Case(NamedTuple):
    kind: str
    command: str

    @property
    def keys(self) -> list[str]:
        return re.findall(r"\b[abpnw]\b", self.command)

    def setup(self) -> list[Call]:
        calls, data_type = [], TYPES[self.kind]
        for key, contents in zip("abp", data_type.contents, strict=True):
            if key in self.keys:
                calls += map(call, data_type.create.format(contents).replace("?", key).split(";"))
                calls += [call(f"EXPIRE {key} {TTLS[key]}")] if key in TTLS else []
        if "w" in self.keys:
            calls.append(call("SADD w 1" if self.kind in ("string", "hyperloglog") else "SET w 1"))
        return calls

    def reads(self) -> list[Call]:
        databases = (0, 1) if self.command.startswith("MOVE") or " DB " in self.command else (0,)
        reads = product(databases, sorted({*self.keys}), ("TTL ?", TYPES[self.kind].read))
        return [call(read.replace("?", key), db) for db, key, read in reads]

    def calls(self) -> list[Call]:
        return [*self.setup(), call(self.command), *self.reads()]

    def summary(self, replies: list[str]) -> str:
        """Join the replies to the command and the reads, ignoring elapsed time and set order."""
        reply, *state = [text.replace('"', "") for text in replies[-len(self.reads()) - 1 :]]
        if self.kind == "set" and reply.startswith("["):
            reply = f"[{', '.join(sorted(reply[1:-1].split(', ')))}]"
        for ttl, value in zip(map(int, state[::2]), state[1::2], strict=True):
            reply += f"; {ttl if ttl < 0 else round(ttl, -2)} {value}"
        return re.sub("WRONGTYPE[^;]*", "WRONGTYPE", reply)


def cases(kind: str) -> Iterator[Case]:
    for command in expand(TYPES[kind].commands):
        count = command.count("?")
        for keys in product(CHOICES.get(count, ""), repeat=count):
            yield Case(kind, command.replace("?", "{}").format(*keys))


@pytest.mark.long_except("string", "geo", "hyperloglog", "stream")
@pytest.mark.parametrize("kind", TYPES)
def test_replies_values_and_ttls_are_the_same_as_in_redis(kind: str) -> None:
    found = {
        case.command: case.summary([*map(format_reply, Keys().run(*case.calls()))])
        for case in cases(kind)
    }
    assert found == json.loads(RECORDED.read_text())[kind]


def check_on_cluster(chosen: list[Case]) -> None:
    """Send each command by itself, so that it can take a fast path and the store holds the TTLs."""
    recorded = json.loads(RECORDED.read_text())

    def text(reply: Any) -> str:
        if isinstance(reply, list):
            return f"[{', '.join(map(text, reply))}]"
        return "(nil)" if reply is None else str(reply)

    async def scenario(world: World) -> None:
        client = world.client()
        for case in chosen:
            deletes = [read._replace(name="del") for read in case.reads()[::2]]
            await client.ask(*transaction(deletes + case.setup()))
            reply = await client.ask(case.command)
            state = (await client.ask(*transaction(case.reads())))[1::2]

            found = case.summary([*map(text, [reply, *state])])
            assert found == recorded[case.kind][case.command], case

    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
def test_writes_to_a_stored_string_leave_the_same_ttl_as_in_redis() -> None:
    check_on_cluster([case for case in cases("string") if case.keys == ["a"]])


@pytest.mark.long
@pytest.mark.parametrize("kind", TYPES)
def test_writes_to_stored_keys_leave_the_same_ttls_as_in_redis(kind: str) -> None:
    check_on_cluster([case for case in cases(kind) if {*case.keys} <= TTLS.keys()])


def test_every_command_that_writes_or_takes_several_keys_has_a_case() -> None:
    used = {call(line).name for each in TYPES.values() for line in expand(each.commands)}
    required = {
        name
        for name, command in COMMANDS.items()
        if command.flags == "write" or command.first != command.last or not command.first
    }
    assert required - used == {*SCRIPTS, "publish"}


async def record(port: int) -> dict[str, dict[str, str]]:
    recorded: dict[str, dict[str, str]] = {kind: {} for kind in TYPES}
    async with wired(port) as redis:
        for kind, summaries in recorded.items():
            for case in cases(kind):
                *_, replies = await redis.ask_all([["FLUSHALL"], *transaction(case.calls())])
                summaries[case.command] = case.summary([*map(as_text, replies[1::2])])
    return recorded


if __name__ == "__main__":
    save_recording(RECORDED, record)
