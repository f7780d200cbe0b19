"""The asyncio view's queries."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NoReturn, TypeVar

from shardkv.client.indexes.catalogs import Catalog, read_catalog
from shardkv.client.scope import UncheckedReads
from shardkv.client.txn import optimistic
from shardkv.client.txn.joined import refuse_older_iterator
from shardkv.client.txn.read_write_set import next_moment
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.errors import InvalidArgument
from shardkv.protocol.lists import ListEntry
from shardkv.records.indexes.agreement import is_verified, verify_plan
from shardkv.records.indexes.entry_listing import EntryListing, record_query
from shardkv.records.indexes.plans import Conditions, Objection, Plan
from shardkv.records.queries import BaseQuery, DistinctRecords
from shardkv.records.results import ViewPage
from shardkv.records.schema import Schema

if TYPE_CHECKING:
    from shardkv.client.stores import ViewStore

T = TypeVar("T")
V = TypeVar("V")


class Query(BaseQuery[V]):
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
        super().__init__(schema, conditions)
        self._clerk = clerk
        self._given = transaction

    @property
    def _transaction(self) -> optimistic.Transaction | None:
        """The transaction of `View.within`, or else the one that the caller is in."""
        if self._given is not None:
            return self._given
        return optimistic.current_transaction(self._clerk._internals, is_read=True)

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

    def items(
        self, *, limit: int | None = None, timeout: float | None = None
    ) -> AsyncIterator[tuple[str, V]]:
        """Iterate over the keys with their records, with the arguments of the blocking query."""
        return self._iterate(self._item, limit, timeout, next_moment())

    def keys(self, *, limit: int | None = None, timeout: float | None = None) -> AsyncIterator[str]:
        """Iterate over the keys."""
        return self._iterate(self._key, limit, timeout, next_moment())

    def values(self, *, limit: int | None = None, timeout: float | None = None) -> AsyncIterator[V]:
        """Iterate over the records."""
        return self._iterate(lambda *each: self._item(*each)[1], limit, timeout, next_moment())

    async def list_page(
        self, *, limit: int = PAGE_ROWS_MAX, token: str | None = None, timeout: float | None = None
    ) -> ViewPage[V]:
        """Return one page of the records, as the blocking query does."""
        self._check_pageable(self._transaction)

        async def read(catalog: Catalog) -> ViewPage[V]:
            found = await self._prepare(catalog, timeout)
            page = await self._clerk.list_page(
                found.prefix, limit=limit, token=token, timeout=timeout, **found.arguments
            )
            for entry in page.rows:
                await self._checked(found, entry, timeout)
            return self._page(found, page)

        return await self._with_catalog(read, timeout)

    async def _iterate(
        self,
        convert: Callable[[Plan, ListEntry], T],
        limit: int | None,
        timeout: float | None,
        created: int,
    ) -> AsyncIterator[T]:
        async def read(
            catalog: Catalog,
        ) -> tuple[Plan, Sequence[ListEntry], AsyncIterator[ListEntry] | None]:
            found, transaction = await self._prepare(catalog, timeout), self._transaction
            if transaction is None:
                distinct = DistinctRecords(found, limit)
                rows = (
                    entry
                    for arguments in distinct.listings()
                    async for entry in self._clerk.list(found.prefix, timeout=timeout, **arguments)
                    if distinct.is_new(entry)
                )
                first = await anext(rows, None)  # This shows that the index exists.
                return (found, (), None) if first is None else (found, (first,), rows)
            listing = EntryListing(found, limit, transaction.notes.values)
            entries = await transaction._complete(listing)
            record_query(transaction.notes.attempt, catalog, entries)
            return found, entries, None

        refuse_older_iterator(self._clerk._internals, created)
        found, received, rest = await self._with_catalog(read, timeout)
        for entry in received:
            yield convert(found, await self._checked(found, entry, timeout))
        if rest is not None:
            async for entry in rest:
                yield convert(found, await self._checked(found, entry, timeout))

    async def _prepare(self, catalog: Catalog, timeout: float | None) -> Plan:
        found, client = self._plan(catalog), self._clerk._internals
        if not is_verified(client, self._schema, found):
            await verify_plan(client, self._schema, found, timeout)
        for objection in found.objections:
            await self._look_for(found, objection, timeout)
        return found

    async def _checked(self, found: Plan, entry: ListEntry, timeout: float | None) -> ListEntry:
        for objection in found.objections_to(entry.key):
            await self._look_for(found, objection, timeout)
        return entry

    async def _look_for(self, found: Plan, objection: Objection, timeout: float | None) -> None:
        if objection in found.cleared:
            return
        found.check_unsent(objection)
        head, (start, end, reason, error) = found.chosen.head, objection
        with UncheckedReads():
            rows = self._clerk.list(head, start=start, end=end, limit=1, timeout=timeout)
            if [row async for row in rows]:
                raise error(reason)
        found.cleared.add(objection)

    async def _with_catalog(
        self, read: Callable[[Catalog], Awaitable[T]], timeout: float | None
    ) -> T:
        client = self._clerk._internals
        if (cached := self._cached(client, self._transaction)) is not None:
            with suppress(InvalidArgument):  # It is raised again unless the catalog was outdated.
                return await read(cached)
        return await read(await read_catalog(client, self._schema.prefix, timeout))
