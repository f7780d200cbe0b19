"""The typed view of a prefix and its queries, for the asyncio client.

The blocking view runs the methods of `View` too, so they must follow the rules in `inline.py`.
"""

from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Mapping,
    Sequence,
)
from copy import deepcopy
from datetime import timedelta
from os import PathLike
from typing import TYPE_CHECKING, Any, NoReturn, Self, overload

from shardkv.client.txn.joined import refuse_older_iterator
from shardkv.client.txn.optimistic import BufferedWrites, Transaction, check_own_transaction
from shardkv.client.txn.read_write_set import next_moment
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.common.types import KEEP, KeyVersion
from shardkv.errors import VersionMismatch
from shardkv.protocol.lists import ListEntry
from shardkv.records import rewrites
from shardkv.records.cursor import Cursor
from shardkv.records.inline import joined, on_loop
from shardkv.records.queries import BaseQuery
from shardkv.records.results import IndexInfo, ViewChange, ViewPage, ViewRow
from shardkv.records.schema import MISSING, Schema, WriteTtl, or_default
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from shardkv.client.stores import ViewStore
    from shardkv.client.watches import Watch
    from shardkv.records.indexes.builds import PrefixIndexes


class Query[V](BaseQuery[V]):
    """The records of an asyncio view that match some conditions, returned by `View.where`.

    It behaves like the blocking `shardkv.Query`. Iterate over it with `async for`.
    """

    def __aiter__(self) -> AsyncIterator[tuple[str, V]]:
        return self.items()

    def __iter__(self) -> NoReturn:
        raise TypeError("iterate over an asyncio query with `async for`")

    def __bool__(self) -> NoReturn:
        raise TypeError("an asyncio query has no truth value; use `await query.first()`")

    async def first(self, *, timeout: float | None = None) -> tuple[str, V] | None:
        """Return the first key with its record, or None if no record matches."""
        found = [item async for item in self.items(limit=1, timeout=timeout)]
        return found[0] if found else None

    async def count(self, *, timeout: float | None = None) -> int:
        """Return the number of matching records, as the blocking query does."""
        return await self._count(timeout)

    async def delete(self, *, timeout: float | None = None) -> int:
        """Delete the matching records and return their number, as the blocking query does."""
        return await self._delete(timeout)

    async def claim(
        self,
        function: Callable[[V], V | Awaitable[V]],
        limit: int = 1,
        *,
        timeout: float | None = None,
    ) -> list[tuple[str, V]]:
        """Replace the first matching records and return them, as the blocking query does."""
        return await self._claim(function, limit, timeout)

    def items(
        self, *, limit: int | None = None, timeout: float | None = None
    ) -> AsyncIterator[tuple[str, V]]:
        """Iterate over the keys with their records, with the arguments of the blocking query."""
        return self._iterate(Cursor.item, limit, timeout, next_moment())

    def keys(self, *, limit: int | None = None, timeout: float | None = None) -> AsyncIterator[str]:
        """Iterate over the keys."""
        return self._iterate(Cursor.key, limit, timeout, next_moment())

    def values(self, *, limit: int | None = None, timeout: float | None = None) -> AsyncIterator[V]:
        """Iterate over the records."""
        return self._iterate(Cursor.value, limit, timeout, next_moment())

    async def list_page(
        self, *, limit: int = PAGE_ROWS_MAX, token: str | None = None, timeout: float | None = None
    ) -> ViewPage[V]:
        """Return one page of the records, as the blocking query does."""
        return await self._list_page(limit, token, timeout)

    async def _iterate[T](
        self,
        convert: Callable[[Cursor[V], ListEntry], T],
        limit: int | None,
        timeout: float | None,
        created: int,
    ) -> AsyncIterator[T]:
        refuse_older_iterator(self._store._internals, created)
        cursor = await self._open(limit, timeout)
        while entries := await cursor.more():
            for entry in entries:
                yield convert(cursor, entry)


