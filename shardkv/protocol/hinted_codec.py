"""Encoding of command format 5, which hinted writes use.

    [5, 13]                                                           Raise, to level 5
    [5, 40, shard, session, seq, floor, key, value or nil,
            [version, horizon] or nil, [writer, counter]]             HintedWrite
    [5, 41, shard, [prefix, ...]]                                     TrackKeys

A Chunk uses format 5 if its source group is at feature level 5.
"""

from typing import Final

from shardkv.errors import BadCommand
from shardkv.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.protocol.commands import Base, HintedWrite, Stamp, TrackKeys
from shardkv.protocol.fields import (
    Plain,
    array,
    each,
    key_of,
    optional,
    plain,
    raw,
    session_id,
    shard_id,
    whole,
)

FORMAT: Final = 5
PREFIXES_MAX: Final = 128
"""Maximum number of prefixes in one `TrackKeys` command."""

read_base: Final = array(Base, whole("version"), whole("horizon"))
read_stamp: Final = array(Stamp, whole("writer"), whole("counter"))


def _check_floor(write: HintedWrite) -> None:
    if write.floor > write.seq:
        raise BadCommand(f"floor {write.floor} must not exceed seq {write.seq}")


PLAIN: Final[tuple[Plain, ...]] = (
    plain(
        HintedWrite, FORMAT, 40, shard_id, session_id, whole("seq", 1), whole("floor"), key_of,
        optional(raw("value", VALUE_BYTES_MAX)), optional(read_base), read_stamp,
        rule=_check_floor,
    ),
    plain(
        TrackKeys, FORMAT, 41, shard_id,
        each("prefixes", raw("prefix", KEY_BYTES_MAX), 1, PREFIXES_MAX),
    ),
)  # fmt: skip
