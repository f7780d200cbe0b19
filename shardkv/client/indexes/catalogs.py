"""Reads the catalogs of indexed prefixes, and remembers the latest copy of each.

A cached catalog may be outdated. That is safe, because a shard rejects any use of an index that it
no longer has, and the client then reads the catalog again.
"""

from collections.abc import AsyncIterator, Awaitable, Sequence
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from shardctrler.types import ShardId
from shardkv.client.engine.operations import Operations
from shardkv.client.listing import ReadArguments
from shardkv.client.selection import select
from shardkv.client.txn.optimistic import RetryPolicy
from shardkv.client.txn.transaction import Condition, Write
from shardkv.client.write_plan import Shape, WriteRequest, Written
from shardkv.common.routing import SlotRouting
from shardkv.common.types import Answer, Row
from shardkv.errors import InvalidArgument
from shardkv.protocol.commands import IndexStep
from shardkv.protocol.consistency import Consistency
from shardkv.protocol.indexes import CATALOG, Index, decode_catalog, row_head, shard_tags
from shardkv.protocol.lists import ListEntry

if TYPE_CHECKING:
    from shardkv.client.user_keys import UserLists

CACHED_MAX: Final = 4096
"""The number of prefixes whose catalogs a client remembers."""


class Catalog(NamedTuple):
    """One shard's copy of a prefix's catalog, with the key and the row that it was read from."""

    key: bytes
    row: Row
    indexes: Sequence[Index]


class IndexClient(Protocol):
    """The members of `ClientInternals` that indexes need."""

    cluster: bytes
    engine: Operations
    rng: Random
    catalogs: dict[bytes, Catalog]
    verified_indexes: set[object]

    @property
    def lists(self) -> "UserLists": ...
    def retry_policy(self, timeout: object) -> RetryPolicy: ...
    async def read_row(self, key: bytes, timeout: float | None = ...) -> Row: ...
    async def range_shards(self, prefix: bytes, timeout: float | None) -> Sequence[ShardId]: ...
    async def run_index_step(self, command: IndexStep, timeout: float | None) -> Answer: ...
    def write(self, request: WriteRequest, timeout: float | None) -> Awaitable[Written]: ...
    def send_write(self, request: WriteRequest, timeout: float | None) -> Awaitable[Written]: ...


def transact_with_indexes(
    client: IndexClient, checks: Sequence[Condition], writes: Sequence[Write], timeout: float | None
) -> Awaitable[Written]:
    """Run a transaction that may write the rows of indexes."""
    request = WriteRequest(Shape.TRANSACTION, tuple(writes), tuple(checks), verified=())
    return client.write(request, timeout)


async def catalog_keys(
    client: IndexClient, prefix: bytes, timeout: float | None
) -> dict[ShardId, bytes]:
    """Return the key of the catalog in each shard that can have a record with this prefix."""
    routing = await client.engine.routing(timeout)
    if not isinstance(routing, SlotRouting):
        raise InvalidArgument("indexes need the default routing of keys to shards")
    head, tags = row_head(CATALOG, prefix), shard_tags(routing.nshards)
    shards = await client.range_shards(prefix, timeout)
    return {shard: head + tags[shard] for shard in shards}


async def read_catalog(
    client: IndexClient, prefix: bytes, timeout: float | None, shard: ShardId | None = None
) -> Catalog:
    """Read a shard's copy of a catalog, by default the first, and remember it."""
    keys = await catalog_keys(client, prefix, timeout)
    key = keys[min(keys) if shard is None else shard]
    row = await client.read_row(key, timeout)
    if len(client.catalogs) >= CACHED_MAX:
        client.catalogs.clear()
    catalog = client.catalogs[prefix] = Catalog(key, row, decode_catalog(prefix, row.value))
    return catalog


def list_rows(
    client: IndexClient,
    prefix: bytes,
    timeout: float | None,
    *,
    values: bool,
    limit: int | None = None,
) -> AsyncIterator[ListEntry]:
    """List rows of indexes or their records, outside any transaction."""
    how = ReadArguments(values, Consistency.LINEARIZABLE, None, None, timeout)
    return client.lists.rows(select(prefix), None, limit, how)
