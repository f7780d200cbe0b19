"""Garbage collection of segments orphaned by deletion, expiry, trimming or gateway crashes.

**Invariant: a segment that a collection needs, now or after a commit in flight, is never deleted.**
For each home, the collector takes these steps in order:

1. It lists the segments.
2. It rewrites the home, which changes the home's version.
3. It reads the head at the key that the home names, and finds the segments that it refers to.
4. It deletes the other listed segments.

A listed segment was either committed together with a head, or staged by a writer whose commit
checks the home's version from before step 1 (`segment_staging.py`). That commit either precedes
step 2 or fails. In both cases, if the head of step 3 does not refer to the segment, no later head
will. If the key no longer holds the collection at all, it was either deleted or just renamed. A
rename by version 0.9.0 keeps and rewrites the home, so the collector first deletes the home on
condition of its version.

**Invariant: the collector never changes another program's key.** Native clients may write keys that
have the form of a segment or a home, so the name proves nothing. The collector deletes a segment
only if its value decodes as one, and only at the version that it decoded. It rewrites or deletes a
home only if such a segment exists under it, or if the home's ID and value pass `is_home_of`.

An import writes heads and segments one at a time. The hourly sweep therefore deletes only segments
that it finds orphaned twice, minutes apart.
"""

import asyncio
import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.errors import InvalidArgument, IsAFile, PermissionDenied, ShardKVError, VersionMismatch
from shardkv.protocol.internal_keys import SWEEPER_KEY
from shardkv.protocol.redis_segments import is_home_of, key_of_home, parse_segment_key, segment_key
from shardkv.redis.data.segments import decode_segment
from shardkv.redis.data.structures import Value
from shardkv.redis.data.tree import Branch
from shardkv.redis.data.values import CorruptValue, decode_value
from shardkv.redis.store_client import (
    ExportInternals,
    StoreClient,
    StoreInternals,
    allow_collection,
    internals_of,
    reject_file_head,
)
from shardkv.util.text import quoted

log = logging.getLogger("shardkv.redis")
SWEEP_SECONDS: Final = 3600.0
RECHECK_SECONDS: Final = 600.0
DELETED_AT_ONCE: Final = 256
READ_AT_ONCE: Final = 32
ATTEMPTS: Final = 8
"""How often the collector rereads a head whose branches are replaced while it reads them."""

Branches = dict[int, list[int]]
"""The children of each branch segment that has been read."""


async def sweep_forever(kv: StoreClient) -> None:
    """Collect garbage periodically.

    One gateway in the cluster sweeps each hour, as a user who may write every key.
    """
    while True:
        await asyncio.sleep(internals_of(kv).rng.uniform(0.5, 1) * RECHECK_SECONDS)
        try:
            if not await can_list(kv, b"{"):  # Claiming the sweep would block other gateways.
                continue
            await kv.put(SWEEPER_KEY, b"", if_version=0, ttl=SWEEP_SECONDS)
            if suspects := await find_orphans(kv, b"{"):
                await asyncio.sleep(RECHECK_SECONDS)
                for home, segments in suspects.items():
                    await _collect(kv, home, segments)
        except VersionMismatch, PermissionDenied:  # Another gateway or user is responsible.
            continue
        except ShardKVError as error:
            log.warning("garbage collection of segments failed and will be retried: %s", error)


async def sweep(kv: StoreClient, prefix: bytes) -> None:
    """Delete the orphaned segments under this prefix, if the user has permission."""
    with suppress(PermissionDenied):
        for home, segments in (await find_orphans(kv, prefix)).items():
            await _collect(kv, home, segments)


async def discard(kv: StoreClient, home: bytes) -> None:
    """Delete a home that the caller has created but never committed, even on a full disk."""
    with suppress(PermissionDenied):
        await kv.delete(home)  # Otherwise, the sweep would have to rewrite it.
    await sweep(kv, home)


async def can_list(kv: StoreClient, prefix: bytes) -> bool:
    """Return whether the user has permission to list the segments under this prefix."""
    try:
        async for _ in internals_of(kv).list_stored(prefix, limit=1):
            pass
    except PermissionDenied:
        return False
    return True


async def delete_segments(kv: StoreClient, names: Sequence[bytes]) -> None:
    """Delete segments that the caller has written or has dropped from its collection."""
    for at in range(0, len(names), DELETED_AT_ONCE):
        await asyncio.gather(*[kv.delete(name) for name in names[at : at + DELETED_AT_ONCE]])


