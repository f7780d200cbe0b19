"""The rows of indexes. They are data rows with reserved keys, so they move and are backed up.

=======================================  ===========================================================
Key                                      Value
=======================================  ===========================================================
`CATALOG scope {shard}`                  the prefix's *catalog*: format, and [ID, fields, whether it
                                         is unique, state] of each index. Format 2 adds its
                                         definitions and readers. Each shard has a copy
`ENTRY scope ID terms key {shard}`       an *entry*, in its record's shard and with its record's
                                         version: the record's key
`REVERSE scope ID digest {shard}`        for a large record, the keys of its entries
`PROGRESS scope ID {shard}`              where an unfinished build or cleanup continues
`GUARD scope ID bucket`                  fingerprints of unique values
                                         (`shardkv/client/indexes/unique.py`)
=======================================  ===========================================================

The *scope* is the indexed prefix in hexadecimal, followed by its hash tag if it has one, so that
all rows of a tagged prefix stay in one shard. `{shard}` is a hash tag that routes to the shard.
`index_fields.py` defines the terms, and `statemachine/indexes.py` states the invariants.
"""

import re
from collections.abc import Iterable, Sequence
from enum import StrEnum
from functools import lru_cache
from hashlib import blake2b
from itertools import count, product
from struct import Struct
from typing import Any, Final

import msgpack

from shardctrler.types import ShardId
from shardkv.common.limits import (
    INDEX_FIELD_BYTES_MAX,
    INDEX_FIELDS_MAX,
    INDEX_PREFIX_BYTES_MAX,
    INDEXES_MAX,
)
from shardkv.common.routing import SlotRouting, hash_tag
from shardkv.errors import InvalidArgument
from shardkv.protocol.files import GUARD as GUARD
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.files import INDEX_ROWS as INDEX_ROWS
from shardkv.protocol.index_fields import (
    LIST_SUFFIX,
    MISFIT,
    Field,
    Kind,
    decode_field,
    encode_field,
    split_terms,
    starts_like_an_object,
)
from shardkv.protocol.index_terms import DEPTH_MAX, END, NULL, Document, encode_text, term_at
from shardkv.protocol.internal_keys import RESERVED

CATALOG: Final = INDEX_ROWS + b"c"
ENTRY: Final = INDEX_ROWS + b"e"
PROGRESS: Final = INDEX_ROWS + b"p"
REVERSE: Final = INDEX_ROWS + b"r"

ID_BYTES: Final = 16
BUCKET_BYTES: Final = 4
GUARD_BYTES_MAX: Final = 512
DEFINITIONS_LEVEL: Final = 9
"""From this feature level on, indexes have definitions, and shards reject misfits."""
READERS_MAX: Final = 16
SUSPENSION_LEVEL: Final = 9
"""The feature level from which every node reads the states that follow a loss of writes."""
_ID: Final = re.compile(rb"[0-9a-f]{%d}" % ID_BYTES)
_BUCKET: Final = re.compile(rb"[0-9a-f]{%d}" % BUCKET_BYTES)
_HEXADECIMAL: Final = re.compile(rb"(?:[0-9a-f]{2})+")
_KEY_LENGTH: Final = Struct(">H")


class IndexState(StrEnum):
    """How far an index has been built. The values are stored in catalogs."""

    BUILDING = "building"
    """Writes maintain its entries, but older records may not have any yet."""
    ENFORCED = "enforced"
    """A unique index that has all entries and rejects new duplicates, but may hold older ones."""
    READY = "ready"
    """Queries can use it."""
    SUSPENDED = "suspended"
    """Like `BUILDING`, for a unique index after a loss of writes. It rejects all new values."""
    RECHECKING = "rechecking"
    """Like `ENFORCED`, for an index that was suspended. An older duplicate does not drop it."""

    @property
    def has_all_entries(self) -> bool:
        return self not in (IndexState.BUILDING, IndexState.SUSPENDED)


