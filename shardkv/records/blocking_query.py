"""The blocking view's queries."""

from collections.abc import Callable, Iterator
from typing import TypeVar, cast

from shardkv.client.txn.joined import refuse_older_iterator
from shardkv.client.txn.read_write_set import next_moment
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.protocol.lists import ListEntry
from shardkv.records.inline import InlineRows, run_inline
from shardkv.records.queries import BaseQuery, Cursor
from shardkv.records.results import ViewPage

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

    def _iterate(
        self, convert: Callable[[Cursor[V], ListEntry], T], limit: int | None, timeout: float | None
    ) -> Iterator[T]:
        cursor = run_inline(self._open, limit, timeout)

        def entries(created: int) -> Iterator[ListEntry]:
            if cursor.listings:
                refuse_older_iterator(self._store._internals, created)
            yield from cursor.received
            for rows in cursor.listings:
                yield from filter(cursor.is_new, cast(InlineRows, rows).blocking)

        def checked(entry: ListEntry) -> T:
            for objection in cursor.plan.objections_to(entry.key):
                run_inline(cursor.look_for, objection)
            return convert(cursor, entry)

        # Unlike a generator, a map continues after a `DecodeError`.
        return map(checked, entries(next_moment()))
