"""Encoding of command formats 6 and 7, which range deletes use, and of the result of one step.

    [6, 13]                                                           RaiseFeatureLevel to 6
    [6, 42, shard, session, seq, floor, prefix, start, end or nil,
            keys_max]                                                 DeleteRange
    [7, 13]                                                           RaiseFeatureLevel to 7
    [7, 42, the same fields]                                          DeleteRange that defers rows

A Chunk uses format 6 or 7 if its source group is at that feature level.

A result consists of integers, so that sessions can record it. The first is the number of keys
deleted. Any others hold the key at which the next step starts, 7 bytes each after a leading 1 byte.
In format 7, a final 0 means that this key is deferred: the client must handle it, and then continue
after it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import msgpack

from shardkv.common.limits import DELETE_KEYS_MAX, DETAILS_MAX, KEY_BYTES_MAX
from shardkv.protocol.commands import Command, DeleteRange
from shardkv.protocol.fields import (
    array,
    blob,
    check_floor,
    optional,
    session_id,
    shard_id,
    uint,
)

FORMAT: Final = 6
DEFERRING_FORMAT: Final = 7
_DELETE_RANGE: Final = 42
_WORD_BYTES: Final = 7
assert 3 + KEY_BYTES_MAX // _WORD_BYTES <= DETAILS_MAX, "the longest key must fit in a result"


class StepResult(NamedTuple):
    """The result of one `DeleteRange` command."""

    deleted: int
    resume: bytes | None
    """The `start` of the next step, or None if the shard has no more keys in the range."""


def encode_step(result: StepResult, is_deferred: bool = False) -> tuple[int, ...]:
    key = result.resume or b""
    words = [b"\1" + key[at : at + _WORD_BYTES] for at in range(0, len(key), _WORD_BYTES)]
    details = (result.deleted, *[int.from_bytes(word, "big") for word in words])
    return (*details, 0) if is_deferred else details


def is_deferred_step(details: Sequence[int]) -> bool:
    """Return whether the client must handle the key at which a step ended."""
    return len(details) > 1 and details[-1] == 0


def decode_step(details: Sequence[int]) -> StepResult:
    words = [word.to_bytes((word.bit_length() + 7) // 8, "big")[1:] for word in details[1:]]
    return StepResult(details[0], b"".join(words) or None)


def format_of(command: DeleteRange) -> int:
    return DEFERRING_FORMAT if command.defers else FORMAT


def _fields(command: DeleteRange) -> tuple[Any, ...]:
    return (format_of(command), _DELETE_RANGE, *command[:-1])


_read: Final = array(
    DeleteRange, shard_id, session_id, uint("seq", 1), uint("floor"),
    blob("prefix", KEY_BYTES_MAX), blob("start", KEY_BYTES_MAX),
    optional(blob("end", KEY_BYTES_MAX)), uint("keys_max", 1, DELETE_KEYS_MAX),
    rule=check_floor,
)  # fmt: skip


def _decode(fields: list[Any]) -> DeleteRange:
    return _read(fields[2:])._replace(defers=fields[0] == DEFERRING_FORMAT)


FIELDS: Final[dict[type, Callable[[Any], tuple[Any, ...]]]] = {DeleteRange: _fields}
DECODERS: Final[dict[tuple[int, int], Callable[[list[Any]], Command]]] = {
    (FORMAT, _DELETE_RANGE): _decode,
    (DEFERRING_FORMAT, _DELETE_RANGE): _decode,
}


def find_range_deletes(commands: Iterable[bytes]) -> Iterator[DeleteRange]:
    """Yield the range deletes among commands from a log, without decoding the others."""
    for command in commands:
        if command[2] == _DELETE_RANGE and (decode := DECODERS.get((command[1], _DELETE_RANGE))):
            step = decode(msgpack.unpackb(command))
            assert isinstance(step, DeleteRange)
            if step.end is None or step.start < step.end:  # Clients probe with an empty range.
                yield step
