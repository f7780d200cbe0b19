"""Range scans on LevelDB."""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice, takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

from raft.disk.large_values.references import (
    BATCH_INDEX_PREFIX,
    INDEX_PREFIX,
    REFERENCE_PREFIX,
    references_prefix,
)
from raft.disk.large_values.store import LargeValues
from raft.disk.leveldb_binding import binding
from raft.disk.process import error_text
from raft.disk.range_heads import RangeHead
from raft.disk.records import REJOIN_ADVICE
from raft.errors import DataUnusable

if TYPE_CHECKING:
    from raft.disk.leveldb_binding import DB, RawIterator, RowIterator

OnError = Callable[[BaseException], NoReturn]
type Call = Callable[..., Any]
KEYSPACE_END: Final = INDEX_PREFIX + b"\xff" * 16
"""An upper bound on all keys, including index rows."""


def rows_between(
    db: "DB",
    lo: bytes,
    hi: bytes,
    *,
    reverse: bool,
    fail: OnError,
    large: LargeValues | None,
) -> Iterator[tuple[bytes, bytes]]:
    """Return a lazy scan of a range. The iterators are created now, which fixes what it sees.

    Args:
        large: Resolves references. With None, they are returned as they are stored.
    """
    try:
        raw = db.raw_iterator(verify_checksums=True, fill_cache=True)
        if reverse:
            scan = _scan_backward(raw, lo, hi, fail)
        else:
            rows = db.iterator(start=lo, verify_checksums=True, fill_cache=True)
            scan = _scan_forward(rows, raw, lo, hi, fail)
        return scan if large is None else large.resolve_rows(scan, fail)
    except binding().Error as error:
        fail(error)


def _scan_forward(
    rows: "RowIterator", raw: "RawIterator", lo: bytes, hi: bytes, fail: OnError
) -> Iterator[tuple[bytes, bytes]]:
    """Yield rows in key order, and fail if any cannot be read.

    plyvel's iterator checks LevelDB's status only when it has a row, so at an unreadable table it
    ends as if there were no more rows (observed with plyvel 1.5.1). A raw iterator always checks
    the status, so one repeats the last step if `rows` ends. Usually a row beyond `hi` ends the scan
    instead. That saves the second seek, which would skip the same tombstones again.
    """
    last = None
    try:
        for row in rows:
            if (last := row[0]) >= hi:
                return
            yield row
        raw.seek(lo if last is None else last + b"\0")
    except binding().Error as error:
        fail(error)
    finally:
        rows.close()
        raw.close()


def rows_from(raw: "RawIterator", lo: bytes, hi: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield rows in key order from a raw iterator, which stays open for the caller to reuse."""
    raw.seek(lo)
    while raw.valid() and (row := raw.item())[0] < hi:
        yield row
        raw.next()


def rows_in_bulk(
    db: "DB", call: Call, lo: bytes, hi: bytes, rows_max: int, reverse: bool
) -> list[tuple[bytes, bytes]] | None:
    """Return the first stored rows of a range, without running Python code for each of them.

    Return None if the iterator has ended, because that may hide an error (see `_scan_forward`).

    Args:
        call: Calls a function with arguments. Every use of LevelDB goes through it.
    """
    start, stop = (None, hi) if reverse else (lo, None)
    rows = call(
        db.iterator, reverse=reverse, start=start, stop=stop, verify_checksums=True, fill_cache=True
    )
    try:
        beyond = iter([(b"" if reverse else hi, b"")])
        is_in_range = (lo,).__lt__ if reverse else (hi,).__gt__
        found: list[tuple[bytes, bytes]]
        found = call(list, islice(takewhile(is_in_range, chain(rows, beyond)), rows_max))
    finally:
        rows.close()
    return found if next(beyond, None) else None


def index_rows(db: "DB", path: Path) -> Iterator[tuple[bytes, bytes]]:
    """Yield all index rows of large values.

    A file without an index row is deleted, so none may be skipped. This therefore uses a raw
    iterator (see `_scan_forward`).

    Raises:
        DataUnusable: An index row is corrupt.
    """
    raw = db.raw_iterator(verify_checksums=True)
    try:
        yield from rows_from(raw, BATCH_INDEX_PREFIX, KEYSPACE_END)
    except binding().CorruptionError as damage:
        raise DataUnusable(
            f"{path}: the index of large values is damaged: {error_text(damage)}. No file was "
            f"changed. {REJOIN_ADVICE}"
        ) from damage
    finally:
        raw.close()


def find_references(db: "DB", number: int, keys: Sequence[bytes]) -> dict[bytes, bytes]:
    """Return the rows of `keys` that refer to a file.

    An iterator is slow among tombstones, and `DB.get` triggers compactions (see
    `leveldb_point_reads.py`). The iterator is therefore used from the second key on, and only until
    a key is missing.
    """
    prefix = references_prefix(number)
    found: dict[bytes, bytes] = {}
    has_missed = False
    raw = db.raw_iterator(verify_checksums=True, fill_cache=False)
    try:
        for position, key in enumerate(keys):
            if position == 0 or has_missed:
                value = db.get(key, None, verify_checksums=True, fill_cache=False)
            else:
                raw.seek(key)
                value = raw.value() if raw.valid() and raw.key() == key else None
            if value is None:
                has_missed = True
            elif value.startswith(prefix):
                found[key] = value
    finally:
        raw.close()
    return found


def read_head(
    raw: "RawIterator",
    lo: bytes,
    hi: bytes,
    rows_max: int,
    bytes_max: int,
    skip: int,
    large: LargeValues | None,
) -> RangeHead:
    """Do `first_rows(rows_from(...), ...)` twice as fast. Listings call this for every shard.

    Args:
        large: Resolves references. With None, they are returned as they are stored.
    """
    rows: list[tuple[bytes, bytes]] = []
    size, is_complete = 0, True
    raw.seek(lo)
    while raw.valid():
        key, value = raw.item()
        if key >= hi:
            break
        if large is not None and value >= REFERENCE_PREFIX:
            value = large.read_row(key, value)
        rows.append((key[skip:], value))
        size += len(value)
        if len(rows) >= rows_max or size >= bytes_max:
            is_complete = False
            break
        raw.next()
    return tuple.__new__(RangeHead, (rows, is_complete, size))  # The constructor is slower.


def _scan_backward(
    raw: "RawIterator", lo: bytes, hi: bytes, fail: OnError
) -> Iterator[tuple[bytes, bytes]]:
    """Yield rows in descending key order.

    This uses a raw iterator, because plyvel's regular one omits the row at `lo` if it is the only
    row (observed with plyvel 1.5.1).
    """
    try:
        raw.seek(hi)
        if raw.valid():
            raw.prev()
        else:
            raw.seek_to_last()
        while raw.valid() and (row := raw.item())[0] >= lo:
            yield row
            raw.prev()
    except binding().Error as error:
        fail(error)
    finally:
        raw.close()
