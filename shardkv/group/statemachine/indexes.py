"""The indexes of one shard, which it maintains from the JSON values of its own records.

**Invariant: after every command, the entries of each index that is past `building` are a function
of the shard's records.** Clients never write entries, so it holds whichever program writes, and for
expiry and range deletes. `protocol/indexes.py` defines the rows. The rules are:

- **I1.** Every command changes records through `IndexingRows`, which updates their entries in the
  same batch.
- **I2.** A prepared write also locks the old and new entries of its record. Queries and range
  checks therefore wait for it. These locks are not stored: they are a function of the prepared
  part, the locked records and the catalog, and are derived again when the catalog changes.
- **I3.** A write, expiry or range delete conflicts with a range lock on an old or new entry.
- **I4.** Every entry has its record's version, so a range check of entries covers the records too.
- **I5.** A step of a build never passes a write-locked key (`index_builds.py`), so it does not
  change what I2 derives.
- **I6.** A shard lists only the entries of an index that it has, and that is past `building`.
- **I7.** A query in a transaction also checks a copy of the catalog, because a range lock protects
  nothing once its index is dropped (`shardkv/records/indexes/plans.py`).
- **I8.** A listing returns each entry with its record, read from the same state.
- **I9.** From feature level 9 on, a write is rejected if a program could read it as a record that
  its entries do not describe (`protocol/index_fields.py`). The client finds the reason.

A record has one entry in an index, or one for each distinct item of an indexed list. To find the
old entries, a shard parses the old value. A large record has a reverse row for each index instead.
Otherwise, one short command that deletes hundreds of them would stall every replica for seconds.
"""

from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from typing import Final, Protocol

from raft.disk.range_heads import Range, RangeHead, heads
from raft.ports import LazyRow, LazyWrite, Reader, Rows
from shardkv.common.limits import KIB
from shardkv.common.types import Answer, Code
from shardkv.errors import InvalidArgument
from shardkv.group.statemachine.old_rules import MISFIT_LEVEL
from shardkv.group.statemachine.rows import (
    DATA_KEY_BYTES,
    ROW_OVERHEAD_BYTES,
    RowDamaged,
    after_prefix,
)
from shardkv.protocol.commands import Addition, Op
from shardkv.protocol.index_fields import MISFIT, starts_like_an_object
from shardkv.protocol.index_terms import END, parse
from shardkv.protocol.indexes import (
    CATALOG,
    Index,
    IndexState,
    decode_catalog,
    has_misfit,
    has_null,
    prefix_of,
    row_head,
)
from shardkv.protocol.internal_keys import form_of

PARSED_ROW_BYTES_MAX: Final = 2 * KIB
"""A record with a larger row has reverse rows. This is part of the stored format."""
ENTRIES_PER_STEP: Final = 4096
"""A step of a build or range delete ends once it has changed this many. This is a format."""
CHECKED_BYTES_MAX: Final = 512 * KIB
_LATER_MISFIT: Final = END + MISFIT
_DELETE: Final = Op.DELETE  # An enum lookup takes 60 ns.

type Entries = list[list[bytes]]
"""A record's entries in each of some indexes. There are none if the value is not a document."""


class KeyWrite(Protocol):
    """A write that a command or a prepared part contains."""

    @property
    def op(self) -> Op: ...
    @property
    def key(self) -> bytes: ...
    @property
    def value(self) -> bytes: ...


def first_unfit(indexes: Sequence[Index], entries: Entries, value: bytes) -> Index | None:
    """Return one of some indexes that cannot hold a value, given its entries in them (I9)."""
    for at, own in enumerate(entries):
        index, entry = indexes[at], own[0]  # A misfit is in all of them.
        is_suspect = entry.startswith(MISFIT, len(index.head)) or _LATER_MISFIT in entry
        if is_suspect and has_misfit(index.terms_in(entry)):
            return index
    return indexes[0] if not entries and starts_like_an_object(value) else None


