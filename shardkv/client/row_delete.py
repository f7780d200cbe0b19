"""The part of a range delete that the client performs row by row.

A replica leaves a row to the client if it cannot decide or finish it within its own shard. The
client handles all rows of the range if the delete is fenced.

**Invariant: a collection whose head exists, or is about to, keeps all of its segments.** The
segments under a home are removed only if the home names a key that the delete selects, in these
steps:

1. The client lists the segments.
2. It reads the home and the key that the home names, and stops if that key holds the collection.
3. One transaction checks that neither has changed, and deletes the home.
4. It deletes the listed segments, each at the version whose value proved it to be one.

A rename rewrites the home, and a commit of staged segments checks the home's version
(`shardkv/redis/segment_staging.py`). Either one precedes step 3 and makes it fail, or fails itself.
The home of an unfinished import names no key. If the client stops early or lacks a permission, the
gateway's sweep (`shardkv/redis/segment_gc.py`) removes the rest.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from shardkv.client.engine.group_calls import gather_all
from shardkv.client.key_range import KeyRange
from shardkv.client.listing import ListOptions, ReadArguments
from shardkv.client.selection import select
from shardkv.client.stores import KeyStore
from shardkv.client.user_keys import UserLists
from shardkv.common.consistency import Consistency
from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.common.transactions import Version
from shardkv.common.types import Delete
from shardkv.errors import CheckFailed, PermissionDenied, VersionMismatch
from shardkv.protocol.internal_keys import HOME, RowKind, form_of, verdict_on
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.redis_collections import parse_head
from shardkv.protocol.redis_segments import MARK, key_of_home

DELETES_AT_ONCE: Final = 128
"""Even with the longest keys, this many deletes fit in a fenced transaction."""
DeleteRows = Callable[[Sequence[ListEntry]], Awaitable[object]]
"""Deletes and counts up to `DELETES_AT_ONCE` users' keys."""


class RowDeleter:
    """Deletes the users' keys among rows of a range, and the segments of their collections."""

    def __init__(
        self,
        store: KeyStore,
        lists: UserLists,
        keys: KeyRange,
        delete: DeleteRows,
        timeout: float | None,
    ) -> None:
        self._store = store
        self._lists = lists
        self._keys = keys
        self._delete = delete
        self._timeout = timeout

    async def delete_all(self) -> None:
        """List the whole range and delete its keys."""
        selection = select(*self._keys)
        options = self._options(selection.scope)
        async for rows in self._lists.stored_chunks(selection, options, None, None):
            await self._delete_rows(rows)

    async def delete_one(self, key: bytes) -> None:
        """Handle a row that a replica has left to the client."""
        value, version = await self._store._internals.read_row(key, self._timeout)
        if value is not None:
            await self._delete_rows([ListEntry(key, version, value)])

    async def _delete_rows(self, rows: Sequence[ListEntry]) -> None:
        users = await self._lists.without_internal(rows, self._options(self._keys.prefix))
        chosen = [row for row in users if self._keys.deletes(row.key)]
        for at in range(0, len(chosen), DELETES_AT_ONCE):
            await self._delete(chosen[at : at + DELETES_AT_ONCE])
        homes = [head.home for row in chosen if (head := parse_head(row.value or b""))]
        # A home in the range may be left from a head that was deleted or expired earlier.
        homes += [row.key for row in rows if form_of(row.key) is HOME and row not in users]
        for home in dict.fromkeys(homes):
            with suppress(PermissionDenied, CheckFailed, VersionMismatch):
                await self._remove_segments(home)

    async def _remove_segments(self, home: bytes) -> None:
        """Take steps 1 to 4."""
        if await self._unused_home(home) is None:  # This saves listing a live collection.
            return
        below = select(home + b"/")
        segments = [
            Delete(row.key, row.version)
            async for rows in self._lists.stored_chunks(
                below, self._options(below.prefix), None, None
            )
            for row in rows
            if verdict_on(row.key, row.value) is RowKind.INTERNAL
        ]
        if (unused := await self._unused_home(home)) is None:
            return
        await self._store.txn([unused[0]], [unused[1]], timeout=self._timeout)
        for at in range(0, len(segments), DELETES_AT_ONCE):
            await gather_all(map(self._delete_segment, segments[at : at + DELETES_AT_ONCE]))

    async def _unused_home(self, home: bytes) -> tuple[Version, Delete] | None:
        """Take step 2. Return the transaction of step 3, or None if the segments must stay."""
        owner, home_version = await self._store._internals.read_row(home, self._timeout)
        if not owner or len(owner) > KEY_BYTES_MAX or not self._keys.contains(owner):
            return None
        value, version = await self._store._internals.read_row(owner, self._timeout)
        if _may_refer_to(value, home):
            return None
        # If another program has overwritten the home, the head is still at its first key.
        if (first := key_of_home(home)) not in (owner, b""):
            value, _ = await self._store._internals.read_row(first, self._timeout)
            if _may_refer_to(value, home):
                return None
        return Version(owner, version), Delete(home, home_version)

    async def _delete_segment(self, segment: Delete) -> None:
        with suppress(VersionMismatch):  # The gateway's collector has deleted it first.
            await self._store.delete(
                segment.key, if_version=segment.if_version, timeout=self._timeout
            )

    def _options(self, prefix: bytes) -> ListOptions:
        how = ReadArguments(True, Consistency.LINEARIZABLE, None, None, self._timeout)
        return self._lists.options(select(prefix), how)


def _may_refer_to(value: bytes | None, home: bytes) -> bool:
    """Return whether a value may be a home's head, even in a format that this version lacks."""
    return value is not None and value.startswith(MARK) and home in value
