"""Runs the queries of both kinds of view, by the rules in `inline.py`.

A query lists the entries of one index, which the servers return with their records. It plans with
the client's cached catalog, and reads the catalog again if that fails.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING, NoReturn, Self

from shardkv.client.indexes.catalogs import Catalog, read_catalog
from shardkv.client.txn.optimistic import Transaction
from shardkv.errors import InvalidArgument
from shardkv.protocol.indexes import check_prefix
from shardkv.records import rewrites
from shardkv.records.cursor import Cursor
from shardkv.records.indexes.agreement import is_verified, verify_plan
from shardkv.records.indexes.conditions import Conditions
from shardkv.records.indexes.plans import plan
from shardkv.records.inline import check_function, joined, on_loop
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
        self._conditions = Conditions({}, {}).narrowed(schema, conditions)
        self._filters: tuple[Callable[[V], object], ...] = ()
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

    def where(self, /, **conditions: object) -> Self:
        """Return a query for the records that also match these conditions, as in `View.where`."""
        narrowed = copy(self)
        narrowed._conditions = self._conditions.narrowed(self._schema, conditions)
        return narrowed

    def filter(self, function: Callable[[V], object]) -> Self:
        """Return a query for the records for which `function(record)` is also true.

        The function runs in the client, which therefore reads all records that match the other
        conditions. A limit or a page counts only those that pass.
        """
        filtered = copy(self)
        filtered._filters = (*self._filters, check_function(function, "filter"))
        return filtered

    def order_by(self, field: str) -> Self:
        """Return the same query in the order of a field, or in reverse with `"-field"`.

        The field must follow the equal ones in the index. A query with a range can be ordered only
        by that field.
        """
        ordered = copy(self)
        ordered._conditions = self._conditions.ordered_by(self._schema, field)
        return ordered

    def _transaction(self, *, is_read: bool = True) -> Transaction | None:
        return joined(self._store, is_read=is_read) if self._given is None else self._given

    async def _list_page(self, limit: int, token: str | None, timeout: float | None) -> ViewPage[V]:
        if self._transaction() is not None:
            raise InvalidArgument("a query in a transaction has no pages; use items(limit=...)")
        return await self._with_cursor(lambda cursor: cursor.page(limit, token), None, timeout)

    async def _open(self, limit: int | None, timeout: float | None) -> Cursor[V]:
        transaction = self._transaction()
        return await self._with_cursor(lambda cursor: cursor.start(limit), transaction, timeout)

    async def _count(self, timeout: float | None) -> int:
        return await self._with_cursor(Cursor.count, self._transaction(), timeout)

    async def _delete(self, timeout: float | None) -> int:
        transaction = self._transaction(is_read=False)
        cursor = await self._with_cursor(lambda cursor: cursor.start(None), transaction, timeout)
        return await rewrites.delete(cursor)

    async def _claim(
        self, function: Callable[[V], V | Awaitable[V]], limit: int, timeout: float | None
    ) -> list[tuple[str, V]]:
        transaction = self._transaction(is_read=False)

        async def candidates(count: int, skipped: set[bytes]) -> Cursor[V]:
            return await self._with_cursor(
                lambda cursor: cursor.start(count, skipped), transaction, timeout
            )

        contention = rewrites.Contention(self._store, self._schema.prefix, transaction)
        return await rewrites.claim(candidates, contention, function, limit)

    async def _with_cursor[T](
        self,
        read: Callable[[Cursor[V]], Awaitable[T]],
        transaction: Transaction | None,
        timeout: float | None,
    ) -> T:
        """Plan with the cached catalog, unless it may be what made a transaction run again."""
        store, schema = self._store, self._schema
        client = store._internals

        async def read_with(catalog: Catalog) -> T:
            plans = plan(schema.prefix, catalog.indexes, self._conditions)
            if not is_verified(client, schema, plans[0]):
                await on_loop(store, verify_plan, client, schema, plans[0], timeout)
            cursor = Cursor(store, schema, catalog, plans, self._filters, transaction, timeout)
            for each in plans:
                for objection in each.objections:
                    await cursor.look_for(each, objection)
            return await read(cursor)

        attempt = None if transaction is None else transaction.notes.attempt
        if (cached := client.catalogs.get(schema.prefix)) is None:
            check_prefix(schema.prefix)
        elif attempt is None or not attempt.is_rerun or cached.key in attempt.rows:
            with suppress(InvalidArgument):  # It is raised again unless the catalog was outdated.
                return await read_with(cached)
        return await read_with(await on_loop(store, read_catalog, client, schema.prefix, timeout))
