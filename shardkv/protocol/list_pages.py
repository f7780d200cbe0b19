"""Messages of the `list.page` RPC, which returns one page of keys, or a step of a count.

=========  ============================================================================
request    [format, options, prefix, after or nil, bounds or nil], optionally followed by
           extra, [cursor or nil, ...], [epoch, ...], [index, ...]
options    the encoded message [format, gid, config number, stale, age_ms_max, values,
           rows_max, bytes_max, [shard, ...]]
bounds     [start, end or nil, reverse, delimiter, depth]
response   [format, whether more follow, whether this replica leads, [key, ...],
           [version, ...], [value, ...] or nil], optionally followed by
           status, applied, [part, ...], [position of a row with a TTL, ...], count, cursor
part       [200, epoch, whether more follow] | [code, detail, ...] | [105 to 108, age_ms]
=========  ============================================================================

A *page* contains, in order, the first entries (`ranges.py`) across all requested shards that start
with `prefix` and follow the cursor. The replica merges the shards, so it never sends more rows than
requested, however many shards there are.

Each shard contributes a *part* to the page: all its keys up to the page's last key, or up to the
end of the shard if no more follow. The replica reads all parts in one event loop iteration, at a
moment when it is allowed to serve reads, and only from shards that it serves at that moment. Each
part is therefore a linearizable read of the range from the cursor to the page's last key. A shard
that has migrated is rejected and contributes no rows; the client continues at the new owner with
the same cursor.

A page ends before the first key that a transaction is about to write. If that would be the first
key of the page, its shard is rejected with `types.LOCKED`, as a write to the key would be, and
contributes no rows.

A response is limited to 2,000 rows and about 1 MiB, but always has space for one row. The replica
scans at most 4 MiB of rows per request, so that large values do not block the event loop. A shard
that was skipped for that reason is rejected with REPLY_FULL.

In a small listing, a cursor and a part for every shard would cost more than the rows, so both are
optional. A page without parts means that the replica has read **every requested shard, and no
other.** A client sends the same options again and again, so both sides cache their encoding.
"""

from collections.abc import Sequence
from enum import IntEnum
from functools import lru_cache
from itertools import repeat
from types import NoneType
from typing import Any, Final, NamedTuple

from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.common.limits import (
    FRAME_OPERATIONS_MAX,
    KEY_BYTES_MAX,
    KIB,
    PAGE_ROWS_MAX,
)
from shardkv.common.types import Answer
from shardkv.errors import InvalidArgument
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.fields import (
    array,
    as_tuple,
    blob,
    flag,
    group_id,
    integer,
    list_of,
    octets,
    optional,
    shard_id,
    uint,
)
from shardkv.protocol.kv import (
    FORMAT,
    BadFrame,
    Status,
    decode_status,
    encode_message,
    message,
    pack,
    unpack,
)
from shardkv.protocol.lists import ListEntry, named_tuples
from shardkv.protocol.ranges import BOUND_BYTES_MAX, WHOLE_PREFIX, Bounds
from shardkv.protocol.reads import AGE_MS_MAX, ReadRejection, decode_refusal, encode_refusal

LIST: Final = "list.page"
"""The RPC method name."""
LIST_ROWS_MAX: Final = 2 * PAGE_ROWS_MAX
"""The most rows in a response."""
COUNT_ROWS_MAX: Final = 128
"""The most rows in the response to a count, each of which has up to 8 KiB."""
ROW_OVERHEAD_BYTES: Final = 16
OPTIONS_BYTES_MAX: Final = 4 * KIB
REQUEST_BYTES_MAX: Final = FRAME_OPERATIONS_MAX * (KEY_BYTES_MAX + 64) + 80 * KIB
CACHED_OPTIONS_MAX: Final = 128
_PART: Final = 200
_ANSWERED: Final = Status.ANSWERED  # Enum lookups are slow.
_BYTES: Final[frozenset[type]] = frozenset([bytes])
_OPTIONAL_BYTES: Final[frozenset[type]] = frozenset([bytes, NoneType])
_INTEGERS: Final[frozenset[type]] = frozenset([int])


class Extra(IntEnum):
    """What a request asks for besides the rows, or instead of them."""

    NOTHING = 0
    TTLS = 1
    """Which rows have a TTL.

    The replica reads both in one event loop iteration, so any other row had no TTL at the listed
    version. A separate query cannot show that, because a key that has just expired has none either.
    """
    COUNT = 2
    """The number of keys that have none of the forms in `internal_keys.py`.

    The rows are then the other keys, except for those that the replica can prove to be internal.
    Such a row has a value only if the replica could not decide.

    The entries of an index have such a form too, but all count if the prefix asks for them.

    The replica counts until it has used its budget, and rejects the shards that it has not begun
    with REPLY_FULL. Those that have more keys were counted up to the response's `cursor`.
    """


