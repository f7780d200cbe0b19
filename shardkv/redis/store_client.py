"""Everything that the gateway uses from the client. No other gateway module imports the client."""

from asyncio import Future
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Protocol

from shardkv.client.clerk import for_each_key as for_each_key
from shardkv.client.clerk import reject_file_head as reject_file_head
from shardkv.client.engine.arguments import to_bytes as to_bytes
from shardkv.client.engine.operations import Operations
from shardkv.client.import_export import RowToExport as RowToExport
from shardkv.client.internals import internals_of as internals_of
from shardkv.client.listing import ListPage
from shardkv.client.stores import ExportInternals as ExportInternals
from shardkv.client.stores import ExportSource as ExportSource
from shardkv.client.txn.key_queues import KeyQueues
from shardkv.client.txn.optimistic import RetryPolicy as RetryPolicy
from shardkv.client.txn.optimistic import wait_for_turn as wait_for_turn
from shardkv.client.watches import Watch
from shardkv.protocol.kv import TtlResult, TtlRow
from shardkv.protocol.lists import ListEntry
from shardkv.transactions import TxnCheck, TxnResult, TxnWrite
from shardkv.types import KeyVersion, Row, RowWithTtl


class StoreInternals(Protocol):
    """The members of `ClientInternals` that the gateway uses."""

    rng: Random
    key_queues: KeyQueues
    verifies_unique_values: bool

    @property
    def engine(self) -> Operations: ...
    def retry_policy(self, timeout: float | None) -> RetryPolicy: ...
    async def check_cluster(self) -> None: ...
    async def get_ttl(self, key: bytes | str, *, timeout: float = ...) -> TtlResult: ...
    async def read_row(self, key: bytes, timeout: float | None = ...) -> Row: ...
    async def read_stale_row(self, key: bytes, timeout: float) -> Row: ...
    async def read_locked(
        self, exists: Mapping[bytes, bool], read: Callable[[], Awaitable[object]], *, timeout: float
    ) -> None: ...
    def list_stored(self, prefix: bytes, *, limit: int = ...) -> AsyncIterator[ListEntry]: ...
    def start_get(self, key: bytes) -> Future[TtlRow]: ...
    def start_get_ttl(self, key: bytes) -> Future[TtlResult]: ...
    def start_put(self, key: bytes, value: bytes) -> Future[KeyVersion]: ...


class StoreClient(Protocol):
    """The members of `Clerk` that the gateway uses. `Clerk` documents them."""

    @property
    def _internals(self) -> StoreInternals: ...

    async def get_with_ttl(self, key: bytes, *, timeout: float = ...) -> RowWithTtl: ...
    async def list_page(
        self, prefix: bytes, *, after: bytes | None = ..., limit: int, values: bool = ...
    ) -> ListPage: ...
    def list(
        self, prefix: bytes, *, values: bool = ..., timeout: float | None = ...
    ) -> AsyncIterator[ListEntry]: ...
    def watch(self, prefix: bytes = ..., *, key: bytes = ...) -> Watch: ...

    async def put(
        self, key: bytes, value: bytes, *,
        ttl: float = ..., if_version: int = ..., timeout: float = ...,
    ) -> KeyVersion: ...  # fmt: skip
    async def put_many(
        self, values: dict[bytes, bytes], *, timeout: float
    ) -> dict[bytes, KeyVersion]: ...
    async def delete(self, key: bytes, *, if_version: int = ...) -> None: ...
    async def expire(self, key: bytes, ttl: float) -> bool: ...
    async def renew(self, keys: Mapping[bytes, KeyVersion]) -> Sequence[bytes]: ...
    async def txn(
        self, checks: Iterable[TxnCheck], writes: Iterable[TxnWrite], *, timeout: float
    ) -> TxnResult: ...
