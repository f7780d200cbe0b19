"""Examples of every internal key form, and what bulk operations must do with them."""

import re
from collections.abc import Iterable, Mapping
from random import Random
from typing import NamedTuple

import msgpack

from shardkv.client.engine.inner_forms import allow_collection
from shardkv.client.selection import select
from shardkv.protocol import internal_keys as table
from shardkv.protocol.files import chunk_key, idempotency_record_key
from shardkv.protocol.internal_keys import KeyFormat
from shardkv.protocol.redis_segments import MARK, new_home, segment_key
from shardkv.redis.data.segments import encode_segment
from shardkv.redis.data.tree import Leaf
from shardkv.store.async_store import AsyncStore

HOUR = 3600.0
ID = b"0123456789abcdef"


class Example(NamedTuple):
    """A stored row.

    Attributes:
        form: The form of its key, or None for an ordinary key.
        follows: For a row of a collection, the key of its head. For a sibling, its original.
    """

    key: bytes
    value: bytes
    form: KeyFormat | None = None
    is_internal: bool = False
    ttl: float | None = None
    follows: bytes | None = None


def collection(key: bytes, home: bytes, *, is_legacy: bool = False) -> list[Example]:
    """Return the rows of a Redis list with one item in each of two segments."""
    if is_legacy:  # The form of version 0.3.0.
        effects = [("LHOME", home, key, 2), ("RPIECES", 0, 0, 1, 1, 0, 1)]
        head = MARK + b"".join(map(msgpack.packb, effects))
        segments = [MARK + msgpack.packb(("RPUSH", item)) for item in (b"a", b"b")]
    else:
        children = [((at,), 1, 10, at, None, {}) for at in range(2)]
        head = MARK + msgpack.packb(("TREE", b"list", home, key, [(1, children)], ()))
        segments = [encode_segment(Leaf([(0,)], [b"a"])), encode_segment(Leaf([(1,)], [b"b"]))]
    return [
        Example(home, key, table.HOME, True, follows=key),
        *[
            Example(segment_key(home, at), allow_collection(data), table.SEGMENT, True, follows=key)
            for at, data in enumerate(segments)
        ],
        Example(key, allow_collection(head)),
    ]


def _home(name: bytes) -> bytes:
    return new_home(name, Random(name))


COLLECTIONS = (b"cart", b"\0\1cart", b"zone/new", b"{t}q", b"old", b"}odd")
EXAMPLES = (
    *collection(b"cart", _home(b"cart")),
    *collection(b"\0\1cart", _home(b"\0\1cart")),  # In database 1.
    *collection(b"zone/new", _home(b"before")),  # Renamed.
    *collection(b"{t}q", _home(b"{t}q")),
    *collection(b"old", b"{old}/list/" + ID, is_legacy=True),
    *collection(b"}odd", b"{}odd}/list/" + ID),  # No checksum, and in several shards.
    Example(chunk_key("ab" * 16, 0), b"chunk", table.FILE_ROW, True, HOUR),
    Example(idempotency_record_key(b"name"), b"record", table.FILE_ROW, True, HOUR),
    Example(b"\0\xffpub{news}" + ID + ID[:14], b"\1text", table.PUBSUB_ROW, True, HOUR),
    Example(b"\0\xffpub{news}~owner", b"\0021", table.PUBSUB_ROW, True, HOUR),
    Example(table.SWEEPER_KEY, b"", table.SWEEPER, True, HOUR),
    Example(b"{job}/lock/" + ID * 2, b"holder", table.LOCK_CLAIM, True, HOUR),
    Example(b"app{7}/lock/" + ID * 2, b"holder", table.LOCK_CLAIM, True, HOUR),
    Example(b"{cart/7}/copy/" + ID, b"tea", table.SIBLING_ROW, follows=b"cart/7"),
    # Users' keys that only resemble internal ones.
    Example(b"{mine}/list/" + ID, b"cart", table.HOME),
    Example(b"{mine}/list/" + ID + b"/1", b"text", table.SEGMENT),
    Example(b"{long}/list/" + ID, b"x" * 5000, table.HOME),
    Example(segment_key(_home(b"cart"), 7), b"among real segments", table.SEGMENT),
    Example(b"{door}/lock/" + ID * 2, b"has no TTL", table.LOCK_CLAIM),
    *[
        Example(key, b"v")
        for key in (b"\0\xff\1", b"cart/7", b"zone/8", b"zone/9", b"{cart}x", b"\xff\xff\xff")
    ],
    Example(b"session", b"v", ttl=HOUR),
)
ALL_KEYS = frozenset(example.key for example in EXAMPLES)


