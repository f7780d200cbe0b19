"""The guard rows of unique indexes, which `unique.py` explains."""

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Final

from shardkv.client.engine.row_reads import get_rows
from shardkv.client.indexes.catalogs import IndexClient
from shardkv.common.types import Row
from shardkv.protocol.commands import BatchWrite, Check, CheckKind, Op
from shardkv.protocol.indexes import GUARD, GUARD_BYTES_MAX, Index, with_kind

FINGERPRINT_BYTES: Final = 2


def guard_of(index: Index, terms: bytes) -> tuple[bytes, bytes]:
    """Return the key of a unique value's guard, and the value's fingerprint. This is a format."""
    digest = blake2b(terms, digest_size=2 + FINGERPRINT_BYTES).digest()
    return with_kind(GUARD, index.head) + digest[:2].hex().encode(), digest[2:]


def may_contain(guard: bytes, fingerprint: bytes) -> bool:
    """Return False only if a fingerprint was never added to a guard."""
    if len(guard) >= GUARD_BYTES_MAX:
        return True  # A full guard stands for every value.
    at = guard.find(fingerprint)
    while at > 0 and at % FINGERPRINT_BYTES:  # It spans two other fingerprints.
        at = guard.find(fingerprint, at + 1)
    return at >= 0


def with_fingerprint(guard: bytes, fingerprint: bytes) -> bytes:
    return guard if may_contain(guard, fingerprint) else guard + fingerprint


async def read_guards(
    client: IndexClient, keys: Iterable[bytes], timeout: float | None
) -> dict[bytes, Row]:
    distinct = [*dict.fromkeys(keys)]
    return dict(zip(distinct, await get_rows(client.engine, distinct, timeout), strict=True))


def guard_updates(
    guards: Mapping[bytes, Row], added: Iterable[tuple[bytes, bytes]]
) -> tuple[list[Check], list[BatchWrite]]:
    """Return the checks and writes that add fingerprints to guards, unless those have changed."""
    values: dict[bytes, bytes] = {}
    for key, fingerprint in added:
        values[key] = with_fingerprint(values.get(key) or guards[key].value or b"", fingerprint)
    checks = [Check(CheckKind.VERSION, key, guards[key].version) for key in values]
    return checks, [BatchWrite(Op.PUT, key, value) for key, value in values.items()]
