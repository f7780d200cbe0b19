"""The last stage of a unique index's build: find older duplicates, and fill the guards.

By now, no write can add a duplicate or omit a fingerprint (U5 in `unique.py`). A record that keeps
its unique value keeps its entry, so one pass over the entries sees all that remain.
"""

import asyncio
from collections.abc import Mapping
from itertools import batched
from typing import Final

from shardkv.client.engine.group_calls import gather_all
from shardkv.client.indexes.catalogs import IndexClient, list_rows, transact_with_indexes
from shardkv.client.indexes.guards import (
    guard_of,
    guard_updates,
    read_guards,
)
from shardkv.client.indexes.unique import holders_of
from shardkv.common.limits import TRANSACTION_OPERATIONS_MAX
from shardkv.common.types import ABSENT
from shardkv.errors import CheckFailed, UniqueViolation
from shardkv.protocol.commands import Check, CheckKind
from shardkv.protocol.indexes import Index, has_null

GUARDS_AT_ONCE: Final = TRANSACTION_OPERATIONS_MAX // 2
CONCURRENT_FILLS: Final = 2


async def verify(
    client: IndexClient, index: Index, timeout: float | None
) -> UniqueViolation | None:
    """Return the error for a duplicate, or else record every value in its guard (U6).

    Raises:
        NoIndex: Another client has dropped the index.
    """
    fingerprints: dict[bytes, bytes] = {}
    previous = b""
    async for row in list_rows(client, index.head, timeout, values=False):
        terms = index.terms_in(row.key)
        if has_null(terms):
            continue
        if terms == previous and (error := await _confirm(client, index, terms, timeout)):
            return error
        previous = terms
        key, fingerprint = guard_of(index, terms)
        fingerprints[key] = fingerprints.get(key, b"") + fingerprint
    # In the order of their shards, most transactions need one command, and their seeks are close.
    routing = await client.engine.routing(timeout)
    keys = sorted(sorted(fingerprints), key=routing)
    chunks = batched(keys, GUARDS_AT_ONCE, strict=False)

    async def fill() -> None:
        for chunk in chunks:
            wanted = {key: fingerprints[key] for key in chunk}
            await _fill_guards(client, wanted, timeout)

    await gather_all([fill() for _ in range(CONCURRENT_FILLS)])
    return None


async def _confirm(
    client: IndexClient, index: Index, terms: bytes, timeout: float | None
) -> UniqueViolation | None:
    """Return the error if two records have these terms at once. A listing is not a snapshot."""
    policy = client.retry_policy(timeout)
    while len(holders := await holders_of(client, index, terms, policy.remaining, limit=2)) == 2:
        checks = [Check(CheckKind.VERSION, key, version) for key, version in holders.items()]
        try:
            await transact_with_indexes(client, checks, (), policy.remaining)
        except CheckFailed:
            await asyncio.sleep(policy.next_backoff())
        else:
            holder, key = holders
            return UniqueViolation(index.fields, key, holder, is_stored=True, folded=index.folded)
    return None


async def _fill_guards(
    client: IndexClient, fingerprints: Mapping[bytes, bytes], timeout: float | None
) -> None:
    """Add fingerprints to guards, which writers and other builds may change meanwhile."""
    added, policy = fingerprints.items(), client.retry_policy(timeout)
    guards = dict.fromkeys(fingerprints, ABSENT)  # Most are, and the transaction checks it.
    while True:
        try:
            await transact_with_indexes(client, *guard_updates(guards, added), policy.remaining)
        except CheckFailed:
            await asyncio.sleep(policy.next_backoff())
            guards = await read_guards(client, fingerprints, policy.remaining)
        else:
            return
