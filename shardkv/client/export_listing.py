"""The listings that find the siblings and the indexes of the keys in an export."""

from collections.abc import AsyncIterator
from typing import Any

from shardkv.client.stores import ExportSource
from shardkv.common.limits import INDEX_PREFIX_BYTES_MAX, KEY_BYTES_MAX
from shardkv.errors import PermissionDenied, Unauthenticated
from shardkv.protocol.hinted_handoff import original_of
from shardkv.protocol.indexes import (
    CATALOG,
    Index,
    IndexState,
    decode_catalog,
    prefix_of,
    rows_under,
)
from shardkv.protocol.lists import ListEntry


async def unlisted_siblings(
    store: ExportSource, prefix: bytes, values: bool, **read_options: Any
) -> AsyncIterator[ListEntry]:
    """Yield the siblings of keys with this prefix that a list of the prefix does not include.

    Args:
        read_options: The read options of `AsyncStore.list`.

    Raises:
        PermissionDenied: The user may not list them.
    """
    if not 0 < len(prefix) < KEY_BYTES_MAX:
        return
    async for row in store.list(b"{" + prefix, values=values, **read_options):
        key = original_of(row.key)
        if key is not None and key.startswith(prefix) and not row.key.startswith(prefix):
            yield row


async def siblings_for_export(
    store: ExportSource, prefix: bytes, **read_options: Any
) -> AsyncIterator[ListEntry]:
    """Like `unlisted_siblings`, but need no permission if no node takes hinted writes there."""
    has_begun = False
    try:
        async for row in unlisted_siblings(store, prefix, True, **read_options):
            has_begun = True
            yield row
    except PermissionDenied as refusal:
        is_cut_short = has_begun or isinstance(refusal, Unauthenticated)
        if is_cut_short or await store._internals.accepts_hinted_writes(prefix):
            raise


async def indexes_for_export(
    store: ExportSource, prefix: bytes, **read_options: Any
) -> list[Index]:
    """Return the indexes that are in force for keys with this prefix.

    That includes the indexes of shorter prefixes, as far as the user may read those.
    """
    longest = prefix[:INDEX_PREFIX_BYTES_MAX]
    starts = [longest[:end] for end in range(len(longest)) if not longest[:end][-1:].isalnum()]
    for start in starts:
        try:
            return await _indexes_under(store, start, prefix, read_options)
        except Unauthenticated:
            raise
        except PermissionDenied:
            continue
    return await _indexes_under(store, longest, prefix, read_options)


async def _indexes_under(
    store: ExportSource, start: bytes, prefix: bytes, read_options: dict[str, Any]
) -> list[Index]:
    found: dict[object, Index] = {}
    async for row in store._internals.list_for_export(rows_under(CATALOG, start), **read_options):
        indexed = prefix_of(row.key)
        if indexed is not None and (indexed.startswith(prefix) or prefix.startswith(indexed)):
            for index in decode_catalog(indexed, row.value):
                if index.state is not IndexState.BUILDING:
                    found.setdefault((indexed, index.fields, index.is_unique), index)
    return [*found.values()]
