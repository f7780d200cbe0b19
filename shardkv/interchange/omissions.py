"""The rows that an export or import leaves out, because alone they would damage other data."""

import re
from collections import Counter
from enum import Enum
from typing import Final

from shardkv.protocol.files import is_chunk_key, is_record_key
from shardkv.protocol.locks import CLAIM, lock_name

_CLAIM_KEY: Final = re.compile(rb".+%b[0-9a-f]{32}" % CLAIM, re.DOTALL)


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


def omission_of(key: bytes, ttl: float | None) -> Omission | None:
    """Return why a key is never exported or imported, or None if it may be.

    Rewriting a claim changes its version, which takes the lock from its holder. Restoring a
    released claim blocks the lock until the claim expires. A chunk must keep the TTL that the
    writer or the garbage collector of its file gave it.
    """
    if ttl is not None and _CLAIM_KEY.fullmatch(key) and lock_name(key) is not None:
        return Omission.CLAIMS
    if is_chunk_key(key) or is_record_key(key):
        return Omission.CHUNKS
    return None


def warnings_for(omitted: Counter[Omission]) -> list[str]:
    """Return one warning for each reason for which rows were left out."""
    return [f"skipped {omitted[why]} {why.value}" for why in Omission if omitted[why]]
