"""The reference model of indexes: which entries a record has, and which indexes a shard knows.

The map stores no entries. They are computed from its records whenever a range check or a lock needs
them. The model implements the rows of `shardkv/protocol/indexes.py` again, and shares only the
encoding of terms with the product. `index_workload.py` checks that encoding against plain JSON.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from hashlib import blake2b
from typing import Final, NamedTuple

import msgpack

from shardkv.protocol.index_terms import NULL, encode_text, parse, term_at
from shardkv.protocol.indexes import CATALOG, INDEX_ROWS
from shardkv.protocol.internal_keys import form_of
from simulator.commit_checker import State

CACHE_SIZE: Final = 4096
_CATALOG_KEY: Final = re.compile(
    re.escape(CATALOG) + rb"(((?:[0-9a-f]{2})+)(?:\{.*\})?/)(\{\d+\})", re.DOTALL
)


class IndexCopy(NamedTuple):
    """An index, as one shard's copy of the catalog describes it."""

    prefix: bytes
    name: bytes
    """Its scope and ID, which follow the kind in the keys of all of its rows."""
    fields: tuple[str, ...]
    is_unique: bool
    state: str
    tag: bytes
    """The hash tag of the shard."""

    def __repr__(self) -> str:
        return f"the {self.state} index of {self.prefix!r} by {', '.join(self.fields)}"

    def head(self, kind: bytes) -> bytes:
        return INDEX_ROWS + kind + self.name

    def terms(self, key: bytes, value: bytes | None) -> tuple[bytes, ...]:
        """Return the terms of a record, or none if it has no entry."""
        if value is None or not key.startswith(self.prefix) or form_of(key) is not None:
            return ()
        return _terms(self.fields, value)

    def unique_value(self, key: bytes, value: bytes | None) -> bytes:
        """Return what no other record may have, or b"" if the record has nothing of the kind."""
        terms = self.terms(key, value)
        return b"" if NULL in terms else b"".join(terms)

    def entry(self, key: bytes, value: bytes | None) -> bytes | None:
        if not (terms := self.terms(key, value)):
            return None
        name = encode_text(key.removeprefix(self.prefix))
        return self.head(b"e") + b"".join(terms) + name + self.tag

    def reverse_key(self, key: bytes) -> bytes:
        return self.head(b"r") + blake2b(key, digest_size=16).hexdigest().encode() + self.tag


@lru_cache(maxsize=CACHE_SIZE)
def _terms(fields: tuple[str, ...], value: bytes) -> tuple[bytes, ...]:
    document = parse(value)
    if document is None:
        return ()
    return tuple([term_at(document, field.split(".")) for field in fields])


@lru_cache(maxsize=CACHE_SIZE)
def indexes_in(key: bytes, value: bytes | None) -> tuple[IndexCopy, ...]:
    """Return the indexes in a copy of a catalog, or none if the row is something else."""
    found = _CATALOG_KEY.fullmatch(key)
    if found is None or value is None:
        return ()
    scope, prefix, tag = found.groups()
    return tuple(
        IndexCopy(bytes.fromhex(prefix.decode()), scope + id_, tuple(fields), is_unique, state, tag)
        for id_, fields, is_unique, state in msgpack.unpackb(value)[1]
    )


class IndexModel:
    """The catalogs of all shards.

    A change of a catalog takes effect in the map when it commits, but each shard maintains and
    locks entries by the copy that it has stored, until it learns the outcome.

    Attributes:
        catalog_keys: The keys of all copies that the map has ever had, by shard.
        stored: The indexes that each shard had stored before its latest command.
    """

    def __init__(
        self, state_of: Callable[[bytes], State], shard_of: Callable[[bytes], int]
    ) -> None:
        self._state_of, self._shard_of = state_of, shard_of
        self.catalog_keys: dict[int, dict[bytes, None]] = {}
        self.stored: dict[int, list[IndexCopy]] = {}

    def committed(self, shard: int) -> Iterator[IndexCopy]:
        """Yield the indexes that a shard has in the map."""
        for key in self.catalog_keys.get(shard, ()):
            yield from indexes_in(key, self._state_of(key)[0])

    def named_by(self, shard: int, prefix: bytes) -> IndexCopy | None:
        """Return the complete index of a shard whose entries a prefix selects, if any."""
        return find_complete([*self.stored.get(shard, ()), *self.committed(shard)], prefix)

    def entries(self, key: bytes, values: Iterable[bytes | None]) -> list[bytes]:
        """Return the entries that a record would have in its shard with any of these values."""
        indexes = self.stored.get(self._shard_of(key), ()) if self.stored else ()
        found = [index.entry(key, value) for value in values for index in indexes]
        return [entry for entry in found if entry is not None]


def find_complete(indexes: Iterable[IndexCopy], prefix: bytes) -> IndexCopy | None:
    """Return the index that is past `building` and whose entries a prefix selects, if any."""
    for index in indexes:
        if index.state != "building" and prefix.startswith(index.head(b"e")):
            return index
    return None
