"""The protocols through which recipes, views and import/export use a client.

`AsyncStore` creates these objects, so they cannot import it: the client allows no import cycle,
even for type checking. `AsyncStore` and `ClientInternals` document each method. Modules that the
package exports import this one only for type checking, which keeps `import shardkv` fast.
"""

from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Protocol, TypedDict, Unpack

from shardctrler.types import ShardId
from shardkv.client import blocking
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.internals import ClientInternals, HasInternals
from shardkv.client.listing import ListPage
from shardkv.client.txn.optimistic import Transaction, TransactionStore
from shardkv.common.types import Keep, KeyVersion, Row, RowWithTtl
from shardkv.errors import ShardKVError
from shardkv.protocol.lists import ListEntry

if TYPE_CHECKING:
    from shardkv.client import blocking_watches
    from shardkv.client.watches import Watch
    from shardkv.protocol.kv import TtlResult

Data = bytes | str
Keys = Sequence[bytes]
Timeout = float | None
Ttl = float | timedelta | Keep | None


class ListArguments(TypedDict, total=False):
    """The arguments that select the keys and values of `list` and `list_page`."""

    start: bytes | None
    end: bytes | None
    reverse: bool
    after: Data | None
    values: bool


class ClassifierInternals(Protocol):
    """The members of `ClientInternals` that recognize internal rows."""

    async def is_internal(self, key: bytes, value: bytes) -> bool: ...


class ExportInternals(ClassifierInternals, Protocol):
    """The members of `ClientInternals` that an export needs."""

    async def read_row(self, key: bytes) -> Row: ...
    async def read_with_ttl(self, key: bytes) -> RowWithTtl: ...
    async def get_ttl(self, key: bytes) -> "TtlResult": ...
    def list_for_export(self, prefix: bytes) -> AsyncIterator[ListEntry]: ...
    async def accepts_hinted_writes(self, prefix: bytes) -> bool: ...


class ExportSource(HasInternals[ExportInternals], Protocol):
    """What an export reads keys with. `shardkv/cluster/backup/reader.py` implements it too."""

    def list(self, prefix: bytes, *, values: bool) -> AsyncIterator[ListEntry]: ...


class KeyStore(TransactionStore, Protocol):
    """Reads, writes, listings and watches."""

    @property
    def _internals(self) -> ClientInternals: ...

    async def put(
        self, key: Data, value: Data, *,
        ttl: Ttl = ..., if_version: int | None = ..., timeout: Timeout = ...,
    ) -> KeyVersion: ...  # fmt: skip
    async def delete(
        self, key: Data, *,
        if_version: int | None = ..., session: ReadSession | None = ..., timeout: Timeout,
    ) -> None: ...  # fmt: skip
    def list(
        self, prefix: Data, *,
        limit: int | None = ..., timeout: Timeout = ..., **more: Unpack[ListArguments],
    ) -> AsyncIterator[ListEntry]: ...  # fmt: skip
    async def list_page(
        self, prefix: bytes, *,
        limit: int, token: str | None = ..., timeout: Timeout = ..., **more: Unpack[ListArguments],
    ) -> ListPage: ...  # fmt: skip
    def watch(
        self, prefix: bytes = ..., *,
        key: bytes | None = ..., existing: bool = ..., timeout: Timeout = ...,
    ) -> "Watch": ...  # fmt: skip


class RecipeStore(KeyStore, Protocol):
    """The additional members that caches, leases, locks and files need."""

    async def shards_of(self, keys: Keys, *, timeout: Timeout) -> Sequence[ShardId]: ...
    async def append(self, key: Data, value: Data, *, ttl: Ttl, timeout: Timeout) -> KeyVersion: ...
    async def add(self, key: Data, number: int, *, ttl: Ttl, timeout: Timeout) -> int: ...


class ViewStore(KeyStore, Protocol):
    """The members of `AsyncStore` that a view needs."""

    async def get(self, key: bytes, *, timeout: Timeout) -> bytes | None: ...
    async def get_many(self, keys: Keys, *, timeout: Timeout) -> dict[bytes, bytes | None]: ...
    async def put_many(
        self, values: Mapping[bytes, bytes], *, ttl: Ttl, timeout: Timeout
    ) -> object: ...
    async def delete_many(self, keys: Keys, *, timeout: Timeout) -> dict[bytes, bool]: ...
    async def _put_each(
        self, rows: Iterable[tuple[Any, Any, Any]], *, timeout: Timeout
    ) -> Sequence[KeyVersion | ShardKVError]: ...
    async def delete_prefix(self, prefix: bytes) -> int: ...
    async def count(
        self, prefix: bytes, *, start: bytes | None = ..., end: bytes | None = ..., timeout: Timeout
    ) -> int: ...
    async def remaining(self, key: bytes, *, timeout: Timeout) -> float | None: ...
    async def expire(self, key: bytes, ttl: float | timedelta, *, timeout: Timeout) -> bool: ...
    async def persist(self, key: bytes, *, timeout: Timeout) -> bool: ...
    async def _import_records(self, *arguments: Any) -> int: ...
    async def transact[T](
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: Timeout
    ) -> T: ...


class BlockingViewStore(blocking.BlockingWrapper[ViewStore], Protocol):
    """The members of the blocking `Store` that a view calls, apart from `InlineStore`."""

    def __contains__(self, key: bytes) -> bool: ...
    def get(self, key: bytes, *, timeout: Timeout) -> bytes | None: ...
    def put(self, key: bytes, value: bytes, *, ttl: Ttl, timeout: Timeout) -> int: ...
    def count(self, prefix: bytes) -> int: ...
    def transact[T](
        self, function: Callable[[blocking.Transaction], T], *, timeout: Timeout
    ) -> T: ...
    def list(
        self, prefix: bytes, *,
        limit: int | None = ..., timeout: Timeout = ..., **more: Unpack[ListArguments],
    ) -> Iterator[ListEntry]: ...  # fmt: skip
    def watch(
        self, prefix: bytes, *, key: bytes | None, existing: bool, timeout: Timeout
    ) -> "blocking_watches.Watch": ...
