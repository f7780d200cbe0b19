"""What a range check covers, and the digest with which a client and a replica compare a range.

Replicas apply these rules, so they must never change (`statemachine/range_checks.py`).
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.protocol.commands import Check, RangeState
from shardkv.protocol.indexes import ENTRY
from shardkv.protocol.internal_keys import SIBLING_ROW, form_of
from shardkv.protocol.ranges import prefix_end

type Span = tuple[bytes, bytes]
"""The bounds of the keys with `lo <= key < hi`."""

KEYS_END: Final = b"\xff" * (KEY_BYTES_MAX + 1)
"""A bound above every key."""
DIGEST_BYTES: Final = 16


def span_of(prefix: bytes, start: bytes, end: bytes | None) -> Span:
    """Return the bounds of a range. They never leave `prefix`, which is what was authorized."""
    hi = prefix_end(prefix) or KEYS_END
    return max(prefix, start), hi if end is None else min(hi, end)


def checked_spans(checks: Iterable[Check]) -> list[Span]:
    """Return the bounds of the range checks among these checks."""
    return [
        span_of(prefix, state.start, state.end)
        for _, prefix, state in checks
        if isinstance(state, RangeState)
    ]


def is_covered(key: bytes) -> bool:
    """Return whether range checks and range locks apply to a key.

    They ignore every key that has the form of an internal row, because telling those from users'
    keys may need other shards. Otherwise, renewing a lock or publishing a message would also
    conflict with a transaction that lists all keys. The client checks the version of each such key
    that it has listed instead. The entries of indexes are covered. Only a query's check reads them,
    but any range that spans their keys conflicts with their locks.
    """
    return key.startswith(ENTRY) or (form := form_of(key)) is None or form is SIBLING_ROW


def digest_of(versions: Iterable[tuple[bytes, int]]) -> bytes:
    """Return the digest of a check's keys and versions, in key order. It is empty if they are."""
    packed = b"".join([b"%d %d %b" % (version, len(key), key) for key, version in versions])
    return packed and blake2b(packed, digest_size=DIGEST_BYTES).digest()
