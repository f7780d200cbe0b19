"""The blocking client, which can be used from any thread.

A background thread runs the event loop (`shardkv/client/loop_thread.py`). A cluster client's
single-key calls and small listings run on the calling thread (`shardkv/store/calling_thread.py`),
and so do an embedded store's gets and small listings (`shardkv/embedded/client.py`). Other
calls submit their work to the loop and wait. An exception in the waiting thread, such as
`KeyboardInterrupt`, cancels the operation and leaves the store usable. A write that is interrupted
this way may have been applied.
"""

import os
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, closing
from datetime import timedelta
from functools import partial, wraps
from os import PathLike
from pathlib import Path
from types import EllipsisType, TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    Literal,
    NoReturn,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    overload,
)

from labrpc.grpc import green_threads
from shardkv import aio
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
from shardkv.client.dropped_stores import StoreHandle, open_reclaiming
from shardkv.client.engine.arguments import encode_key, positive_seconds
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.internals import internals_of
from shardkv.client.loop_thread import RunningStore, check_can_open
from shardkv.client.scope import current_scopes
from shardkv.client.txn.joined import JoinedListing, refusal, refuse_older_iterator
from shardkv.client.txn.read_write_set import next_moment
from shardkv.common.endpoints import check_no_credentials, named_directory
from shardkv.common.limits import LEASE_SECONDS
from shardkv.common.types import Keep
from shardkv.common.version import __version__
from shardkv.errors import Closed, InvalidArgument, Unavailable
from shardkv.store.async_store import (
    CACHE_MIB,
    CACHE_SECONDS,
    LOCK_SECONDS,
    TIMEOUT_SECONDS,
    AsyncStore,
)
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

    from shardkv.client.blocking_watches import Watch
    from shardkv.client.credentials import Login
    from shardkv.client.idle_clients import IdleClients
    from shardkv.recipes.blocking_cache import Cache
    from shardkv.recipes.blocking_files import Files
    from shardkv.recipes.blocking_leases import Lease
    from shardkv.recipes.blocking_locks import Lock
    from shardkv.records.blocking_view import View
    from shardkv.records.codecs import Codec
    from shardkv.settings.tls import TlsFiles
    from shardkv.store.calling_thread import CallingThread

P = ParamSpec("P")
T = TypeVar("T")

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

    def run(self, work: Callable[P, Awaitable[T]], /, *arguments: P.args, **kwargs: P.kwargs) -> T:
        """Run `work` on the client's event loop, and wait for its result."""
        ...

    def close(self) -> None: ...


class _NotConnected:
    """The runner of a lazy client before its first call. It belongs to no process."""

    process, is_closed = 0, False

    @property
    def client(self) -> AsyncStore:
        raise Closed()

    def run(self, work: Callable[P, Awaitable[T]], /, *arguments: P.args, **kwargs: P.kwargs) -> T:
        raise Closed()

    def close(self) -> None:
        self.is_closed = True


def _on_calling_thread(
    call: Callable[Concatenate[AsyncStore, P], Awaitable[T]],
) -> Callable[Concatenate["Store", P], T]:
    """Wrap a method as `blocking` does, but run it on the calling thread when possible."""
    name = call.__name__
    on_loop = blocking(call)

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


def _on_shared_memory(
    call: Callable[Concatenate[AsyncStore, P], Awaitable[T]],
) -> Callable[Concatenate["Store", P], T]:
    """Wrap a read as `blocking_with_iterables` does, but prefer that of `SharedCalls`."""
    name = call.__name__
    on_loop = blocking_with_iterables(call)

    @wraps(call)
    def run(store: "Store", /, *arguments: P.args, **kwargs: P.kwargs) -> T:
        calls = None if store._shared_directory is None else store._calling_thread()
        if (method := getattr(calls, name, None)) is None:
            return on_loop(store, *arguments, **kwargs)
        result: T = method(*arguments, **kwargs)
        return result

    return run


