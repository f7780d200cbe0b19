"""Sibling support for commands that operate on a key prefix.

A sibling of `cart/7` is stored as `{cart/7}/copy/ID`, outside the prefix `cart/`.
"""

from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any

from shardkv.cli.failures import Exit, Failure
from shardkv.cli.options import ReadOptions
from shardkv.cli.output import note
from shardkv.cli.request import Request
from shardkv.errors import PermissionDenied, Unauthenticated
from shardkv.protocol.lists import ListEntry
from shardkv.util.text import counted, quoted

if TYPE_CHECKING:
    from shardkv.client.stores import ExportSource
    from shardkv.store.async_store import AsyncStore


async def with_siblings(
    request: Request,
    store: "ExportSource",
    prefix: bytes,
    values: bool,
    options: Mapping[str, Any],
) -> AsyncIterator[ListEntry]:
    """Yield the keys with this prefix and then their siblings.

    Raises:
        Failure: The keys may have siblings, which the user may not list.
    """
    from shardkv.client.export_listing import unlisted_siblings

    async for row in store.list(prefix, values=values, **options):
        yield row
    has_begun = False
    try:
        async for row in unlisted_siblings(store, prefix, values, **options):
            has_begun = True
            yield row
    except PermissionDenied as refusal:
        if has_begun or isinstance(refusal, Unauthenticated):
            raise  # The user has lost access, so the listing was cut short.
        if await _accepts_hinted_writes(request, prefix):
            raise Failure(
                Exit.REFUSED,
                "these keys accept hinted writes and may have siblings, and listing those requires "
                f"permission to read {quoted(b'{' + prefix)}",
                PermissionDenied.__name__,
            ) from refusal


async def warn_of_unlisted(store: "AsyncStore", prefix: bytes, options: ReadOptions) -> None:
    """Warn if a plain listing of the prefix omitted siblings."""
    from shardkv.client.export_listing import unlisted_siblings

    try:
        count = sum([1 async for _ in unlisted_siblings(store, prefix, False, **options)])
    except PermissionDenied:
        return  # the user asked only for the keys; `--all` explains the missing permission
    if count:
        note(f"{counted(count, 'sibling')} of these keys not listed; add --all")


async def _accepts_hinted_writes(request: Request, prefix: bytes) -> bool:
    """Return whether any node accepts hinted writes for keys with this prefix."""
    from shardkv.cli.connection import connect_cluster
    from shardkv.cli.hinted_writes import hinted_writes_by_node

    async with connect_cluster(request, "cli") as conn:
        nodes = await hinted_writes_by_node(conn, await conn.survey())
    covered = [each.encode() for queue in nodes.values() for each in queue.prefixes]
    return any(each.startswith(prefix) or prefix.startswith(each) for each in covered)
