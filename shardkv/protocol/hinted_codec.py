"""Encoding of command format 5, which hinted writes use.

    [5, 13]                                                           RaiseFeatureLevel to 5
    [5, 40, shard, session, seq, floor, key, value or nil,
            [version, horizon] or nil, [writer, counter]]             HintedWrite
    [5, 41, shard, [prefix, ...]]                                     TrackKeys

A Chunk uses format 5 if its source group is at feature level 5.
"""

from typing import Final

from shardkv.common.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.protocol.commands import BaseVersion, HintedWrite, TrackKeys, WriteStamp
from shardkv.protocol.fields import (
    Codec,
    array,
    blob,
    check_floor,
    codec,
    decode_key,
    list_of,
    optional,
    session_id,
    shard_id,
    uint,
)

FORMAT: Final = 5
PREFIXES_MAX: Final = 128
"""Maximum number of prefixes in one `TrackKeys` command."""

read_base: Final = array(BaseVersion, uint("version"), uint("horizon"))
read_stamp: Final = array(WriteStamp, uint("writer"), uint("counter"))


PLAIN: Final[tuple[Codec, ...]] = (
    codec(
        HintedWrite, FORMAT, 40, shard_id, session_id, uint("seq", 1), uint("floor"), decode_key,
        optional(blob("value", VALUE_BYTES_MAX)), optional(read_base), read_stamp,
        rule=check_floor,
    ),
    codec(
        TrackKeys, FORMAT, 41, shard_id,
        list_of("prefixes", blob("prefix", KEY_BYTES_MAX), 1, PREFIXES_MAX),
    ),
)  # fmt: skip
