"""The queries of the blocking and the asyncio view, returned by `View.where`.

A query lists the entries of one index, which the servers return with their records. It plans with
the client's cached catalog, and reads the catalog again if that fails.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import TYPE_CHECKING, Generic, NoReturn, Self, TypeVar

from shardkv.client import blocking
from shardkv.client.indexes.catalogs import Catalog, IndexClient, read_catalog
from shardkv.client.indexes.entry_listing import EntryListing, record_query
from shardkv.client.indexes.plans import Conditions, Plan, plan
from shardkv.client.listing import ListPage
from shardkv.client.txn import optimistic
from shardkv.client.views.records import ViewPage
from shardkv.client.views.schema import Schema
from shardkv.errors import InvalidArgument, NoIndex
from shardkv.limits import PAGE_ROWS_MAX
from shardkv.protocol.indexes import check_prefix, split_record
from shardkv.protocol.lists import ListEntry

if TYPE_CHECKING:
    from shardkv.client.stores import BlockingViewStore, ViewStore

T = TypeVar("T")
V = TypeVar("V")


class _BaseQuery(Generic[V]):
    """The parts of a query that perform no I/O."""

    def __init__(
        self, schema: Schema[V], conditions: Conditions, rw_set: optimistic.ReadWriteSet | None
    ) -> None:
        self._schema = schema
        self._conditions = conditions
        self._rw_set = rw_set

    def __repr__(self) -> str:
        return f"<shardkv.Query of {self._schema} by {', '.join(self._conditions.fields)}>"

    def __getitem__(self, key: object) -> NoReturn:
        raise TypeError(
            "a query cannot be indexed or passed to dict(); use first(), items(limit=...) or "
            "dict(query.items())"
        )

    def order_by(self, field: str) -> Self:
        """Return the same query in the order of a field, or in reverse with `"-field"`.

        The field must follow the equal ones in the index. A query with a range can be ordered only
        by that field.
        """
        ordered = object.__new__(type(self))
        vars(ordered).update(vars(self), _conditions=self._conditions.ordered_by(field))
        return ordered

    def _cached(self, client: IndexClient) -> Catalog | None:
        """Return the cached catalog, unless it may be what made a transaction run again."""
        catalog = client.catalogs.get(self._schema.prefix)
        if catalog is None:
            check_prefix(self._schema.prefix)
        elif self._rw_set is not None and self._rw_set.is_rerun:
            return catalog if catalog.key in self._rw_set.rows else None
        return catalog

    def _plan(self, catalog: Catalog) -> Plan:
        try:
            return plan(self._schema.prefix, catalog.indexes, self._conditions)
        except NoIndex:
            for field in self._conditions.fields:  # Do not advise a call that would fail.
                self._schema.check_indexable(field)
            raise

    def _check_pageable(self) -> None:
        if self._rw_set is not None:
            raise InvalidArgument("a query in a transaction has no pages; use items(limit=...)")

    def _key(self, entry: ListEntry) -> str:
        return self._schema.name(split_record(entry.value or b"")[0])

    def _item(self, entry: ListEntry) -> tuple[str, V]:
        key, value = split_record(entry.value or b"")
        return self._schema.name(key), self._schema.decode(key, value)

    def _page(self, page: ListPage) -> ViewPage[V]:
        return ViewPage(tuple(map(self._item, page.rows)), page.token)


class Query(_BaseQuery[V]):
    """The records of a view that match some conditions, returned by `View.where`.

    Iterating over it yields keys with their records, in the order of the index and then by key.
    Every iteration reads the store again, a page at a time.

    Outside a transaction, the result is not a snapshot. Each record matched when it was read, and
    one whose indexed fields do not change meanwhile appears exactly once. Within a transaction, the
    result includes its own writes, and it commits only if the result is still the same.

    The methods raise `NoIndex` unless an index for the query is ready.
    """

    def __init__(
        self,
        store: "BlockingViewStore",
        schema: Schema[V],
        conditions: Conditions,
        transaction: blocking.Transaction | None = None,
    ) -> None:
        super().__init__(schema, conditions, None if transaction is None else transaction.notes)
        self._store = store
        self._transaction = transaction

    def __iter__(self) -> Iterator[tuple[str, V]]:
        return self.items()

    def __bool__(self) -> bool:
        return next(self._entries(1, None), None) is not None

    def first(self, *, timeout: float | None = None) -> tuple[str, V] | None:
        """Return the first key with its record, or None if no record matches."""
        return next(self.items(limit=1, timeout=timeout), None)

    def items(
        self, *, limit: int | None = None, timeout: float | None = None
    ) -> Iterator[tuple[str, V]]:
        """Iterate over the keys with their records.

        Args:
            limit: The maximum number of records, or None for all.
            timeout: The timeout for each page, in seconds. A transaction has its own.
        """
        return map(self._item, self._entries(limit, timeout))

    def keys(self, *, limit: int | None = None, timeout: float | None = None) -> Iterator[str]:
        """Iterate over the keys, without decoding their records."""
        return map(self._key, self._entries(limit, timeout))

    def values(self, *, limit: int | None = None, timeout: float | None = None) -> Iterator[V]:
        """Iterate over the records."""
        return (value for _, value in self.items(limit=limit, timeout=timeout))

    def list_page(
        self, *, limit: int = PAGE_ROWS_MAX, token: str | None = None, timeout: float | None = None
    ) -> ViewPage[V]:
        """Return one page of the records, as `View.list_page` does.

        Raises:
            InvalidArgument: The token belongs to another query or to a dropped index, or the query
                is part of a transaction.
        """
        self._check_pageable()

        def read(catalog: Catalog) -> ListPage:
            found = self._plan(catalog)
            return self._store.list_page(
                found.prefix, limit=limit, token=token, timeout=timeout, **found.arguments
            )

        return self._page(self._with_catalog(read, timeout))

    def _entries(self, limit: int | None, timeout: float | None) -> Iterator[ListEntry]:
        def read(catalog: Catalog) -> Iterator[ListEntry]:
            found, transaction = self._plan(catalog), self._transaction
            if transaction is None:
                rows = self._store.list(
                    found.prefix, limit=limit, timeout=timeout, **found.arguments
                )
                return chain([*islice(rows, 1)], rows)  # The first row shows that the index exists.
            entries = transaction._complete(EntryListing(found, limit, transaction.notes.values))
            record_query(transaction.notes, catalog, entries)
            return iter(entries)

        return self._with_catalog(read, timeout)

    def _with_catalog(self, read: Callable[[Catalog], T], timeout: float | None) -> T:
        client = self._store._wrapped._internals
        if (cached := self._cached(client)) is not None:
            with suppress(InvalidArgument):  # It is raised again unless the catalog was outdated.
                return read(cached)
        return read(self._store._on_loop(read_catalog, client, self._schema.prefix, timeout))


class AsyncQuery(_BaseQuery[V]):
    """The records of an asyncio view that match some conditions, returned by `View.where`.

    It behaves like the blocking `shardkv.Query`. Iterate over it with `async for`.
    """

    def __init__(
        self,
        clerk: "ViewStore",
        schema: Schema[V],
        conditions: Conditions,
        transaction: optimistic.Transaction | None = None,
    ) -> None:
        super().__init__(schema, conditions, None if transaction is None else transaction.notes)
        self._clerk = clerk
        self._transaction = transaction

    def __aiter__(self) -> AsyncIterator[tuple[str, V]]:
        return self.items()

    def __bool__(self) -> NoReturn:
        raise TypeError("an asyncio query has no truth value; use `await query.first()`")

    async def first(self, *, timeout: float | None = None) -> tuple[str, V] | None:
        """Return the first key with its record, or None if no record matches."""
        found = [item async for item in self.items(limit=1, timeout=timeout)]
        return found[0] if found else None

    def items(
        self, *, limit: int | None = None, timeout: float | None = None
    ) -> AsyncIterator[tuple[str, V]]:
        """Iterate over the keys with their records, with the arguments of the blocking query."""
        return self._iterate(self._item, limit, timeout)

    def keys(self, *, limit: int | None = None, timeout: float | None = None) -> AsyncIterator[str]:
        """Iterate over the keys, without decoding their records."""
        return self._iterate(self._key, limit, timeout)

    def values(self, *, limit: int | None = None, timeout: float | None = None) -> AsyncIterator[V]:
        """Iterate over the records."""
        return self._iterate(lambda entry: self._item(entry)[1], limit, timeout)

    async def list_page(
        self, *, limit: int = PAGE_ROWS_MAX, token: str | None = None, timeout: float | None = None
    ) -> ViewPage[V]:
        """Return one page of the records, as the blocking query does."""
        self._check_pageable()

        def read(catalog: Catalog) -> Awaitable[ListPage]:
            found = self._plan(catalog)
            return self._clerk.list_page(
                found.prefix, limit=limit, token=token, timeout=timeout, **found.arguments
            )

        return self._page(await self._with_catalog(read, timeout))

    async def _iterate(
        self, convert: Callable[[ListEntry], T], limit: int | None, timeout: float | None
    ) -> AsyncIterator[T]:
        async def read(
            catalog: Catalog,
        ) -> tuple[Sequence[ListEntry], AsyncIterator[ListEntry] | None]:
            found, transaction = self._plan(catalog), self._transaction
            if transaction is None:
                rows = self._clerk.list(
                    found.prefix, limit=limit, timeout=timeout, **found.arguments
                )
                first = await anext(rows, None)  # This shows that the index exists.
                return ((), None) if first is None else ((first,), rows)
            listing = EntryListing(found, limit, transaction.notes.values)
            entries = await transaction._complete(listing)
            record_query(transaction.notes, catalog, entries)
            return entries, None

        received, rest = await self._with_catalog(read, timeout)
        for entry in received:
            yield convert(entry)
        if rest is not None:
            async for entry in rest:
                yield convert(entry)

    async def _with_catalog(
        self, read: Callable[[Catalog], Awaitable[T]], timeout: float | None
    ) -> T:
        client = self._clerk._internals
        if (cached := self._cached(client)) is not None:
            with suppress(InvalidArgument):  # It is raised again unless the catalog was outdated.
                return await read(cached)
        return await read(await read_catalog(client, self._schema.prefix, timeout))
