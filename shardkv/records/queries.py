"""What the queries of the blocking and the asyncio view have in common.

A query lists the entries of one index, which the servers return with their records. It plans with
the client's cached catalog, and reads the catalog again if that fails.
"""

from collections.abc import Iterator
from typing import Any, Generic, NoReturn, Self, TypeVar

from shardkv.client.indexes.catalogs import Catalog, IndexClient
from shardkv.client.listing import ListPage
from shardkv.client.txn.optimistic import BufferedWrites
from shardkv.errors import InvalidArgument
from shardkv.protocol.indexes import check_prefix, split_record
from shardkv.protocol.lists import ListEntry
from shardkv.records.indexes.agreement import check_record
from shardkv.records.indexes.plans import Conditions, Plan, plan
from shardkv.records.results import ViewPage
from shardkv.records.schema import Schema

V = TypeVar("V")


class DistinctRecords:
    """Lets an iteration yield each record once, although a write may move its entry ahead.

    Otherwise, a loop that raises the indexed field of each record would meet the record again. The
    repeats do not count toward the limit, so a listing that had some is followed by another.
    """

    def __init__(self, found: Plan, limit: int | None) -> None:
        self._found = found
        self._limit = limit
        self._seen: set[bytes] = set()
        self._after: bytes | None = None
        self._received = 0

    def listings(self) -> Iterator[dict[str, Any]]:
        """Yield the arguments of `list`. Pass each entry of a listing to `is_new`."""
        wanted = self._limit
        while True:
            self._received = 0
            yield {"after": self._after, "limit": wanted, **self._found.arguments}
            if self._limit is None or self._received != wanted or len(self._seen) == self._limit:
                return
            wanted = self._limit - len(self._seen)

    def is_new(self, entry: ListEntry) -> bool:
        self._after = entry.key
        self._received += 1
        key, before = split_record(entry.value or b"")[0], len(self._seen)
        self._seen.add(key)
        return len(self._seen) > before


class BaseQuery(Generic[V]):
    """The parts of a query that perform no I/O."""

    def __init__(self, schema: Schema[V], conditions: Conditions) -> None:
        self._schema = schema
        self._conditions = conditions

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
        ordered = object.__new__(type(self))
        vars(ordered).update(
            vars(self), _conditions=self._conditions.ordered_by(self._schema, field)
        )
        return ordered

    def _cached(self, client: IndexClient, transaction: BufferedWrites | None) -> Catalog | None:
        """Return the cached catalog, unless it may be what made a transaction run again."""
        catalog = client.catalogs.get(self._schema.prefix)
        if catalog is None:
            check_prefix(self._schema.prefix)
        elif transaction is not None and (attempt := transaction.notes.attempt).is_rerun:
            return catalog if catalog.key in attempt.rows else None
        return catalog

    def _plan(self, catalog: Catalog) -> Plan:
        return plan(self._schema.prefix, catalog.indexes, self._conditions)

    def _check_pageable(self, transaction: BufferedWrites | None) -> None:
        if transaction is not None:
            raise InvalidArgument("a query in a transaction has no pages; use items(limit=...)")

    def _key(self, found: Plan, entry: ListEntry) -> str:
        if self._may_disagree(found):
            return self._item(found, entry)[0]
        return self._schema.name(split_record(entry.value or b"")[0])

    def _item(self, found: Plan, entry: ListEntry) -> tuple[str, V]:
        key, value = split_record(entry.value or b"")
        record = self._schema.decode(key, value)
        if self._may_disagree(found):
            terms = found.chosen.terms_in(entry.key)
            check_record(self._schema, found.chosen, found.fields, terms, key, value, record)
        return self._schema.name(key), record

    def _may_disagree(self, found: Plan) -> bool:
        return not found.has_own_definitions or bool(self._schema.reader)

    def _page(self, found: Plan, page: ListPage) -> ViewPage[V]:
        return ViewPage(tuple([self._item(found, row) for row in page.rows]), page.token)