class Index:
    """One index of a catalog. Only its state and its readers ever change.

    Attributes:
        head: What the keys of all of its entries start with.
        definitions: How it reads each field. An index of catalog format 1 has none.
        has_list: Whether one of the fields is a list. Such an index is never unique.
        readers: The digests of the validators under which its records have been verified.
    """

    __slots__ = (
        "definitions", "fields", "has_list", "head", "id", "is_unique", "prefix", "readers", "state"
    )  # fmt: skip

    def __init__(
        self,
        prefix: bytes,
        id_: bytes,
        fields: tuple[str, ...],
        is_unique: bool,
        state: IndexState,
        definitions: tuple[Field, ...] = (),
        readers: tuple[bytes, ...] = (),
    ) -> None:
        self.prefix = prefix
        self.id = id_
        self.fields = fields
        self.is_unique = is_unique
        self.state = state
        self.definitions = definitions
        self.readers = readers
        self.head = row_head(ENTRY, prefix) + id_
        self.has_list = any(field.is_list for field in definitions)

    @property
    def folded(self) -> tuple[str, ...]:
        """The fields that ignore case."""
        pairs = zip(self.fields, self.definitions, strict=False)
        return tuple([name for name, field in pairs if field.ignores_case])

    def in_state(self, state: IndexState, reader: bytes = b"") -> "Index":
        """Return the index in another state, and with one more reader if that is not empty."""
        readers = (*self.readers, reader)[-READERS_MAX:] if reader else self.readers
        return Index(
            self.prefix, self.id, self.fields, self.is_unique, state, self.definitions, readers
        )

    def has_reader(self, reader: bytes) -> bool:
        """Return whether the definitions describe how a model with these validators reads."""
        return bool(self.definitions) and (not reader or reader in self.readers)

    def terms(self, document: Document) -> bytes:
        """Return the terms of a record's fields, one after another. None may be a list."""
        if len(self.definitions) == 1:
            return self.definitions[0].term_in(document)
        if self.definitions:
            return b"".join([field.term_in(document) for field in self.definitions])
        return b"".join([term_at(document, field.split(".")) for field in self.fields])

    def rejection_of(self, value: bytes, document: Document | None) -> str | None:
        """Return why the index cannot hold a value, given the result of `parse`, or else None."""
        if document is not None:
            for name, field in zip(self.fields, self.definitions, strict=False):
                if field.term_in(document) == MISFIT:
                    as_list = field._replace(is_list=True)
                    is_list = field.kind is Kind.ANY and as_list.term_in(document) != MISFIT
                    advice = f"; the index of a list is named {name + LIST_SUFFIX!r}" * is_list
                    return f"its {name!r} {field.requirement}{advice}"
        elif starts_like_an_object(value):
            return (
                "it starts like a JSON object, but is not valid JSON in UTF-8 without a byte order "
                f"mark, or is nested more than {DEPTH_MAX} deep"
            )
        return None

    def entries(self, key: bytes, document: Document, tag: bytes) -> list[bytes]:
        """Return the keys of a record's entries, given the tag of the record's shard.

        There is one for each term of a list, and thus always at least one.
        """
        name = encode_text(key[len(self.prefix) :])
        if not self.has_list:
            return [b"".join((self.head, self.terms(document), name, tag))]
        choices = [split_terms(field.term_in(document)) for field in self.definitions]
        return [b"".join((self.head, *terms, name, tag)) for terms in product(*choices)]

    def terms_in(self, entry: bytes) -> bytes:
        """Return the terms that the key of an entry contains."""
        start = end = len(self.head)
        for _ in self.fields:
            end = entry.index(END, end) + 1
        return entry[start:end]

    def reverse_key(self, key: bytes, tag: bytes) -> bytes:
        digest = blake2b(key, digest_size=16).hexdigest().encode()
        return b"".join((REVERSE, self.head[len(ENTRY) :], digest, tag))

    def reverse_value(self, entries: Sequence[bytes]) -> bytes:
        """Return the value of a reverse row: the head, and then the rest of each entry."""
        return self.head + b"".join([entry[len(self.head) :] for entry in entries])

    def entries_in_reverse(self, value: bytes, tag: bytes) -> list[bytes]:
        """Return what `reverse_value` was given. After the head, only the tag has a `{`."""
        return [self.head + rest + tag for rest in value[len(self.head) :].split(tag)[:-1]]


