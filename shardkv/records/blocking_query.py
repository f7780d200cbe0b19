"""The blocking view's queries."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import TYPE_CHECKING, TypeVar

from shardkv.client import blocking
from shardkv.client.indexes.catalogs import Catalog, read_catalog
from shardkv.client.scope import UncheckedReads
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
    from shardkv.client.stores import BlockingViewStore

T = TypeVar("T")
V = TypeVar("V")


class Query(BaseQuery[V]):
    """The records of a view that match some conditions, returned by `View.where`.

    Iterating over it yields keys with their records, in the order of the index and then by key.
    Every iteration reads the store again, a page at a time.

    Outside a transaction, the result is not a snapshot. Each record matched when it was read, and
    none appears twice. One whose indexed fields do not change meanwhile is never missed. Within a
    transaction, the result includes its own writes, and it commits only if the result is still the
    same.

    The methods raise `NoIndex` unless an index for the query is ready.
    """

    def __init__(
        self,
        store: "BlockingViewStore",
        schema: Schema[V],
        conditions: Conditions,
        transaction: blocking.Transaction | None = None,
    ) -> None:
        super().__init__(schema, conditions)
        self._store = store
        self._given = transaction

    @property
    def _transaction(self) -> blocking.Transaction | None:
        """The transaction of `View.within`, or else the one that the caller is in."""
        if self._given is not None:
            return self._given
        return blocking.current_transaction(self._store._wrapped._internals, is_read=True)

    def __iter__(self) -> Iterator[tuple[str, V]]:
        return self.items()

    def __bool__(self) -> bool:
        return next(self.keys(limit=1), None) is not None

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
        return self._iterate(self._item, limit, timeout)

    def keys(self, *, limit: int | None = None, timeout: float | None = None) -> Iterator[str]:
        """Iterate over the keys."""
        return self._iterate(self._key, limit, timeout)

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
        self._check_pageable(self._transaction)

        def read(catalog: Catalog) -> ViewPage[V]:
            found = self._prepare(catalog, timeout)
            page = self._store.list_page(
                found.prefix, limit=limit, token=token, timeout=timeout, **found.arguments
            )
            for entry in page.rows:
                self._checked(found, entry, timeout)
            return self._page(found, page)

        return self._with_catalog(read, timeout)

    def _iterate(
        self, convert: Callable[[Plan, ListEntry], T], limit: int | None, timeout: float | None
    ) -> Iterator[T]:
        def read(catalog: Catalog) -> tuple[Plan, Iterator[ListEntry]]:
            found, transaction = self._prepare(catalog, timeout), self._transaction
            if transaction is None:
                distinct = DistinctRecords(found, limit)
                rows = (
                    entry
                    for arguments in distinct.listings()
                    for entry in self._store.list(found.prefix, timeout=timeout, **arguments)
                    if distinct.is_new(entry)
                )
                first = [*islice(rows, 1)]  # This shows that the index exists.
                return found, self._unless_older(chain(first, rows), next_moment())
            entries = transaction._complete(EntryListing(found, limit, transaction.notes.values))
            record_query(transaction.notes.attempt, catalog, entries)
            return found, iter(entries)

        found, entries = self._with_catalog(read, timeout)

        def to_result(entry: ListEntry) -> T:
            return convert(found, self._checked(found, entry, timeout))

        return map(to_result, entries)  # Unlike a generator, it continues after a `DecodeError`.

    def _prepare(self, catalog: Catalog, timeout: float | None) -> Plan:
        found, client = self._plan(catalog), self._store._wrapped._internals
        if not is_verified(client, self._schema, found):
            self._store._on_loop(verify_plan, client, self._schema, found, timeout)
        for objection in found.objections:
            self._look_for(found, objection, timeout)
        return found

    def _checked(self, found: Plan, entry: ListEntry, timeout: float | None) -> ListEntry:
        for objection in found.objections_to(entry.key):
            self._look_for(found, objection, timeout)
        return entry

    def _look_for(self, found: Plan, objection: Objection, timeout: float | None) -> None:
        if objection in found.cleared:
            return
        found.check_unsent(objection)
        head, (start, end, reason, error) = found.chosen.head, objection
        with UncheckedReads():
            if [*self._store.list(head, start=start, end=end, limit=1, timeout=timeout)]:
                raise error(reason)
        found.cleared.add(objection)

    def _unless_older(self, rows: Iterator[ListEntry], created: int) -> Iterator[ListEntry]:
        refuse_older_iterator(self._store._wrapped._internals, created)
        yield from rows

    def _with_catalog(self, read: Callable[[Catalog], T], timeout: float | None) -> T:
        client = self._store._wrapped._internals
        if (cached := self._cached(client, self._transaction)) is not None:
            with suppress(InvalidArgument):  # It is raised again unless the catalog was outdated.
                return read(cached)
        return read(self._store._on_loop(read_catalog, client, self._schema.prefix, timeout))
