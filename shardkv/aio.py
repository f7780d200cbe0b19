"""The asyncio client.

Use `open` to embed a store in this process, or `connect` to use a running cluster:

```python
async with shardkv.aio.connect("host:7400,host:7410") as kv:
    await kv.put("greeting", "hello")
```

To keep a client open beyond one block, await it and close it later:

```python
kv = await shardkv.aio.open("./store")
await kv.aclose()
```
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from os import PathLike
from random import SystemRandom
from types import EllipsisType, TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from labrpc.limits import CLIENT
from labrpc.system.clocks import monotonic_with_suspend
from labrpc.system.support import IS_CLIENT_ONLY, needs_wsl
from shardkv.client import simulation_hooks
from shardkv.client.engine.arguments import positive_seconds
from shardkv.client.internals import internals_of
from shardkv.client.txn.optimistic import Transaction as Transaction
from shardkv.errors import InvalidArgument
from shardkv.settings.endpoints import (
    RecordedEndpoints,
    check_no_credentials,
    directory_hint,
    named_directory,
)
from shardkv.store.async_store import TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX, AsyncStore
from shardkv.util.closing import run_shielded
from shardkv.util.lazy_import import fork_safe, importing_many, load
from shardkv.util.text import quoted, split_addresses

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

    from labrpc.address_book import AddressBook
    from labrpc.grpc.tls import Tls
    from shardkv.client.credentials import Login
    from shardkv.client.discovery import Connection
    from shardkv.client.watches import Watch as Watch
    from shardkv.embedded.shared.client import SharedStore
    from shardkv.recipes.cache import Cache as Cache
    from shardkv.recipes.files import FileOpening as FileOpening
    from shardkv.recipes.files import FileReader as FileReader
    from shardkv.recipes.files import Files as Files
    from shardkv.recipes.files import FileWriter as FileWriter
    from shardkv.recipes.leases import Lease as Lease
    from shardkv.recipes.locks import HeldLock as HeldLock
    from shardkv.recipes.locks import Lock as Lock
    from shardkv.records.async_view import Query as Query
    from shardkv.records.async_view import TransactionView as TransactionView
    from shardkv.records.async_view import View as View
    from shardkv.records.async_view import ViewWatch as ViewWatch
    from shardkv.settings.tls import TlsFiles

Store = AsyncStore
"""The asyncio client, which `open` and `connect` return."""

_LAZY: Final = {
    "Cache": "shardkv.recipes.cache",
    **dict.fromkeys(("FileOpening", "FileReader", "Files", "FileWriter"), "shardkv.recipes.files"),
    **dict.fromkeys(("HeldLock", "Lock"), "shardkv.recipes.locks"),
    "Lease": "shardkv.recipes.leases",
    **dict.fromkeys(
        ("Query", "TransactionView", "View", "ViewWatch"), "shardkv.records.async_view"
    ),
    "Watch": "shardkv.client.watches",
}
"""Public classes that are imported on first use. This repeats the imports above for run time."""

IDENTITY_SECONDS: Final = 4.0
"""Timeout for verifying the client's credentials with one node before trying the next."""
CLOSED_SECONDS: Final = 30.0
"""The default timeout of `wait_until_closed`. A node's shutdown may take ten seconds."""


def __dir__() -> list[str]:
    """Return the public names. An `__all__` would remove existing names from `import *`."""
    return ["Opening", "Store", "Transaction", "connect", "open", "wait_until_closed", *_LAZY]


if not TYPE_CHECKING:  # Type checkers would otherwise accept any attribute.

    def __getattr__(name: str) -> object:
        if name not in _LAZY:
            raise AttributeError(f"module 'shardkv.aio' has no attribute {name!r}")
        return getattr(load(_LAZY[name]), name)


class Opening(AbstractAsyncContextManager[AsyncStore]):
    """The return value of `open` and `connect`: a store that is not open yet.

    Use it in `async with` to close the store at the end of the block, or await it and call
    `Store.aclose` later.
    """

    def __init__(self, whole: AbstractAsyncContextManager[AsyncStore]) -> None:
        self._manager = whole
        self._is_open = False
        self._closing = asyncio.Lock()  # A second closer waits until the first has finished.

    if not TYPE_CHECKING:  # Type checkers would otherwise accept any attribute.

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"cannot use {name!r} before the store is open; use `async with "
                "shardkv.aio.connect(...) as kv:` or `kv = await shardkv.aio.connect(...)`",
                name=name,
                obj=self,
            )

    def __await__(self) -> Generator[Any, Any, AsyncStore]:
        """Open and return the store, which stays open until `aclose` is called."""
        return self.__aenter__().__await__()

    async def __aenter__(self) -> AsyncStore:
        kv = await self._manager.__aenter__()
        self._is_open = True
        internals_of(kv).close_callback = partial(self.__aexit__, None, None, None)
        return kv

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        async with self._closing:
            if not self._is_open:
                return None
            self._is_open = False
            return await self._manager.__aexit__(kind, error, trace)