async def find_orphans(kv: StoreClient, prefix: bytes) -> dict[bytes, dict[bytes, int]]:
    """Return the homes under this prefix that have garbage, with their orphans' keys and versions.

    A home that is itself the only garbage has no orphans.
    """
    listed: dict[bytes, list[bytes]] = {}
    async for row in internals_of(kv).list_stored(prefix):
        if (found := parse_segment_key(row.key)) is not None:
            listed.setdefault(found[0], []).append(row.key)
    orphans = {}
    for home, names in listed.items():
        with _skip_on_error(home):
            owner, _ = reject_file_head(home, await internals_of(kv).read_row(home))
            unused = await _unreferenced_keys(kv, home, owner, names)
            segments = await _verified_segments(kv, [name for name in unused if name != home])
            if segments or (home in unused and is_home_of(home, owner or b"")):
                orphans[home] = segments
    return orphans


@contextmanager
def _skip_on_error(home: bytes) -> Iterator[None]:
    """Leave a home for the next sweep if an error concerns only that home."""
    try:
        yield
    except (InvalidArgument, IsAFile, PermissionDenied, VersionMismatch) as error:
        log.debug("garbage collection skipped %s: %s", quoted(home), error)


async def _verified_segments(kv: StoreClient, names: Sequence[bytes]) -> dict[bytes, int]:
    """Return the versions of those keys that hold a segment."""
    found = {}
    for at in range(0, len(names), READ_AT_ONCE):
        some = names[at : at + READ_AT_ONCE]
        rows = await asyncio.gather(*map(internals_of(kv).read_row, some))
        for name, (data, version) in zip(some, rows, strict=True):
            if decode_segment(data) is not None:
                found[name] = int(version)
    return found


async def _collect(kv: StoreClient, home: bytes, suspects: Mapping[bytes, int]) -> None:
    """Take steps 2 to 4 for one result of `find_orphans`."""
    with _skip_on_error(home):
        owner, version = reject_file_head(home, await internals_of(kv).read_row(home))
        if owner is not None:
            version = await kv.put(home, allow_collection(owner), if_version=version)
        unused = await _unreferenced_keys(kv, home, owner, [home, *suspects])
        if home in unused:
            await kv.delete(home, if_version=version)
        names = [name for name in unused if name != home]
        for at in range(0, len(names), DELETED_AT_ONCE):
            some = names[at : at + DELETED_AT_ONCE]
            await asyncio.gather(*[_delete_version(kv, name, suspects[name]) for name in some])


async def _delete_version(kv: StoreClient, name: bytes, version: int) -> None:
    with suppress(VersionMismatch):  # The key has been deleted or rewritten since it was verified.
        await kv.delete(name, if_version=version)


async def _unreferenced_keys(
    kv: StoreClient, home: bytes, owner: bytes | None, names: Collection[bytes]
) -> list[bytes]:
    """Return those of a home's keys that no collection refers to, as far as that is certain.

    Args:
        owner: The home's value. It is empty until an import has written the head.
    """
    if len(owner or b"") > KEY_BYTES_MAX:
        return []  # This is not a key, so another program wrote it.
    # If another program has deleted or overwritten the home, the head is still at its first key.
    if owner != (first := key_of_home(home)):
        value = await _value_at(kv, first)
        if value is not None and value.home == home:
            return []
    branches: Branches = {}
    for _ in range(ATTEMPTS):
        value = await _value_at(kv, owner)
        if isinstance(value, CorruptValue):  # A newer gateway may be able to decode it.
            return []
        if value is None or value.home != home:
            return list(names)
        if (numbers := await reachable_segments(internals_of(kv), value, branches)) is not None:
            used = {home, *[segment_key(home, number) for number in numbers]}
            return [name for name in names if name not in used]
    return []


async def _value_at(kv: StoreClient, name: bytes | None) -> Value | None:
    """Return the collection at a key, or None if the key holds none."""
    value = decode_value((await internals_of(kv).read_row(name)).value or b"") if name else None
    return value if isinstance(value, Value) else None


async def reachable_segments(
    internals: StoreInternals | ExportInternals, value: Value, branches: Branches
) -> set[int] | None:
    """Return the numbers of a value's segments, or None if a branch is missing."""
    found: set[int] = set()
    for tree in value.trees:
        level = {child.number for child in tree.children if child.number is not None}
        for _ in range(tree.root.height - 1):
            found |= level
            unread = sorted(level - branches.keys())
            for at in range(0, len(unread), DELETED_AT_ONCE):
                some = unread[at : at + DELETED_AT_ONCE]
                names = [segment_key(value.home, number) for number in some]
                rows = await asyncio.gather(*map(internals.read_row, names))
                for number, (data, _) in zip(some, rows, strict=True):
                    if isinstance(node := decode_segment(data), Branch):
                        branches[number] = [c.number for c in node.children if c.number is not None]
            if not level <= branches.keys():
                return None
            level = {child for number in level for child in branches[number]}
        found |= level
    return found
