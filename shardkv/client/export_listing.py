"""The listings that an export needs.

One marks the keys without a TTL (`protocol/export_pages.py`), and one finds their siblings.
"""

from collections.abc import AsyncIterator
from typing import Any

from labrpc.calls import BULK
from shardkv.client.listing import ListOptions, Lists, scan_visible
from shardkv.client.stores import ExportSource
from shardkv.client.user_keys import ExportFetcher
from shardkv.limits import KEY_BYTES_MAX
from shardkv.protocol.hinted_handoff import original_of
from shardkv.protocol.lists import ListEntry


async def list_for_export(lists: Lists, options: ListOptions) -> AsyncIterator[ListEntry]:
    """See `ClientInternals.list_for_export`."""
    pages = ExportFetcher(lists.network, options)
    pages.priority = BULK
    shards = await lists.shards_of(pages, options.prefix)
    async for rows in scan_visible(pages, shards, options.prefix):
        for row in rows:
            yield row


async def unlisted_siblings(
    store: ExportSource, prefix: bytes, values: bool, **read_options: Any
) -> AsyncIterator[ListEntry]:
    """Yield the siblings of keys with this prefix that a list of the prefix does not include.

    Args:
        read_options: The read options of `Clerk.list`.

    Raises:
        PermissionDenied: The user may not list them.
    """
    if not 0 < len(prefix) < KEY_BYTES_MAX:
        return
    async for row in store.list(b"{" + prefix, values=values, **read_options):
        key = original_of(row.key)
        if key is not None and key.startswith(prefix) and not row.key.startswith(prefix):
            yield row