class ShardIndexes:
    """The catalogs of one shard copy. The in-memory state mirrors the rows while it is served.

    Attributes:
        by_head: Every index, by `Index.head`.
        entries_deleted: A counter, by which a caller can limit the work of one command.
        has_lists: Whether a record can have several entries in one of the indexes.
        listable: The heads of those that have all of their entries (I6).
        prefixes: The indexed prefixes.
        tag: The hash tag that routes to this shard, or empty if it has no index.
        unique: The unique indexes that are enforced.
    """

    __slots__ = (
        "_base",
        "_checked",
        "_checked_bytes",
        "by_head",
        "entries_deleted",
        "has_lists",
        "listable",
        "prefixes",
        "tag",
        "unique",
    )

    def __init__(self, data_prefix: bytes) -> None:
        self._base = data_prefix
        # The entries that a check has derived for each key, so that the write need not parse again.
        self._checked: dict[bytes, tuple[bytes, list[Index], Entries]] = {}
        self._checked_bytes = 0
        self.by_head: dict[bytes, Index] = {}
        self.entries_deleted = 0
        self.has_lists = False
        self.listable: frozenset[bytes] = frozenset()
        self.prefixes: tuple[bytes, ...] = ()
        self.tag = b""
        self.unique: tuple[Index, ...] = ()

    def load(self, rows: Reader) -> None:
        """Read the catalogs.

        Raises:
            RowDamaged: A catalog is malformed.
        """
        found: dict[bytes, Index] = {}
        lo = self._base + CATALOG
        for row_key, row in rows.range(lo, after_prefix(lo)):
            key = row_key[DATA_KEY_BYTES:]
            if (prefix := prefix_of(key)) is None:
                continue  # Before feature level 8, an administrator could write any reserved key.
            try:
                indexes = decode_catalog(prefix, row[ROW_OVERHEAD_BYTES:])
            except InvalidArgument:
                raise RowDamaged(row_key, row) from None
            found.update({index.head: index for index in indexes})
            self.tag = key[len(row_head(CATALOG, prefix)) :]
        self.by_head = found
        self.has_lists = any(index.has_list for index in found.values())
        self.listable = frozenset(
            [head for head, index in found.items() if index.state.has_all_entries]
        )
        unique = [index for index in found.values() if index.is_unique]
        self.unique = tuple([index for index in unique if index.state is not IndexState.BUILDING])
        self.prefixes = tuple({index.prefix: None for index in found.values()})

    def covering(self, key: bytes) -> list[Index]:
        """Return the indexes in which a key may have an entry."""
        if not key.startswith(self.prefixes) or form_of(key) is not None:
            return []
        return [index for index in self.by_head.values() if key.startswith(index.prefix)]

    def overlapping(self, prefix: bytes) -> list[Index]:
        """Return the indexes in which a key with this prefix may have an entry."""
        indexes = self.by_head.values()
        return [each for each in indexes if each.prefix.startswith(prefix[: len(each.prefix)])]

    def entries(self, indexes: Sequence[Index], key: bytes, value: bytes | None) -> Entries:
        document = parse(value)
        if document is None:
            return []
        return [index.entries(key, document, self.tag) for index in indexes]

    def stored_entries(
        self, rows: Reader, indexes: Sequence[Index], key: bytes, row: bytes | None
    ) -> Entries:
        """Return the entries that a record's stored row has, or will have once they are built."""
        if row is None:
            return []
        if len(row) <= PARSED_ROW_BYTES_MAX:
            return self.entries(indexes, key, row[ROW_OVERHEAD_BYTES:])
        return [
            index.entries_in_reverse(reverse[ROW_OVERHEAD_BYTES:], self.tag)
            for index in indexes
            if (reverse := rows.get(self._base + index.reverse_key(key, self.tag))) is not None
        ]

    def affected_entries(
        self, rows: Reader, writes: Sequence[KeyWrite | Addition]
    ) -> dict[bytes, list[bytes]]:
        """Return the old and new entries of each record that these writes would change (I2, I3)."""
        values: dict[bytes, bytes] = {}
        for write in writes:
            key = write.key
            if not key.startswith(self.prefixes):
                continue
            if isinstance(write, Addition) or write.op is Op.DELETE:
                values[key] = b""  # A number is no document either.
            elif write.op is Op.PUT:
                values[key] = write.value
            elif key in values:
                values[key] += write.value
            else:
                values[key] = (rows.get(self._base + key) or b"")[ROW_OVERHEAD_BYTES:] + write.value
        found: dict[bytes, list[bytes]] = {}
        for key, value in values.items():
            indexes = self.covering(key)
            old = self.stored_entries(rows, indexes, key, rows.get(self._base + key))
            found[key] = [*dict.fromkeys(chain(*old, *self.entries(indexes, key, value)))]
        return found

    def may_reject(self, writes: Sequence[KeyWrite], verified: Sequence[bytes]) -> bool:
        """Return False if `check` would accept these blind writes whatever the stored rows are."""
        prefixes = tuple([index.prefix for index in self.unique if index.head not in verified])
        return any(
            write.key.startswith(prefixes) or self._unfit(write.key, write.value) is not None
            for write in writes
            if write.op is not _DELETE and write.key.startswith(self.prefixes)
        )

    def _unfit(self, key: bytes, value: bytes) -> Index | None:
        """Return an index that cannot hold a value."""
        if not (indexes := self.covering(key)):
            return None
        entries = self.entries(indexes, key, value)
        if self._checked_bytes > CHECKED_BYTES_MAX:
            self._checked, self._checked_bytes = {}, 0
        self._checked[key] = value, indexes, entries
        size = len(key) + len(value)
        for own in entries:
            for entry in own:
                size += len(entry)
        self._checked_bytes += size
        return first_unfit(indexes, entries, value)

    def check(
        self, rows: Reader, key: bytes, value: bytes, verified: Sequence[bytes], level: int
    ) -> Answer | None:
        """Reject a misfit (I9), or a new value in a unique index that is not verified.

        The latter is U1 in `shardkv/client/indexes/unique.py`.
        """
        if level >= MISFIT_LEVEL and (unfit := self._unfit(key, value)) is not None:
            return Answer(Code.UNIQUE_CHECK_NEEDED, (len(unfit.prefix),))
        covering = self.covering(key) if self.unique else ()
        indexes = [each for each in covering if each in self.unique and each.head not in verified]
        new = self.entries(indexes, key, value) if indexes else ()
        old = self.stored_entries(rows, indexes, key, rows.get(self._base + key)) if new else ()
        for index, own in zip(indexes, new, strict=False):
            if own not in old and not has_null(index.terms_in(own[0])):
                return Answer(Code.UNIQUE_CHECK_NEEDED, (len(index.prefix),))
        return None

    def update(self, rows: Rows, key: bytes, row: bytes | None) -> None:
        """Change a key's entries, before its row is replaced by `row` or deleted (I1)."""
        indexes = self.covering(key)
        if not indexes:
            return
        base = self._base
        stored = rows.get(base + key)
        old = self.stored_entries(rows, indexes, key, stored)
        if stored is not None and old and len(stored) > PARSED_ROW_BYTES_MAX:
            for index in indexes:
                rows.delete(base + index.reverse_key(key, self.tag))
        new = [] if row is None else self.add(rows, indexes, key, row)
        for own in old:
            if own not in new:
                kept = set(chain(*new)) if self.has_lists else ()
                for entry in own:
                    if entry not in kept:
                        rows.delete(base + entry)
                        self.entries_deleted += 1

    def add(self, rows: Rows, indexes: Sequence[Index], key: bytes, row: bytes) -> Entries:
        """Write the entries of a record's row, and return them."""
        base, header = self._base, row[:ROW_OVERHEAD_BYTES]  # The header has the version (I4).
        value, checked = row[ROW_OVERHEAD_BYTES:], self._checked.pop(key, None)
        if checked is not None and checked[:2] == (value, indexes):
            entries = checked[2]
        else:
            entries = self.entries(indexes, key, value)
        for own in entries:
            for entry in own:
                rows.put(base + entry, header + key)
        if len(row) > PARSED_ROW_BYTES_MAX:
            for index, own in zip(indexes, entries, strict=False):
                rows.put(base + index.reverse_key(key, self.tag), header + index.reverse_value(own))
        return entries


