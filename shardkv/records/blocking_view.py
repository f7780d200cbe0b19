"""The blocking client's typed view of a prefix, and its queries.

It runs the methods of `async_view.View` on the calling thread (`inline.py`). Only `get` and
the iterators call the store directly, because a coroutine for each key would slow them down.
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
from itertools import chain, islice
from types import MethodType
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self, overload

from shardkv.client.blocking import LoopCaller, Transaction, blocking
from shardkv.client.txn.joined import refuse_older_iterator
from shardkv.client.txn.optimistic import check_own_transaction
from shardkv.client.txn.read_write_set import next_moment
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.protocol.lists import ListEntry
from shardkv.records import async_view
from shardkv.records.cursor import Cursor
from shardkv.records.inline import InlineStore, InlineTransaction, run_inline
from shardkv.records.queries import BaseQuery
from shardkv.records.results import ViewChange, ViewPage
from shardkv.records.schema import MISSING, Schema, WriteTtl, or_default

if TYPE_CHECKING:
    from _typeshed import SupportsKeysAndGetItem

    from shardkv.client.blocking_watches import Watch
    from shardkv.client.stores import BlockingViewStore
    from shardkv.common.coordination import Change


UPDATE_KEYS: Final = 1_000
"""Number of items that `update` holds in memory and writes concurrently."""


class Query[V](BaseQuery[V]):
    """The records of a view that match some conditions, returned by `View.where`.

    Iterating over it yields keys with their records, in the order of the index and then by key.
    Every iteration reads the store again, a page at a time.

    Outside a transaction, the result is not a snapshot. Each record matched when it was read, and
    none appears twice. One whose indexed fields do not change meanwhile is never missed. Within a
    transaction, the result includes its own writes, and it commits only if the result is still the
    same.

    The methods raise `NoIndex` unless an index for the query is ready.
    """

    def __iter__(self) -> Iterator[tuple[str, V]]:
        return self.items()

    def __bool__(self) -> bool:
        return next(self.keys(limit=1), None) is not None

    def first(self, *, timeout: float | None = None) -> tuple[str, V] | None:
        """Return the first key with its record, or None if no record matches."""
        return next(self.items(limit=1, timeout=timeout), None)

    def count(self, *, timeout: float | None = None) -> int:
        """Return the number of matching records.

        The client reads them if the query has a filter or is in a transaction, or if the model has
        validators. Otherwise the servers count them in the index, and a record whose indexed fields
        change meanwhile may be counted under its old values, its new values, both or neither.
        """
        return run_inline(self._count, timeout)

    def delete(self, *, timeout: float | None = None) -> int:
        """Delete the matching records, and return their number.

        A record is deleted only if it still matches at that moment. Outside a transaction, there is
        no limit on their number, and they are not deleted atomically. If the call fails midway, the
        error's `deleted` says how many are gone.
        """
        return run_inline(self._delete, timeout)

    def claim(
        self, function: Callable[[V], V], limit: int = 1, *, timeout: float | None = None
    ) -> list[tuple[str, V]]:
        """Replace the first matching records with `function(record)`, and return the new ones.

        Each record is replaced atomically and keeps its TTL. A new record that still matches raises
        `InvalidArgument`, since others could claim it. A record that another client writes first is
        skipped. Callers then pick among the first few matches, so the order is approximate.

        Args:
            function: Returns the new record. It may also run for records that are then skipped, so
                it must have no side effects. If it raises an exception, nothing is written.
            limit: The maximum number of records, up to 1,000.
            timeout: The timeout for each request, in seconds.

        Returns:
            The keys with their new records. The list is empty if none matched or all were skipped.

        Raises:
            DecodeError: Only records that the view cannot decode are left. They are skipped while
                there are others.
        """
        return run_inline(self._claim, function, limit, timeout)

    def items(
        self, *, limit: int | None = None, timeout: float | None = None
    ) -> Iterator[tuple[str, V]]:
        """Iterate over the keys with their records.

        Args:
            limit: The maximum number of records, or None for all.
            timeout: The timeout for each page, in seconds. A transaction has its own.
        """
        return self._iterate(Cursor.item, limit, timeout)

    def keys(self, *, limit: int | None = None, timeout: float | None = None) -> Iterator[str]:
        """Iterate over the keys."""
        return self._iterate(Cursor.key, limit, timeout)

    def values(self, *, limit: int | None = None, timeout: float | None = None) -> Iterator[V]:
        """Iterate over the records."""
        return self._iterate(Cursor.value, limit, timeout)

    def list_page(
        self, *, limit: int = PAGE_ROWS_MAX, token: str | None = None, timeout: float | None = None
    ) -> ViewPage[V]:
        """Return one page of the records, as `View.list_page` does.

        Raises:
            InvalidArgument: The token belongs to another query or to a dropped index, or the query
                is part of a transaction.
        """
        return run_inline(self._list_page, limit, token, timeout)

    def _iterate[T](
        self, convert: Callable[[Cursor[V], ListEntry], T], limit: int | None, timeout: float | None
    ) -> Iterator[T]:
        cursor = run_inline(self._open, limit, timeout)

        def entries(created: int) -> Iterator[ListEntry]:
            if cursor.transaction is None:
                refuse_older_iterator(self._store._internals, created)
            while found := run_inline(cursor.more):
                yield from found

        # Unlike a generator, a map continues after a `DecodeError`.
        return map(MethodType(convert, cursor), entries(next_moment()))


class View[V](MutableMapping[str, V]):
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

    @property
    def _wrapped(self) -> async_view.View[V]:
        return async_view.View(InlineStore.of(self._store), self._schema)

    @property
    def _on_loop(self) -> LoopCaller:
        return run_inline

    def __repr__(self) -> str:
        return f"<shardkv.View {self._schema}>"

    def __deepcopy__(self, memo: object = None) -> NoReturn:
        raise TypeError("a copy of a view would share its keys; use dict(view.items())")

    __copy__ = __deepcopy__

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
    def get[Default](
        self, key: str, default: Default, *, timeout: float | None = None
    ) -> V | Default: ...
    def get(self, key: str, default: object = None, *, timeout: float | None = None) -> object:
        """Return the value of a key, or `default` if the key does not exist."""
        stored = self._schema.key(key)
        data = self._store.get(stored, timeout=timeout)
        return default if data is None else self._schema.decode(stored, data)

    put = blocking(async_view.View.put)
    get_row = blocking(async_view.View.get_row)
    delete = blocking(async_view.View.delete)
    remaining = blocking(async_view.View.remaining)
    expire = blocking(async_view.View.expire)
    persist = blocking(async_view.View.persist)

    # Atomic operations

    put_if_absent = blocking(async_view.View.put_if_absent)
    modify = blocking(async_view.View.modify)

    @overload
    def setdefault[Default](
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
        return run_inline(self._wrapped.setdefault, key, default, ttl=ttl, timeout=timeout)

    @overload
    def pop(self, key: str, *, timeout: float | None = None) -> V: ...
    @overload
    def pop(self, key: str, default: V, *, timeout: float | None = None) -> V: ...
    @overload
    def pop[Default](
        self, key: str, default: Default, *, timeout: float | None = None
    ) -> V | Default: ...
    def pop(self, key: str, default: object = MISSING, *, timeout: float | None = None) -> object:
        return run_inline(self._wrapped.pop, key, default, timeout=timeout)

    pop.__doc__ = async_view.View.pop.__doc__

    def popitem(self) -> tuple[str, V]:
        """Atomically delete the first key, and return it with its value.

        Raises:
            KeyError: The view is empty.
        """
        while (key := self._first_key()) is not None:
            with suppress(KeyError):  # Another client took it first.
                return key, self.pop(key)
        raise KeyError("popitem(): the view is empty")

    def within(self, transaction: Transaction) -> "TransactionView[V]":
        """Return this view's keys as part of a transaction, inside a `Store.transact` function."""
        check_own_transaction(transaction, Transaction, self._store._wrapped._internals)
        return TransactionView(transaction, self._schema, self._store)

    # Indexes

    create_index = blocking(async_view.View.create_index)
    drop_index = blocking(async_view.View.drop_index)
    indexes = blocking(async_view.View.indexes)

    def where(self, /, **conditions: object) -> Query[V]:
        return Query(InlineStore.of(self._store), self._schema, conditions)

    where.__doc__ = async_view.View.where.__doc__

    # Many keys

    get_many = blocking(async_view.View.get_many)
    put_many = blocking(async_view.View.put_many)
    delete_many = blocking(async_view.View.delete_many)
    migrate = blocking(async_view.View.migrate)
    import_file = blocking(async_view.View.import_file)
    clear = blocking(async_view.View.clear)
    list_page = blocking(async_view.View.list_page)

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
        stored = self._schema.bound(prefix)
        more = self._schema.listing(start, end, reverse, after)
        rows = self._store.list(stored, limit=limit, timeout=timeout, **more)
        return map(self._schema.item, rows)

    scan.__doc__ = async_view.View.scan.__doc__

    def watch(
        self,
        prefix: str = "",
        *,
        key: str | None = None,
        existing: bool = False,
        timeout: float | None = None,
    ) -> "ViewWatch[V]":
        start, whole = self._schema.watch_arguments(prefix, key)
        changes = self._store.watch(start, key=whole, existing=existing, timeout=timeout)
        return ViewWatch(changes, self._schema)

    watch.__doc__ = async_view.View.watch.__doc__

    def _first_key(self) -> str | None:
        row = next(self._store.list(self._schema.prefix, limit=1), None)
        return None if row is None else self._schema.name(row.key)