def has_null(terms: bytes) -> bool:
    """Return whether one of the terms is null. As in SQL, such values are never duplicates."""
    return END + NULL in END + terms


def has_misfit(terms: bytes) -> bool:
    return END + MISFIT in END + terms


# Keys


def check_prefix(prefix: bytes) -> None:
    """Raise `InvalidArgument` unless a prefix can have indexes."""
    if not 1 <= len(prefix) <= INDEX_PREFIX_BYTES_MAX:
        raise InvalidArgument(
            f"an index needs a view whose prefix has 1 to {INDEX_PREFIX_BYTES_MAX} bytes, not "
            f"{len(prefix)}"
        )
    if any(each.startswith(prefix) or prefix.startswith(each) for each in RESERVED):
        raise InvalidArgument("a prefix that includes the store's reserved keys cannot be indexed")


def row_head(kind: bytes, prefix: bytes) -> bytes:
    """Return what the keys of a prefix's rows of one kind start with."""
    tag = hash_tag(prefix)
    return b"%b%b%b/" % (kind, prefix.hex().encode(), b"" if tag == prefix else b"{%b}" % tag)


def prefix_of(key: bytes) -> bytes | None:
    """Return the indexed prefix that a row belongs to, or that all rows starting with `key` do."""
    found = _HEXADECIMAL.match(key, len(CATALOG)) if key.startswith(INDEX_ROWS) else None
    if found is None:
        return None
    prefix = bytes.fromhex(found[0].decode())
    return prefix if key.startswith(row_head(key[: len(CATALOG)], prefix)) else None


def rows_under(kind: bytes, start: bytes) -> bytes:
    """Return what one kind of rows starts with, for all prefixes that begin with `start`."""
    return kind + start.hex().encode()


def start_of(listed: bytes) -> bytes | None:
    """Return the `start` for which `rows_under` gives this, unless that is empty."""
    found = _HEXADECIMAL.fullmatch(listed, len(CATALOG)) if listed.startswith(INDEX_ROWS) else None
    return None if found is None else bytes.fromhex(found[0].decode())


def head_of(key: bytes) -> bytes | None:
    """Return the `Index.head` of the index that a key or prefix of any kind names, if any."""
    if (prefix := prefix_of(key)) is None:
        return None
    start = row_head(ENTRY, prefix)
    found = _ID.match(key, len(start))
    return None if found is None else start + found[0]


def head_of_guard(key: bytes) -> bytes | None:
    """Return the `Index.head` of the index that has a guard with this key, if that is valid."""
    return _exact_head(key[:-BUCKET_BYTES]) if _BUCKET.fullmatch(key[-BUCKET_BYTES:]) else None


@lru_cache(maxsize=256)  # A bulk load writes a guard for every record.
def _exact_head(start: bytes) -> bytes | None:
    head = head_of(start)
    return head if head is not None and with_kind(GUARD, head) == start else None


def with_kind(kind: bytes, head: bytes) -> bytes:
    """Return what the keys of an index's rows of another kind start with."""
    return kind + head[len(ENTRY) :]


@lru_cache(maxsize=8)
def shard_tags(nshards: int) -> tuple[bytes, ...]:
    """Return a hash tag for each shard: the lowest number that routes to it."""
    routing, numbers = SlotRouting(nshards), count()
    found: dict[int, bytes] = {}
    while len(found) < nshards:
        tag = b"{%d}" % next(numbers)
        found.setdefault(routing(tag), tag)
    return tuple([found[shard] for shard in range(nshards)])


# Catalogs


