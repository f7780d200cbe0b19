"""The rows that an export or import leaves out, because they would damage other data."""

from collections import Counter
from enum import Enum
from typing import Final

from shardkv.protocol import internal_keys
from shardkv.protocol.files import HEAD
from shardkv.protocol.internal_keys import KeyFormat, RowKind, form_of
from shardkv.protocol.redis_segments import MARK


class Omission(Enum):
    """A reason to leave rows out. The value continues the words "skipped 3"."""

    COLLECTIONS = (
        "large Redis collections, which this format cannot hold; `shardkv export` includes them in "
        "its default format"
    )
    INCOMPLETE = "large Redis collections whose segments are missing"
    SEGMENTS = "internal rows of large Redis collections whose own keys are not included"
    SIBLINGS = "siblings outside the prefix; `shardkv export` includes them in its default format"
    CLAIMS = "lock claims, which are valid only for the clients that made them"
    CHUNKS = "internal rows of stored files"
    GATEWAY = "pub/sub messages and other internal rows of Redis gateways"
    EXISTING = "keys that already exist"
    SIBLINGS_OF_EXISTING = "siblings of keys that already exist"


OMISSIONS: Final[dict[KeyFormat, Omission]] = {
    # A chunk must keep the TTL that the writer or the garbage collector of its file gave it.
    internal_keys.FILE_ROW: Omission.CHUNKS,
    # Subscribers would receive an imported message again.
    internal_keys.PUBSUB_ROW: Omission.GATEWAY,
    internal_keys.SWEEPER: Omission.GATEWAY,
    # Rewriting a claim changes its version, which takes the lock from its holder. Restoring a
    # released claim blocks the lock until the claim expires.
    internal_keys.LOCK_CLAIM: Omission.CLAIMS,
    # These are exported and imported only together with their head.
    internal_keys.SEGMENT: Omission.SEGMENTS,
    internal_keys.HOME: Omission.SEGMENTS,
}
"""How the internal rows of each form are reported."""
_RESERVED_PREFIXES: Final = (HEAD, MARK)


def is_plain(key: bytes, value: bytes) -> bool:
    """Return True only for a row that needs no special handling. Nearly all rows are plain."""
    return form_of(key) is None and not value.startswith(_RESERVED_PREFIXES)


def omission_of(key: bytes, value: bytes, ttl: float | None) -> Omission | None:
    """Return why a row is never exported or imported by itself, or None if it may be."""
    form = form_of(key)
    if form is None or form.classify(key, value, ttl is not None) is not RowKind.INTERNAL:
        return None
    return OMISSIONS[form]


def warnings_for(omitted: Counter[Omission]) -> list[str]:
    """Return one warning for each reason for which rows were left out."""
    return [f"skipped {omitted[why]} {why.value}" for why in Omission if omitted[why]]