def store_factory(
    tracer_provider: "TracerProvider | None", make: Callable[..., AsyncStore] = AsyncStore
) -> Callable[..., AsyncStore]:
    """Return a factory for clients, which trace their operations if a provider is given."""
    if tracer_provider is None:
        return make
    from shardkv.client.engine.tracing import SpanTracer  # OpenTelemetry is optional.

    return partial(make, tracer=SpanTracer(tracer_provider))


def open(  # The name deliberately mirrors the builtin.
    path: str | PathLike[str],
    *,
    shards: int | None = None,
    timeout: float = TIMEOUT_SECONDS,
    shared: bool = False,
) -> Opening:
    """Open an embedded store that runs inside this process, on disk or in memory.

    With `shardkv.aio`, the store is opened, and errors are raised, when the result is awaited or
    entered with `async with`.

    Args:
        path: The store's directory, which is created if it is missing. `":memory:"` opens a new,
            private store that uses no files and is discarded when it is closed. A leading `~`
            stands for the home directory.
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
    if IS_CLIENT_ONLY:
        raise InvalidArgument(needs_wsl("an embedded store"))
    seconds = _check_default_timeout(timeout)
    if shared:
        store = shared_store_class().to_open(path, shards)
        return Opening(connected(str(store.directory), seconds, None, store=store))
    with importing_many():
        from shardkv.embedded import single_node as embedded

    return Opening(embedded.open_store(embedded.directory_of(path), shards=shards, timeout=seconds))


async def wait_until_closed(path: str | PathLike[str], *, timeout: float = CLOSED_SECONDS) -> None:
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
    pauses = pauses_until_closed(path, timeout)
    try:
        for seconds in pauses:
            await asyncio.sleep(seconds)
    finally:
        pauses.close()


def pauses_until_closed(path: str | PathLike[str], timeout: float) -> Generator[float]:
    """Import the implementation of `wait_until_closed`, and return its generator."""
    if IS_CLIENT_ONLY:
        raise InvalidArgument(needs_wsl("an embedded store"))
    with fork_safe():
        from shardkv.embedded.shared import closing

    return closing.pauses_until_closed(path, timeout)


def shared_store_class() -> "type[SharedStore]":
    """Import the client of shared stores, which the client-only distribution lacks."""
    if IS_CLIENT_ONLY:
        raise InvalidArgument(needs_wsl("an embedded store"))
    with importing_many():
        from shardkv.embedded.shared.client import SharedStore

    return SharedStore


def _check_default_timeout(timeout: object) -> float:
    """Validate a client's default timeout and cap it at `TIMEOUT_SECONDS_MAX`."""
    return min(positive_seconds(timeout), TIMEOUT_SECONDS_MAX)