class PageOptions(NamedTuple):
    """The part of a request that does not depend on the keys."""

    gid: GroupId
    config_number: int
    stale: bool
    age_ms_max: int
    values: bool
    rows_max: int
    bytes_max: int
    shards: tuple[ShardId, ...]


class ListRequest(NamedTuple):
    """A request to one replica for a page.

    Attributes:
        after: The cursor of all shards, or None to start at the beginning.
        cursors: The cursor of each shard, if they differ.
        positions: The read session's position in each shard, if there is a session.
    """

    options: PageOptions
    prefix: bytes
    after: bytes | None = None
    bounds: Bounds = WHOLE_PREFIX
    extra: Extra = Extra.NOTHING
    cursors: Sequence[bytes | None] = ()
    positions: Sequence[ShardPosition] = ()


class ShardPage(NamedTuple):
    """One shard's part of a page. `more` is true if matching keys may follow the page."""

    epoch: int
    more: bool


type Part = ShardPage | Answer | ReadRejection


class ListReply(NamedTuple):
    """A page, in columns.

    Attributes:
        more: Whether matching keys may follow the page in any shard.
        versions: A common prefix has version 0, which no key has.
        values: None in a keys-only listing without a delimiter. The value of a common prefix is
            empty instead of None if the replica has seen an ordinary key under it
            (`internal_keys.py`). The client then need not check for internal rows.
        parts: One for each shard, in request order. They are sent if a shard was rejected, for a
            session and for a count.
        with_ttl: See `Extra.TTLS`.
        counted: See `Extra.COUNT`.
        cursor: The last key counted, if a shard has more.
    """

    more: bool = False
    is_leader: bool = False
    keys: Sequence[bytes] = ()
    versions: Sequence[int] = ()
    values: Sequence[bytes | None] | None = None
    status: Status = Status.ANSWERED
    applied: int = 0
    parts: Sequence[Part] = ()
    with_ttl: Sequence[int] = ()
    counted: int = 0
    cursor: bytes | None = None


def entries_of(page: ListReply, kind: type[ListEntry] = ListEntry) -> tuple[ListEntry, ...]:
    values = repeat(None) if page.values is None else page.values
    return named_tuples(kind, zip(page.keys, page.versions, values, strict=False))


def page_of(entries: Sequence[ListEntry], has_values: bool = True) -> ListReply:
    keys, versions, values = zip(*entries, strict=True) if entries else ((), (), ())
    return ListReply(keys=keys, versions=versions, values=values if has_values else None)


def covers_every_shard(reply: ListReply) -> bool:
    """Return whether a response is a page without parts, so that no shard was rejected."""
    return not reply.parts and reply.status is _ANSWERED


def merge_pages(pages: Sequence[ListReply], reverse: bool) -> ListReply:
    """Merge the pages of several groups, as far as the first one ends whose group has more rows."""
    first = pages[0]
    if len(pages) == 1:
        return first
    rows: list[tuple[bytes, int, bytes | None]] = []
    ends: list[bytes] = []
    for page in pages:
        rows.extend(zip(page.keys, page.versions, page.values or repeat(None), strict=False))
        if page.more:
            ends.append(page.keys[-1])
    if not rows:
        return first
    rows.sort(reverse=reverse)
    keys, versions, values = zip(*rows, strict=True)
    count = min(map(keys.index, ends)) + 1 if ends else len(keys)
    return ListReply(bool(ends), first.is_leader, keys[:count], versions[:count], values[:count])


# Requests


_encode_options: Final = lru_cache(CACHED_OPTIONS_MAX)(encode_message)


def encode_list(request: ListRequest) -> bytes:
    options, prefix, after, bounds, extra, cursors, positions = request
    narrowed = None if bounds == WHOLE_PREFIX else bounds
    fields: list[object] = [FORMAT, _encode_options(options), prefix, after, narrowed]
    if extra or cursors or positions:
        fields += [extra, cursors, [at[0] for at in positions], [at[1] for at in positions]]
    return pack(fields)


def _check_distinct(options: PageOptions) -> None:
    if len(set(options.shards)) < len(options.shards):
        raise BadFrame("a request must not name a shard twice")


_decode_options: Final = lru_cache(CACHED_OPTIONS_MAX)(
    message(
        PageOptions, group_id, uint("config number"), flag("stale"), uint("age", 0, AGE_MS_MAX),
        flag("values"), uint("rows_max", 1), uint("bytes_max", 1),
        list_of("shards", shard_id, 1, FRAME_OPERATIONS_MAX), rule=_check_distinct,
    )
)  # fmt: skip
_decode_bounds: Final = array(
    Bounds, blob("start", BOUND_BYTES_MAX), optional(blob("end", BOUND_BYTES_MAX)), flag("reverse"),
    blob("delimiter", KEY_BYTES_MAX), uint("depth", 0, KEY_BYTES_MAX),
)  # fmt: skip
_decode_cursor: Final = optional(blob("cursor", KEY_BYTES_MAX))


