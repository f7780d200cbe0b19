"""Encoding of command format 6, which range deletes use, and of the result of one step.

    [6, 13]                                                           Raise, to level 6
    [6, 42, shard, session, seq, floor, prefix, start, end or nil,
            keys_max]                                                 DeleteRange

A Chunk uses format 6 if its source group is at feature level 6.

A result consists of integers, so that sessions can record it. The first is the number of keys
deleted. Any others hold the key at which the next step starts, 7 bytes each after a leading 1 byte.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from shardkv.limits import DELETE_KEYS_MAX, FACTS_MAX, KEY_BYTES_MAX
from shardkv.protocol.commands import DeleteRange
from shardkv.protocol.fields import (
    Codec,
    blob,
    check_floor,
    codec,
    optional,
    session_id,
    shard_id,
    uint,
)

FORMAT: Final = 6
_WORD_BYTES: Final = 7
assert 2 + KEY_BYTES_MAX // _WORD_BYTES <= FACTS_MAX, "the longest key must fit in a result"


class StepResult(NamedTuple):
    """The result of one `DeleteRange` command."""

    deleted: int
    resume: bytes | None
    """The `start` of the next step, or None if the shard has no more keys in the range."""


def encode_step(result: StepResult) -> tuple[int, ...]:
    key = result.resume or b""
    words = [b"\1" + key[at : at + _WORD_BYTES] for at in range(0, len(key), _WORD_BYTES)]
    return (result.deleted, *[int.from_bytes(word, "big") for word in words])


def decode_step(facts: Sequence[int]) -> StepResult:
    words = [word.to_bytes((word.bit_length() + 7) // 8, "big")[1:] for word in facts[1:]]
    return StepResult(facts[0], b"".join(words) or None)


PLAIN: Final[tuple[Codec, ...]] = (
    codec(
        DeleteRange, FORMAT, 42, shard_id, session_id, uint("seq", 1), uint("floor"),
        blob("prefix", KEY_BYTES_MAX), blob("start", KEY_BYTES_MAX),
        optional(blob("end", KEY_BYTES_MAX)), uint("keys_max", 1, DELETE_KEYS_MAX),
        rule=check_floor,
    ),
)  # fmt: skip
