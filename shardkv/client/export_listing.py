"""The listings that an export needs.

One marks the keys without a TTL (`protocol/export_pages.py`), and one finds their siblings.
"""

from collections.abc import AsyncIterator, Sequence
from typing import Any

from labrpc.transport import Address
from raft.types import GroupId
from shardkv.client.engine.redirects import RetryAction
from shardkv.client.listing import NO_RUN, ListOptions, Lists, PageFetcher, SortedRun, scan_visible
from shardkv.client.stores import KeyStore
from shardkv.limits import KEY_BYTES_MAX
from shardkv.protocol.export_pages import LIST_EXPORT, decode_export_page
from shardkv.protocol.hinted_handoff import original_of
from shardkv.protocol.lists import LIST, Listed, ListFrame, ListReply, encode_list


class _ExportFetcher(PageFetcher):
    """Fetches pages with `list.export`, or with `list` once a node has proved too old for it."""

    _method = LIST_EXPORT

    def _encode(self, frame: ListFrame) -> tuple[str, bytes]:
        return self._method, encode_list(frame)

    def _decode(self, method: str, body: bytes, shards: int) -> ListReply:
        return super()._decode(method, body, shards) if method == LIST else decode_export_page(body)

    def _on_unsupported(
        self, gid: GroupId, to: Address, members: Sequence[Address]
    ) -> tuple[SortedRun, RetryAction]:
        self._method = LIST
        return NO_RUN, RetryAction.RETRY_NOW


async def list_for_export(lists: Lists, options: ListOptions) -> AsyncIterator[Listed]:
    """See `Clerk.list_for_export`."""
    pages = _ExportFetcher(lists.network, options)
    shards = await lists.shards_of(pages, options.prefix)
    async for rows in scan_visible(pages, shards, options.prefix):
        for row in rows:
            yield row


async def unlisted_siblings(
    store: KeyStore, prefix: bytes, values: bool, **read_options: Any
) -> AsyncIterator[Listed]:
    """Yield the siblings of keys with this prefix that a list of the prefix does not include.

    Args:
        read_options: The read options of `Clerk.list`.

    Raises:
        NotAllowed: The user may not list them.
    """
    if not 0 < len(prefix) < KEY_BYTES_MAX:
        return
    async for row in store.list(b"{" + prefix, values=values, **read_options):
        key = original_of(row.key)
        if key is not None and key.startswith(prefix) and not row.key.startswith(prefix):
            yield row
