"""Messages of the change feed, through which a watch polls a group's leader for change events.

=========  ============================================================================
request    [format, gid, config number, wait_ms, prefix, whole, [position, ...]]
position   [shards, epoch, index] | [shards]
response   [format, status, config number, leader, applied, [part, ...], [row, ...]]
part       [shards, 200, epoch] | [shards, 109] | [shards, code, fact, ...]
row        [key, version, value or nil]
shards     a bitmap: shard s is included if bit s % 8 of byte s // 8 is set
=========  ============================================================================

The response contains the *current state* of each key that starts with `prefix` (or equals it, if
`whole` is set) and has changed after its shard's position. The leader responds as soon as there is
something to report, or after `wait_ms`. If `wait_ms` is 0, it responds immediately and includes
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
from typing import Any, Final, NamedTuple, TypeAlias

from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.limits import FRAME_OPERATIONS_MAX, INTEGER_MAX, KEY_BYTES_MAX, KIB, SLOTS
from shardkv.protocol.causal_tokens import Mark
from shardkv.protocol.fields import array, each, flag, group_id, integer, name, octets, raw, whole
from shardkv.protocol.kv import FORMAT, BadFrame, Status, message, pack, status_of
from shardkv.protocol.lists import Listed, listed
from shardkv.protocol.reads import Refusal, refusal_of
from shardkv.types import Answer

CHANGE_FEED: Final = "news"
"""The RPC method name."""
WAIT_MS_MAX: Final = 20_000
KEYS_MAX: Final = 10_000
"""Number of changed keys that a leader remembers, and therefore the maximum in one response."""
ROWS: Final = 1_000
"""Number of rows after which a response stops at the next log entry, omitting later changes."""
_FOLLOWED: Final = 200
_FORGOTTEN: Final = 109


Shards: TypeAlias = tuple[ShardId, ...]
"""Shard IDs in ascending order."""


class WatchPosition(NamedTuple):
    """A watch's position in a set of shards. A `mark` of None means from now on."""

    shards: Shards
    mark: Mark | None


class CaughtUp(NamedTuple):
    """The response has all changes to these shards after their positions, up to `applied`."""

    epoch: int


class HistoryLost(NamedTuple):
    """The leader no longer has the change history of these shards."""


class ShardChanges(NamedTuple):
    """The result for a set of shards."""

    shards: Shards
    said: CaughtUp | HistoryLost | Answer


class ChangeFeedRequest(NamedTuple):
    """A request from one watch to the leader of one group."""

    gid: GroupId
    config_number: int
    wait_ms: int
    prefix: bytes
    whole: bool
    places: tuple[WatchPosition, ...]


class ChangeFeedReply(NamedTuple):
    """A change feed response, whose parts list each requested shard once.

    `leader` is the leader's client address, or "" if it is unknown.
    """

    status: Status
    config_number: int = 0
    leader: str = ""
    applied: int = 0
    parts: tuple[ShardChanges, ...] = ()
    rows: tuple[Listed, ...] = ()


def encode_feed_request(question: ChangeFeedRequest) -> bytes:
    *head, places = question
    wire = [(_set(shards),) if mark is None else (_set(shards), *mark) for shards, mark in places]
    return pack((FORMAT, *head, wire))


def _place(row: Any) -> WatchPosition:
    if type(row) is not list or len(row) not in (1, 3):
        raise BadFrame("a watch position must be [shards] or [shards, epoch, index]")
    shards, *mark = row
    return WatchPosition(_shards(shards), _mark(mark) if mark else None)


_mark: Final = array(Mark, whole("epoch"), whole("index"))
decode_feed_request: Final = message(
    ChangeFeedRequest, group_id, whole("config number"), whole("wait_ms", 0, WAIT_MS_MAX),
    raw("prefix", KEY_BYTES_MAX), flag("exact-key flag"),
    each("places", _place, 1, FRAME_OPERATIONS_MAX),
    bytes_max=KEY_BYTES_MAX + 256 * FRAME_OPERATIONS_MAX + KIB,
)  # fmt: skip


def encode_feed_reply(reply: ChangeFeedReply) -> bytes:
    return pack((FORMAT, *reply[:4], [_wire(part) for part in reply.parts], reply.rows))


def _wire(part: ShardChanges) -> tuple[bytes | int, ...]:
    shards, said = part
    if isinstance(said, CaughtUp):
        return (_set(shards), _FOLLOWED, said.epoch)
    if isinstance(said, HistoryLost):
        return (_set(shards), _FORGOTTEN)
    return (_set(shards), said.code, *said.facts)


def _part(row: Any) -> ShardChanges:
    if type(row) is not list or not row:
        raise BadFrame("a shard result must be an array that starts with a shard set")
    shards, said = _shards(row[0]), row[1:]
    if len(said) == 2 and said[0] == _FOLLOWED:
        return ShardChanges(shards, CaughtUp(integer("epoch", said[1])))
    if said == [_FORGOTTEN]:
        return ShardChanges(shards, HistoryLost())
    refusal = refusal_of(said)
    if isinstance(refusal, Refusal):
        raise BadFrame("a change feed response must not contain a replica read failure code")
    return ShardChanges(shards, refusal)


decode_feed_reply: Final = message(
    ChangeFeedReply, status_of, whole("config number"), name("leader"), whole("index"),
    each("parts", _part, 0, FRAME_OPERATIONS_MAX), each("rows", listed, 0, INTEGER_MAX),
)  # fmt: skip


def _shards(value: object) -> Shards:
    shards = _members(octets("shards", value, SLOTS // 8))
    if not shards:
        raise BadFrame("the shard set must not be empty")
    return shards


@lru_cache(maxsize=1024)
def _members(raw: bytes) -> Shards:
    bits = int.from_bytes(raw, "little")
    return tuple([ShardId(shard) for shard in range(8 * len(raw)) if bits >> shard & 1])


@lru_cache(maxsize=1024)
def _set(shards: Shards) -> bytes:
    bits = 0
    for shard in shards:
        bits |= 1 << shard
    return bits.to_bytes(shards[-1] // 8 + 1, "little")
