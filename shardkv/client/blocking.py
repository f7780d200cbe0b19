"""The calls of asyncio's objects, for programs without asyncio.

An object for threads stands for one of asyncio, and has a loop's thread do what it is asked for.
So a call is written once, on the object of asyncio; its signature and its docstring hold for both,
and type checkers, editors and `help` show them for both:

    class Store:
        put = blocking(Clerk.put)

A transaction's function runs in the caller's thread: only what it reads and writes is the loop's.
"""

import inspect
import threading
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import suppress
from functools import wraps
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec, Protocol, TypeVar, get_args

from shardkv.client.engine.arguments import key_of
from shardkv.client.txn.optimistic import (
    ReadWriteSet,
    RetryPolicy,
    build_commit,
    leave_turn,
    next_turn,
    try_commit,
)
from shardkv.errors import Closed, InvalidArgument, ShardKVError
from shardkv.types import Keep, Put, Row

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk

P = ParamSpec("P")
T = TypeVar("T")
Own = TypeVar("Own")
Own_co = TypeVar("Own_co", covariant=True)

ROWS_AT_ONCE: Final = 256
"""How many rows are fetched each time that the loop's thread is asked."""
_MADE: Final = (tuple, list, dict, str, bytes, bytearray, memoryview)


class LoopCaller(Protocol):
    """Has a coroutine function called in the loop's thread; returns, or raises, what came of it."""

    def __call__(
        self, work: Callable[P, Awaitable[T]], /, *arguments: P.args, **named: P.kwargs
    ) -> T: ...


class BlockingWrapper(Protocol[Own_co]):
    """An object for threads."""

    @property
    def _own(self) -> Own_co:
        """That of asyncio."""
        ...

    @property
    def _ask(self) -> LoopCaller: ...


def blocking(
    call: Callable[Concatenate[Own, P], Awaitable[T]],
) -> Callable[Concatenate[BlockingWrapper[Own], P], T]:
    """The same call, which returns when it is done."""
    name = call.__name__

    @wraps(call)
    def ask(stands: BlockingWrapper[Own], /, *arguments: P.args, **named: P.kwargs) -> T:
        own: Callable[P, Awaitable[T]] = getattr(stands._own, name)
        return stands._ask(own, *arguments, **named)

    return ask


def blocking_on_several(
    call: Callable[Concatenate[Own, P], Awaitable[T]],
) -> Callable[Concatenate[BlockingWrapper[Own], P], T]:
    """The same for a call that is given several keys or writes. What makes them may ask the store
    itself, which the loop's thread cannot wait for. So they are made before it is asked."""
    asking: Callable[..., T] = blocking(call)

    @wraps(call)
    def ask(stands: BlockingWrapper[Own], /, *arguments: P.args, **named: P.kwargs) -> T:
        made = {name: _made(value) for name, value in named.items()}
        return asking(stands, *map(_made, arguments), **made)

    return ask


def _made(argument: object) -> object:
    if isinstance(argument, _MADE) or not isinstance(argument, Iterable):
        return argument
    return dict(argument) if isinstance(argument, Mapping) else tuple(argument)


def iterating(
    call: Callable[Concatenate[Own, P], AsyncIterator[T]],
) -> Callable[Concatenate[BlockingWrapper[Own], P], Iterator[T]]:
    """The same iterator, for `for`."""
    name = call.__name__

    @wraps(call)
    def iterate(
        stands: BlockingWrapper[Own], /, *arguments: P.args, **named: P.kwargs
    ) -> Iterator[T]:
        rows: AsyncIterator[T] = getattr(stands._own, name)(*arguments, **named)
        while some := stands._ask(_some, rows):
            yield from some

    with suppress(ValueError):
        signature = inspect.signature(call)
        if rows := get_args(signature.return_annotation):  # a compiled function does not tell
            shown = signature.replace(return_annotation=GenericAlias(Iterator, rows[:1]))
            iterate.__signature__ = shown  # type: ignore[attr-defined]  # for `help`
    return iterate


async def _some(rows: AsyncIterator[T]) -> Sequence[T]:
    """The next few; none at the end."""
    some: list[Any] = []
    async for row in rows:
        some.append(row)
        if len(some) == ROWS_AT_ONCE:
            break
    return some


class Transaction:
    """What a function reads and writes by.

    `t[key]` is the key's value, None if it is absent. `t[key] = value` and `del t[key]` write.
    """

    __iter__ = None

    def __init__(self, read: Callable[[bytes], Row]) -> None:
        self._read = read
        self._thread = threading.get_ident()
        self.notes = ReadWriteSet()

    def get(self, key: bytes | str, default: Any = None) -> Any:
        """The key's value, after what the function wrote itself; `default` where it is absent."""
        notes = self._open()
        name = key_of(key)
        own = notes.written(name)
        if own is not None:
            return own.value if isinstance(own, Put) else default
        if name not in notes.rows:
            notes.rows[name] = self._read(name)
        value = notes.rows[name].value
        return default if value is None else value

    def __getitem__(self, key: bytes | str) -> bytes | None:
        value: bytes | None = self.get(key)
        return value

    def __contains__(self, key: bytes | str) -> bool:
        return self[key] is not None

    def __setitem__(self, key: bytes | str, value: bytes | str) -> None:
        self._open().put(key, value)

    def __delitem__(self, key: bytes | str) -> None:
        self._open().delete(key)

    def put(self, key: bytes | str, value: bytes | str, *, ttl: float | Keep | None = None) -> None:
        """As `t[key] = value`; the key ends by itself after `ttl` seconds."""
        self._open().put(key, value, ttl)

    def _open(self) -> ReadWriteSet:
        if threading.get_ident() != self._thread:
            raise InvalidArgument(
                "a transaction can be used only from the thread that runs its function"
            )
        self.notes.expect_open()
        return self.notes


def transact(
    ask: LoopCaller, clerk: "Clerk", function: Callable[[Transaction], T], timeout: float | None
) -> T:
    """`optimistic.transact` for a function that runs in this thread."""
    trials = clerk.trials(timeout)
    has_waited = False
    try:
        while True:
            transaction = Transaction(lambda key: ask(clerk.get_row, key, timeout=trials.left))
            notes, failure = transaction.notes, None
            try:
                result = function(transaction)
                if isinstance(result, Coroutine):  # nothing of it was done, nor would be
                    result.close()
                    raise InvalidArgument(
                        "the function must not be async with a blocking client, where "
                        "`t[key]` returns the value directly; use shardkv.aio for async "
                        "functions"
                    )
            except ShardKVError:
                raise  # the store's own word: it was not about what the rows say
            except Exception as error:
                failure = error
            finally:
                notes.end()
            question = build_commit(notes, failure)
            if question is None or ask(try_commit, clerk, question, trials):
                if failure is not None:
                    raise failure
                return result
            has_waited = True
            ask(next_turn, clerk, notes.keys, trials)
    finally:
        if has_waited:
            _leave_turn(ask, clerk, trials)


def _leave_turn(ask: LoopCaller, clerk: "Clerk", trials: RetryPolicy) -> None:
    """Let others have their turn. Whatever strikes here, what was done stays done: a store that
    another thread has just closed is no reason to say otherwise."""
    try:
        with suppress(Closed):
            ask(leave_turn, clerk, trials)
    except BaseException:  # Ctrl-C, perhaps before the loop had begun: then the turn is still taken
        with suppress(Closed):
            ask(leave_turn, clerk, trials)
        raise
