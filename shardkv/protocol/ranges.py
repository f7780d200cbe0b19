"""Messages of the `list.range` and `count` RPCs, which extend `list` (`lists.py`).

================  ==========================================================================
request           [the fields of a `list` request, ..., start, end or nil, reverse,
                  delimiter, depth]
`list.range`      the response of `list`
`list.level`      the response of `list`
`count`           [the fields of a `list` response, ..., count]
`count.user`      [the fields of a `count` response, ..., [row, ...]]
================  ==========================================================================

These are separate methods, so a node that predates them rejects the call with UNIMPLEMENTED and
cannot ignore a bound. Bounds only narrow the request's prefix, by which the call is authorized.

`list.range` returns a page of *entries*. An entry is a key or, with a delimiter, a *common prefix*
that stands for all keys that start with it. A common prefix is a row with version 0, which no key
has. Entries sort like their keys, so pages merge and resume as in `list`. A cursor is the last
entry received, and the next page starts beyond all keys of that entry in the listing's direction.

`list.level` differs only in the value of a common prefix. It is empty instead of nil if the replica
has seen a key under the prefix that has none of the forms in `internal_keys.py`. The client then
need not check whether the prefix holds only internal rows.

`count` counts the requested shards one after another until it has used its budget. It rejects the
shards that it did not reach with REPLY_FULL. At most one shard is counted in part: its part says
that more keys follow, and the response's only row is the last key counted. The response covers
exactly the keys between each accepted shard's cursor and that key or the end of the range. The
client advances the cursors only when it adds the count, so no retry counts a key twice.

`count` includes internal rows, and only older clients use it. `count.user` counts the keys that
have none of the forms in `internal_keys.py`. It returns the others, except for those that the
replica can prove to be internal. A returned row has a value only if the replica could not decide.
"""

from typing import Any, Final, NamedTuple

from shardkv.common.limits import KEY_BYTES_MAX, KIB
from shardkv.protocol.fields import blob, flag, list_of, optional, uint
from shardkv.protocol.kv import BadFrame, message, pack
from shardkv.protocol.lists import (
    LIST_BYTES_MAX,
    LIST_FIELDS,
    REPLY_FIELDS,
    ListEntry,
    ListFrame,
    ListReply,
    ShardPage,
    decode_listed,
    list_fields,
    reply_fields,
)

LIST_RANGE: Final = "list.range"
LIST_LEVEL: Final = "list.level"
COUNT: Final = "count"
COUNT_USER_KEYS: Final = "count.user"
OTHERS_MAX: Final = 128
"""Maximum number of rows in a `count.user` response, each of which has up to 8 KiB."""
BOUND_BYTES_MAX: Final = KEY_BYTES_MAX + 1
"""Maximum size of `start` and `end`. The extra byte allows `key + b"\\0"` for every key."""


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the smallest byte string above all that start with `prefix`, or None if none is."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


class Descending(bytes):
    """A sort key for reverse merges. It inverts `<`, the only ordering that `heapq` uses."""

    __slots__ = ()

    def __lt__(self, other: bytes) -> bool:
        return bytes.__gt__(self, other)


class Bounds(NamedTuple):
    """The part of a prefix to read, and how to present it.

    Attributes:
        start: The inclusive lower bound.
        end: The exclusive upper bound, or None for no bound.
        reverse: Whether entries are in descending order.
        delimiter: The bytes that end a common prefix. If empty, every key is an entry.
        depth: The offset in a key at which the search for the delimiter starts.
    """

    start: bytes = b""
    end: bytes | None = None
    reverse: bool = False
    delimiter: bytes = b""
    depth: int = 0

    @property
    def is_empty(self) -> bool:
        return self.end is not None and self.start >= self.end

    def intersect(self, start: bytes, end: bytes | None) -> "Bounds":
        """Return the intersection with the range from `start` to `end`."""
        ends = [bound for bound in (self.end, end) if bound is not None]
        return self._replace(start=max(self.start, start), end=min(ends, default=None))

    def common_prefix(self, key: bytes) -> bytes | None:
        """Return the common prefix that stands for `key`, or None if the key is its own entry."""
        at = key.find(self.delimiter, self.depth) if self.delimiter else -1
        return None if at < 0 else key[: at + len(self.delimiter)]

    def after_cursor(self, cursor: bytes | None) -> "Bounds":
        """Return the bounds of what follows the entry that `cursor` is or belongs to."""
        if cursor is None:
            return self
        common = self.common_prefix(cursor)
        if self.reverse:
            return self.intersect(b"", common or cursor)
        start = cursor + b"\0" if common is None else prefix_end(common)
        return self.intersect(b"", b"") if start is None else self.intersect(start, None)


WHOLE_PREFIX: Final = Bounds()


class RangeFrame(NamedTuple):
    """A request to one replica for a page of a range, or for one step of a count."""

    page: ListFrame
    bounds: Bounds


class CountReply(NamedTuple):
    """One step of a count. `page` has the shards' statuses and the cursor."""

    page: ListReply
    keys: int = 0
    others: tuple[ListEntry, ...] = ()
    """The rows that only `count.user` returns. They are not included in `keys`."""


def encode_range(frame: RangeFrame) -> bytes:
    return pack((*list_fields(frame.page), *frame.bounds))


def _range_frame(*fields: Any) -> RangeFrame:
    split = len(LIST_FIELDS)
    return RangeFrame(ListFrame(*fields[:split]), Bounds(*fields[split:]))


decode_range: Final = message(
    _range_frame, *LIST_FIELDS, blob("start", BOUND_BYTES_MAX),
    optional(blob("end", BOUND_BYTES_MAX)), flag("reverse"), blob("delimiter", KEY_BYTES_MAX),
    uint("depth", 0, KEY_BYTES_MAX),
    bytes_max=LIST_BYTES_MAX + 16 * KIB,
)  # fmt: skip


def encode_count_reply(reply: CountReply) -> bytes:
    return pack((*reply_fields(reply.page), reply.keys))


def _count_reply(*fields: Any) -> CountReply:
    page = ListReply(*fields[:-1])
    unfinished = sum(isinstance(part, ShardPage) and part.more for part in page.parts)
    if unfinished > 1 or unfinished != len(page.rows):
        raise BadFrame("a count may leave one shard unfinished, and must then have one cursor")
    return CountReply(page, fields[-1])


decode_count_reply: Final = message(_count_reply, *REPLY_FIELDS, uint("count"))


def encode_user_count_reply(reply: CountReply) -> bytes:
    return pack((*reply_fields(reply.page), reply.keys, reply.others))


def _user_count_reply(*fields: Any) -> CountReply:
    return _count_reply(*fields[:-1])._replace(others=fields[-1])


decode_user_count_reply: Final = message(
    _user_count_reply, *REPLY_FIELDS, uint("count"), list_of("rows", decode_listed, 0, OTHERS_MAX)
)
