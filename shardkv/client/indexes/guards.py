"""The guard rows of unique indexes, which `unique.py` explains."""

from binascii import hexlify
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Final

from shardkv.client.engine.row_reads import get_rows
from shardkv.client.indexes.catalogs import IndexClient
from shardkv.common.types import ABSENT, Row
from shardkv.protocol.commands import BatchWrite, Check, CheckKind, Op
from shardkv.protocol.indexes import GUARD, GUARD_BYTES_MAX, Index, with_kind

FINGERPRINT_BYTES: Final = 2
SAMPLE_GUARDS: Final = 64
"""If this many guards are read together and none exists, the index is probably empty."""
_VERSION: Final = CheckKind.VERSION  # An enum lookup takes 60 ns.
_PUT: Final = Op.PUT
_new: Final = tuple.__new__  # Half the cost of a NamedTuple's constructor.


def guard_of(index: Index, terms: bytes) -> tuple[bytes, bytes]:
    """Return the key of a unique value's guard, and the value's fingerprint. This is a format."""
    digest = blake2b(terms, digest_size=2 + FINGERPRINT_BYTES).digest()
    return with_kind(GUARD, index.head) + hexlify(digest[:2]), digest[2:]


def may_contain(guard: bytes, fingerprint: bytes) -> bool:
    """Return False only if a fingerprint was never added to a guard."""
    if len(guard) >= GUARD_BYTES_MAX:
        return True  # A full guard stands for every value.
    at = guard.find(fingerprint)
    while at > 0 and at % FINGERPRINT_BYTES:  # It spans two other fingerprints.
        at = guard.find(fingerprint, at + 1)
    return at >= 0


def with_fingerprints(guard: bytes, added: bytes) -> bytes:
    """Return a guard that may contain each of some concatenated fingerprints."""
    if not guard and len(added) == FINGERPRINT_BYTES:  # The usual case in a small index.
        return added
    for at in range(0, len(added), FINGERPRINT_BYTES):
        if not may_contain(guard, fingerprint := added[at : at + FINGERPRINT_BYTES]):
            guard += fingerprint
    return guard


async def read_guards(
    client: IndexClient, keys: Iterable[bytes], timeout: float | None
) -> dict[bytes, Row]:
    distinct = [*dict.fromkeys(keys)]
    return dict(zip(distinct, await get_rows(client.engine, distinct, timeout), strict=True))


class KnownGuards:
    """The guards that a call has read or written, so that it need not read them again.

    Any guess is safe, because a verified transaction checks the versions of its guards (U2), and a
    guard that has its version at the commit also had it before the lookups (U3).

    Attributes:
        is_contended: Whether a check has failed, after which every attempt reads its guards.
    """

    def __init__(self) -> None:
        self.is_contended = False
        self._rows: dict[bytes, Row] = {}
        self._is_sparse = False  # Whether the others are assumed to be absent, as in a new index.

    def unknown(self, keys: list[bytes]) -> list[bytes]:
        """Return those of some guards that must be read."""
        if self.is_contended:
            return keys
        return [] if self._is_sparse else [key for key in keys if key not in self._rows]

    def add(self, rows: Mapping[bytes, Row]) -> None:
        if len(rows) >= SAMPLE_GUARDS and not any(row.version for row in rows.values()):
            self._is_sparse = True
        self._rows.update(rows)

    def rows(self, keys: Iterable[bytes]) -> dict[bytes, Row]:
        return {key: self._rows.get(key, ABSENT) for key in keys}


def guard_updates(
    guards: Mapping[bytes, Row], added: Iterable[tuple[bytes, bytes]]
) -> tuple[list[Check], list[BatchWrite]]:
    """Return the checks and writes that add fingerprints to guards, unless those have changed."""
    values: dict[bytes, bytes] = {}
    for key, fingerprints in added:
        values[key] = with_fingerprints(values.get(key) or guards[key].value or b"", fingerprints)
    checks = [_new(Check, (_VERSION, key, guards[key].version)) for key in values]
    return checks, [_new(BatchWrite, (_PUT, *row, None, None)) for row in values.items()]
