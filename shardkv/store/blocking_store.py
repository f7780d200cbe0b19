"""The blocking client, which can be used from any thread.

A background thread runs the event loop (`shardkv/client/loop_thread.py`). A cluster client's
gets, writes and small listings run on the calling thread (`shardkv/store/calling_thread.py`),
and so do an embedded store's gets and small listings (`shardkv/embedded/client.py`). Other
calls submit their work to the loop and wait. An exception in the waiting thread, such as
`KeyboardInterrupt`, cancels the operation and leaves the store usable. A write that is interrupted
this way may have been applied.
"""

import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from functools import partial, wraps
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    Literal,
    NoReturn,
    Protocol,
    Self,
    overload,
)

from shardkv.client import simulation_hooks
from shardkv.client.blocking import (
    DirectCalls,
    LoopCaller,
    Transaction,
    blocking,
    blocking_iterator,
    blocking_with_iterables,
    current_transaction,
    transact,
)
from shardkv.client.dropped_stores import IdleClients, StoreHandle, open_reclaiming
from shardkv.client.engine.arguments import encode_key, positive_seconds
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.internals import internals_of
from shardkv.client.loop_thread import RunningStore, check_can_open
from shardkv.client.scope import current_scopes
from shardkv.client.txn.joined import JoinedListing, refusal, refuse_older_iterator
from shardkv.client.txn.read_write_set import next_moment
from shardkv.common.limits import LEASE_SECONDS
from shardkv.common.types import Keep
from shardkv.common.version import __version__
from shardkv.errors import Closed, Unavailable
from shardkv.store.async_store import (
    CACHE_MIB,
    CACHE_SECONDS,
    LOCK_SECONDS,
    TIMEOUT_SECONDS,
    AsyncStore,
)
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from shardkv.client.blocking_watches import Watch
    from shardkv.recipes.blocking_cache import Cache
    from shardkv.recipes.blocking_files import Files
    from shardkv.recipes.blocking_leases import Lease
    from shardkv.recipes.blocking_locks import Lock
    from shardkv.records.blocking_view import View
    from shardkv.records.codecs import Codec
    from shardkv.store.calling_thread import CallingThread

type Reduced = tuple[Callable[..., "Store"], tuple[object, ...]]

METHOD_HINTS: Final = {
    **dict.fromkeys(("set", "write", "store", "insert", "update", "save", "setex"), "put"),
    **dict.fromkeys(("read", "fetch", "load"), "get"),
    **dict.fromkeys(("exists", "has", "has_key"), "key in kv"),
    **dict.fromkeys(("remove", "rm", "unlink", "unset", "pop"), "delete"),
    **dict.fromkeys(("keys", "items", "values", "scan", "scan_iter", "range", "iterate"), "list"),
    **dict.fromkeys(("incr", "incrby", "increment"), "add"),
    **dict.fromkeys(("decr", "decrby", "decrement"), "add(key, -n)"),
    **dict.fromkeys(("mget", "get_all"), "get_many"),
    **dict.fromkeys(("mset", "mput", "put_all", "set_many"), "put_many"),
    **dict.fromkeys(("transaction", "multi", "cas"), "txn"),
    **dict.fromkeys(("pipeline", "write_batch"), "batch"),
    **dict.fromkeys(("delete_all", "clear", "flushdb", "flushall"), "delete_prefix"),
    **dict.fromkeys(("unlock", "release"), ""),
    "get_prefix": "list",
    **dict.fromkeys(("ttl", "pttl"), "remaining"),
    **dict.fromkeys(("subscribe", "follow", "pubsub"), "watch"),
    **dict.fromkeys(("open", "file", "upload"), "files.open"),
    **dict.fromkeys(("aclose", "disconnect", "shutdown"), "close"),
}
"""Maps method names from other stores to their equivalents here, for `AttributeError` hints."""

_inherited_clients: Final[list["Runner"]] = []
"""Clients inherited across a fork.

They are kept alive because deleting one would make gRPC wait for threads that do not exist in this
process.
"""


