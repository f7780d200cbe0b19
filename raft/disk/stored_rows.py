"""Scans that need only keys, and therefore do not read value files."""

from collections.abc import Iterator
from typing import Protocol, cast

from raft.ports import Reader


class StoredRowReader(Protocol):
    """A map that may store a reference in place of a value."""

    def stored_rows(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See the module-level function `stored_rows`."""
        ...


def stored_rows(
    reader: Reader, lo: bytes, hi: bytes, *, reverse: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Like `reader.range`, but a value may be replaced by its reference.

    Use only a value's length, as the cost of reading its row. It differs between replicas, so the
    result of a command must not depend on it.
    """
    if hasattr(reader, "stored_rows"):
        return cast(StoredRowReader, reader).stored_rows(lo, hi, reverse=reverse)
    return reader.range(lo, hi, reverse=reverse)