def _listing(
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


async def _new_calling_thread(running: Runner) -> "CallingThread | None":
    """Return the calling-thread calls of a client, or None if it must use the event loop.

    Under gevent and eventlet, waiting on a system socket would block every greenlet. They wait for
    the loop instead, which also batches their calls. The codecs share their packers between
    threads, which is safe only with msgpack's C extension.
    """
    transport = internals_of(running.client).engine.network.transport
    with fork_safe():  # An embedded store needs none of these.
        from msgpack import Packer

        from labrpc.grpc.transport import GrpcTransport
        from shardkv.store.calling_thread import CallingThread

        is_pure_python = Packer.__module__ == "msgpack.fallback"
        if (
            green_threads.is_monkey_patched()
            or is_pure_python
            or not isinstance(transport, GrpcTransport)
        ):
            return None
        pool = transport.blocking_pool()
        if (cached_row := internals_of(running.client).cached_row) is not None:
            from shardkv.embedded.shared.calls import SharedCalls

            assert isinstance(running, RunningStore)
            return SharedCalls(
                running.client,
                pool,
                running.run,
                cached_row=cached_row,
                yield_gil=running.yield_gil,
            )
    return CallingThread(running.client, pool, running.run)


async def _new_embedded_calls(running: Runner) -> "CallingThread":
    from shardkv.embedded.client import EmbeddedCalls  # Opening the store has loaded it.

    assert isinstance(running, RunningStore)
    return EmbeddedCalls(running)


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
        runner: Callable[[Callable[[], AbstractAsyncContextManager[AsyncStore]]], Runner]
        | None = None,
        lazy: bool = False,
        timeout: float = TIMEOUT_SECONDS,
        shared_directory: Path | None = None,
        idle_clients: "IdleClients | None" = None,
    ) -> None:
        """Open the store on an event loop thread, and propagate any error.

        Args:
            opening: Returns the context manager of the asyncio client.
            what: The call that created the store, for `repr`.
            is_client: Whether this is a cluster client, which a forked process reconnects.
            is_embedded: Whether `opening` opens an embedded store.
            runner: Creates a `Runner` for `opening`, to use instead of an event loop thread.
            lazy: Whether a cluster client connects at its first call instead.
            timeout: The default timeout of `opening`'s client, for a simulated test to use too.
            shared_directory: The absolute directory of a shared store, which is what gets pickled.
            idle_clients: Where a lazy store looks for a client, and leaves it when it is dropped.
        """
        self._what = what
        self._shared_directory = shared_directory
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
        self._is_embedded = is_embedded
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

    def __reduce_ex__(self, protocol: object) -> tuple[Callable[..., "Store"], tuple[str, float]]:
        """Pickle a shared store as its directory and timeout. No other store can be pickled."""
        if self._shared_directory is not None:
            return _unpickle_shared, (str(self._shared_directory), self._timeout)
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
    get_many = _on_shared_memory(AsyncStore.get_many)
    get_row = _on_calling_thread(AsyncStore.get_row)
    put = _on_calling_thread(AsyncStore.put)
    put_many = blocking_with_iterables(AsyncStore.put_many)
    append = _on_calling_thread(AsyncStore.append)
    delete = _on_calling_thread(AsyncStore.delete)
    delete_many = blocking_with_iterables(AsyncStore.delete_many)
    delete_prefix = blocking(AsyncStore.delete_prefix)
    delete_range = blocking(AsyncStore.delete_range)
    batch = blocking_with_iterables(AsyncStore.batch)
    wait_for_replicas = blocking_with_iterables(AsyncStore.wait_for_replicas)
    list = _listing(AsyncStore.list)
    list_page = _on_calling_thread(AsyncStore.list_page)
    compact = blocking(AsyncStore.compact)
    usage = blocking(AsyncStore.usage)
    hot = blocking(AsyncStore.hot)
    count = blocking(AsyncStore.count)
    shards_of = blocking_with_iterables(AsyncStore.shards_of)

    import_file = blocking(AsyncStore.import_file)
    export_file = blocking(AsyncStore.export_file)

    copies = blocking(AsyncStore.copies)
    with_copies = blocking(AsyncStore.with_copies)
    merge = blocking_with_iterables(AsyncStore.merge)

    txn = blocking_with_iterables(AsyncStore.txn)
    add = _on_calling_thread(AsyncStore.add)
    snapshot = blocking_with_iterables(AsyncStore.snapshot)

    expire = blocking(AsyncStore.expire)
    persist = blocking(AsyncStore.persist)
    remaining = blocking(AsyncStore.remaining)
    get_with_ttl = blocking(AsyncStore.get_with_ttl)
    get_living = get_with_ttl  # The older name.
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

    def session(self, token: str | None = None) -> ReadSession:
        """Create a session for read-your-writes and monotonic reads.

        A read that is passed the session, on any replica, reflects everything that earlier calls
        with the same session have read or written.

        Args:
            token: The token (`str(session)`) of an earlier session to resume, or None to start a
                new session.

        Raises:
            InvalidArgument: The token was truncated or modified, or belongs to another cluster.
        """
        return self._wrapped.session(token)

    def transact(self, function: Callable[[Transaction], T], *, timeout: float | None = None) -> T:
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
    def view(
        self, prefix: bytes | str, codec: "Codec[T]", *, ttl: float | timedelta | Keep | None = None
    ) -> "View[T]": ...
    @overload
    def view(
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

        return Files(self)

    def lease(self, ttl: float | timedelta = LEASE_SECONDS) -> "Lease":
        """Create a lease for ephemeral keys, which exist only while this process is alive.

        The client renews the keys in the background and deletes them at the end of the `with`
        block.

        ```python
        with kv.lease() as lease:
            lease.put("service/web/7", "10.0.0.7:80")
        ```

        Args:
            ttl: The time after which the keys expire if the process dies, in seconds or as a
                `timedelta`, from 5 seconds to 1 day.
        """
        # Imported on first use.
        from shardkv.recipes.blocking_leases import Lease
        from shardkv.recipes.leases import lease_seconds

        seconds = lease_seconds(ttl)
        return Lease(lambda: self._wrapped.lease(seconds), lambda: self._on_loop)

    def lock(
        self,
        name: bytes | str,
        *,
        wait: float | None = None,
        ttl: float | timedelta = LOCK_SECONDS,
        value: bytes | str = b"",
    ) -> "Lock":
        """Create a distributed lock, which is acquired by entering a `with` block.

        One client holds the lock at a time, and waiting clients acquire it in FIFO order. Every
        write that the block and its threads make through this store is fenced: it raises `LockLost`
        if the lock has been lost.

        ```python
        with kv.lock("stock", wait=30):
            kv.put("stock/7", "4")
        ```

        Args:
            name: The name of the lock, 1 to 1,024 bytes.
            wait: The number of seconds to wait before raising `LockTimeout`. Use 0 to try once, or
                None to wait forever.
            ttl: The time after which the lock is released if the process dies, in seconds or as a
                `timedelta`, from 5 seconds to 1 day.
            value: Up to 4,096 bytes that identify the holder. Other clients read them with
                `holder`.
        """
        from shardkv.recipes.blocking_locks import Lock  # Imported on first use.

        return Lock(
            lambda: self._wrapped.lock(name, wait=wait, ttl=ttl, value=value),
            lambda: self._on_loop,
            lazy=self._is_lazy,
        )

    def watch(
        self,
        prefix: bytes | str = b"",
        *,
        key: bytes | str | None = None,
        existing: bool = False,
        timeout: float | None = None,
    ) -> "Watch":
        """Watch a prefix or a single key for changes.

        The watch yields a `Change` with the latest state of each key that changed. Intermediate
        states may be skipped, but no key is missed, even across failovers and shard migrations. The
        watch is established when this method returns.

        ```python
        for change in kv.watch("config/"):
            print(change.key, change.value)  # value is None if the key was deleted
        ```

        Args:
            prefix: Watch all keys that start with this prefix.
            key: Watch only this key, instead of a prefix.
            existing: Report the keys that already exist first.
            timeout: The time allowed for establishing the watch, in seconds. The watch then runs
                until it is closed.

        Raises:
            InvalidArgument: An argument is invalid, or more than 1,000,000 keys match.
            Unavailable: The watch could not be established in time.
            PermissionDenied: The user may not watch these keys.
        """
        from shardkv.client.blocking_watches import Watch  # Imported on first use.

        watch = self._on_loop(
            self._wrapped.watch, prefix, key=key, existing=existing, timeout=timeout
        )
        return Watch(self._on_loop, watch)

    def cache(
        self, prefix: bytes | str, *, mib: float = CACHE_MIB, max_age: float = CACHE_SECONDS
    ) -> "Cache":
        """Create a client-side read cache for the keys that start with `prefix`.

        A watch invalidates changed keys, usually within milliseconds. Starting the cache raises the
        same errors as `watch`.

        ```python
        with kv.cache("config/") as config:
            color = config.get("config/color")
        ```

        Args:
            prefix: The prefix of the keys to cache.
            mib: The memory limit in MiB.
            max_age: The number of seconds after which a cached value is read again. No value is
                older than this, even if the watch fails.
        """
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
            if not self._is_client and not self._is_embedded:
                return None
            new_calls = _new_embedded_calls if self._is_embedded else _new_calling_thread
            calls = running.run(new_calls, running)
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


def open(
    path: str | PathLike[str],
    *,
    shards: int | None = None,
    timeout: float = TIMEOUT_SECONDS,
    shared: bool = False,
) -> Store:
    """Open an embedded store that runs inside this process, on disk or in memory.

    Args:
        path: The store's directory, which is created if it is missing. `":memory:"` opens a new,
            private store that uses no files and is discarded when it is closed. If a non-empty
            directory named `:memory:` exists, it is opened instead, and a warning is logged. A
            leading `~` stands for the home directory.
        shards: The number of shards of a new store. Defaults to 64.
        timeout: The default timeout for operations, in seconds.
        shared: Let any number of processes use the store at once. The first one starts a
            background node, which exits soon after the last one has closed the store.

    Raises:
        StoreInUse: The store is already open, and that call or this one lacks `shared=True`.
        DataUnusable: The directory does not contain a store, or damage was found. Nothing was
            changed. Most data of a large store is verified only after it has opened.
        InvalidArgument: `shards` is out of range or differs from that of the existing store, or
            this process needs `shared=True` because its parent opened a store before the fork.
    """
    if shared:
        # A forked child opens the store again, perhaps in another working directory.
        directory = aio.shared_store_class().to_open(path, shards).directory
        return Store(
            partial(aio.open, directory, shards=shards, timeout=timeout, shared=True),
            f"open({str(path)!r}, shared=True)",
            is_client=True,
            lazy=simulation_hooks.defers_connections(),
            timeout=timeout,
            shared_directory=directory,
        )
    opening = partial(aio.open, path, shards=shards, timeout=timeout)
    return Store(opening, f"open({str(path)!r})", is_embedded=True)


def _unpickle_shared(directory: str, timeout: float) -> Store:
    """Return a new handle of an existing shared store. Saved pickles refer to this function.

    It is lazy, because an error during unpickling kills a pool's worker and loses its task.
    """
    with fork_safe():  # Imported on first use.
        from shardkv.client.idle_clients import IdleClients

    return Store(
        lambda: aio.connected(directory, timeout, None),
        f"connect({directory!r})",
        is_client=True,
        lazy=True,
        timeout=timeout,
        shared_directory=Path(directory),
        idle_clients=IdleClients.of(Path(directory), timeout),
    )


def wait_until_closed(path: str | PathLike[str], *, timeout: float = aio.CLOSED_SECONDS) -> None:
    """Wait until no process has a store open, so that its directory can be copied or removed.

    The node of a shared store exits as soon as it has no clients. This call closes no client, and
    does not keep a program from opening the store again afterward.

    Args:
        path: The store's directory.
        timeout: How long to wait, in seconds. Use 0 to check once.

    Raises:
        StoreInUse: The store was still open after `timeout`, in this process or another one.
        InvalidArgument: `path` is not a directory, or contains other files but no store.
        DataUnusable: This user cannot access the store.
    """
    with closing(aio.pauses_until_closed(path, timeout)) as pauses:
        for seconds in pauses:
            time.sleep(seconds)


def connect(
    endpoints: str | PathLike[str] | Sequence[str] | EllipsisType = ...,
    *,
    timeout: float = TIMEOUT_SECONDS,
    tracer_provider: "TracerProvider | None" = None,
    tls: "TlsFiles | None" = None,
    token: str | PathLike[str] | None = None,
    user: str | None = None,
    password: str | None = None,
    clear_login: bool = False,
    lazy: bool = False,
) -> Store:
    """Connect to a running cluster.

    Args:
        endpoints: The client addresses (`host:port`) of one or more nodes, as a comma-separated
            string or a sequence. The other nodes are discovered automatically. If omitted, the
            endpoints, and any TLS files and credentials that are not passed, are found as on the
            command line: in `SHARDKV_ENDPOINTS` or `./data/cluster.yaml`, in `SHARDKV_TLS_CA` and
            the related variables, and in the login that `shardkv login` saved. A path such as
            `./store` names an existing local store, as `open(path, shared=True)` would.
        timeout: The default timeout for operations, in seconds. It also limits the wait for the
            cluster's first response, during which refused connections are retried.
        tracer_provider: An OpenTelemetry provider (from `opentelemetry-sdk`). Operations that its
            sampler selects are traced, in this client and on the nodes that have tracing enabled.
        tls: The CA certificate of the nodes and, for mutual TLS, this client's certificate. If
            None and `endpoints` is passed, the connection is not encrypted.
        token: An access token, or the `Path` of a file that contains one. If no credentials are
            passed, they are read from `SHARDKV_TOKEN_FILE`, `SHARDKV_TOKEN`, or `SHARDKV_USER` and
            `SHARDKV_PASSWORD`.
        user: The user name for password authentication, instead of `token`.
        password: The password of `user`.
        clear_login: Allow credentials to be sent to other machines without TLS.
        lazy: Return without contacting the cluster, so that a program can start while it is down.
            The first call connects, which may add up to `timeout` to its duration. If that fails,
            the call raises the error, and the next call tries again.

    Raises:
        InvalidArgument: `endpoints` is empty or contains an invalid address.
        Unavailable: No node responded within `timeout`.
        ClusterMismatch: The endpoints belong to different clusters, or not to the one that
            `cluster.yaml` or a node's directory records.
        Unauthenticated: The cluster requires authentication, and the credentials are missing or
            invalid.
        ConfigError: A file in `tls` cannot be used, or `endpoints` is omitted and the environment
            names no cluster. This is a subclass of `InvalidArgument`.
    """
    with fork_safe():
        from shardkv.client import credentials

    try:
        login, endpoints = credentials.login_from_arguments(
            endpoints, token, user, password, clear_login=clear_login
        )
    except InvalidArgument:
        endpoints = ()  # They may contain a secret, and tracebacks may show local variables.
        raise
    finally:
        token = password = None
    if isinstance(endpoints, PathLike) or named_directory(endpoints) is not None:
        check_no_credentials(tls, login)
        endpoints = str(named_directory(endpoints))
    is_deferred = simulation_hooks.defers_connections()
    if isinstance(endpoints, EllipsisType):
        with fork_safe():
            from shardkv.store.environment import connect_arguments

        find = partial(connect_arguments, tls, login, clear_login=clear_login)

        def opening() -> AbstractAsyncContextManager[AsyncStore]:
            endpoints, tls, login = find()
            return aio.connected(endpoints, timeout, tls, tracer_provider, login=login)

        unresolved = partial(Store, opening, "connect()", is_client=True, lazy=True)
        if simulation_hooks.simulator is not None:  # The environment names the simulated cluster.
            return unresolved(timeout=timeout)
        try:
            with fork_safe():
                endpoints, tls, login = find()
        except InvalidArgument:
            if not is_deferred:
                raise
            return unresolved(timeout=timeout)  # The first call looks again, and reports it.
    lazy = lazy or is_deferred
    return connected(
        endpoints, timeout=timeout, tracer_provider=tracer_provider, tls=tls, login=login, lazy=lazy
    )


def connected(
    endpoints: str | Sequence[str],
    *,
    timeout: float = TIMEOUT_SECONDS,
    tracer_provider: "TracerProvider | None" = None,
    tls: "TlsFiles | None" = None,
    login: "Login | None" = None,
    lazy: bool = False,
) -> Store:
    """Implement `connect`, with credentials that are already parsed."""
    what = f"connect({endpoints!r})"
    addresses = aio.parse_endpoints(endpoints)
    return Store(
        lambda: aio.connected(addresses, timeout, tls, tracer_provider, login=login),
        what,
        is_client=True,
        lazy=lazy,
        timeout=timeout,
        shared_directory=named_directory(addresses),
    )