class View[V]:
    """The keys under a prefix with typed values, returned by `Store.view`.

    The methods behave like those of the blocking `shardkv.View`. Operators cannot be awaited, so
    use `get`, `put`, `delete`, `contains` and `count` instead of `[]`, `del`, `in` and `len`.
    """

    def __init__(self, store: "ViewStore", schema: Schema[V]) -> None:
        self._store = store
        self._schema = schema

    def __repr__(self) -> str:
        return f"<shardkv.aio.View {self._schema}>"

    def __bool__(self) -> NoReturn:
        raise TypeError("an asyncio view has no truth value; use `await view.count()`")

    # Single keys

    @overload
    async def get(self, key: str, *, timeout: float | None = None) -> V | None: ...
    @overload
    async def get(self, key: str, default: V, *, timeout: float | None = None) -> V: ...
    @overload
    async def get[Default](
        self, key: str, default: Default, *, timeout: float | None = None
    ) -> V | Default: ...
    async def get(
        self, key: str, default: object = None, *, timeout: float | None = None
    ) -> object:
        """Return the value of a key, or `default` if the key does not exist."""
        stored = self._schema.key(key)
        data = await self._store.get(stored, timeout=timeout)
        return default if data is None else self._schema.decode(stored, data)

    async def contains(self, key: str, *, timeout: float | None = None) -> bool:
        """Return whether a key exists, without decoding its value."""
        row = await self._store._internals.read_in_scope(self._schema.key(key), timeout)
        return row.value is not None

    async def get_row(self, key: str, *, timeout: float | None = None) -> ViewRow[V]:
        """Return the value of a key with its version, or None and 0 if the key does not exist."""
        stored = self._schema.key(key)
        data, version = await self._store.get_row(stored, timeout=timeout)
        return ViewRow(None if data is None else self._schema.decode(stored, data), version)

    async def put(
        self,
        key: str,
        value: V,
        *,
        ttl: WriteTtl = ...,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        """Set the value of a key, and return its new version.

        Args:
            key: The key to write.
            value: The new value.
            ttl: The key's new TTL, which defaults to the view's. None writes without one.
            if_version: Write only if the key has this version or, for 0, does not exist. Such a
                write keeps the stored members that the model does not know.
            timeout: The timeout in seconds.

        Raises:
            VersionMismatch: The key has another version than `if_version`. Nothing was written.
        """
        store, schema, stored = self._store, self._schema, self._schema.key(key)
        if if_version and schema.model_name:
            old = await store.get_row(stored, timeout=timeout)
            data = schema.encode_over(stored, value, old.value)
        else:
            data = schema.encode(stored, value, joined(store, is_read=False))
        return await store.put(
            stored, data, ttl=schema.ttl(ttl), if_version=if_version, timeout=timeout
        )

    async def delete(
        self, key: str, *, if_version: int | None = None, timeout: float | None = None
    ) -> bool:
        """Delete a key without decoding its value, and return whether it existed.

        Raises:
            VersionMismatch: The key has another version than `if_version`, and was not deleted.
        """
        if if_version is None:
            return any((await self.delete_many([key], timeout=timeout)).values())
        await self._store.delete(self._schema.key(key), if_version=if_version, timeout=timeout)
        return if_version != 0

    async def remaining(self, key: str, *, timeout: float | None = None) -> float | None:
        """Return the remaining TTL in seconds, or None if the key has no TTL or does not exist."""
        return await self._store.remaining(self._schema.key(key), timeout=timeout)

    async def expire(
        self, key: str, ttl: float | timedelta, *, timeout: float | None = None
    ) -> bool:
        """Set the TTL of a key, and return whether the key exists."""
        return await self._store.expire(self._schema.key(key), ttl, timeout=timeout)

    async def persist(self, key: str, *, timeout: float | None = None) -> bool:
        """Remove the TTL of a key, and return whether the key exists."""
        return await self._store.persist(self._schema.key(key), timeout=timeout)

    # Atomic operations

    async def put_if_absent(
        self, key: str, value: V, *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> bool:
        """Atomically create a key unless it exists, and return whether this call created it."""
        try:
            await self.put(key, value, ttl=ttl, if_version=0, timeout=timeout)
        except VersionMismatch:
            return False
        return True

    async def setdefault(
        self, key: str, default: V, *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> V:
        """Atomically return the value of a key, or store and return `default` if it is missing."""

        async def attempt(transaction: Transaction) -> V:
            keys = TransactionView(transaction, self._schema, self._store)
            found: V = await keys.get(key, MISSING)
            if found is not MISSING:
                return found
            keys.put(key, default, ttl=ttl)
            return default

        return await self._store.transact(attempt, timeout=timeout)

    @overload
    async def pop(self, key: str, *, timeout: float | None = None) -> V: ...
    @overload
    async def pop(self, key: str, default: V, *, timeout: float | None = None) -> V: ...
    @overload
    async def pop[Default](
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
            keys = TransactionView(transaction, self._schema, self._store)
            found = await keys.get(key, MISSING)
            if found is not MISSING:
                keys.delete(key)
            return found

        return or_default(key, await self._store.transact(attempt, timeout=timeout), default)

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

        Args:
            key: The key to change.
            function: Returns the new value. It runs again if another client writes the key first,
                so it must have no side effects. If it raises an exception, nothing is written.
                With the asyncio client, it may be a coroutine function.
            default: The value to pass to the function if the key does not exist.
            ttl: The key's new TTL. By default, an existing key keeps its expiration time and a new
                key gets the view's TTL.
            timeout: The total time for all attempts, in seconds.

        Raises:
            KeyError: The key does not exist, and there is no `default`.
            InvalidArgument: The function returned None for a value that was not None.
        """

        async def attempt(transaction: Transaction) -> V:
            keys = TransactionView(transaction, self._schema, self._store)
            found: V = await keys.get(key, MISSING)
            # The default is copied, because the function may change it in place and then run again.
            old = deepcopy(or_default(key, found, default)) if found is MISSING else found
            new = await rewrites.replacement(function, key, old, "modify")
            keys.put(key, new, ttl=KEEP if ttl is ... and found is not MISSING else ttl)
            return new

        return await self._store.transact(attempt, timeout=timeout)

    def within(self, transaction: Transaction) -> "TransactionView[V]":
        """Return this view's keys as part of a transaction, inside a `Store.transact` function."""
        check_own_transaction(transaction, Transaction, self._store._internals)
        return TransactionView(transaction, self._schema, self._store)

    # Indexes

    async def create_index(
        self,
        *fields: str,
        unique: bool = False,
        ignore_case: bool | str | Sequence[str] = False,
        progress: Callable[[int], object] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Create an index unless it exists, and return when it is ready.

        The store then maintains it for every write to the prefix, whichever program makes it.
        Reads and writes continue during the build. If the call is interrupted, the next one
        continues the build. If the model reads the fields differently than before, the index is
        replaced. Therefore, call this whenever your program starts.

        Args:
            fields: One to four fields of the records, such as `"email"` or `"address.city"`. One
                may be a list, for `__contains`. Without a model, write that as `"tags[]"`.
            unique: Whether no two records may have the same values, unless one of them is null.
            ignore_case: The fields whose text is compared and ordered in its case-folded form, or
                True for all text fields. Adding it replaces an index. To remove it, drop the index.
            progress: Called with the number of records indexed so far. It runs on the client's
                event loop, like the model's validators during a build, so it must not block or use
                the store.
            timeout: The timeout for each step of the build, in seconds.

        Raises:
            InvalidArgument: The view does not store JSON objects, or a field cannot be indexed.
            NotIndexable: A record is not stored as the view reads it. No index was created.
            UniqueViolation: Two records already have the same values. No index was created.
        """
        create = self._indexes(timeout, progress).create
        await on_loop(self._store, create, self._schema, fields, unique, ignore_case)

    async def drop_index(
        self,
        *fields: str,
        unique: bool = False,
        ignore_case: bool | str | Sequence[str] = False,
        progress: Callable[[int], object] | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Remove the index that `create_index` makes for these arguments. The records stay.

        Returns:
            Whether the index existed.
        """
        drop = self._indexes(timeout, progress).drop_as_created
        return await on_loop(self._store, drop, self._schema, fields, unique, ignore_case)

    async def indexes(self, *, timeout: float | None = None) -> list[IndexInfo]:
        """Return the indexes of the view's prefix, in the order of their creation."""
        return await on_loop(self._store, self._indexes(timeout).describe)

    def where(self, /, **conditions: object) -> Query[V]:
        """Return the records whose fields match, as a query that reads them when it is used.

        A condition is `field=value`, `field__in=values`, `field__contains=item` for one list or,
        for one field, `field__gt`, `__gte`, `__lt`, `__lte` or `__startswith`. Write
        `address__city` for a nested field. The query needs an index that starts with the equal
        fields and the list, and continues with the compared one, or it raises `NoIndex`.
        """
        return Query(self._store, self._schema, conditions)

    def _indexes(
        self, timeout: float | None, progress: Callable[[int], object] | None = None
    ) -> "PrefixIndexes":
        with fork_safe():  # Imported on first use.
            from shardkv.records.indexes.builds import PrefixIndexes

        return PrefixIndexes(self._store._internals, self._schema.prefix, timeout, progress)

    # Many keys

    async def get_many(self, keys: Iterable[str], *, timeout: float | None = None) -> dict[str, V]:
        """Read many keys concurrently, and return those that exist with their values."""
        found = await self._store.get_many(self._schema.keys(keys), timeout=timeout)
        return self._schema.decode_all(found)

    async def put_many(
        self, values: Mapping[str, V], *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> None:
        """Write many keys concurrently, but not atomically.

        If any value cannot be encoded, nothing is written.
        """
        encoded = self._schema.encode_all(values, joined(self._store, is_read=False))
        await self._store.put_many(encoded, ttl=self._schema.ttl(ttl), timeout=timeout)

    async def import_file(
        self,
        /,
        path: str | PathLike[str],
        key: str = "id",
        *,
        ignore: Iterable[str] = (),
        progress: Callable[[int], object] | None = None,
        **layout: Any,
    ) -> int:
        """Write each row of a CSV, JSON Lines or JSON file as a record, and return their number.

        All rows are validated first. The writes are not atomic: if one fails, its error has a note
        that says which rows were written.

        Args:
            path: The file to read.
            key: The column or member that holds each record's key.
            ignore: The columns or members to leave out. Any other that the model lacks is an error.
            progress: Called with the number of rows written so far, as by `create_index`.
            layout: `format`, `encoding`, `separator`, `quotes`, `skip_lines` and `keep_last`, as
                for `Store.import_file`. An error names the one that a file needs.

        Raises:
            MalformedFile: A row is invalid, or the file is ambiguous. Nothing was written.
        """
        return await self._store._import_records(path, self._schema, key, ignore, progress, layout)

    async def delete_many(
        self, keys: Iterable[str], *, timeout: float | None = None
    ) -> dict[str, bool]:
        """Delete many keys concurrently, but not atomically, and return whether each existed."""
        existed = await self._store.delete_many(self._schema.keys(keys), timeout=timeout)
        return {self._schema.name(stored): existed[stored] for stored in existed}

    async def migrate(
        self,
        function: Callable[[Any], object],
        progress: Callable[[int], object] | None = None,
        *,
        timeout: float | None = None,
    ) -> int:
        """Rewrite the stored records for a new model, and return how many were changed.

        Each record is replaced atomically and keeps its TTL. Other clients may write meanwhile, and
        none of their updates is lost. After an error or a crash, call it again.

        Args:
            function: Gets a record as it is stored, as a `dict` of JSON values, and returns the new
                record, or a `dict` that the model accepts. It must return None for a record that
                needs no change, such as one that an earlier call has rewritten. It runs again if
                another client writes the record first.
            progress: Called with the number of records examined so far.
            timeout: The timeout for each batch of records, in seconds.

        Raises:
            MigrationError: The function raised an exception for the record that the error names.
                That record is unchanged. `EncodeError`, `NotIndexable` and `UniqueViolation` stop
                the migration in the same way.
        """
        return await rewrites.migrate(self._store, self._schema, function, progress, timeout)

    async def clear(self) -> None:
        """Delete all keys of the view with `Store.delete_prefix`, which is not atomic."""
        await self._store.delete_prefix(self._schema.prefix_to_clear())

    async def count(self, *, timeout: float | None = None) -> int:
        """Return the number of keys, without transferring them."""
        return await self._store.count(self._schema.prefix, timeout=timeout)

    def __aiter__(self) -> AsyncIterator[str]:
        return self.keys()

    def keys(self) -> AsyncIterator[str]:
        """Iterate over the keys in byte order, without fetching their values."""
        return (self._schema.name(row.key) async for row in self._store.list(self._schema.prefix))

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
        """Iterate over the keys in a range, with their values.

        Args:
            prefix: Include only the view's keys that start with this.
            start: The lowest key to include.
            end: Include only keys below this.
            reverse: Whether to iterate in descending order.
            after: Resume after this key, in the direction of the iteration.
            limit: The maximum number of keys, or None for all.
            timeout: The timeout for each page, in seconds.
        """
        stored = self._schema.bound(prefix)
        more = self._schema.listing(start, end, reverse, after)
        rows = self._store.list(stored, limit=limit, timeout=timeout, **more)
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
        """Return one page of the keys in a range, with their values.

        A page holds at most 1,000 keys or about 1 MiB, so it may be shorter than `limit` although
        more keys follow. The last page is the one without a token.

        Args:
            prefix: Include only the view's keys that start with this.
            start: The lowest key to include.
            end: Include only keys below this.
            reverse: Whether to list in descending order.
            after: Start after this key. Cannot be combined with `token`.
            token: The token of the previous page, which must have had the same `prefix`, `start`,
                `end` and `reverse`.
            limit: The maximum number of keys, at least 1.
            timeout: The timeout in seconds.

        Raises:
            InvalidArgument: The token was truncated or modified, or belongs to a different listing.
        """
        stored = self._schema.bound(prefix)
        more = self._schema.listing(start, end, reverse, after)
        page = await self._store.list_page(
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
        """Watch the view's keys for changes, with the guarantees and errors of `Store.watch`.

        Args:
            prefix: Watch only the view's keys that start with this.
            key: Watch only this key, instead of a prefix.
            existing: Report the keys that already exist first.
            timeout: The time allowed for establishing the watch, in seconds.
        """
        start, whole = self._schema.watch_arguments(prefix, key)
        watch = self._store.watch(start, key=whole, existing=existing, timeout=timeout)
        return ViewWatch(watch, self._schema)


class ViewWatch[V]:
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


class TransactionWrites[V]:
    """The write methods of a `TransactionView`, which are the same for both kinds of client."""

    _transaction: BufferedWrites
    _schema: Schema[V]

    def put(self, key: str, value: V, *, ttl: WriteTtl = ...) -> None:
        """Set the value of a key when the transaction commits. `ttl` is as for `View.put`."""
        stored = self._schema.key(key)
        data = self._schema.encode(stored, value, self._transaction)
        self._transaction.put(stored, data, ttl=self._schema.ttl(ttl))

    def delete(self, key: str) -> None:
        """Delete a key, if it exists, when the transaction commits."""
        del self._transaction[self._schema.key(key)]


class TransactionView[V](TransactionWrites[V]):
    """The keys of a view inside a transaction, returned by `View.within`.

    Reads must be awaited. They reflect the transaction's own writes, which are buffered until the
    commit and are not awaited.
    """

    _transaction: Transaction

    def __init__(self, transaction: Transaction, schema: Schema[V], store: "ViewStore") -> None:
        self._transaction = transaction
        self._schema = schema
        self._store = store

    def __bool__(self) -> NoReturn:
        raise TypeError("an asyncio view has no truth value; use `await view.scan(limit=1)`")

    @overload
    async def get(self, key: str) -> V | None: ...
    @overload
    async def get[Default](self, key: str, default: Default) -> V | Default: ...
    async def get(self, key: str, default: object = None) -> object:
        """Return the value of a key, or `default` if the key does not exist."""
        stored = self._schema.key(key)
        data = await self._transaction.get(stored)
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
        return Query(self._store, self._schema, conditions, self._transaction)