def parse_endpoints(endpoints: object) -> Sequence[str]:
    """Parse `endpoints` into unique addresses, or into one absolute directory."""
    if isinstance(endpoints, RecordedEndpoints):
        return endpoints
    if (directory := named_directory(endpoints)) is not None:
        return [os.path.realpath(directory)]  # A forked child must not follow a switched link.
    items = split_addresses(endpoints) if isinstance(endpoints, str) else endpoints
    given = list(items) if isinstance(items, Iterable) else [items]
    texts = [address.strip() for address in given if isinstance(address, str)]
    if len(texts) < len(given):
        raise InvalidArgument("endpoints must be a HOST:PORT string or a sequence of such strings")
    addresses = list(dict.fromkeys(filter(None, texts)))
    if not addresses:
        raise InvalidArgument("endpoints must contain at least one HOST:PORT")
    for address in addresses:
        try:
            load("shardkv.settings.values").address(address)
        except ValueError as error:
            raise InvalidArgument(
                f"endpoints: {quoted(address)} {error}{directory_hint(address)}"
            ) from None
    return addresses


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
) -> Opening:
    """Connect to a running cluster.

    With `shardkv.aio`, the connection is made, and errors are raised, when the result is awaited or
    entered with `async with`.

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
        lazy: Return a client without contacting the cluster, so that a program can start while it
            is down. The first call connects: an asyncio call within its own timeout, and a blocking
            call within an additional `timeout`. If that fails, the call raises the error, and the
            next call tries again.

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
    if isinstance(endpoints, EllipsisType):
        with fork_safe():
            from shardkv.store.environment import connect_arguments

            endpoints, tls, login = connect_arguments(tls, login, clear_login=clear_login)
    return Opening(connected(endpoints, timeout, tls, tracer_provider, login=login, lazy=lazy))


@asynccontextmanager
async def connected(
    endpoints: str | Sequence[str],
    timeout: float,
    tls: "TlsFiles | None",
    tracer_provider: "TracerProvider | None" = None,
    *,
    again: bool = True,
    login: "Login | None" = None,
    sender: str = CLIENT,
    lazy: bool = False,
    store: "SharedStore | None" = None,
    fenced: bool = True,
) -> AsyncIterator[AsyncStore]:
    """Implement `connect`, with credentials that are already parsed.

    Args:
        again: Whether to retry unreachable addresses until the timeout (see `find_cluster`).
        login: The client's credentials, or None to read them from the environment.
        sender: The name that the client sends in handshakes.
        lazy: Whether to connect at the first call instead.
        store: The local store that `endpoints` names, if it may have to be created.
        fenced: Whether the locks of an enclosing `shardkv lock` fence the client's writes.
    """
    addresses = endpoints = _allowed_endpoints(endpoints)
    timeout = _check_default_timeout(timeout)
    with fork_safe():  # An embedded store does not need it.
        from labrpc.address_book import AddressBook
        from shardkv.client.fenced_by_env import enclosing_locks, is_under_lock

    fenced = fenced and is_under_lock()
    lazy = lazy and not fenced  # The cluster's ID decides which locks apply.
    book = AddressBook()  # The controller client fills it for all transports.
    closing = AsyncExitStack()  # closes in reverse order
    log_in: Callable[[], Awaitable[Connection]]
    if (directory := named_directory(addresses)) is not None:
        store = store or shared_store_class()(directory)
        closing.callback(store.detach)
        addresses, log_in = [store.ADDRESS], partial(store.connection, sender, timeout)
    else:
        client_tls, login = _credentials_for(addresses, tls, login)
        retry = again and not lazy  # The calls of a lazy client retry by themselves.
        log_in = partial(_log_in, addresses, timeout, client_tls, login, sender, book, retry=retry)
    make: Callable[..., AsyncStore] = AsyncStore
    if lazy:
        with fork_safe():
            from shardkv.store.lazy import Connector, LazyStore

        connector = Connector(log_in)
        closing.push_async_callback(connector.close)
        make = partial(LazyStore, connector)
        found = connector.stand_in(book)
    else:
        found = await log_in()
    closing.push_async_callback(found.transport.close)
    rng = SystemRandom()  # File IDs must be unpredictable: knowing one is enough to read the file.
    controller = found.controller_client(addresses, rng)
    closing.push_async_callback(controller.close)
    kv = store_factory(tracer_provider, make)(
        found.transport,
        controller,
        rng=rng,
        timeout=timeout,
        cluster=found.cluster,
        nodes=(lambda: controller.endpoints) if store is None else None,
        new_transport=found.new_transport,
        clock=monotonic_with_suspend,
        wall_clock=time.time,
    )
    closing.push_async_callback(internals_of(kv).stop)
    internals_of(kv).engine.shared.endpoints = endpoints
    internals_of(kv).engine.shared.leaders.known.update(found.leaders_of_store())
    if store is not None:
        _use_shared_store(kv, store, found, is_traced=tracer_provider is not None)
    try:
        if fenced:
            closing.enter_context(enclosing_locks(internals_of(kv), found.cluster))
        yield kv
    finally:
        await run_shielded(closing.aclose())


def _allowed_endpoints(given: str | Sequence[str]) -> Sequence[str]:
    """Parse endpoints, and let a pytest fixture refuse those of a real store."""
    endpoints = parse_endpoints(given)
    if simulation_hooks.check_endpoints is not None:
        simulation_hooks.check_endpoints(endpoints)
    return endpoints


def _use_shared_store(
    kv: AsyncStore, store: "SharedStore", connection: "Connection", *, is_traced: bool
) -> None:
    client = internals_of(kv)
    client.compactor = partial(store.compact, connection.transport)
    client.engine.shared.view.local_outage = store.outage
    client.engine.shared.storage_alarm = store.storage_alarm
    if not is_traced:  # A traced get must reach the engine, which records its span.
        client.cached_row = store.rows.get


def _credentials_for(
    addresses: Sequence[str], tls: "TlsFiles | None", login: "Login | None"
) -> "tuple[Tls | None, Login | None]":
    """Load the TLS files, and check that the login may be sent to these addresses."""
    with fork_safe():
        from shardkv.client import credentials
        from shardkv.settings import env

    client_tls = tls.dialling(monotonic_with_suspend) if tls is not None else None
    login = login or credentials.login_from_environment(env.environment())
    if login is not None:
        login.check(addresses, client_tls)
    return client_tls, login


async def _log_in(
    addresses: Sequence[str],
    timeout: float,
    tls: "Tls | None",
    login: "Login | None",
    sender: str,
    book: "AddressBook",
    *,
    retry: bool,
) -> "Connection":
    """Find the cluster and verify the credentials."""
    with fork_safe():
        from labrpc.grpc.transport import GrpcTransport
        from shardkv.client import credentials
        from shardkv.client.discovery import Connection, find_cluster

    found = await find_cluster(addresses, timeout=timeout, tls=tls, retry=retry)
    seconds = min(timeout, IDENTITY_SECONDS)
    credential = await credentials.credential_for(login, found, tls)

    def new_transport() -> GrpcTransport:
        return GrpcTransport(
            found.cluster, sender, tls=tls, credential=credential, book=book, calls_only=True
        )

    transport = new_transport()
    if credential is not None and (found.is_protected or credentials.has_credential(credential)):
        try:
            await credentials.fetch_identity(transport, addresses, seconds)
        except BaseException:
            await transport.close()
            raise
    return Connection(found.cluster, transport, new_transport, found.leaders)
