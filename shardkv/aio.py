"""The store for asyncio.

async with shardkv.aio.open("./store") as kv: ...
async with shardkv.aio.connect("host:7400,host:7410") as kv: ...

kv = await shardkv.aio.connect("host:7400")  # to keep it; `await kv.aclose()` closes it
"""

import time
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from os import PathLike
from random import SystemRandom
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from labrpc.limits import CLIENT
from labrpc.transport import Address
from shardctrler.client import ControllerClient
from shardkv.client.clerk import TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX, Clerk
from shardkv.client.engine.arguments import invalid_timeout_error, seconds_of
from shardkv.client.txn.optimistic import Transaction as Transaction
from shardkv.errors import InvalidArgument
from shardkv.util.closing import run_shielded
from shardkv.util.lazy_import import fork_safe, load
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

    from shardkv.client.credentials import Login
    from shardkv.client.recipes import files, locks
    from shardkv.client.recipes.cache import Cache as Cache
    from shardkv.client.recipes.files import FileReader as FileReader
    from shardkv.client.recipes.files import Files as Files
    from shardkv.client.recipes.files import FileWriter as FileWriter
    from shardkv.client.recipes.leases import Lease as Lease
    from shardkv.client.recipes.locks import Lock as Lock
    from shardkv.client.watches import Watch as Watch
    from shardkv.settings.tls import TlsFiles

    FileOpening = files.Opening
    HeldLock = locks.Held

Store = Clerk
"""The asyncio client, which `open` and `connect` return."""

_LAZY: Final = {
    "Cache": ("shardkv.client.recipes.cache", "Cache"),
    "FileOpening": ("shardkv.client.recipes.files", "Opening"),
    "FileReader": ("shardkv.client.recipes.files", "FileReader"),
    "Files": ("shardkv.client.recipes.files", "Files"),
    "FileWriter": ("shardkv.client.recipes.files", "FileWriter"),
    "HeldLock": ("shardkv.client.recipes.locks", "Held"),
    "Lease": ("shardkv.client.recipes.leases", "Lease"),
    "Lock": ("shardkv.client.recipes.locks", "Lock"),
    "Watch": ("shardkv.client.watches", "Watch"),
}
"""Public classes that are imported on first use. This repeats the imports above for run time."""

NAME: Final = CLIENT
WHO_SECONDS: Final = 2.0
"""How long a node may take to say whom it takes this client for, before another one is asked."""


def __dir__() -> list[str]:
    """What users call. There is no `__all__`, which would take names away from `import *`."""
    return ["Opening", "Store", "Transaction", "connect", "open", *_LAZY]


if not TYPE_CHECKING:  # Type checkers would otherwise accept any attribute.

    def __getattr__(name: str) -> object:
        if name not in _LAZY:
            raise AttributeError(f"module 'shardkv.aio' has no attribute {name!r}")
        module, attribute = _LAZY[name]
        return getattr(load(module), attribute)


class Opening(AbstractAsyncContextManager[Clerk]):
    """A store that is about to be opened: by `async with`, or by `await`, to be kept."""

    def __init__(self, whole: AbstractAsyncContextManager[Clerk]) -> None:
        self._whole = whole

    if not TYPE_CHECKING:  # type checkers know what is missing

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"cannot use {name!r} before the store is open; use `async with "
                "shardkv.aio.connect(...) as kv:` or `kv = await shardkv.aio.connect(...)`",
                name=name,
                obj=self,
            )

    def __await__(self) -> Generator[Any, Any, Clerk]:
        """The store, open until its `aclose` is called."""
        return self._opened().__await__()

    async def _opened(self) -> Clerk:
        clerk = await self._whole.__aenter__()
        clerk.closes_with(partial(self._whole.__aexit__, None, None, None))
        return clerk

    async def __aenter__(self) -> Clerk:
        return await self._whole.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        return await self._whole.__aexit__(kind, error, trace)


def clerk_maker(tracer_provider: "TracerProvider | None") -> Callable[..., Clerk]:
    """What makes a clerk: `Clerk`, or if there is a provider one whose operations are traced."""
    if tracer_provider is None:
        return Clerk
    from shardkv.client.engine.tracing import SpanTracer  # OpenTelemetry: only where it is wanted

    return partial(Clerk, tracer=SpanTracer(tracer_provider))


def open(  # as the builtin: it opens a store
    path: str | PathLike[str], *, shards: int | None = None, timeout: float = TIMEOUT_SECONDS
) -> Opening:
    """Open a store that runs inside this process, on a directory or in memory.

    Args:
        path: The store's directory, which is created if it is missing. `":memory:"` opens a new,
            private store that uses no files and is discarded when it is closed. If a non-empty
            directory named `:memory:` exists, it is opened instead, and a warning is logged.
        shards: How many shards a new store has; 64 where not given.
        timeout: Seconds that an operation may take where its caller names none.

    Raises, once it is opened:
        StoreInUse: It is open already, in this process or another one.
        DataUnusable: Something else is there, or the data is damaged; nothing was changed.
        InvalidArgument: The number of shards is out of range, or not the store's.
    """
    from shardkv.node import embedded  # loads the servers and LevelDB, which clients do not need

    directory = embedded.directory_of(path)
    return Opening(embedded.open_store(directory, shards=shards, timeout=_usual(timeout)))


