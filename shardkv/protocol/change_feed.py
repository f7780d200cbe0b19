"""Messages of the change feed, through which a watch polls a group's leader for change events.

=========  ============================================================================
request    [format, gid, config number, wait_ms, prefix, is_exact, [position, ...]]
position   [shards, epoch, index] | [shards]
response   [format, status, config number, leader, applied, [part, ...], [row, ...]]
part       [shards, 200, epoch] | [shards, 109] | [shards, code, detail, ...]
row        [key, version, value or nil]
shards     a bitmap: shard s is included if bit s % 8 of byte s // 8 is set
=========  ============================================================================

The response contains the *current state* of each key that starts with `prefix` (or equals it, if
`is_exact` is set) and has changed after its shard's position. The leader responds as soon as there
is something to report, or after `wait_ms`. If `wait_ms` is 0, it responds immediately and includes
every write that was acknowledged before the request. To continue, the client sends `applied` and
the part's epoch as its next position. `causal_tokens.py` defines epochs.

A position without an epoch means *from now on*: the leader responds immediately with the current
position. Code 109 (`HistoryLost`) means that the leader no longer has the changes after that point,
so the client must list the keys again. Version 0 means that the key does not exist. A value that
does not fit in the response is omitted, leaving a version and nil, and the client must read it
separately.

Most watches follow all shards of a group and have the same position in each. Shards are therefore
sent as a set; listing them individually would dominate the size and cost of the message.
"""

from functools import lru_cache
from typing import Any, Final, NamedTuple

from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.common.limits import (
    FRAME_OPERATIONS_MAX,
    INTEGER_MAX,
    KEY_BYTES_MAX,
    KIB,
    SLOTS,
    VALUE_BYTES_MAX,
)
from shardkv.common.types import Answer
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.fields import (
    array,
    blob,
    flag,
    group_id,
    integer,
    list_of,
    octets,
    optional,
    string,
    uint,
)
from shardkv.protocol.kv import FORMAT, BadFrame, Status, decode_status, message, pack
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.reads import ReadRejection, decode_refusal

CHANGE_FEED: Final = "news"
"""The RPC method name."""
WAIT_MS_MAX: Final = 20_000
KEYS_MAX: Final = 10_000
"""Number of changed keys that a leader remembers, and therefore the maximum in one response."""
REPLY_ROWS_MAX: Final = 1_000
"""Number of rows after which a response stops at the next log entry, omitting later changes."""
_CAUGHT_UP: Final = 200
_HISTORY_LOST: Final = 109


Shards = tuple[ShardId, ...]
"""Shard IDs in ascending order."""


class WatchPosition(NamedTuple):
    """A watch's position in a set of shards. A `seen` of None means from now on."""

    shards: Shards
    seen: ShardPosition | None


class CaughtUp(NamedTuple):
    """The response has all changes to these shards after their positions, up to `applied`."""

    epoch: int


class HistoryLost(NamedTuple):
    """The leader no longer has the change history of these shards."""


class ShardChanges(NamedTuple):
    """The result for a set of shards."""

    shards: Shards
    result: CaughtUp | HistoryLost | Answer


class ChangeFeedRequest(NamedTuple):
    """A request from one watch to the leader of one group."""

    gid: GroupId
    config_number: int
    wait_ms: int
    prefix: bytes
    is_exact: bool
    positions: tuple[WatchPosition, ...]


class ChangeFeedReply(NamedTuple):
    """A change feed response, whose parts list each requested shard once.

    `leader` is the leader's client address, or "" if it is unknown.
    """

    status: Status
    config_number: int = 0
    leader: str = ""
    applied: int = 0
    parts: tuple[ShardChanges, ...] = ()
    rows: tuple[ListEntry, ...] = ()


def encode_feed_request(request: ChangeFeedRequest) -> bytes:
    *head, positions = request
    wire = [
        (_to_bitmap(shards),) if seen is None else (_to_bitmap(shards), *seen)
        for shards, seen in positions
    ]
    return pack((FORMAT, *head, wire))


def _decode_position(row: Any) -> WatchPosition:
    if type(row) is not list or len(row) not in (1, 3):
        raise BadFrame("a watch position must be [shards] or [shards, epoch, index]")
    shards, *seen = row
    return WatchPosition(_decode_shards(shards), _decode_shard_position(seen) if seen else None)


_decode_shard_position: Final = array(ShardPosition, uint("epoch"), uint("index"))
decode_feed_request: Final = message(
    ChangeFeedRequest, group_id, uint("config number"), uint("wait_ms", 0, WAIT_MS_MAX),
    blob("prefix", KEY_BYTES_MAX), flag("exact-key flag"),
    list_of("places", _decode_position, 1, FRAME_OPERATIONS_MAX),
    bytes_max=KEY_BYTES_MAX + 256 * FRAME_OPERATIONS_MAX + KIB,
)  # fmt: skip


def encode_feed_reply(reply: ChangeFeedReply) -> bytes:
    return pack((FORMAT, *reply[:4], [_encode_part(part) for part in reply.parts], reply.rows))


def _encode_part(part: ShardChanges) -> tuple[bytes | int, ...]:
    shards, result = part
    if isinstance(result, CaughtUp):
        return (_to_bitmap(shards), _CAUGHT_UP, result.epoch)
    if isinstance(result, HistoryLost):
        return (_to_bitmap(shards), _HISTORY_LOST)
    return (_to_bitmap(shards), result.code, *result.details)


def _decode_part(row: Any) -> ShardChanges:
    if type(row) is not list or not row:
        raise BadFrame("a shard result must be an array that starts with a shard set")
    shards, result = _decode_shards(row[0]), row[1:]
    if len(result) == 2 and result[0] == _CAUGHT_UP:
        return ShardChanges(shards, CaughtUp(integer("epoch", result[1])))
    if result == [_HISTORY_LOST]:
        return ShardChanges(shards, HistoryLost())
    refusal = decode_refusal(result)
    if isinstance(refusal, ReadRejection):
        raise BadFrame("a change feed response must not contain a replica read failure code")
    return ShardChanges(shards, refusal)


_decode_row: Final = array(
    ListEntry, blob("key", KEY_BYTES_MAX), uint("version"), optional(blob("value", VALUE_BYTES_MAX))
)
decode_feed_reply: Final = message(
    ChangeFeedReply, decode_status, uint("config number"), string("leader"), uint("index"),
    list_of("parts", _decode_part, 0, FRAME_OPERATIONS_MAX),
    list_of("rows", _decode_row, 0, INTEGER_MAX),
)  # fmt: skip


def _decode_shards(value: object) -> Shards:
    shards = _from_bitmap(octets("shards", value, SLOTS // 8))
    if not shards:
        raise BadFrame("the shard set must not be empty")
    return shards


@lru_cache(maxsize=1024)
def _from_bitmap(raw: bytes) -> Shards:
    bits = int.from_bytes(raw, "little")
    return tuple([ShardId(shard) for shard in range(8 * len(raw)) if bits >> shard & 1])


@lru_cache(maxsize=1024)
def _to_bitmap(shards: Shards) -> bytes:
    bits = 0
    for shard in shards:
        bits |= 1 << shard
    return bits.to_bytes(shards[-1] // 8 + 1, "little")
