"""News of keys: what a watch asks the leader of a group, and what it answers.

=========  ============================================================================
question   [format, gid, config number, wait_ms, prefix, whole, [place, ...]]
place      [shards, epoch, index] | [shards]
answer     [format, status, config number, leader, applied, [part, ...], [row, ...]]
part       [shards, 200, epoch] | [shards, 109] | [shards, code, fact, ...]
row        [key, version, value or nil]
shards     bytes: shard s is one of them if bit s % 8 of byte s // 8 is set
=========  ============================================================================

The answer has each key that begins with `prefix` (or, with `whole`, is that very key) and changed
behind its shard's place, *as the key is now*. It comes when there is something to tell, or after
`wait_ms`. With 0 it comes at once, and holds everything that was acknowledged before the question.
Who goes on asks behind `applied`, under the epoch of the part (`causal_tokens.py` says what an
epoch is).

A place without an epoch means *from now on*: the answer comes at once, and says where that is.
`109`, FORGOTTEN, says that the leader does not remember what changed behind the place: the keys
must be listed again. Version 0 means that the key is absent. A value that has no room in the answer
is left out (a version, and nil) and is to be read.

Most watches follow all shards of a group, and have the same place in all of them. So shards travel
as a set: otherwise they would make up most of the message, and of the work that it is.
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
"""The method."""
WAIT_MS_MAX: Final = 20_000
KEYS_MAX: Final = 10_000
"""How many changed keys a leader remembers, and so the most that one answer holds."""
ROWS: Final = 1_000
"""With so many rows an answer ends at the next entry, and may lack later changes."""
_FOLLOWED: Final = 200
_FORGOTTEN: Final = 109


Shards: TypeAlias = tuple[ShardId, ...]
"""In ascending order."""


class WatchPosition(NamedTuple):
    """Where a watch stands in some shards; None: it begins now."""

    shards: Shards
    mark: Mark | None


class CaughtUp(NamedTuple):
    """The answer has all that changed in these shards behind their places, up to `applied`."""

    epoch: int


class HistoryLost(NamedTuple):
    """Nobody remembers what changed in these shards."""


class ShardChanges(NamedTuple):
    """What is said of some shards."""

    shards: Shards
    said: CaughtUp | HistoryLost | Answer


class NewsQuestion(NamedTuple):
    """A question of one watch, to the leader of one group."""

    gid: GroupId
    config_number: int
    wait_ms: int
    prefix: bytes
    whole: bool
    places: tuple[WatchPosition, ...]


class ChangeFeedReply(NamedTuple):
    """The parts name each shard that was asked about once. `leader` is its address for clients, ""
    if that is not known."""

    status: Status
    config_number: int = 0
    leader: str = ""
    applied: int = 0
    parts: tuple[ShardChanges, ...] = ()
    rows: tuple[Listed, ...] = ()


def encode_feed_request(question: NewsQuestion) -> bytes:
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
    NewsQuestion, group_id, whole("config number"), whole("wait_ms", 0, WAIT_MS_MAX),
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