def awake_or_asleep() -> float:
    """Seconds that pass while the machine sleeps, too."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))  # macOS


def _usual(timeout: object) -> float:
    """How long operations may take whose callers name no timeout, in seconds."""
    seconds = seconds_of(timeout)
    if not seconds > 0:
        raise invalid_timeout_error(seconds)
    return min(seconds, TIMEOUT_SECONDS_MAX)


def _several(endpoints: object) -> list[str]:
    """The addresses, each once."""
    several = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    given = list(several) if isinstance(several, Iterable) else [several]
    texts = [address.strip() for address in given if isinstance(address, str)]
    if len(texts) < len(given):
        raise InvalidArgument("endpoints must be a HOST:PORT string or a sequence of such strings")
    addresses = list(dict.fromkeys(filter(None, texts)))
    if not addresses:
        raise InvalidArgument("endpoints must contain at least one HOST:PORT")
    return addresses


def connect(
    endpoints: str | Sequence[str],
    *,
    timeout: float = TIMEOUT_SECONDS,
    tracer_provider: "TracerProvider | None" = None,
    tls: "TlsFiles | None" = None,
    token: str | PathLike[str] | None = None,
    user: str | None = None,
    password: str | None = None,
    clear_login: bool = False,
) -> Opening:
    """A clerk of a running cluster.

    Args:
        endpoints: Addresses of some of its nodes for clients, `host:port`, in a text with commas
            between or as a sequence; the other nodes are learned from them.
        timeout: Seconds that an operation may take where its caller names none; the first answer
            of the cluster is awaited for as long, also where nobody listens yet.
        tracer_provider: Of OpenTelemetry (`opentelemetry-sdk`): the operations that its
            sampler wants are traced, here and through the nodes that trace too.
        tls: Certificates of the nodes' CA and, where the nodes ask for one, of this client; None:
            in the clear.
        token: What says who this client is: a token itself, or the `Path` of its file. Else the
            environment may say it (docs/security.md).
        user, password: Or a name and a password.
        clear_login: Whether these may go in the clear to other machines.

    Raises, once it is opened:
        InvalidArgument: no address, or one that is none.
        Unavailable: no node answered in time.
        ClusterMismatch: the addresses belong to different clusters.
        NotLoggedIn: the cluster asks who one is, or nobody has this name and secret.
        ConfigError: a file of `tls` cannot be used; an `InvalidArgument`.
    """
    with fork_safe():
        from shardkv.client import credentials

    try:
        login, endpoints = credentials.login_from_arguments(
            endpoints, token, user, password, clear_login=clear_login
        )
    except InvalidArgument:
        endpoints = ()  # there may be a secret before them, and tracebacks may show variables
        raise
    finally:
        token = password = None
    return Opening(connected(endpoints, timeout, tls, tracer_provider, login=login))


@asynccontextmanager
async def connected(
    endpoints: str | Sequence[str],
    timeout: float,
    tls: "TlsFiles | None",
    tracer_provider: "TracerProvider | None" = None,
    *,
    again: bool = True,
    login: "Login | None" = None,
    sender: str = NAME,
) -> AsyncIterator[Clerk]:
    """See `connect`.

    Args:
        again: See `find_cluster`.
        login: Who the client is; None: the environment may say it.
        sender: What it calls itself.
    """
    addresses = _several(endpoints)
    timeout = _usual(timeout)
    with fork_safe():  # An embedded store needs none of these.
        from labrpc.address_book import AddressBook
        from labrpc.grpc.transport import GrpcTransport
        from shardkv.client import credentials
        from shardkv.client.discovery import find_cluster
        from shardkv.settings import env, values

    for address in addresses:
        try:
            values.address(address)
        except ValueError as error:
            raise InvalidArgument(f"endpoints: {quoted(address)} {error}") from None
    secured = tls.dialling(time.monotonic) if tls is not None else None
    login = login or credentials.login_from_environment(env.environment())
    if login is not None:
        login.check(addresses, secured)
    found = await find_cluster(addresses, timeout=timeout, tls=secured, again=again)
    if login is not None:
        seconds = min(timeout, WHO_SECONDS)
        login = await credentials.with_stored_spelling(login, found, secured, addresses, seconds)
    shown = await credentials.credential_for(login, found, secured)

    book = AddressBook()  # the controller's client fills it for all transports

    def dialling() -> GrpcTransport:
        return GrpcTransport(
            found.cluster, sender, tls=secured, credential=shown, book=book, calls_only=True
        )

    transport = dialling()
    if shown is not None and (found.is_protected or credentials.has_credential(shown)):
        try:
            await credentials.fetch_identity(transport, addresses, min(timeout, WHO_SECONDS))
        except BaseException:
            await transport.close()
            raise
    rng = SystemRandom()  # whoever foretells the id of a file can read it
    controller = ControllerClient(transport, [Address(address) for address in addresses], rng)
    clerk = clerk_maker(tracer_provider)(
        transport,
        controller,
        rng=rng,
        timeout=timeout,
        cluster=found.cluster,
        nodes=lambda: controller.endpoints,
        questions=dialling,
        clock=awake_or_asleep,
    )

    async def close() -> None:
        await clerk.close()
        await controller.close()
        await transport.close()

    try:
        yield clerk
    finally:
        await run_shielded(close())
