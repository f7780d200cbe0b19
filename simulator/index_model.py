"""The reference model of indexes: which entries a record has, and which indexes a shard knows.

The map stores no entries. They are computed from its records whenever a range check or a lock needs
them. The model implements the rows of `shardkv/protocol/indexes.py` and the definitions of
`index_fields.py` again, and shares only the encoding of terms with the product. `index_workload.py`
checks that encoding against plain JSON.
"""

import codecs
import re
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from hashlib import blake2b
from itertools import product
from typing import Any, Final, NamedTuple

import msgpack

from shardkv.protocol.case_folding import fold_case
from shardkv.protocol.index_fields import MISFIT, Kind, term_for
from shardkv.protocol.index_terms import NULL, Document, encode_text, parse, term_at
from shardkv.protocol.indexes import CATALOG, INDEX_ROWS
from shardkv.protocol.internal_keys import form_of
from simulator.commit_checker import State

CACHE_SIZE: Final = 4096
UNBUILT_STATES: Final = ("building", "suspended")
_CATALOG_KEY: Final = re.compile(
    re.escape(CATALOG) + rb"(((?:[0-9a-f]{2})+)(?:\{.*\})?/)(\{\d+\})", re.DOTALL
)
LIST_ITEMS_MAX: Final = 256
_TYPES: Final = {
    "any": (str, bytes, float, bool), "boolean": (bool,), "number": (bytes, float),
    "decimal": (str, bytes),
}  # fmt: skip
"""What a field of each kind holds, if not text. A parsed integer is its digits, as bytes."""
_BYTE_ORDER_MARKS: Final = (
    b"", codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, b"\0" + codecs.BOM_UTF16_BE,
    codecs.BOM_UTF32_BE,
)  # fmt: skip

Path = tuple[tuple[str, bytes, tuple[str, ...]], ...]
"""The name, the default term and the aliases of each member that leads to a field."""


class Definition(NamedTuple):
    """One field of an index."""

    kind: str
    path: Path
    ignores_case: bool = False
    is_list: bool = False


Definitions = tuple[Definition, ...]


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
    definitions: Definitions = ()
    """Empty in an index of catalog format 1."""

    def __repr__(self) -> str:
        return f"the {self.state} index of {self.prefix!r} by {', '.join(self.fields)}"

    def head(self, kind: bytes) -> bytes:
        return INDEX_ROWS + kind + self.name

    def terms(self, key: bytes, value: bytes | None) -> tuple[bytes, ...]:
        """Return the terms of each field of a record, or none if it has no entry."""
        if value is None or not self._covers(key):
            return ()
        return _terms(self.fields, self.definitions, value)

    def is_misfit(self, key: bytes, value: bytes | None) -> bool:
        """Return whether the index cannot hold a record."""
        if value is None or not self._covers(key):
            return False
        terms = self.terms(key, value)
        return MISFIT in terms if terms else _starts_like_an_object(value)

    def _covers(self, key: bytes) -> bool:
        return key.startswith(self.prefix) and form_of(key) is None

    def unique_value(self, key: bytes, value: bytes | None) -> bytes:
        """Return what no other record may have, or b"" if the record has nothing of the kind."""
        terms = self.terms(key, value)
        return b"" if NULL in terms else b"".join(terms)

    def entries(self, key: bytes, value: bytes | None) -> list[bytes]:
        if not (terms := self.terms(key, value)):
            return []
        name = encode_text(key.removeprefix(self.prefix))
        choices = product(*[re.findall(rb"[^\0]+\0", each) for each in terms])
        return [self.head(b"e") + b"".join(chosen) + name + self.tag for chosen in choices]

    def reverse_key(self, key: bytes) -> bytes:
        return self.head(b"r") + blake2b(key, digest_size=16).hexdigest().encode() + self.tag


@lru_cache(maxsize=CACHE_SIZE)
def _terms(fields: tuple[str, ...], definitions: Definitions, value: bytes) -> tuple[bytes, ...]:
    document = parse(value)
    if document is None:
        return ()
    if not definitions:
        return tuple([term_at(document, field.split(".")) for field in fields])
    return tuple([_term_in(document, field, field.path) for field in definitions])


def _term_in(members: Document, field: Definition, path: Path) -> bytes:
    """Return the term of a field, given an object and the rest of the path from there."""
    (name, default, aliases), rest = path[0], path[1:]
    if any(alias in members for alias in aliases):
        return MISFIT
    member, flat_name = members.get(name), "__".join(step[0] for step in path)
    if field.kind == "any" and flat_name in members and not isinstance(member, dict):
        return _term_of(field, members[flat_name])
    if name not in members:
        return default
    if not rest:
        return _term_of(field, member)
    if isinstance(member, dict):
        return _term_in(member, field, rest)
    return MISFIT if member is not None and rest[0][1] == MISFIT else NULL


def _term_of(field: Definition, value: Any) -> bytes:
    if value is None:
        return NULL
    if field.is_list:
        if not isinstance(value, list) or len(value) > LIST_ITEMS_MAX:
            return MISFIT
        scalar = field._replace(is_list=False)
        terms = sorted({_term_of(scalar, item) for item in value if item is not None})
        return MISFIT if MISFIT in terms else b"".join(terms) or NULL
    if type(value) not in _TYPES.get(field.kind, (str,)):
        return MISFIT
    is_folded = field.ignores_case and isinstance(value, str)
    return term_for(Kind(field.kind), fold_case(value) if is_folded else value)


def _starts_like_an_object(value: bytes) -> bool:
    texts = [value.removeprefix(mark) for mark in _BYTE_ORDER_MARKS]
    return any(text.lstrip(b" \t\r\n\0").startswith(b"{") for text in texts)


@lru_cache(maxsize=CACHE_SIZE)
def indexes_in(key: bytes, value: bytes | None) -> tuple[IndexCopy, ...]:
    """Return the indexes in a copy of a catalog, or none if the row is something else."""
    found = _CATALOG_KEY.fullmatch(key)
    if found is None or value is None:
        return ()
    scope, prefix, tag = found.groups()
    indexed = bytes.fromhex(prefix.decode())
    return tuple(
        IndexCopy(indexed, scope + id_, fields, is_unique, state, tag, _definitions(*format_2[:1]))
        for id_, fields, is_unique, state, *format_2 in msgpack.unpackb(value, use_list=False)[1]
    )


def _definitions(rows: Iterable[Any] = ()) -> Definitions:
    return tuple([Definition(*row) for row in rows])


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
        return [each for value in values for index in indexes for each in index.entries(key, value)]


def find_complete(indexes: Iterable[IndexCopy], prefix: bytes) -> IndexCopy | None:
    """Return the index that is past `building` and whose entries a prefix selects, if any."""
    for index in indexes:
        if index.state not in UNBUILT_STATES and prefix.startswith(index.head(b"e")):
            return index
    return None