def _pairs(source: Any) -> Iterable[tuple[str, Any]]:
    """Return the items of an argument of `update`. Another view is read a page at a time."""
    if isinstance(source, Mapping):
        return source.items()
    pairs: Iterable[tuple[str, Any]] = dict(source).items() if hasattr(source, "keys") else source
    return pairs


class _Items[V](ItemsView[str, V]):
    _mapping: View[V]

    def __iter__(self) -> Iterator[tuple[str, V]]:
        return self._mapping.scan()


class _Values[V](ValuesView[V]):
    _mapping: View[V]

    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self._mapping.scan())

    def __contains__(self, value: object) -> bool:
        return any(found == value for found in self)


class ViewWatch[V](Iterator[ViewChange[V]]):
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


class TransactionView[V](async_view.TransactionWrites[V]):
    """The keys of a view inside a transaction, returned by `View.within`.

    Reads reflect the transaction's own writes, which are buffered until the commit. As in the view,
    `keys[key]` and `del keys[key]` raise `KeyError` if the key does not exist.
    """

    __iter__ = None
    _transaction: Transaction

    def __init__(
        self, transaction: Transaction, schema: Schema[V], store: "BlockingViewStore"
    ) -> None:
        self._transaction = transaction
        self._schema = schema
        self._store = InlineStore.of(store)

    @property
    def _wrapped(self) -> async_view.TransactionView[V]:
        transaction = InlineTransaction.of(self._transaction)
        return async_view.TransactionView(transaction, self._schema, self._store)

    @property
    def _on_loop(self) -> LoopCaller:
        return run_inline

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
    def get[Default](self, key: str, default: Default) -> V | Default: ...
    def get(self, key: str, default: object = None) -> object:
        """Return the value of a key, or `default` if the key does not exist."""
        stored = self._schema.key(key)
        data = self._transaction[stored]
        return default if data is None else self._schema.decode(stored, data)

    scan = blocking(async_view.TransactionView.scan)

    def where(self, /, **conditions: object) -> Query[V]:
        """Return a query as `View.where` does. The transaction commits only if it is unchanged."""
        return Query(self._store, self._schema, conditions, InlineTransaction.of(self._transaction))
