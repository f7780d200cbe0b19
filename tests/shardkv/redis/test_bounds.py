"""Tests that no command arguments cause unbounded time, memory use or an internal error."""

import asyncio
import shlex
import time
import tracemalloc
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Final

import pytest

from shardkv import aio
from shardkv.redis.commands.table import COMMANDS
from shardkv.redis.data import replies
from shardkv.redis.data.replies import ErrorReply, encode
from shardkv.redis.listener import serving
from shardkv.redis.server_commands import ARITIES
from tests.support.redis_keys import Keys, parse_call, session
from tests.support.redis_wire import is_error, wired
from tests.support.seeds import some

ODD: Final = (
    b"9223372036854775807", b"-9223372036854775808", b"4294967295", b"-1000000000", b"-1", b"0",
    b"", b"x", b"inf", b"-inf", b"nan", b"1e308", b"1e-320", b"0e999999999999999999", b"9" * 5000,
    b"18446744073709551615-18446744073709551615", b"\xff*[",
)  # fmt: skip
SECONDS_MAX: Final = 5.0
"""CPU time limit of one command. Without its own limit, each of them would take minutes."""
BYTES_MAX: Final = 50_000_000
STRINGS: Final = """SET s 5; SET s 5 EX 100 GET; SETEX s 100 v; PSETEX s 100 v; GETEX s PX 100;
SETRANGE s 1 x; GETRANGE s 0 1; INCRBY s 1; DECRBY s 1; INCRBYFLOAT s 1; LCS s s MINMATCHLEN 1 IDX;
SETBIT s 1 1; GETBIT s 1; BITCOUNT s 0 1 BIT; BITPOS s 1 0 1 BIT; BITOP XOR t s s; EXPIRE s 100;
BITFIELD s SET u8 #1 1 INCRBY i64 0 1; PEXPIREAT s 9999999999999 GT; COPY s t DB 0; MOVE s 16;
BLPOP l 1; BLMOVE l m LEFT LEFT 1; BZMPOP 1 1 z MIN COUNT 1; XREAD BLOCK 1 STREAMS x 0"""
LARGE: Final = 10_000
"""The number of members in a large value, and of times that a command repeats an argument."""
MANY: Final = """MGET [text]; HMGET hash [long]; BITOP XOR t [text]; SINTER [set]; SUNION [set];
SDIFF other [set]; SINTERCARD # [set]; ZUNION # [zset]; ZINTERSTORE t # [set]; ZDIFF # [zset];
ZINTERCARD # [zset]; SORT set [GET #]; SORT set BY text* [GET #] STORE t; ZADD t [NX] 1 a;
XREAD STREAMS [stream] [0]; XADD t [NOMKSTREAM] * a b; LCS text text; SRANDMEMBER set -99999999"""


def examples() -> Iterator[tuple[dict[bytes, bytes], list[bytes]]]:
    """Yield the stored keys and a valid command, once for each command and argument count."""
    recorded = Path(__file__).with_name("answers.txt").read_text()
    store, seen = Keys(), set()
    for line in [*[asked for asked, _ in session(recorded)], *STRINGS.split(";")]:
        words = [word.encode() for word in shlex.split(line)]
        before = dict(store.stored)
        is_done = not isinstance(_ran(store, words), ErrorReply)
        if is_done and (shape := (words[0], len(words))) not in seen:
            seen.add(shape)
            yield before, words
    for name, command in COMMANDS.items():
        yield dict(store.stored), [name.encode(), b"s", *[b"1"] * (abs(command.arity) - 2)]


def _ran(store: Keys, words: Sequence[bytes]) -> object:
    try:
        asked = parse_call(words, 0)
        assert asked is not None, words
        answer = store.run(asked)[0]
        encode(answer)
    except ErrorReply as error:
        return error
    return answer


def check(stored: dict[bytes, bytes], words: Sequence[bytes]) -> None:
    store = Keys()
    store.stored = dict(stored)
    began = time.thread_time()
    tracemalloc.reset_peak()
    answer = _ran(store, words)
    shown = [word[:30] for word in words[:12]]
    assert not (isinstance(answer, ErrorReply) and "internal error" in answer.text), shown
    assert time.thread_time() - began < SECONDS_MAX, shown
    assert tracemalloc.get_traced_memory()[1] < BYTES_MAX, shown


@pytest.fixture
def traced() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.mark.parametrize("commands", some(["strings", "all"]))
def test_extreme_missing_or_non_numeric_arguments_are_handled(traced: None, commands: str) -> None:
    strings = [[word.encode() for word in shlex.split(line)] for line in STRINGS.split(";")]
    for stored, words in examples():
        if commands == "strings" and words not in strings:
            continue
        for at in range(1, len(words)):
            check(stored, words[:at])
            for odd in ODD if at > 1 else ODD[:1]:
                check(stored, [*words[:at], odd, *words[at + 1 :]])


@pytest.mark.long
def test_repeating_a_large_key_in_a_command_stays_within_bounds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replies, "REPLY_BYTES_MAX", BYTES_MAX // 5)
    store, members = Keys(), [b"%d" % number for number in range(LARGE)]
    store.ask(b"SET", b"text", bytes(1_000_000))
    store.ask(b"HSET", b"hash", b"long", bytes(500_000))
    store.ask(b"SADD", b"set", *members)
    store.ask(b"SADD", b"other", *[b"o" + member for member in members])
    store.ask(b"ZUNIONSTORE", b"zset", b"1", b"set")
    store.run(*[parse_call([b"XADD", b"stream", b"*", b"a", b"b"], 0)] * 2000)  # type: ignore[list-item]

    for line in MANY.split(";"):
        parts = line.replace("]", "[").split("[")
        text = " ".join([f"{part} " * (LARGE if at % 2 else 1) for at, part in enumerate(parts)])
        check(store.stored, text.replace(" # ", f" {LARGE} ", line.count(" # [")).encode().split())


@pytest.mark.long
def test_no_command_returns_an_internal_error(tmp_path: Path) -> None:
    """A real gateway also covers the connection and keyspace commands, and the fast path."""
    ending = {"quit", "multi", "reset", "subscribe", "psubscribe", "unsubscribe", "punsubscribe"}
    waiting = {name for name in ARITIES if name[:2] in ("bl", "br", "bz")}
    words = b"GET SET LIST KILL INFO GETKEYS ID USAGE NUMSUB CHANNELS UNBLOCK 3".split()
    few = ODD[:2] + ODD[4:8]

    async def use() -> None:
        async with (
            aio.open(tmp_path / "store", shards=1) as kv,
            serving(kv, "127.0.0.1", 0) as gateway,
            wired(gateway.port) as wire,
        ):
            for name in sorted(ARITIES.keys() - ending - waiting):
                firsts = [b"k"] if name in COMMANDS else [*words, *few]
                count = max(abs(ARITIES[name]), 3 if ARITIES[name] < 0 else 1)
                asked = [
                    [name, first, *[odd] * count][:count] for first, odd in product(firsts, few)
                ]
                asked = asked[:3] if name.startswith("flush") or count == 1 else asked
                asked += [[name], [name, b""], [name, b"k" * 5000]]
                for one, answer in zip(asked, await wire.ask_all(asked), strict=True):
                    assert not is_error(answer, "ERR internal"), one

    asyncio.run(use())