def decode_list(body: bytes) -> ListRequest:
    """Decode a request, or raise `BadFrame`."""
    if len(body) > REQUEST_BYTES_MAX:
        raise BadFrame(f"this message must be at most {REQUEST_BYTES_MAX} bytes, got {len(body)}")
    options, prefix, after, bounds, *rest = unpack(body, 4, count_max=8)
    try:
        request = ListRequest(
            _decode_options(octets("options", options, OPTIONS_BYTES_MAX)),
            octets("prefix", prefix, KEY_BYTES_MAX),
            None if after is None else octets("after", after, KEY_BYTES_MAX),
            WHOLE_PREFIX if bounds is None else _decode_bounds(bounds),
        )
        return _with_optional_fields(request, rest) if rest else request
    except InvalidArgument as error:
        raise BadFrame(str(error)) from None


def _with_optional_fields(request: ListRequest, fields: list[Any]) -> ListRequest:
    if len(fields) != 4:
        raise BadFrame("a request must have all of its optional fields or none")
    number, cursors, epochs, indexes = fields
    extra, shards = Extra(integer("extra", number, 0, max(Extra))), len(request.options.shards)
    if extra is Extra.COUNT and (request.bounds.reverse or request.bounds.delimiter):
        raise BadFrame("a count cannot be reversed or have a delimiter")
    _check_column("cursors", cursors, _OPTIONAL_BYTES, shards if cursors else 0)
    for cursor in dict.fromkeys(cursors):
        _decode_cursor(cursor)
    for column in (epochs, indexes):
        _check_column("positions", column, _INTEGERS, shards if epochs else 0)
        integer("position", min(column, default=0))
        integer("position", max(column, default=0))
    positions = named_tuples(ShardPosition, zip(epochs, indexes, strict=True))
    return request._replace(extra=extra, cursors=tuple(cursors), positions=positions)


# Responses


def encode_parts(parts: Sequence[Part]) -> list[tuple[object, ...]]:
    return [
        (_PART, part.epoch, part.more) if isinstance(part, ShardPage) else encode_refusal(part)
        for part in parts
    ]


def encode_list_reply(reply: ListReply) -> bytes:
    if covers_every_shard(reply) and not reply.with_ttl:
        return pack((FORMAT, *reply[:5]))
    return pack((FORMAT, *reply[:7], encode_parts(reply.parts), *reply[8:]))


def decode_list_reply(body: bytes) -> ListReply:
    """Decode a response, or raise `BadFrame`."""
    more, is_leader, keys, versions, values, *rest = unpack(body, 5, count_max=11)
    if type(more) is not bool or type(is_leader) is not bool or type(keys) is not list:
        raise BadFrame("a page must start with two flags and a list of keys")
    _check_column("keys", keys, _BYTES, len(keys))
    _check_column("versions", versions, _INTEGERS, len(keys))
    if values is not None:
        _check_column("values", values, _OPTIONAL_BYTES, len(keys))
    try:
        details: tuple[Any, ...] = _decode_details(rest) if rest else ()
    except InvalidArgument as error:
        raise BadFrame(str(error)) from None
    reply = ListReply(more, is_leader, keys, versions, values, *details)
    # Otherwise, the client would send the same request again.
    if not keys and reply.cursor is None and (more or any(map(has_more, reply.parts))):
        raise BadFrame("an empty page must not report that more rows follow")
    return reply


def has_more(part: Part) -> bool:
    return isinstance(part, ShardPage) and part.more


def _decode_parts(rows: Any) -> tuple[Part, ...]:
    """Decode the parts. Most are identical, so each is decoded only if it differs from the last."""
    if type(rows) is not list or len(rows) > FRAME_OPERATIONS_MAX:
        raise BadFrame("a reply must contain a list of shard results")
    found: list[Part] = []
    last: Any = None
    for fields in rows:
        if not found or fields != last or type(fields[-1]) is not type(last[-1]):
            found.append(_decode_part(fields))
            last = fields
        else:
            found.append(found[-1])
    return tuple(found)


def _decode_part(fields: Any) -> Part:
    if type(fields) is list and len(fields) == 3 and fields[0] == _PART:
        return ShardPage(integer("epoch", fields[1]), _decode_more(fields[2]))
    return decode_refusal(fields)


_decode_more: Final = flag("more-rows flag")
_decode_details: Final = array(
    as_tuple, decode_status, uint("index"), _decode_parts,
    list_of("rows with a TTL", uint("position"), 0, LIST_ROWS_MAX), uint("count"), _decode_cursor,
)  # fmt: skip


def _check_column(what: str, column: Any, kinds: frozenset[type], length: int) -> None:
    if type(column) is not list or len(column) != length or not kinds.issuperset(map(type, column)):
        raise BadFrame(f"expected a column of {length} valid {what}")
