"""Runs the queries of both kinds of view, by the rules in `inline.py`.

A query lists the entries of one index, which the servers return with their records. It plans with
the client's cached catalog, and reads the catalog again if that fails.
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
from contextlib import suppress
from copy import copy
from itertools import chain
from typing import TYPE_CHECKING, NoReturn, Self

from shardkv.client.indexes.catalogs import Catalog, read_catalog
from shardkv.client.scope import UncheckedReads
from shardkv.client.txn.optimistic import Transaction
from shardkv.errors import InvalidArgument
from shardkv.protocol.indexes import check_prefix, split_record
from shardkv.protocol.lists import ListEntry
from shardkv.records.indexes.agreement import check_record, is_verified, verify_plan
from shardkv.records.indexes.plans import (
    EntryListing,
    Objection,
    Plan,
    plan,
    record_query,
    to_conditions,
)
from shardkv.records.inline import joined, on_loop
from shardkv.records.results import ViewPage
from shardkv.records.schema import Schema

if TYPE_CHECKING:
    from shardkv.client.stores import ViewStore


class BaseQuery[V]:
    """A query, without the public methods that differ between the two kinds of client.

    Args:
        conditions: The arguments of `View.where`.
        transaction: That of `View.within`. By default, the query joins the caller's.
    """

    def __init__(
        self,
        store: "ViewStore",
        schema: Schema[V],
        conditions: Mapping[str, object],
        transaction: Transaction | None = None,
    ) -> None:
        self._store = store
        self._schema = schema
        self._conditions = to_conditions(schema, conditions)
        self._given = transaction

    def __repr__(self) -> str:
        return f"<shardkv.Query of {self._schema} by {', '.join(self._conditions.fields)}>"

    def __getitem__(self, key: object) -> NoReturn:
        raise TypeError(
            "a query cannot be indexed or passed to dict(); use first(), items(limit=...) or "
            "dict(query.items())"
        )

    def __contains__(self, key: object) -> NoReturn:
        # Python would compare the key with each pair of a key and its record, and never find it.
        raise TypeError("a query does not support `in`; use `key in query.keys()`")

    def order_by(self, field: str) -> Self:
        """Return the same query in the order of a field, or in reverse with `"-field"`.

        The field must follow the equal ones in the index. A query with a range can be ordered only
        by that field.
        """
        ordered = copy(self)
        ordered._conditions = self._conditions.ordered_by(self._schema, field)
        return ordered

    @property
    def _transaction(self) -> Transaction | None:
        return joined(self._store, is_read=True) if self._given is None else self._given

    async def _list_page(self, limit: int, token: str | None, timeout: float | None) -> ViewPage[V]:
        if self._transaction is not None:
            raise InvalidArgument("a query in a transaction has no pages; use items(limit=...)")
        return await self._with_cursor(lambda cursor: cursor.page(limit, token), None, timeout)

    async def _open(self, limit: int | None, timeout: float | None) -> "Cursor[V]":
        transaction = self._transaction
        return await self._with_cursor(
            lambda cursor: cursor.start(limit, transaction), transaction, timeout
        )

    async def _count_entries(self, timeout: float | None) -> int | None:
        """Let the servers count the matches. Return None if the client has to see each of them."""
        if self._transaction is not None:
            return None
        return await self._with_cursor(Cursor.count, None, timeout)

    async def _with_cursor[T](
        self,
        read: "Callable[[Cursor[V]], Awaitable[T]]",
        transaction: Transaction | None,
        timeout: float | None,
    ) -> T:
        """Plan with the cached catalog, unless it may be what made a transaction run again."""
        store, schema = self._store, self._schema
        client = store._internals

        async def read_with(catalog: Catalog) -> T:
            found = plan(schema.prefix, catalog.indexes, self._conditions)
            if not is_verified(client, schema, found):
                await on_loop(store, verify_plan, client, schema, found, timeout)
            cursor = Cursor(store, schema, catalog, found, timeout)
            for objection in found.objections:
                await cursor.look_for(objection)
            return await read(cursor)

        attempt = None if transaction is None else transaction.notes.attempt
        if (cached := client.catalogs.get(schema.prefix)) is None:
            check_prefix(schema.prefix)
        elif attempt is None or not attempt.is_rerun or cached.key in attempt.rows:
            with suppress(InvalidArgument):  # It is raised again unless the catalog was outdated.
                return await read_with(cached)
        return await read_with(await on_loop(store, read_catalog, client, schema.prefix, timeout))


class Cursor[V]:
    """One execution of a plan.

    After `start`, an iteration takes the entries in `received`, and then those in `listings` for
    which `is_new` holds, as it always does if the plan is exact. Before it converts an entry, it
    calls `look_for` with each of the plan's objections to it.

    Each client has its own loop, because a coroutine for each entry would slow a blocking query
    down.
    """

    def __init__(
        self,
        store: "ViewStore",
        schema: Schema[V],
        catalog: Catalog,
        found: Plan,
        timeout: float | None,
    ) -> None:
        self._store = store
        self._schema = schema
        self._catalog = catalog
        self.plan = found
        self._timeout = timeout
        self._may_disagree = not found.has_own_definitions or bool(schema.reader)
        self._cleared: set[Objection] = set()
        self._seen: set[bytes] = set()
        self._last: bytes | None = None
        self._listed = 0
        self.received: Sequence[ListEntry] = ()
        self.listings: Iterable[AsyncIterator[ListEntry]] = ()

    async def page(self, limit: int, token: str | None) -> ViewPage[V]:
        found = self.plan
        page = await self._store.list_page(
            found.prefix, limit=limit, token=token, timeout=self._timeout, **found.arguments
        )
        for entry in page.rows:
            for objection in found.objections_to(entry.key):
                await self.look_for(objection)
        return ViewPage(tuple(map(self.item, page.rows)), page.token)

    async def count(self) -> int | None:
        if self._may_disagree:
            return None
        found = self.plan
        start, other = found.start, found.incomparable
        if other and other.start == start:  # A listing would have met these entries first.
            await self.look_for(other)
            start = other.end
        return await self._store.count(
            found.prefix, start=start, end=found.end, timeout=self._timeout
        )

    async def start(self, limit: int | None, transaction: Transaction | None) -> Self:
        """Begin an iteration. Its first entry is read now, which shows that the index exists."""
        if transaction is None:
            listings = self._listings(limit)
            rows = next(listings)
            first = await anext(rows, None)
            self.received = [first] if first and self.is_new(first) else []
            self.listings = [rows] if self.plan.is_exact else chain([rows], listings)
        else:
            listing = EntryListing(self.plan, limit, transaction.notes.values)
            entries = self.received = await transaction._complete(listing)
            record_query(transaction.notes.attempt, self._catalog, entries)
        return self

    def _listings(self, limit: int | None) -> Iterator[AsyncIterator[ListEntry]]:
        """Repeats do not count toward the limit, so a listing with some is followed by another."""
        prefix, arguments, wanted = self.plan.prefix, self.plan.arguments, limit
        while True:
            self._listed = 0
            yield self._store.list(
                prefix, after=self._last, limit=wanted, timeout=self._timeout, **arguments
            )
            if limit is None or self._listed != wanted or len(self._seen) == limit:
                return
            wanted = limit - len(self._seen)

    def is_new(self, entry: ListEntry) -> bool:
        """Let an iteration yield each record once, although a write may move its entry ahead.

        Otherwise, a loop that raises the indexed field of each record would meet the record again.
        """
        self._last = entry.key
        self._listed += 1
        key, before = split_record(entry.value or b"")[0], len(self._seen)
        self._seen.add(key)
        return len(self._seen) > before

    async def look_for(self, objection: Objection) -> None:
        """Raise an objection's error unless its range of entries is empty."""
        if objection in self._cleared:
            return
        self.plan.check_unsent(objection)
        head, (start, end, reason, error) = self.plan.chosen.head, objection
        with UncheckedReads():
            rows = self._store.list(head, start=start, end=end, limit=1, timeout=self._timeout)
            if [row async for row in rows]:
                raise error(reason)
        self._cleared.add(objection)

    def item(self, entry: ListEntry) -> tuple[str, V]:
        key, value = split_record(entry.value or b"")
        record = self._schema.decode(key, value)
        if self._may_disagree:
            index, fields = self.plan.chosen, self.plan.fields
            check_record(self._schema, index, fields, index.terms_in(entry.key), key, value, record)
        return self._schema.name(key), record

    def key(self, entry: ListEntry) -> str:
        if self._may_disagree:
            return self.item(entry)[0]
        return self._schema.name(split_record(entry.value or b"")[0])

    def value(self, entry: ListEntry) -> V:
        return self.item(entry)[1]
