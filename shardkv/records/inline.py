"""Runs the coroutines of views and queries for the blocking client, on the calling thread.

Their logic is written once, against the asyncio store. The blocking view passes an `InlineStore`
instead, whose coroutines make the blocking call and thus never suspend, so `run_inline` can finish
them without an event loop. Codecs and the function of `modify` therefore run in the caller's
thread, where they may use the store themselves, and calls take the blocking store's fast paths.

Shared code may await only the store, a transaction and `on_loop`. It must not use an asynchronous
generator, which an event loop of the calling thread would close when it shuts down.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, Self, cast

from shardkv.client import blocking
from shardkv.client.engine.group_calls import gather_all
from shardkv.client.txn.optimistic import BufferedWrites, Transaction, current_transaction
from shardkv.client.txn.read_write_set import ReadWriteSet
from shardkv.common.limits import PAGE_BYTES_MAX
from shardkv.errors import InvalidArgument
from shardkv.protocol.lists import ListEntry

if TYPE_CHECKING:
    from shardkv.client.internals import ClientInternals
    from shardkv.client.stores import BlockingViewStore, ViewStore

TAKEN_ROWS_MAX: Final = 1_000
OVERLAPPED_CALLS_MIN: Final = 4


def run_inline[**P, T](
    work: Callable[P, Awaitable[T]], /, *arguments: P.args, **kwargs: P.kwargs
) -> T:
    """Run a coroutine function that does not suspend, and return its result."""
    coroutine: Any = work(*arguments, **kwargs)
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    coroutine.close()
    raise InvalidArgument(
        "the function must not be async with a blocking client; use shardkv.aio for async functions"
    )


def _awaitable(name: str) -> Callable[..., Awaitable[Any]]:
    async def call(self: Any, /, *arguments: object, **kwargs: object) -> Any:
        return getattr(self.blocking, name)(*arguments, **kwargs)

    return call


class InlineStore:
    """A blocking store with the interface of the asyncio one."""

    def __init__(self, store: "BlockingViewStore") -> None:
        self.blocking = store

    @classmethod
    def of(cls, store: "BlockingViewStore") -> "ViewStore":
        return cast("ViewStore", cls(store))

    @property
    def _internals(self) -> "ClientInternals":
        return self.blocking._wrapped._internals

    put, remaining, expire, persist = map(_awaitable, ("put", "remaining", "expire", "persist"))
    get_many, put_many, delete_many = map(_awaitable, ("get_many", "put_many", "delete_many"))
    list_page, count, delete_prefix = map(_awaitable, ("list_page", "count", "delete_prefix"))
    _import_records = _awaitable("_import_records")
    get_row, delete = map(_awaitable, ("get_row", "delete"))

    async def _put_each(self, rows: Iterable[Any], *, timeout: float | None) -> Sequence[Any]:
        store = self.blocking
        return store._on_loop(lambda: store._wrapped._put_each(rows, timeout=timeout))

    def list(self, prefix: bytes, **options: Any) -> "InlineRows":
        return InlineRows(self.blocking.list(prefix, **options))

    async def transact[T](
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None
    ) -> T:
        return self.blocking.transact(
            lambda transaction: run_inline(function, InlineTransaction.of(transaction)),
            timeout=timeout,
        )


class InlineTransaction(BufferedWrites):
    """A blocking transaction with the interface of the asyncio one."""

    def __init__(self, transaction: blocking.Transaction) -> None:
        self.blocking = transaction

    @classmethod
    def of(cls, transaction: blocking.Transaction) -> Transaction:
        return cast(Transaction, cls(transaction))

    @property
    def notes(self) -> ReadWriteSet:
        return self.blocking.notes

    get, list, _complete = map(_awaitable, ("get", "list", "_complete"))


class InlineRows:
    """A blocking listing with the interface of the asyncio one."""

    def __init__(self, rows: Iterator[ListEntry]) -> None:
        self._rows = rows

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ListEntry:
        for row in self._rows:
            return row
        raise StopAsyncIteration


async def take(rows: AsyncIterator[ListEntry]) -> tuple[list[ListEntry], bool]:
    """Return about a page of a listing, and whether the listing has ended."""
    found, size = [], 0
    async for row in rows:
        found.append(row)
        size += len(row.value or b"")
        if size >= PAGE_BYTES_MAX or len(found) == TAKEN_ROWS_MAX:
            return found, False
    return found, True


def check_function[Function](function: Function, call: str) -> Function:
    if not callable(function):
        raise InvalidArgument(f"{call}() needs a function, not {function!r:.40}")
    return function


async def result_of[T](function: Callable[[Any], T | Awaitable[T]], argument: object) -> T:
    """Call a function of the program, which may be a coroutine function."""
    result: Any = function(argument)
    found: T = await result if hasattr(result, "__await__") else result
    return found


def _blocking_store(store: object) -> "BlockingViewStore | None":
    return store.blocking if isinstance(store, InlineStore) else None


def joined(store: "ViewStore", *, is_read: bool) -> Transaction | None:
    """Return the transaction that a call through either kind of store joins, or None."""
    if _blocking_store(store) is None:
        return current_transaction(store._internals, is_read=is_read)
    found = blocking.current_transaction(store._internals, is_read=is_read)
    return None if found is None else InlineTransaction.of(found)


async def overlapped[T](
    store: "ViewStore", calls: Sequence[Callable[["ViewStore"], Awaitable[T]]]
) -> list[T]:
    """Make independent reads, concurrently if their round trips outweigh the event loop's cost."""
    if len(calls) < OVERLAPPED_CALLS_MIN or store._internals.cached_row is not None:
        return [await call(store) for call in calls]  # An embedded or shared store is close by.
    blocking_store = _blocking_store(store)
    looped = store if blocking_store is None else blocking_store._wrapped
    return await on_loop(store, gather_all, (call(looped) for call in calls))


async def on_loop[T](
    store: "ViewStore", work: Callable[..., Awaitable[T]], *arguments: object
) -> T:
    """Run work that uses the client's internals, and thus needs its event loop."""
    if (blocking_store := _blocking_store(store)) is not None:
        return blocking_store._on_loop(work, *arguments)
    return await work(*arguments)
