"""Tests for decoding and validating transaction commands."""

from contextlib import suppress
from random import Random
from typing import Any

import msgpack
import pytest

from raft.errors import StopReplica
from raft.types import GroupId
from shardkv.errors import (
    BadCommand,
    InvalidArgument,
    KeyEmpty,
    TransactionCount,
    TransactionTooLong,
)
from shardkv.protocol.command_codec import decode, encode
from shardkv.protocol.kv import KV_TXN, BadFrame, decode_frame, encode_frame

CHECK = [1, b"k", None]
WRITE = [1, b"k", b"v", None, None]
PART = [9, [CHECK], [WRITE]]
WITHIN: list[Any] = [2, 31, 9, 1, 4, 2, [PART, [3, [], [WRITE]]], [], None]
PREPARE: list[Any] = [3, 30, 3, 1, 4, 2, [9, 7, 5, 1], [CHECK], [WRITE]]
COMMIT: list[Any] = [3, 31, 9, 1, 4, 2, [PART], [3, 12], None]
NAMED: list[Any] = [3, 31, 9, 1, 4, 2, [PART], [], [b"t" * 16]]
PIECE: list[Any] = [6, *PREPARE[1:]]
LARGE: list[Any] = [6, 31, 9, 7, 5, 1, [], [3, 9], None]
FINISH: list[Any] = [3, 32, 3, [9, 7, 5], True]
SETTLE: list[Any] = [3, 33, 9, 7, 5, 1]
FORGET: list[Any] = [3, 34, 9, [[9, 7, 5], [9, 7, 6]]]
ALL = (WITHIN, PREPARE, COMMIT, NAMED, FINISH, SETTLE, FORGET)


def changed(fields: list[Any], at: int, value: Any) -> list[Any]:
    return [*fields[:at], value, *fields[at + 1 :]]


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        pytest.param(changed(PREPARE, 0, 5), StopReplica, id="a newer format"),
        pytest.param(changed(PREPARE, 0, 4), BadCommand, id="in a newer format than needed"),
        pytest.param(changed(PREPARE, 0, 2), StopReplica, id="a kind that format 2 has not"),
        pytest.param(changed(PREPARE, 1, 99), StopReplica, id="a kind of later"),
        pytest.param(changed(PREPARE, 1, "30"), BadCommand, id="a kind that is text"),
        pytest.param(changed(PREPARE, 5, 5), BadCommand, id="a floor above its seq"),
        pytest.param(changed(PREPARE, 6, [3, 7, 5, 1]), BadCommand, id="a home that prepares"),
        pytest.param(changed(PREPARE, 6, [9, 7, 5, 6]), BadCommand, id="a home's floor above"),
        pytest.param(changed(PREPARE, 6, [9, 7, 5]), BadCommand, id="an id without its floor"),
        pytest.param(changed(PREPARE, 6, [9, 0, 5, 1]), BadCommand, id="a transaction of nobody"),
        pytest.param(changed(changed(PREPARE, 7, []), 8, []), BadCommand, id="an empty part"),
        pytest.param(changed(PREPARE, 7, [CHECK] * 512), TransactionCount, id="513 operations"),
        pytest.param(changed(PREPARE, 8, [[1, b"", b"", None, None]]), KeyEmpty, id="no key"),
        pytest.param(
            changed(PREPARE, 8, [[1, b"k", b"v" * 2**19, None, None]] * 2),
            TransactionTooLong,
            id="too many bytes",
        ),
        pytest.param(changed(PREPARE, 8, [[3, b"k", b"v", None, None]]), BadCommand, id="delete v"),
        pytest.param(changed(PREPARE, 8, [[1, b"k", b"", None, 0]]), BadCommand, id="an end kept"),
        pytest.param(changed(PREPARE, 8, [[6, b"k", b"", None, None]]), StopReplica, id="a new op"),
        pytest.param(changed(WITHIN, 7, [1]), BadCommand, id="others in format 2"),
        pytest.param(changed(WITHIN, 8, [b"t" * 16]), BadCommand, id="a name in format 2"),
        pytest.param(changed(WITHIN, 0, 3), BadCommand, id="in a newer format than it needs"),
        pytest.param(changed(WITHIN, 6, [[3, [], [WRITE]], PART]), BadCommand, id="home not first"),
        pytest.param(changed(COMMIT, 6, []), TransactionCount, id="nothing in the home"),
        pytest.param(changed(PIECE, 7, [CHECK] * 512), TransactionCount, id="a piece of 513"),
        pytest.param(changed(LARGE, 6, [PART]), BadCommand, id="a large commit with a part"),
        pytest.param(changed(LARGE, 7, [3]), BadCommand, id="a large commit without its home"),
        pytest.param(changed(LARGE, 7, [9, 3]), BadCommand, id="participants that descend"),
        pytest.param(changed(LARGE, 8, [b"t" * 16]), BadCommand, id="a large commit with a name"),
        pytest.param(changed(COMMIT, 7, [12, 3]), BadCommand, id="others that descend"),
        pytest.param(changed(COMMIT, 7, [3, 3]), BadCommand, id="another shard twice"),
        pytest.param(changed(COMMIT, 7, [9]), BadCommand, id="the home among the others"),
        pytest.param(changed(COMMIT, 7, 3), BadCommand, id="others that are a number"),
        pytest.param(changed(COMMIT, 8, [b"t" * 16]), BadCommand, id="a name over several shards"),
        pytest.param(changed(NAMED, 8, [b"short"]), BadCommand, id="a short name"),
        pytest.param(changed(FINISH, 4, 1), BadCommand, id="done that is a number"),
        pytest.param(changed(SETTLE, 4, 0), BadCommand, id="a number that nobody gives"),
        pytest.param(SETTLE[:-1], BadCommand, id="a field too few"),
        pytest.param(changed(FORGET, 3, [[8, 7, 5]]), BadCommand, id="of another home"),
        pytest.param(changed(FORGET, 3, [[9, 7, 5]] * 1025), BadCommand, id="1,025 to forget"),
    ],
)
def test_malformed_transaction_command_is_rejected(fields: object, error: type[Exception]) -> None:
    with pytest.raises(error):
        decode(msgpack.packb(fields))


def test_corrupt_command_raises_only_expected_errors() -> None:
    rng = Random(4711)
    for fields in ALL:
        good = msgpack.packb(fields)
        decode(good)
        for _ in range(2000):
            damaged = bytearray(good)
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
            with suppress(InvalidArgument, StopReplica):
                decode(bytes(damaged))


def test_newer_commands_require_a_newer_rpc_method() -> None:
    for fields in ALL:
        frame = encode_frame(GroupId(1), 1, [msgpack.packb(fields)])

        assert len(decode_frame(frame, KV_TXN).operations) == 1
        with pytest.raises(BadFrame, match="not a client command"):
            decode_frame(frame)


@pytest.mark.parametrize("fields", [PIECE, LARGE])
def test_format_6_round_trips_and_needs_its_own_method(fields: list[Any]) -> None:
    data = msgpack.packb(fields)
    frame = encode_frame(GroupId(1), 0, [data])

    assert encode(decode(data)) == data
    assert len(decode_frame(frame, KV_TXN).operations) == 1
