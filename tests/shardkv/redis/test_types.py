"""Tests for the replies and stored form of hashes, sets, lists, sorted sets and streams."""

import shlex
from pathlib import Path
from random import Random

import pytest

from shardkv.protocol.redis_segments import MARK
from shardkv.redis.commands import bits, keys, strings
from shardkv.redis.commands.table import COMMANDS, SCRIPTS, Call
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.values import describe_value
from tests.support.redis_keys import Keys, format_reply, session

ANSWERS = [*session(Path(__file__).with_name("answers.txt").read_text())]
"""The replies that `record.py` recorded from Redis 7.0.15."""


def test_replies_match_redis() -> None:
    store = Keys()
    answers = []
    for line, _ in ANSWERS:
        try:
            answers.append(format_reply(store.ask(*[word.encode() for word in shlex.split(line)])))
        except ErrorReply as error:  # The command has too few arguments.
            answers.append(error.text)

    assert [*zip([line for line, _ in ANSWERS], answers, strict=True)] == ANSWERS


def test_reply_table_covers_every_collection_command() -> None:
    asked = {line.split()[0].lower() for line, _ in ANSWERS}
    others = {module.__name__ for module in (bits, keys, strings)}

    functions = {name: getattr(each.run, "func", each.run) for name, each in COMMANDS.items()}
    wanted = {name for name, each in functions.items() if each.__module__ not in others}
    assert wanted - SCRIPTS - asked == set()


RANDOM = """
HSET k m m m m|HDEL k m m|HINCRBY k m 3|HINCRBYFLOAT k m 1.5|HMSET k m m|HSETNX k m m
SADD k m m m|SREM k m m|SPOP k|SPOP k 2|SMOVE k k m|SINTERSTORE k k k|SUNIONSTORE k k k
RPUSH k m m m|LPUSH k m m|LPOP k|RPOP k 2|LSET k 1 m|LINSERT k AFTER m m|LREM k -1 m|LTRIM k 1 -2
LMOVE k k LEFT RIGHT|RPOPLPUSH k k|SORT k ALPHA STORE k
ZADD k 1 m 2 m 3 m|ZADD k GT 2 m|ZINCRBY k 1.5 m|ZREM k m m|ZPOPMIN k 2|ZPOPMAX k
ZUNIONSTORE k 2 k k|ZREMRANGEBYRANK k 0 0|ZRANGESTORE k k 0 2
XADD k * m m|XADD k MAXLEN 5 * m m|XTRIM k MAXLEN 3|XGROUP CREATE k g 0 MKSTREAM
XREADGROUP GROUP g m COUNT 2 STREAMS k >|XAUTOCLAIM k g m 0 0 COUNT 2|XGROUP DELCONSUMER k g m
RENAME k k|COPY k k REPLACE|EXPIRE k 100|PERSIST k|DEL k|SET k m
"""


@pytest.mark.parametrize("seed", range(4))
def test_replaying_stored_effects_reproduces_the_value(seed: int) -> None:
    """After each transaction, `Keys` asserts that the stored bytes decode to the same value."""
    rng, store = Random(seed), Keys()
    templates = [each.split() for each in RANDOM.replace("\n", "|").split("|") if each]
    kinds = set()
    for _ in range(1_500):
        store.now += rng.choice((0, 0.001, 5))
        calls = []
        for _ in range(rng.choice((1, 1, 1, 3))):
            name, *words = rng.choice(templates)
            picks = {"k": (b"a", b"b", b"c", b"d"), "m": (b"x", b"y", b"1", b"2", b"\xff" * 200)}
            args = [rng.choice(picks[w]) if w in picks else w.encode() for w in words]
            calls.append(Call(name.lower(), args))
        kinds.update([type(answer) for answer in store.run(*calls)])
    assert len(kinds) > 4, "most commands were refused"


@pytest.mark.long
def test_changes_are_appended_until_the_value_is_compacted() -> None:
    store = Keys()
    store.ask(b"HSET", b"h", *[b"%020d" % at for at in range(1_000)])
    whole = store.written

    for at in range(500):
        store.ask(b"HSET", b"h", b"%020d" % 2, b"%020d" % at)

    assert store.written < 500 * 60 + 3 * whole, "a change of 60 bytes is not the whole value"
    assert len(store.stored[b"h"]) < 2.5 * whole
    for at in range(0, 980, 20):
        store.ask(b"HDEL", b"h", *[b"%020d" % each for each in range(at, at + 20, 2)])
    assert len(store.stored[b"h"]) < 0.2 * whole


def test_value_is_displayed_as_the_commands_that_build_it() -> None:
    store = Keys()
    store.ask(b"HSET", b"user:7", b"name", b"Ada Lovelace", b"visits", b"3")
    store.ask(b"HINCRBY", b"user:7", b"visits", b"1")
    store.ask(b"ZADD", b"z", b"1.5", b'"', b"2", b"\xff\n")

    assert describe_value(store.stored[b"user:7"]) == [
        'HSET name "Ada Lovelace" visits 3',
        "HSET visits 4",
    ]
    assert describe_value(store.stored[b"z"]) == ['ZADD 1.5 "\\"" 2 \\xff\\n']
    assert describe_value(b"HSET a b") is None


@pytest.mark.parametrize(
    "packed", [b"", b"\x92\xa4HSET\xc4\x01a", b"\x91\xa3FOO", b"\x92\xa4SADD\x05"]
)
def test_corrupt_value_is_rejected_and_can_be_overwritten(packed: bytes) -> None:
    store, data = Keys(), MARK + packed
    store.stored[b"k"] = data

    assert (
        format_reply(store.ask(b"HGET", b"k", b"a"))
        == "ERR this value was changed by another program"
    )
    assert store.ask(b"EXPIRE", b"k", b"10") == 1
    with pytest.raises(ErrorReply, match="ERR this value was changed"):
        store.ask(b"RENAME", b"k", b"l")
    assert store.ask(b"DEL", b"k") == 1
    assert format_reply(store.ask(b"SET", b"k", data)).startswith("ERR string value must not start")
    with pytest.raises(ErrorReply, match="ERR string value must not start"):
        store.ask(b"SETRANGE", b"k", b"0", data)