class Selected(NamedTuple):
    """A prefix, or a range if `prefix` is None."""

    prefix: bytes | None
    start: bytes | None = None
    end: bytes | None = None

    def contains(self, key: bytes) -> bool:
        is_in_range = (self.start or b"") <= key and (self.end is None or key < self.end)
        return is_in_range and key.startswith(self.prefix or b"")

    @property
    def scope(self) -> bytes:
        return select(self.prefix or b"", self.start, self.end).scope

    def listed(self) -> list[bytes]:
        """Return the keys that a listing must show."""
        return sorted(
            each.key
            for each in EXAMPLES
            if self.contains(each.key) and (not each.is_internal or self._names(each))
        )

    def _names(self, example: Example) -> bool:
        if example.form is table.FILE_ROW and self.prefix is None:
            return False
        return example.form is not None and example.form.is_named_by(self.scope)

    def deleted(self) -> set[bytes]:
        """Return the keys that a range delete must count."""
        return {
            each.key
            for each in EXAMPLES
            if self.contains(each.key)
            and not each.is_internal
            and (not each.follows or self.contains(each.follows) or self.scope not in (b"", b"{"))
        }

    def remaining(self) -> set[bytes]:
        """Return the stored rows that a range delete must leave."""
        deleted = self.deleted()
        return {
            each.key
            for each in EXAMPLES
            if each.key not in deleted and not (each.is_internal and each.follows in deleted)
        }


def selections(examples: Iterable[Example]) -> list[Selected]:
    """Return the prefixes and ranges that begin or end in or at the keys of these examples."""
    found = [Selected(b""), Selected(None, b"zone/9")]
    for key, *_ in examples:
        cuts = {1, len(key), *[each.end() for each in re.finditer(rb"[}/]", key)]}
        found += [Selected(key[:cut]) for cut in sorted(cuts)]
        found += [Selected(None, key), Selected(None, b"", key), Selected(None, key, key + b"\0")]
    return list(dict.fromkeys(found))


def selections_for(form: KeyFormat) -> list[Selected]:
    """Return the selections around the examples of a form, and around the keys that they follow."""
    own = [each for each in EXAMPLES if each.form is form and not each.key.endswith(b"/0")]
    followed = {each.follows for each in own}
    return selections([*own, *[each for each in EXAMPLES if each.key in followed]])


def raw_rows(rows: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return rows that `put_many` accepts even if they belong to a Redis collection."""
    return {key: allow_collection(value) for key, value in rows.items()}


async def stored(kv: AsyncStore) -> set[bytes]:
    """Return the keys of all stored rows."""
    return {
        row.key for prefix in (b"", table.HIDDEN) async for row in kv._internals.list_stored(prefix)
    }


async def restore(kv: AsyncStore, present: Iterable[bytes] = ()) -> None:
    """Write the examples that are not present."""
    missing = ALL_KEYS - set(present)
    await kv.put_many(
        {
            each.key: allow_collection(each.value)
            for each in EXAMPLES
            if each.key in missing and not each.ttl
        }
    )
    await kv.put_many(
        {
            each.key: allow_collection(each.value)
            for each in EXAMPLES
            if each.key in missing and each.ttl
        },
        ttl=HOUR,
    )
