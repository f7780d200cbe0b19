"""Scans that need only keys or sizes, and therefore do not read value files."""

from collections.abc import Iterator
from typing import Protocol, cast

from raft.disk.large_values.references import HEAD_AT, LOCATION, LOCATION_AT, REFERENCE_PREFIX
from raft.ports import Reader


class StoredRowReader(Protocol):
    """A map that may store a reference in place of a value."""

    def stored_rows(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See the module-level function `stored_rows`."""
        ...

    def has_marker(self, key: bytes, reference: bytes, marker: bytes, at: int) -> bool:
        """See the module-level function `has_marker`."""
        ...


def stored_rows(
    reader: Reader, lo: bytes, hi: bytes, *, reverse: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Like `reader.range`, but a value may be replaced by its reference.

    The length of what is returned is the cost of reading the row. It differs between replicas, so
    the result of a command must not depend on it.
    """
    if hasattr(reader, "stored_rows"):
        return cast(StoredRowReader, reader).stored_rows(lo, hi, reverse=reverse)
    return reader.range(lo, hi, reverse=reverse)


def referenced_length(stored: bytes) -> int | None:
    """Return the length of the value that a reference stands for, or None if `stored` is a value.

    Use this only for rows whose own format cannot start with `REFERENCE_PREFIX`.
    """
    if not stored.startswith(REFERENCE_PREFIX):
        return None
    in_file: int = LOCATION.unpack_from(stored, LOCATION_AT)[2]
    return in_file + len(stored) - HEAD_AT


def resolved(reader: Reader, key: bytes, stored: bytes) -> bytes:
    """Return the value of a row that a scan returned in this event loop callback."""
    if not stored.startswith(REFERENCE_PREFIX):
        return stored
    value = reader.get(key)
    assert value is not None, "the row was deleted after the scan"
    return value


def has_marker(reader: Reader, key: bytes, reference: bytes, marker: bytes, at: int) -> bool:
    """Return whether a referenced value has `marker` at offset `at`, without reading all of it.

    No checksum covers so small a part, so the answer is wrong if exactly those bytes are damaged.
    Call this in the event loop callback that read the reference, during which its file stays.

    Raises:
        UnreadableValue: The value's file is missing or too short.
    """
    return cast(StoredRowReader, reader).has_marker(key, reference, marker, at)