class IndexingRows:
    """A view of a shard's rows that updates the entries of each record that it changes (I1)."""

    __slots__ = ("_base", "_indexes", "_rows")

    def __init__(self, rows: Rows, indexes: ShardIndexes, data_prefix: bytes) -> None:
        self._rows = rows
        self._indexes = indexes
        self._base = data_prefix

    def get(self, key: bytes) -> bytes | None:
        return self._rows.get(key)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._rows.range(lo, hi, reverse=reverse)

    def heads(
        self,
        ranges: Sequence[Range],
        rows_max: int,
        bytes_max: int,
        skip: int = 0,
        resolve: bool = True,
    ) -> list[RangeHead]:
        return heads(self._rows, ranges, rows_max, bytes_max, skip, resolve)

    def put(self, key: bytes, value: bytes) -> None:
        if key.startswith(self._indexes.prefixes, DATA_KEY_BYTES) and key.startswith(self._base):
            self._indexes.update(self._rows, key[DATA_KEY_BYTES:], value)
        self._rows.put(key, value)

    def put_lazy(self, key: bytes, row: LazyRow) -> None:
        self._rows.put_lazy(key, row)  # No data row is lazy.

    def delete(self, key: bytes) -> None:
        if key.startswith(self._indexes.prefixes, DATA_KEY_BYTES) and key.startswith(self._base):
            self._indexes.update(self._rows, key[DATA_KEY_BYTES:], None)
        self._rows.delete(key)

    def writes(self) -> Collection[LazyWrite]:
        return self._rows.writes()
