"""Tests for decoding and validating the commands of formats 8 and 9."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgpack
import pytest

from raft.errors import StopReplica
from shardkv.common.limits import (
    IDEMPOTENT_BYTES_MAX,
    KEY_BYTES_MAX,
    RANGE_KEYS_MAX,
    RESERVED_RANGES_MAX,
)
from shardkv.errors import BadCommand, InvalidArgument, TransactionCount, TransactionTooLong
from shardkv.group.statemachine.rows import RowDamaged
from shardkv.group.statemachine.transaction_table import decode_part
from shardkv.protocol.command_codec import decode, encode
from shardkv.protocol.indexes import CATALOG, GUARD
from shardkv.protocol.kv import KV_TXN, decode_frame, encode_frame
from tests.formats.samples import FORMAT_8, FORMAT_9, WITH_RANGES

STATE = [b"a", b"z", 2, b"d" * 16]
RANGE = [4, b"seat/", STATE]
EMPTY = [4, b"", [b"", None, 0, b""]]
WRITE = [1, b"k", b"v", None, None]
PARTS = [[9, [EMPTY], [WRITE]], [3, [EMPTY], []]]
COMMIT: list[Any] = [8, 31, 9, 1, 4, 2, PARTS, [12], None, 77, [b"index"]]
PREPARE: list[Any] = [8, 30, 3, 1, 4, 2, [9, 7, 5, 1], [RANGE], [WRITE], False, 77, []]
REMOVAL = [6, b"k", b"", None, None]
REMOVING: list[Any] = [9, 31, 9, 1, 4, 2, [[9, [], [REMOVAL]]], [], None]
STEP: list[Any] = [8, 40, 3, b"seat/", b"0" * 16, 256]
RESERVE: list[Any] = [8, 39, 3, 77, 250, True, [[b"seat/", b"", None]]]
GUARD_WRITE = [1, GUARD + b"1", b"v", None, None]
HALF = [1, b"k", bytes(IDEMPOTENT_BYTES_MAX // 2 - 1), None, None]
TOO_LONG = b"k" * (KEY_BYTES_MAX + 2)
HOSTILE = [None, 0, 1, -1, 4, 2**63, 2**64 - 1, True, False, 0.0, 4.0, "k", b"", TOO_LONG, [], {}]


def changed(fields: list[Any], at: int, value: Any) -> list[Any]:
    return [*fields[:at], value, *fields[at + 1 :]]


def with_state(at: int, value: Any) -> list[Any]:
    return changed(PREPARE, 7, [changed(RANGE, 2, changed(STATE, at, value))])


def request(*writes: Any, others: Any = (), checks: Any = (), is_batch: bool = True) -> list[Any]:
    """Return a `Commit` of format 9 with these writes in its home shard."""
    parts = [[9, [*checks], [*writes]], *others]
    return [9, 31, 9, 1, 4, 2, parts, [12], [b"t" * 16], 77, [b"index"], is_batch]


MALFORMED = {
    "format 9 without a key": (changed(request(WRITE), 8, None), BadCommand),
    "format 9 without a ticket": (changed(request(WRITE), 9, 0), BadCommand),
    "a Prepare of format 9 with a ticket": (changed(PREPARE, 0, 9), BadCommand),
    "format 9 without a removal": (changed(REMOVING, 6, [[9, [], [WRITE]]]), BadCommand),
    "a removal in format 4": (changed(REMOVING, 0, 4), StopReplica),
    "a removal with a ticket": (changed(PREPARE, 8, [REMOVAL]), StopReplica),
    "a removal without a piece flag": ([9, *PREPARE[1:7], [], [REMOVAL]], BadCommand),
    "a removal with a key": (changed(REMOVING, 8, [b"t" * 16]), BadCommand),
    "a removal with a value": (
        changed(REMOVING, 6, [[9, [], [changed(REMOVAL, 2, b"v")]]]),
        BadCommand,
    ),
    "no request": (request(GUARD_WRITE), BadCommand),
    "two writes that are no batch": (request(WRITE, WRITE, is_batch=False), BadCommand),
    "a write after a guard": (request(WRITE, GUARD_WRITE, WRITE), BadCommand),
    "a request with an addition": (request(WRITE, [5, b"k", 1, None, None]), BadCommand),
    "a request with a catalog": (request(WRITE, changed(WRITE, 1, CATALOG)), BadCommand),
    "a request in two shards": (request(WRITE, others=[[3, [], [WRITE]]]), BadCommand),
    "a request with a range": (request(WRITE, checks=[RANGE]), BadCommand),
    "a request that is too long": (request(HALF, HALF, WRITE), TransactionTooLong),
    "a range in format 3": (changed(PREPARE[:-3], 0, 3), StopReplica),
    "an unknown check": (changed(PREPARE, 7, [changed(RANGE, 0, 99)]), StopReplica),
    "an unknown command": (changed(RESERVE, 1, 99), StopReplica),
    "a Prepare with ticket 0": (changed(PREPARE, 10, 0), BadCommand),
    "a Commit with ticket 0": (changed(COMMIT, 9, 0), BadCommand),
    "a Reserve with ticket 0": (changed(RESERVE, 3, 0), BadCommand),
    "no ticket": (COMMIT[:-2], BadCommand),
    "no verified indexes": (COMMIT[:-1], BadCommand),
    "too many verified indexes": (changed(COMMIT, 10, [b"i"] * 65), BadCommand),
    "a step without keys": (changed(STEP, 5, 0), BadCommand),
    "a step with too many keys": (changed(STEP, 5, 257), BadCommand),
    "a step with a long prefix": (changed(STEP, 3, bytes(257)), BadCommand),
    "a step with a long ID": (changed(STEP, 4, b"0" * 17), BadCommand),
    "a long prefix": (changed(PREPARE, 7, [changed(RANGE, 1, TOO_LONG[1:])]), BadCommand),
    "a long start": (with_state(0, TOO_LONG), BadCommand),
    "a long end": (with_state(1, TOO_LONG), BadCommand),
    "too many keys": (with_state(2, RANGE_KEYS_MAX + 1), BadCommand),
    "a long digest": (with_state(3, bytes(17)), BadCommand),
    "513 operations": (changed(PREPARE, 7, [RANGE] * 512), TransactionCount),
    "a home that prepares": (changed(PREPARE, 6, [3, 7, 5, 1]), BadCommand),
    "an idempotency key": (changed(COMMIT, 8, [b"t" * 16]), BadCommand),
    "no parts": (changed(COMMIT, 6, []), TransactionCount),
    "an empty part": (changed(COMMIT, 6, [[9, [], []]]), BadCommand),
    "the home is not first": (changed(COMMIT, 6, COMMIT[6][::-1]), BadCommand),
    "a shard twice": (changed(COMMIT, 7, [3]), BadCommand),
    "too many reserved ranges": (
        changed(RESERVE, 6, RESERVE[6] * (RESERVED_RANGES_MAX + 1)),
        BadCommand,
    ),
}


@pytest.mark.parametrize("name", MALFORMED)
def test_a_malformed_command_is_rejected(name: str) -> None:
    fields, error = MALFORMED[name]

    with pytest.raises(error):
        decode(msgpack.packb(fields))


def variants(value: Any) -> Iterator[Any]:
    """Yield the value with each nested element replaced, and with each list shortened or longer."""
    yield from HOSTILE
    if type(value) is list:
        yield from (value[:-1], [*value, None])
        for at, element in enumerate(value):
            yield from (changed(value, at, each) for each in variants(element))


def test_the_longest_request_fits_in_a_frame_of_its_own_method() -> None:
    frame = encode_frame(1, 0, [msgpack.packb(request(HALF, HALF))])

    assert len(decode_frame(frame, KV_TXN).operations) == 1


SAMPLES = [msgpack.unpackb(encode(each)) for each in (*FORMAT_8.values(), *FORMAT_9.values())]


@pytest.mark.parametrize("fields", [COMMIT, PREPARE, RESERVE, STEP, *SAMPLES])
def test_a_hostile_field_is_rejected_or_decodes_to_what_was_sent(fields: list[Any]) -> None:
    decode(msgpack.packb(fields))
    for variant in variants(fields):
        with suppress(InvalidArgument, StopReplica):
            command = decode(data := msgpack.packb(variant))
            assert msgpack.unpackb(encode(command)) == msgpack.unpackb(data)
            assert repr(decode(encode(command))) == repr(command)


@pytest.mark.parametrize(("version", "count"), [(1, 6), (2, 6), (3, 4), (3, 5), (4, 6)])
def test_a_prepared_row_with_the_fields_of_another_format_is_damaged(
    version: int, count: int
) -> None:
    _, *fields = msgpack.unpackb(WITH_RANGES.encode())

    with pytest.raises(RowDamaged):
        decode_part(b"", msgpack.packb([version, *fields[:count]]))
