"""The asyncio client's typed view of a prefix."""

from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Generic, NoReturn, Self, TypeVar, overload

from shardkv.client.txn.optimistic import Transaction, check_own_transaction, current_transaction
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.errors import VersionMismatch
from shardkv.records.async_query import Query
from shardkv.records.indexes.plans import to_conditions
from shardkv.records.results import IndexInfo, ViewChange, ViewPage
from shardkv.records.schema import (
    MISSING,
    Schema,
    WriteTtl,
    before_modify,
    check_modified,
    or_default,
)
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from shardkv.client.stores import ViewStore
    from shardkv.client.watches import Watch
    from shardkv.records.indexes.builds import PrefixIndexes

V = TypeVar("V")
Default = TypeVar("Default")


class View(Generic[V]):
    """The keys under a prefix with typed values, returned by `Store.view`.

    The methods behave like those of the blocking `shardkv.View`. Operators cannot be awaited, so
    use `get`, `put`, `delete`, `contains` and `count` instead of `[]`, `del`, `in` and `len`.
    """

    def __init__(self, clerk: "ViewStore", schema: Schema[V]) -> None:
        self._clerk = clerk
        self._schema = schema

    def __repr__(self) -> str:
        return f"<shardkv.aio.View {self._schema}>"

    def __bool__(self) -> NoReturn:
        raise TypeError("an asyncio view has no truth value; use `await view.count()`")

    @property
    def _transaction(self) -> Transaction | None:
        """The transaction that a write joins."""
        return current_transaction(self._clerk._internals, is_read=False)

    # Single keys

    @overload
    async def get(self, key: str, *, timeout: float | None = None) -> V | None: ...
    @overload
    async def get(self, key: str, default: V, *, timeout: float | None = None) -> V: ...
    @overload
    async def get(
        self, key: str, default: Default, *, timeout: float | None = None
    ) -> V | Default: ...
    async def get(
        self, key: str, default: object = None, *, timeout: float | None = None
    ) -> object:
        """Return the value of a key, or `default` if the key does not exist."""
        stored = self._schema.key(key)
        data = await self._clerk.get(stored, timeout=timeout)
        return default if data is None else self._schema.decode(stored, data)

    async def contains(self, key: str, *, timeout: float | None = None) -> bool:
        """Return whether a key exists, without decoding its value."""
        row = await self._clerk._internals.read_in_scope(self._schema.key(key), timeout)
        return row.value is not None

    async def put(
        self, key: str, value: V, *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> None:
        """Set the value of a key. `ttl` defaults to the view's TTL, and None writes without one."""
        stored = self._schema.key(key)
        data = self._schema.encode(stored, value, self._transaction)
        await self._clerk.put(stored, data, ttl=self._schema.ttl(ttl), timeout=timeout)

    async def delete(self, key: str, *, timeout: float | None = None) -> bool:
        """Delete a key without decoding its value, and return whether it existed."""
        return any((await self.delete_many([key], timeout=timeout)).values())

    async def remaining(self, key: str, *, timeout: float | None = None) -> float | None:
        """Return the remaining TTL in seconds, or None if the key has no TTL or does not exist."""
        return await self._clerk.remaining(self._schema.key(key), timeout=timeout)

    async def expire(
        self, key: str, ttl: float | timedelta, *, timeout: float | None = None
    ) -> bool:
        """Set the TTL of a key, and return whether the key exists."""
        return await self._clerk.expire(self._schema.key(key), ttl, timeout=timeout)

    async def persist(self, key: str, *, timeout: float | None = None) -> bool:
        """Remove the TTL of a key, and return whether the key exists."""
        return await self._clerk.persist(self._schema.key(key), timeout=timeout)

    # Atomic operations

    async def put_if_absent(
        self, key: str, value: V, *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> bool:
        """Atomically create a key unless it exists, and return whether this call created it."""
        stored = self._schema.key(key)
        data = self._schema.encode(stored, value)
        try:
            await self._clerk.put(
                stored, data, ttl=self._schema.ttl(ttl), if_version=0, timeout=timeout
            )
        except VersionMismatch:
            return False
        return True

    async def setdefault(
        self, key: str, default: V, *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> V:
        """Atomically return the value of a key, or store and return `default` if it is missing."""

        async def attempt(transaction: Transaction) -> V:
            keys = self.within(transaction)
            found: V = await keys.get(key, MISSING)
            if found is not MISSING:
                return found
            keys.put(key, default, ttl=ttl)
            return default

        return await self._clerk.transact(attempt, timeout=timeout)

    @overload
    async def pop(self, key: str, *, timeout: float | None = None) -> V: ...
    @overload
    async def pop(self, key: str, default: V, *, timeout: float | None = None) -> V: ...
    @overload
    async def pop(
        self, key: str, default: Default, *, timeout: float | None = None
    ) -> V | Default: ...
    async def pop(
        self, key: str, default: object = MISSING, *, timeout: float | None = None
    ) -> object:
        """Atomically delete a key and return its value, which no other caller then receives.

        A value that cannot be decoded is not deleted.

        Raises:
            KeyError: The key does not exist, and there is no `default`.
        """

        async def attempt(transaction: Transaction) -> object:
            keys = self.within(transaction)
            found = await keys.get(key, MISSING)
            if found is not MISSING:
                keys.delete(key)
            return found

        return or_default(key, await self._clerk.transact(attempt, timeout=timeout), default)

    async def modify(
        self,
        key: str,
        function: Callable[[V], V | Awaitable[V]],
        *,
        default: V = MISSING,
        ttl: WriteTtl = ...,
        timeout: float | None = None,
    ) -> V:
        """Atomically replace the value of a key with `function(value)`, and return the new value.

        The function may be a plain function or a coroutine function. The other arguments and the
        errors are the same as in the blocking view.
        """

        async def attempt(transaction: Transaction) -> V:
            keys = self.within(transaction)
            old, new_ttl = before_modify(key, await keys.get(key, MISSING), default, ttl)
            result = function(old)
            new: V = await result if isinstance(result, Awaitable) else result
            check_modified(key, old, new)
            keys.put(key, new, ttl=new_ttl)
            return new

        return await self._clerk.transact(attempt, timeout=timeout)

    def within(self, transaction: Transaction) -> "TransactionView[V]":
        """Return this view's keys as part of a transaction, inside a `Store.transact` function."""
        check_own_transaction(transaction, Transaction, self._clerk._internals)
        return TransactionView(transaction, self._schema, self._clerk)

    # Indexes

    async def create_index(
        self,
        *fields: str,
        unique: bool = False,
        progress: Callable[[int], object] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Create an index unless it exists, and wait until it is ready, as in the blocking view."""
        await self._indexes(timeout, progress).create(self._schema, fields, unique)

    async def drop_index(
        self,
        *fields: str,
        unique: bool = False,
        progress: Callable[[int], object] | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Remove the index that has these arguments, and return whether it existed."""
        return await self._indexes(timeout, progress).drop(
            self._schema.stored_names(fields), unique
        )

    async def indexes(self, *, timeout: float | None = None) -> list[IndexInfo]:
        """Return the indexes of the view's prefix, in the order of their creation."""
        return await self._indexes(timeout).describe()

    def where(self, /, **conditions: object) -> Query[V]:
        """Return the records whose fields match, with the conditions of the blocking view."""
        return Query(self._clerk, self._schema, to_conditions(self._schema, conditions))

    def _indexes(
        self, timeout: float | None, progress: Callable[[int], object] | None = None
    ) -> "PrefixIndexes":
        with fork_safe():  # Imported on first use.
            from shardkv.records.indexes.builds import PrefixIndexes

        return PrefixIndexes(self._clerk._internals, self._schema.prefix, timeout, progress)

    # Many keys

    async def get_many(self, keys: Iterable[str], *, timeout: float | None = None) -> dict[str, V]:
        """Read many keys concurrently, and return those that exist with their values."""
        found = await self._clerk.get_many(self._schema.keys(keys), timeout=timeout)
        return self._schema.decode_all(found)

    async def put_many(
        self, values: Mapping[str, V], *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> None:
        """Write many keys concurrently, but not atomically.

        If any value cannot be encoded, nothing is written.
        """
        encoded = self._schema.encode_all(values, self._transaction)
        await self._clerk.put_many(encoded, ttl=self._schema.ttl(ttl), timeout=timeout)

    async def delete_many(
        self, keys: Iterable[str], *, timeout: float | None = None
    ) -> dict[str, bool]:
        """Delete many keys concurrently, but not atomically, and return whether each existed."""
        existed = await self._clerk.delete_many(self._schema.keys(keys), timeout=timeout)
        return {self._schema.name(stored): existed[stored] for stored in existed}

    async def clear(self) -> None:
        """Delete all keys of the view with `Store.delete_prefix`, which is not atomic."""
        await self._clerk.delete_prefix(self._schema.prefix_to_clear())

    async def count(self, *, timeout: float | None = None) -> int:
        """Return the number of keys, without transferring them."""
        return await self._clerk.count(self._schema.prefix, timeout=timeout)

    def __aiter__(self) -> AsyncIterator[str]:
        return self.keys()

    def keys(self) -> AsyncIterator[str]:
        """Iterate over the keys in byte order, without fetching their values."""
        return (self._schema.name(row.key) async for row in self._clerk.list(self._schema.prefix))

    def items(self) -> AsyncIterator[tuple[str, V]]:
        """Iterate over the keys with their values, which are fetched a page at a time."""
        return self.scan()

    def values(self) -> AsyncIterator[V]:
        """Iterate over the values, which are fetched a page at a time."""
        return (value async for _, value in self.scan())

    def scan(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        after: str | None = None,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[tuple[str, V]]:
        """Iterate over the keys in a range, with their values, as the blocking view does."""
        stored = self._schema.bound(prefix)
        more = self._schema.listing(start, end, reverse, after)
        rows = self._clerk.list(stored, limit=limit, timeout=timeout, **more)
        return (self._schema.item(row) async for row in rows)

    async def list_page(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        after: str | None = None,
        token: str | None = None,
        limit: int = PAGE_ROWS_MAX,
        timeout: float | None = None,
    ) -> ViewPage[V]:
        """Return one page of the keys in a range, with their values, as the blocking view does."""
        stored = self._schema.bound(prefix)
        more = self._schema.listing(start, end, reverse, after)
        page = await self._clerk.list_page(
            stored, token=token, limit=limit, timeout=timeout, **more
        )
        return self._schema.page(page)

    def watch(
        self,
        prefix: str = "",
        *,
        key: str | None = None,
        existing: bool = False,
        timeout: float | None = None,
    ) -> "ViewWatch[V]":
        """Watch the view's keys for changes, with the same arguments as the blocking view."""
        start, whole = self._schema.watch_arguments(prefix, key)
        watch = self._clerk.watch(start, key=whole, existing=existing, timeout=timeout)
        return ViewWatch(watch, self._schema)


class ViewWatch(Generic[V]):
    """An asynchronous iterator of `ViewChange` events, returned by `View.watch`.

    It behaves like `Watch`: awaiting it, or entering it with `async with`, waits until it is
    established. A value that cannot be decoded raises `DecodeError`, and the next call continues
    with the following change.
    """

    def __init__(self, watch: "Watch", schema: Schema[V]) -> None:
        self._watch = watch
        self._schema = schema

    def __await__(self) -> Generator[Any, Any, Self]:
        return self.__aenter__().__await__()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ViewChange[V]:
        return self._schema.change(await anext(self._watch))

    async def next(self, timeout: float | None = None) -> ViewChange[V] | None:
        """Return the next change, or None if there is none within `timeout` seconds.

        Args:
            timeout: The number of seconds to wait. Use 0 to poll, or None to wait indefinitely.

        Raises:
            Closed: The watch is closed.
        """
        change = await self._watch.next(timeout)
        return None if change is None else self._schema.change(change)

    async def aclose(self) -> None:
        """Close the watch. Further calls have no effect."""
        await self._watch.aclose()

    async def __aenter__(self) -> Self:
        await self._watch
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()


class TransactionView(Generic[V]):
    """The keys of a view inside a transaction, returned by `View.within`.

    Reads must be awaited. They reflect the transaction's own writes, which are buffered until the
    commit and are not awaited.
    """

    def __init__(self, transaction: Transaction, schema: Schema[V], clerk: "ViewStore") -> None:
        self._transaction = transaction
        self._schema = schema
        self._clerk = clerk

    def __bool__(self) -> NoReturn:
        raise TypeError("an asyncio view has no truth value; use `await view.scan(limit=1)`")

    @overload
    async def get(self, key: str) -> V | None: ...
    @overload
    async def get(self, key: str, default: Default) -> V | Default: ...
    async def get(self, key: str, default: object = None) -> object:
        """Return the value of a key, or `default` if the key does not exist."""
        stored = self._schema.key(key)
        data = await self._transaction[stored]
        return default if data is None else self._schema.decode(stored, data)

    async def scan(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> list[tuple[str, V]]:
        """Return the keys in a range, with their values, as `View.scan` selects them.

        The transaction commits only if the range is unchanged. See `Transaction.list`.
        """
        schema = self._schema
        bounds = [None if bound is None else schema.bound(bound) for bound in (start, end)]
        rows = await self._transaction.list(
            schema.bound(prefix), start=bounds[0], end=bounds[1], reverse=reverse, limit=limit
        )
        return [schema.item(row) for row in rows]

    def where(self, /, **conditions: object) -> Query[V]:
        """Return a query as `View.where` does. The transaction commits only if it is unchanged."""
        return Query(
            self._clerk, self._schema, to_conditions(self._schema, conditions), self._transaction
        )

    def put(self, key: str, value: V, *, ttl: WriteTtl = ...) -> None:
        """Set the value of a key when the transaction commits. `ttl` is as for `View.put`."""
        stored = self._schema.key(key)
        data = self._schema.encode(stored, value, self._transaction)
        self._transaction.put(stored, data, ttl=self._schema.ttl(ttl))

    def delete(self, key: str) -> None:
        """Delete a key, if it exists, when the transaction commits."""
        del self._transaction[self._schema.key(key)]
