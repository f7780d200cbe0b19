"""The blocking client's typed view of a prefix.

Codecs and the function of `modify` run in the calling thread, so they may use the store themselves
and never delay the client's event loop.
"""

from collections.abc import (
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    Mapping,
    MutableMapping,
    ValuesView,
)
from contextlib import suppress
from datetime import timedelta
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, Generic, NoReturn, Self, TypeVar, overload

from shardkv.client.blocking import Transaction, current_transaction
from shardkv.client.txn.optimistic import check_own_transaction
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.errors import InvalidArgument, ShardKVError, VersionMismatch
from shardkv.records.blocking_query import Query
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
    from _typeshed import SupportsKeysAndGetItem

    from shardkv.client.blocking_watches import Watch
    from shardkv.client.stores import BlockingViewStore
    from shardkv.common.coordination import Change
    from shardkv.records.indexes.builds import PrefixIndexes

V = TypeVar("V")
Default = TypeVar("Default")

UPDATE_KEYS: Final = 1_000
"""Number of items that `update` holds in memory and writes concurrently."""


class View(MutableMapping[str, V]):
    """The keys under a prefix as a mutable mapping with typed values, returned by `Store.view`.

    Keys are strings without the prefix. The view caches nothing: every read returns a new object,
    and changing that object does not change the store. Use `modify` for that.

    Iteration is in the byte order of the keys and fetches a page at a time. It is not a snapshot,
    and you may write to the view while you iterate over it. A view can be shared between threads.

    In addition to the errors of the store, reads raise `DecodeError` and writes `EncodeError` if
    the codec fails. A `ttl` argument defaults to the view's TTL and is otherwise as for
    `Store.put`.
    """

    def __init__(self, store: "BlockingViewStore", schema: Schema[V]) -> None:
        self._store = store
        self._schema = schema

    def __repr__(self) -> str:
        return f"<shardkv.View {self._schema}>"

    def __deepcopy__(self, memo: object = None) -> NoReturn:
        raise TypeError("a copy of a view would share its keys; use dict(view.items())")

    __copy__ = __deepcopy__

    @property
    def _transaction(self) -> Transaction | None:
        """The transaction that a write joins."""
        return current_transaction(self._store._wrapped._internals, is_read=False)

    # Single keys

    def __getitem__(self, key: str) -> V:
        value: V = or_default(key, self.get(key, MISSING), MISSING)
        return value

    def __setitem__(self, key: str, value: V) -> None:
        self.put(key, value)

    def __delitem__(self, key: str) -> None:
        if not self.delete(key):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return self._schema.key(key) in self._store

    @overload
    def get(self, key: str, *, timeout: float | None = None) -> V | None: ...
    @overload
    def get(self, key: str, default: V, *, timeout: float | None = None) -> V: ...
    @overload
    def get(self, key: str, default: Default, *, timeout: float | None = None) -> V | Default: ...
    def get(self, key: str, default: object = None, *, timeout: float | None = None) -> object:
        """Return the value of a key, or `default` if the key does not exist."""
        stored = self._schema.key(key)
        data = self._store.get(stored, timeout=timeout)
        return default if data is None else self._schema.decode(stored, data)

    def put(self, key: str, value: V, *, ttl: WriteTtl = ..., timeout: float | None = None) -> None:
        """Set the value of a key, like `view[key] = value`. `ttl=None` writes without a TTL."""
        stored = self._schema.key(key)
        data = self._schema.encode(stored, value, self._transaction)
        self._store.put(stored, data, ttl=self._schema.ttl(ttl), timeout=timeout)

    def delete(self, key: str, *, timeout: float | None = None) -> bool:
        """Delete a key without decoding its value, and return whether it existed."""
        return any(self.delete_many([key], timeout=timeout).values())

    def remaining(self, key: str, *, timeout: float | None = None) -> float | None:
        """Return the remaining TTL in seconds, or None if the key has no TTL or does not exist."""
        return self._store.remaining(self._schema.key(key), timeout=timeout)

    def expire(self, key: str, ttl: float | timedelta, *, timeout: float | None = None) -> bool:
        """Set the TTL of a key, and return whether the key exists."""
        return self._store.expire(self._schema.key(key), ttl, timeout=timeout)

    def persist(self, key: str, *, timeout: float | None = None) -> bool:
        """Remove the TTL of a key, and return whether the key exists."""
        return self._store.persist(self._schema.key(key), timeout=timeout)

    # Atomic operations

    def put_if_absent(
        self, key: str, value: V, *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> bool:
        """Atomically create a key unless it exists, and return whether this call created it."""
        stored = self._schema.key(key)
        data = self._schema.encode(stored, value)
        try:
            self._store.put(stored, data, ttl=self._schema.ttl(ttl), if_version=0, timeout=timeout)
        except VersionMismatch:
            return False
        return True

    @overload
    def setdefault(
        self: "View[Default | None]",
        key: str,
        default: None = None,
        *,
        ttl: WriteTtl = ...,
        timeout: float | None = None,
    ) -> Default | None: ...
    @overload
    def setdefault(
        self, key: str, default: V, *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> V: ...
    def setdefault(
        self, key: str, default: Any = None, *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> Any:
        """Atomically return the value of a key, or store and return `default` if it is missing."""

        def attempt(transaction: Transaction) -> Any:
            keys = self.within(transaction)
            if key in keys:
                return keys[key]
            keys.put(key, default, ttl=ttl)
            return default

        return self._store.transact(attempt, timeout=timeout)

    @overload
    def pop(self, key: str, *, timeout: float | None = None) -> V: ...
    @overload
    def pop(self, key: str, default: V, *, timeout: float | None = None) -> V: ...
    @overload
    def pop(self, key: str, default: Default, *, timeout: float | None = None) -> V | Default: ...
    def pop(self, key: str, default: object = MISSING, *, timeout: float | None = None) -> object:
        """Atomically delete a key and return its value, which no other caller then receives.

        A value that cannot be decoded is not deleted.

        Raises:
            KeyError: The key does not exist, and there is no `default`.
        """

        def attempt(transaction: Transaction) -> object:
            keys = self.within(transaction)
            found = keys.get(key, MISSING)
            if found is not MISSING:
                keys.delete(key)
            return found

        return or_default(key, self._store.transact(attempt, timeout=timeout), default)

    def popitem(self) -> tuple[str, V]:
        """Atomically delete the first key, and return it with its value.

        Raises:
            KeyError: The view is empty.
        """
        while (key := self._first_key()) is not None:
            with suppress(KeyError):  # Another client took it first.
                return key, self.pop(key)
        raise KeyError("popitem(): the view is empty")

    def modify(
        self,
        key: str,
        function: Callable[[V], V],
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
            default: The value to pass to the function if the key does not exist.
            ttl: The key's new TTL. By default, an existing key keeps its expiration time and a new
                key gets the view's TTL.
            timeout: The total time for all attempts, in seconds.

        Raises:
            KeyError: The key does not exist, and there is no `default`.
            InvalidArgument: The function returned None for a value that was not None.
        """

        def attempt(transaction: Transaction) -> V:
            keys = self.within(transaction)
            old, new_ttl = before_modify(key, keys.get(key, MISSING), default, ttl)
            new = function(old)
            check_modified(key, old, new)
            keys.put(key, new, ttl=new_ttl)
            return new

        return self._store.transact(attempt, timeout=timeout)

    def within(self, transaction: Transaction) -> "TransactionView[V]":
        """Return this view's keys as part of a transaction, inside a `Store.transact` function."""
        check_own_transaction(transaction, Transaction, self._store._wrapped._internals)
        return TransactionView(transaction, self._schema, self._store)

    # Indexes

    def create_index(
        self,
        *fields: str,
        unique: bool = False,
        progress: Callable[[int], object] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Create an index unless it exists, and return when it is ready.

        The store then maintains it for every write to the prefix, whichever program makes it.
        Reads and writes continue during the build. If the call is interrupted, the next one
        continues the build. If the model reads the fields differently than before, the index is
        replaced. Therefore, call this whenever your program starts.

        Args:
            fields: One to four fields of the records, such as `"email"` or `"address.city"`.
            unique: Whether no two records may have the same values, unless one of them is null.
            progress: Called with the number of records indexed so far. It runs on the client's
                event loop, like the model's validators during a build, so it must not block or use
                the store.
            timeout: The timeout for each step of the build, in seconds.

        Raises:
            InvalidArgument: The view does not store JSON objects, or a field cannot be indexed.
            NotIndexable: A record is not stored as the view reads it. No index was created.
            UniqueViolation: Two records already have the same values. No index was created.
        """
        self._store._on_loop(self._indexes(timeout, progress).create, self._schema, fields, unique)

    def drop_index(
        self,
        *fields: str,
        unique: bool = False,
        progress: Callable[[int], object] | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Remove the index that `create_index` makes for these arguments. The records stay.

        Returns:
            Whether the index existed.
        """
        names = self._schema.stored_names(fields)
        return self._store._on_loop(self._indexes(timeout, progress).drop, names, unique)

    def indexes(self, *, timeout: float | None = None) -> list[IndexInfo]:
        """Return the indexes of the view's prefix, in the order of their creation."""
        return self._store._on_loop(self._indexes(timeout).describe)

    def where(self, /, **conditions: object) -> Query[V]:
        """Return the records whose fields match, as a query that reads them when it is used.

        A condition is `field=value` or, for one field, `field__gt`, `__gte`, `__lt`, `__lte` or
        `__startswith`. Write `address__city` for a nested field. The query needs an index that
        starts with the equal fields and continues with the compared one, or it raises `NoIndex`.
        """
        return Query(self._store, self._schema, to_conditions(self._schema, conditions))

    def _indexes(
        self, timeout: float | None, progress: Callable[[int], object] | None = None
    ) -> "PrefixIndexes":
        with fork_safe():  # Imported on first use.
            from shardkv.records.indexes.builds import PrefixIndexes

        client = self._store._wrapped._internals
        return PrefixIndexes(client, self._schema.prefix, timeout, progress)

    # Many keys

    def get_many(self, keys: Iterable[str], *, timeout: float | None = None) -> dict[str, V]:
        """Read many keys concurrently, and return those that exist with their values."""
        found = self._store.get_many(self._schema.keys(keys), timeout=timeout)
        return self._schema.decode_all(found)

    def put_many(
        self, values: Mapping[str, V], *, ttl: WriteTtl = ..., timeout: float | None = None
    ) -> None:
        """Write many keys concurrently, but not atomically.

        If any value cannot be encoded, nothing is written.
        """
        encoded = self._schema.encode_all(values, self._transaction)
        self._store.put_many(encoded, ttl=self._schema.ttl(ttl), timeout=timeout)

    def delete_many(self, keys: Iterable[str], *, timeout: float | None = None) -> dict[str, bool]:
        """Delete many keys concurrently, but not atomically, and return whether each existed."""
        existed = self._store.delete_many(self._schema.keys(keys), timeout=timeout)
        return {self._schema.name(stored): existed[stored] for stored in existed}

    def update(
        self,
        other: "SupportsKeysAndGetItem[str, V] | Iterable[tuple[str, V]]" = (),
        /,
        **named: V,
    ) -> None:
        """Write the items of a mapping or an iterable of pairs, with the view's TTL.

        The items are consumed and written in batches, so an error may leave some of them written.

        Raises:
            InvalidArgument: A keyword is `ttl` or `timeout`, which `dict` would store as a key.
        """
        if option := next((name for name in named if name in ("ttl", "timeout")), None):
            raise InvalidArgument(
                f"update() has no {option} option and would store it as a key; use "
                f"put_many(values, {option}=...) instead"
            )
        items = chain(_pairs(other), named.items())
        while batch := dict(islice(items, UPDATE_KEYS)):
            self.put_many(batch)

    def clear(self) -> None:
        """Delete all keys of the view with `Store.delete_prefix`, which is not atomic."""
        self._store.delete_prefix(self._schema.prefix_to_clear())

    def __len__(self) -> int:
        return self._store.count(self._schema.prefix)

    def __bool__(self) -> bool:
        return self._first_key() is not None

    def __iter__(self) -> Iterator[str]:
        return (self._schema.name(row.key) for row in self._store.list(self._schema.prefix))

    def __reversed__(self) -> Iterator[str]:
        rows = self._store.list(self._schema.prefix, reverse=True)
        return (self._schema.name(row.key) for row in rows)

    def items(self) -> ItemsView[str, V]:
        """Return the keys with their values, which are fetched together, a page at a time."""
        return _Items(self)

    def values(self) -> ValuesView[V]:
        """Return the values, which are fetched a page at a time."""
        return _Values(self)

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
    ) -> Iterator[tuple[str, V]]:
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
        return map(self._schema.item, rows)

    def list_page(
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
        page = self._store.list_page(stored, token=token, limit=limit, timeout=timeout, **more)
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
        changes = self._store.watch(start, key=whole, existing=existing, timeout=timeout)
        return ViewWatch(changes, self._schema)

    def _first_key(self) -> str | None:
        row = next(self._store.list(self._schema.prefix, limit=1), None)
        return None if row is None else self._schema.name(row.key)


def _pairs(source: Any) -> Iterable[tuple[str, Any]]:
    """Return the items of an argument of `update`. Another view is read a page at a time."""
    if isinstance(source, Mapping):
        return source.items()
    pairs: Iterable[tuple[str, Any]] = dict(source).items() if hasattr(source, "keys") else source
    return pairs


class _Items(ItemsView[str, V]):
    _mapping: View[V]

    def __iter__(self) -> Iterator[tuple[str, V]]:
        return self._mapping.scan()


class _Values(ValuesView[V]):
    _mapping: View[V]

    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self._mapping.scan())

    def __contains__(self, value: object) -> bool:
        return any(found == value for found in self)


class ViewWatch(Iterator[ViewChange[V]]):
    """An iterator of `ViewChange` events, returned by `View.watch`.

    It behaves like `Watch`. A value that cannot be decoded raises `DecodeError`, and the next call
    continues with the following change.
    """

    def __init__(self, changes: "Watch", schema: Schema[V]) -> None:
        self._changes = changes
        self._schema = schema
        self._undecoded: list[Change] = []  # Keeps an event if its decoding is interrupted.

    def __next__(self) -> ViewChange[V]:
        """Wait for the next change. Iteration stops when any thread closes the watch or store."""
        return self._decode(self._undecoded.pop() if self._undecoded else next(self._changes))

    def next(self, timeout: float | None = None) -> ViewChange[V] | None:
        """Return the next change, or None if there is none within `timeout` seconds.

        Args:
            timeout: The number of seconds to wait. Use 0 to poll, or None to wait indefinitely.

        Raises:
            Closed: The watch or its store is closed.
        """
        change = self._undecoded.pop() if self._undecoded else self._changes.next(timeout)
        return None if change is None else self._decode(change)

    def close(self) -> None:
        """Close the watch. Further calls have no effect."""
        self._changes.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _decode(self, change: "Change") -> ViewChange[V]:
        try:
            return self._schema.change(change)
        except BaseException as error:
            if not isinstance(error, ShardKVError):
                self._undecoded.append(change)
            raise


class TransactionView(Generic[V]):
    """The keys of a view inside a transaction, returned by `View.within`.

    Reads reflect the transaction's own writes, which are buffered until the commit. As in the view,
    `keys[key]` and `del keys[key]` raise `KeyError` if the key does not exist.
    """

    __iter__ = None

    def __init__(
        self, transaction: Transaction, schema: Schema[V], store: "BlockingViewStore"
    ) -> None:
        self._transaction = transaction
        self._schema = schema
        self._store = store

    def __getitem__(self, key: str) -> V:
        value: V = or_default(key, self.get(key, MISSING), MISSING)
        return value

    def __setitem__(self, key: str, value: V) -> None:
        self.put(key, value)

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        self.delete(key)

    def __contains__(self, key: str) -> bool:
        return self._schema.key(key) in self._transaction

    def __bool__(self) -> bool:
        return bool(self._transaction.list(self._schema.prefix, limit=1))

    @overload
    def get(self, key: str) -> V | None: ...
    @overload
    def get(self, key: str, default: Default) -> V | Default: ...
    def get(self, key: str, default: object = None) -> object:
        """Return the value of a key, or `default` if the key does not exist."""
        stored = self._schema.key(key)
        data = self._transaction[stored]
        return default if data is None else self._schema.decode(stored, data)

    def scan(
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
        rows = self._transaction.list(
            schema.bound(prefix), start=bounds[0], end=bounds[1], reverse=reverse, limit=limit
        )
        return [schema.item(row) for row in rows]

    def where(self, /, **conditions: object) -> Query[V]:
        """Return a query as `View.where` does. The transaction commits only if it is unchanged."""
        return Query(
            self._store, self._schema, to_conditions(self._schema, conditions), self._transaction
        )

    def put(self, key: str, value: V, *, ttl: WriteTtl = ...) -> None:
        """Set the value of a key when the transaction commits. `ttl` is as for `View.put`."""
        stored = self._schema.key(key)
        data = self._schema.encode(stored, value, self._transaction)
        self._transaction.put(stored, data, ttl=self._schema.ttl(ttl))

    def delete(self, key: str) -> None:
        """Delete a key, if it exists, when the transaction commits."""
        del self._transaction[self._schema.key(key)]