class Runner(Protocol):
    """Runs a store's asyncio client for blocking callers: on a thread, or in the simulator."""

    process: int
    """The ID of the process that opened the client."""

    @property
    def client(self) -> AsyncStore: ...

    @property
    def is_closed(self) -> bool: ...

    def run[**P, T](
        self, work: Callable[P, Awaitable[T]], /, *arguments: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run `work` on the client's event loop, and wait for its result."""
        ...

    def close(self) -> None: ...


class _NotConnected:
    """The runner of a lazy client before its first call. It belongs to no process."""

    process, is_closed = 0, False

    @property
    def client(self) -> AsyncStore:
        raise Closed()

    def run[**P, T](
        self, work: Callable[P, Awaitable[T]], /, *arguments: P.args, **kwargs: P.kwargs
    ) -> T:
        raise Closed()

    def close(self) -> None:
        self.is_closed = True


def _on_calling_thread[**P, T](
    call: Callable[Concatenate[AsyncStore, P], Awaitable[T]],
) -> Callable[Concatenate["Store", P], T]:
    """Wrap a method as `blocking` does, but run it on the calling thread when possible."""
    name = call.__name__
    on_loop = blocking_with_iterables(call)

    @wraps(call)
    def run(store: "Store", /, *arguments: P.args, **kwargs: P.kwargs) -> T:
        running, calls = store._calls
        is_current = (
            running is not None and running.process == os.getpid() and not running.is_closed
        )
        if not is_current or simulation_hooks.simulator or simulation_hooks.check_endpoints:
            calls = store._calling_thread()
        if calls is None:
            return on_loop(store, *arguments, **kwargs)
        result: T = getattr(calls, name)(*arguments, **kwargs)
        return result

    return run


def _listing[**P, T](
    call: Callable[Concatenate[AsyncStore, P], AsyncIterator[T]],
) -> Callable[Concatenate["Store", P], Iterator[T]]:
    """Wrap `list` as `blocking_iterator` does, but start it on the calling thread when possible."""
    on_loop = blocking_iterator(call)

    def generate(store: "Store", created: int, /, *arguments: Any, **kwargs: Any) -> Iterator[Any]:
        if (transaction := store._transaction()) is not None:
            client = internals_of(store._wrapped)
            refuse_older_iterator(client, created)
            listing = JoinedListing(transaction.notes, client.cluster, *arguments, **kwargs)
            yield from listing.entries(transaction._complete(listing))
        elif (calls := store._calling_thread()) is None:
            yield from on_loop(store, *arguments, **kwargs)
        else:
            yield from calls.lists.list(*arguments, **kwargs)

    @wraps(on_loop)
    def iterate(store: "Store", /, *arguments: Any, **kwargs: Any) -> Iterator[Any]:
        rows = generate(store, next_moment(), *arguments, **kwargs)
        # The caller may consume the rows after its transaction has ended.
        return rows if store._transaction() is None else iter([*rows])

    iterate.__wrapped__ = call  # type: ignore[assignment]  # as for the other methods
    return iterate


def _blocking_form_of[T, **P](
    twin: Callable[Concatenate[AsyncStore, P], object],
) -> Callable[[Callable[Concatenate["Store", P], T]], Callable[Concatenate["Store", P], T]]:
    """Give a method its asyncio twin's docstring. Type checkers compare their parameters."""

    def decorate(
        method: Callable[Concatenate["Store", P], T],
    ) -> Callable[Concatenate["Store", P], T]:
        method.__doc__ = twin.__doc__
        return method

    return decorate


class Store:
    """A blocking client for an embedded store or a cluster, returned by `open` and `connect`.

    Keys and values are bytes, and strings are encoded as UTF-8. A key has 1 to 4,096 bytes and a
    value at most 1 MiB; use `files` for larger data. Timeouts are in seconds and default to the
    `timeout` passed to `open` or `connect`.

    A store can be shared between threads. Use it as a context manager, or call `close` when you are
    done. It is also closed once nothing refers to it or to an object from it. A shared store
    (`open` with `shared=True`) can be pickled, and so passed to a process pool.

    ```python
    with shardkv.connect("host:7400") as kv:
        kv.put("greeting", "hello")
        assert kv.get("greeting") == b"hello"
    ```
    """

    def __init__(
        self,
        opening: Callable[[], AbstractAsyncContextManager[AsyncStore]],
        what: str = "Store()",
        *,
        is_client: bool = False,
        is_embedded: bool = False,
        new_calls: "Callable[[Runner], Awaitable[CallingThread | None]] | None" = None,
        runner: Callable[[Callable[[], AbstractAsyncContextManager[AsyncStore]]], Runner]
        | None = None,
        lazy: bool = False,
        timeout: float = TIMEOUT_SECONDS,
        pickled_as: Reduced | None = None,
        idle_clients: IdleClients | None = None,
    ) -> None:
        """Open the store on an event loop thread, and propagate any error.

        Args:
            opening: Returns the context manager of the asyncio client.
            what: The call that created the store, for `repr`.
            is_client: Whether this is a cluster client, which a forked process reconnects.
            is_embedded: Whether `opening` opens an embedded store.
            new_calls: Creates, on the event loop, the calls that may run on the calling thread.
            runner: Creates a `Runner` for `opening`, to use instead of an event loop thread.
            lazy: Whether a cluster client connects at its first call instead.
            timeout: The default timeout of `opening`'s client, for a simulated test to use too.
            pickled_as: For a shared store, the call that opens it in another process.
            idle_clients: Where a lazy store looks for a client, and leaves it when it is dropped.
        """
        self._what = what
        self._pickled_as = pickled_as
        self._timeout = positive_seconds(timeout)
        handles: dict[int, StoreHandle] = {}  # By the `id` of their runner.
        self._handles = handles

        def add_handle(running: "RunningStore[AsyncStore]") -> None:
            # Using `self` would create a cycle.
            handles[id(running)] = StoreHandle(running, idle_clients)

        on_thread = partial(
            RunningStore, is_client=is_client, is_embedded=is_embedded, on_open=add_handle
        )
        self._new_runner = partial(runner or on_thread, opening)
        self._is_client = is_client
        self._new_calls = new_calls
        self._calls: tuple[Runner | None, CallingThread | None] = None, None
        self._connect_locks: dict[int, threading.RLock] = {}  # By process, because of forks.
        self._connect_errors = 0, ""  # The number of failed attempts, and the last one's message.
        self._running: Runner = _NotConnected() if lazy else open_reclaiming(self._new_runner)
        if idle_clients is not None and (idle := idle_clients.take()) is not None:
            add_handle(idle)
            self._running = idle

    def __repr__(self) -> str:
        running = vars(self).get("_running")  # A traceback may show a store that failed to open.
        state = "open" if running is not None and not running.is_closed else "closed"
        return f"<shardkv {__version__} {self._what}, {state}>"

    if not TYPE_CHECKING:  # Type checkers would otherwise accept any attribute.

        def __getattr__(self, name: str) -> NoReturn:
            from difflib import get_close_matches

            matches = get_close_matches(name, METHOD_NAMES, n=1, cutoff=0.6)
            suggestion = METHOD_HINTS.get(name, matches[0] if matches else "")
            hint = f"; did you mean {suggestion!r}?" if suggestion else ""
            raise AttributeError(f"'Store' object has no attribute {name!r}{hint}", name=name)

    def __copy__(self) -> Self:
        """Return this store, which has no local data to copy."""
        return self

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __reduce_ex__(self, protocol: object) -> Reduced:
        """Pickle a shared store as its directory and timeout. No other store can be pickled."""
        if self._pickled_as is not None:
            return self._pickled_as
        if self._is_client:
            advice = (
                "a cluster client may hold credentials. Call shardkv.connect in each process, for "
                "example in the pool's initializer"
            )
        else:
            advice = (
                "only this process can use the store. To pass it to others, open a directory with "
                "shared=True"
            )
        raise TypeError(f"{self!r} cannot be pickled: {advice}")

    get = _on_calling_thread(AsyncStore.get)
    get_many = _on_calling_thread(AsyncStore.get_many)
    get_row = _on_calling_thread(AsyncStore.get_row)
    put = _on_calling_thread(AsyncStore.put)
    put_many = blocking_with_iterables(AsyncStore.put_many)
    append = _on_calling_thread(AsyncStore.append)
    delete = _on_calling_thread(AsyncStore.delete)
    delete_many = _on_calling_thread(AsyncStore.delete_many)
    delete_prefix = blocking(AsyncStore.delete_prefix)
    delete_range = blocking(AsyncStore.delete_range)
    batch = _on_calling_thread(AsyncStore.batch)
    wait_for_replicas = blocking_with_iterables(AsyncStore.wait_for_replicas)
    list = _listing(AsyncStore.list)
    list_page = _on_calling_thread(AsyncStore.list_page)
    compact = blocking(AsyncStore.compact)
    usage = blocking(AsyncStore.usage)
    hot = blocking(AsyncStore.hot)
    count = blocking(AsyncStore.count)
    shards_of = blocking_with_iterables(AsyncStore.shards_of)

    import_file = blocking(AsyncStore.import_file)
    _import_records = blocking(AsyncStore._import_records)
    export_file = blocking(AsyncStore.export_file)

    copies = blocking(AsyncStore.copies)
    with_copies = blocking(AsyncStore.with_copies)
    merge = blocking_with_iterables(AsyncStore.merge)

    txn = _on_calling_thread(AsyncStore.txn)
    add = _on_calling_thread(AsyncStore.add)
    snapshot = blocking_with_iterables(AsyncStore.snapshot)

    expire = blocking(AsyncStore.expire)
    persist = blocking(AsyncStore.persist)
    remaining = blocking(AsyncStore.remaining)
    get_with_ttl = blocking(AsyncStore.get_with_ttl)
    renew = blocking(AsyncStore.renew)
    holder = blocking(AsyncStore.holder)

    def __contains__(self, key: bytes | str) -> bool:
        """Return whether the key exists."""
        if current_scopes() and (transaction := self._transaction()) is not None:
            return key in transaction
        name, calls = encode_key(key), self._calling_thread()
        row = (
            self._on_loop(internals_of(self._wrapped).read_row, name)
            if calls is None
            else calls.read_row(name)
        )
        return row.value is not None

    @_blocking_form_of(AsyncStore.session)
    def session(self, token: str | None = None) -> ReadSession:
        return self._wrapped.session(token)

    def transact[T](
        self, function: Callable[[Transaction], T], *, timeout: float | None = None
    ) -> T:
        """Run a function as a serializable transaction, retrying it on conflict.

        The function runs in the calling thread. Every call that it makes through this store, its
        views or the `Transaction` argument joins the transaction, or raises `InvalidArgument` if it
        cannot. The writes are buffered and then committed atomically, provided that nothing that
        was read has changed. Otherwise the function runs again, so it must have no other side
        effects. If it raises an exception, nothing is written and the exception propagates. A
        nested transaction is a savepoint, and `shardkv.outside` leaves the transaction.

        ```python
        def move(t):
            kv.add("a", -5)
            kv.add("b", 5)

        kv.transact(move)
        ```

        Args:
            function: The transaction function.
            timeout: The total time for all attempts, in seconds. An attempt that has already
                started may finish after it.

        Returns:
            The function's return value.

        Raises:
            Unavailable: Every attempt conflicted with another write, or the cluster did not
                respond. Nothing was written.
            OutcomeUnknown: The commit was sent, but no response arrived in time.
        """
        direct = None
        if (calls := self._calling_thread()) is not None:
            running = self._running
            direct = DirectCalls(
                calls.read_any_row,
                lambda **options: calls.lists.list(**options),
                calls.write,
                are_usable=lambda: running.process == os.getpid() and not running.is_closed,
            )
        return transact(self._on_loop, self._wrapped, function, timeout, direct)

    @overload
    def view(
        self,
        prefix: bytes | str,
        codec: Literal["json", "msgpack"] = "json",
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[Any]": ...
    @overload
    def view(
        self,
        prefix: bytes | str,
        codec: Literal["text"],
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[str]": ...
    @overload
    def view(
        self,
        prefix: bytes | str,
        codec: Literal["bytes"],
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[bytes]": ...
    @overload
    def view[T](
        self, prefix: bytes | str, codec: "Codec[T]", *, ttl: float | timedelta | Keep | None = None
    ) -> "View[T]": ...
    @overload
    def view[T](
        self, prefix: bytes | str, codec: type[T], *, ttl: float | timedelta | Keep | None = None
    ) -> "View[T]": ...
    def view(
        self,
        prefix: bytes | str,
        codec: "Codec[Any] | type[Any] | str" = "json",
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[Any]":
        """Return the keys that start with `prefix` as a mutable mapping with typed values.

        ```python
        users = kv.view("user/")
        users["ada"] = {"name": "Ada"}
        ```

        Args:
            prefix: The prefix that the view adds to its keys. It must not end in a letter or digit.
            codec: `"json"`, `"msgpack"`, `"text"`, `"bytes"`, your own `Codec`, or a model class:
                a dataclass, a pydantic model or a msgspec struct.
            ttl: The TTL of writes that do not pass their own, as for `put`.
        """
        with fork_safe():  # Imported on first use.
            from shardkv.records.blocking_view import View
            from shardkv.records.schema import Schema

        return View(self, Schema(prefix, codec, ttl))

    @property
    def files(self) -> "Files":
        """The interface for files of any size, as in `kv.files.open("video/a.mp4", "wb")`."""
        from shardkv.recipes.blocking_files import Files  # Imported on first use.

        return Files(self, self._calling_thread)

    @_blocking_form_of(AsyncStore.lease)
    def lease(self, ttl: float | timedelta = LEASE_SECONDS) -> "Lease":
        # Imported on first use.
        from shardkv.recipes.blocking_leases import Lease
        from shardkv.recipes.leases import lease_seconds

        seconds = lease_seconds(ttl)
        return Lease(lambda: self._wrapped.lease(seconds), lambda: self._on_loop)

    @_blocking_form_of(AsyncStore.lock)
    def lock(
        self,
        name: bytes | str,
        *,
        wait: float | None = None,
        ttl: float | timedelta = LOCK_SECONDS,
        value: bytes | str = b"",
    ) -> "Lock":
        from shardkv.recipes.blocking_locks import Lock  # Imported on first use.

        return Lock(
            lambda: self._wrapped.lock(name, wait=wait, ttl=ttl, value=value),
            lambda: self._on_loop,
            lazy=self._is_lazy,
        )

    @_blocking_form_of(AsyncStore.watch)
    def watch(
        self,
        prefix: bytes | str = b"",
        *,
        key: bytes | str | None = None,
        existing: bool = False,
        timeout: float | None = None,
    ) -> "Watch":
        from shardkv.client.blocking_watches import Watch  # Imported on first use.

        watch = self._on_loop(
            self._wrapped.watch, prefix, key=key, existing=existing, timeout=timeout
        )
        return Watch(self._on_loop, watch)

    @_blocking_form_of(AsyncStore.cache)
    def cache(
        self, prefix: bytes | str, *, mib: float = CACHE_MIB, max_age: float = CACHE_SECONDS
    ) -> "Cache":
        from shardkv.recipes.blocking_cache import Cache  # Imported on first use.

        if self._transaction() is not None:
            raise refusal("cache", is_read=True)
        return Cache(self, prefix, mib, max_age, lazy=self._is_lazy)

    def close(self) -> None:
        """Cancel pending operations and close the store. Further calls have no effect.

        In a forked process, this closes only that process's client, never its parent's.
        """
        simulator = simulation_hooks.simulator
        is_simulated = simulator is not None and simulator.is_simulated()
        if simulator is not None and is_simulated and not self._is_client:
            simulator.check_call(is_client=False)
        (self._running_store() if is_simulated else self._running).close()

    def __enter__(self) -> "Store":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    @property
    def _wrapped(self) -> AsyncStore:
        return self._running_store().client

    @property
    def _on_loop(self) -> LoopCaller:
        running = self._running_store()
        return self._handles.get(id(running)) or running.run

    @property
    def _is_lazy(self) -> bool:
        """Whether a new lock or cache must wait for its first use to reach the client."""
        if self._is_client and simulation_hooks.simulator is not None:
            return not simulation_hooks.simulator.is_simulated()
        return isinstance(self._running, _NotConnected)

    def _transaction(self) -> Transaction | None:
        """Return the transaction that a read joins. A client that has not connected runs none."""
        is_connected = self._running.process == os.getpid() or simulation_hooks.simulator
        if not current_scopes() or not is_connected:
            return None
        return current_transaction(internals_of(self._wrapped), is_read=True)

    def _calling_thread(self) -> "CallingThread | None":
        """Return this process's `CallingThread`, or None if all calls must use the event loop."""
        if simulation_hooks.simulator or (self._is_client and simulation_hooks.check_endpoints):
            return None
        running, calls = self._calls
        if running is None or running.process != os.getpid():  # The first call in this process.
            running = self._running_store()
            if self._new_calls is None:
                return None
            calls = running.run(self._new_calls, running)
            self._calls = running, calls
        return None if running.is_closed else calls

    def _running_store(self) -> Runner:
        """Return this process's running store, and connect if it is lazy or was inherited.

        A forked process does not inherit its parent's threads, so it reconnects on its first call.
        It also opens new sessions, so its writes are deduplicated independently of the parent's.
        """
        if simulation_hooks.simulator is not None and self._is_client:
            simulated: Runner = simulation_hooks.simulator.connection(self)
            return simulated
        if self._running.process == os.getpid() or not self._is_client:
            return self._running
        check_can_open(is_client=True)  # The holder of the next lock waits for the loop.
        errors = self._connect_errors
        with self._connect_locks.setdefault(os.getpid(), threading.RLock()):
            if (old := self._running).process != os.getpid() and not self._running.is_closed:
                if errors != self._connect_errors:  # Threads share the attempt that they wait for.
                    raise Unavailable(self._connect_errors[1])
                try:
                    new = open_reclaiming(self._new_runner)
                except Unavailable as error:
                    self._connect_errors = errors[0] + 1, str(error)
                    raise
                _inherited_clients.append(old)
                self._running = new
                if old.is_closed:  # Another thread has closed the store meanwhile.
                    new.close()
        return self._running


METHOD_NAMES: Final = [name for name in vars(Store) if not name.startswith("_")]
