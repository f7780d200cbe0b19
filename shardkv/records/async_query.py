"""The asyncio view's queries."""

from collections.abc import AsyncIterator, Callable
from typing import NoReturn, TypeVar

from shardkv.client.txn.joined import refuse_older_iterator
from shardkv.client.txn.read_write_set import next_moment
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.protocol.lists import ListEntry
from shardkv.records.queries import BaseQuery, Cursor
from shardkv.records.results import ViewPage

T = TypeVar("T")
V = TypeVar("V")


class Query(BaseQuery[V]):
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

    async def _iterate(
        self,
        convert: Callable[[Cursor[V], ListEntry], T],
        limit: int | None,
        timeout: float | None,
        created: int,
    ) -> AsyncIterator[T]:
        refuse_older_iterator(self._store._internals, created)
        cursor = await self._open(limit, timeout)

        async def checked(entry: ListEntry) -> T:
            for objection in cursor.plan.objections_to(entry.key):
                await cursor.look_for(objection)
            return convert(cursor, entry)

        for entry in cursor.received:
            yield await checked(entry)
        for rows in cursor.listings:
            async for entry in rows:
                if cursor.is_new(entry):
                    yield await checked(entry)
