"""The rows that an export or import leaves out."""

from collections import Counter
from enum import Enum
from typing import Final

from shardkv.protocol.files import HEAD
from shardkv.protocol.internal_keys import RowKind, form_of
from shardkv.protocol.redis_segments import MARK

_RESERVED_PREFIXES: Final = (HEAD, MARK)


class Omission(Enum):
    """Rows that an option tells an import to leave out. The value continues "skipped 3"."""

    EMPTY_KEYS = "rows with an empty key"
    EXISTING = "keys that already exist"
    SIBLINGS_OF_EXISTING = "siblings of keys that already exist"


def is_plain(key: bytes, value: bytes) -> bool:
    """Return True only for a row that needs no special handling. Nearly all rows are plain."""
    return form_of(key) is None and not value.startswith(_RESERVED_PREFIXES)


def is_internal(key: bytes, value: bytes, ttl: float | None) -> bool:
    """Return whether a row is never exported or imported by itself, just as no listing shows it.

    Chunks and segments are transferred with their file or collection. Subscribers would receive an
    imported message again. Rewriting a lock claim takes the lock from its holder, and restoring a
    released one blocks the lock until the claim expires.
    """
    form = form_of(key)
    return form is not None and form.classify(key, value, ttl is not None) is RowKind.INTERNAL


def warnings_for(omitted: Counter[Omission]) -> list[str]:
    """Return one warning for each reason for which rows were left out."""
    return [f"skipped {omitted[why]} {why.value}" for why in Omission if omitted[why]]