def check_fields(fields: Iterable[object]) -> tuple[str, ...]:
    """Return the fields of an index, or raise `InvalidArgument`."""
    names: list[str] = []
    for field in fields:
        if type(field) is not str or not all(field.split(".")) or not field.isprintable():
            raise InvalidArgument(
                f'a field must be a name such as "email" or "address.city", not {field!r:.60}'
            )
        if len(field.encode()) > INDEX_FIELD_BYTES_MAX:
            raise InvalidArgument(
                f"the name of a field is limited to {INDEX_FIELD_BYTES_MAX} bytes"
            )
        names.append(field)
    if not 1 <= len(names) == len(set(names)) <= INDEX_FIELDS_MAX:
        raise InvalidArgument(f"an index needs 1 to {INDEX_FIELDS_MAX} different fields")
    return tuple(names)


def encode_catalog(indexes: Sequence[Index]) -> bytes:
    has_definitions = any(each.definitions for each in indexes)
    rows = [
        (each.id, each.fields, each.is_unique, each.state.value)
        + ([*map(encode_field, each.definitions)], each.readers) * has_definitions
        for each in indexes
    ]
    data: bytes = msgpack.packb((2 if has_definitions else 1, rows))
    return data


@lru_cache(maxsize=64)  # Every shard has a copy.
def decode_catalog(prefix: bytes, value: bytes | None) -> tuple[Index, ...]:
    """Return the indexes in a catalog's row. Raise `InvalidArgument` if it is malformed."""
    if value is None:
        return ()
    try:
        _, rows = msgpack.unpackb(value, max_array_len=INDEXES_MAX)
        indexes = tuple([_decode_index(prefix, *row) for row in rows])
    except (TypeError, ValueError, msgpack.UnpackException) as error:
        raise InvalidArgument(f"the catalog of an index is malformed: {error}") from None
    # A catalog has only one encoding, so no replica depends on what else msgpack would accept.
    if encode_catalog(indexes) != value or len({each.id for each in indexes}) < len(indexes):
        raise InvalidArgument("the catalog of an index is malformed, or has a newer format")
    return indexes


def _decode_index(
    prefix: bytes,
    id_: Any,
    fields: Any,
    is_unique: Any,
    state: Any,
    rows: Any = (),
    readers: Any = (),
) -> Index:
    if not _ID.fullmatch(id_) or type(is_unique) is not bool or type(state) is not str:
        raise ValueError("an index has an invalid ID, flag or state")
    if type(fields) is not list or not all(type(field) is str for field in fields):
        raise TypeError("an index has invalid fields")
    definitions = tuple(map(decode_field, rows))
    if len(definitions) not in (0, len(fields)) or not all(type(each) is bytes for each in readers):
        raise ValueError("an index has invalid definitions or readers")
    if sum([field.is_list for field in definitions]) > (0 if is_unique else 1):
        raise ValueError("an index has too many lists")
    return Index(
        prefix, id_, tuple(fields), is_unique, IndexState(state), definitions, tuple(readers)
    )


# Losses of writes

LOSS_REPORT: Final = row_head(INDEX_ROWS + b"l", HIDDEN)
"""Starts the key of the row that tells whether a shard's latest loss of writes has been *reported*.

Every loss starts a new epoch of the shard's versions (`statemachine/shard.py`). Once the unique
indexes that the loss may have broken are suspended, the start of that epoch is stored in this row.
It is a row of indexes, for a prefix that cannot have any. `group/server/admission/lost_writes.py`
states the invariant.
"""


def report_key(shard: ShardId, nshards: int) -> bytes:
    return LOSS_REPORT + shard_tags(nshards)[shard]


def encode_report(epoch_start: int) -> bytes:
    return b"%d" % epoch_start


# Listings of entries


def join_record(key: bytes, value: bytes) -> bytes:
    """Return what a listing reports as the value of an entry: its whole record."""
    return b"".join((_KEY_LENGTH.pack(len(key)), key, value))


def split_record(joined: bytes) -> tuple[bytes, bytes]:
    """Return the key and the value that `join_record` was given."""
    end = 2 + (joined[0] << 8 | joined[1])  # `_KEY_LENGTH`, without the cost of a call
    return joined[2:end], joined[end:]
