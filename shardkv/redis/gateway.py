"""The Redis gateway's listener and the state that its connections share. Nothing is persisted."""

import asyncio
import errno
import logging
import os
import secrets
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any, Final

from labrpc.errors import AddressInUse, CannotListen
from labrpc.grpc.tls_port import TlsPort
from raft.histogram import Histogram
from raft.host.background import cancel_and_wait
from shardkv.access.table import ANYBODY
from shardkv.access.tokens import Credential
from shardkv.client.clerk import Clerk
from shardkv.errors import Unavailable
from shardkv.limits import MIB
from shardkv.protocol.access import Identity
from shardkv.redis.accounts import Accounts, Store, StoreSession
from shardkv.redis.connection import Connection

log = logging.getLogger("shardkv.redis")
CONNECTIONS_MAX: Final = 2_000
HELD_BYTES_MAX: Final = 256 * MIB
"""Maximum total size of the buffered requests of all connections."""
BACKLOG: Final = 4096
LOOK_SECONDS: Final = 0.5
"""Interval for polling a cluster that has not been reached yet."""
CLOSED_SECONDS: Final = 5.0
"""Interval for checking whether the cluster has started to accept unauthenticated clients."""

ERRORS: Final = frozenset(
    {"EXECABORT", "LOADING", "NOAUTH", "NOPERM", "NOSCRIPT", "OOM", "OUTCOMEUNKNOWN", "TRYAGAIN"}
    | {"WRONGPASS", "WRONGTYPE"}
)


class Gateway:
    """The state and statistics that all connections of a gateway share.

    Args:
        clock: Returns seconds since the epoch.
        scripts: Whether clients may run Lua scripts.

    Attributes:
        connections: The open connections by client ID.
        tasks: Background tasks, other than each connection's own task.
        commands: The number of commands started, by name.
        errors: The number of error replies, by error code.
        queued_bytes: The size of the commands queued after MULTI on all connections.
        latency: The time from the start of a command until its reply is sent.
    """

    def __init__(
        self, store: Store, clock: Callable[[], float], rng: Random, *, scripts: bool = True
    ) -> None:
        self.clock = clock
        self.timer = time.monotonic
        self.accounts = Accounts(store, clock, rng, asyncio.to_thread, scripts=scripts)
        self.connections: dict[int, Connection] = {}
        self.connections_made = 0
        self.connections_refused = 0
        self.commands: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.latency = Histogram()
        self.held_bytes = 0
        self.queued_bytes = 0
        self.port = 0
        self.pid = os.getpid()
        self.run_id = rng.randbytes(20).hex()
        self.tasks: set[asyncio.Task[Any]] = set()
        self._begun = clock()

    @property
    def age(self) -> float:
        """The gateway's uptime in seconds."""
        return self.clock() - self._begun

    @property
    def blocked(self) -> int:
        """The number of clients that are blocked on a key."""
        return self.accounts.blocked

    @property
    def is_overfull(self) -> bool:
        return self.held_bytes > HELD_BYTES_MAX

    def count_error(self, answer: bytes) -> None:
        """Count an error reply. Scripts can return any code, so unknown codes count as `ERR`."""
        word = answer[1:16].partition(b" ")[0].decode("ascii", "replace")
        self.errors[word if word in ERRORS else "ERR"] += 1

    def connected(self, connection: Connection) -> int:
        """Register a connection and return its client ID, or 0 if the gateway is full.

        At the limit, the oldest unauthenticated connection is evicted, so that unauthenticated
        clients cannot lock users out.
        """
        if len(self.connections) >= CONNECTIONS_MAX:
            unauthenticated = next(
                (each for each in self.connections.values() if each.needs_auth), None
            )
            self.connections_refused += 1
            if unauthenticated is None:
                return 0
            self.disconnected(unauthenticated)
            unauthenticated.abort()
        self.connections_made += 1
        self.connections[self.connections_made] = connection
        return self.connections_made

    def disconnected(self, connection: Connection) -> None:
        self.connections.pop(connection.id, None)


class NoAuthStore:
    """Adapter for a store without users, such as an embedded one. The caller closes the store."""

    def __init__(self, kv: Clerk) -> None:
        self._kv = kv

    @asynccontextmanager
    async def opened(self, credential: Credential) -> AsyncIterator[tuple[StoreSession, Identity]]:
        yield StoreSession(self._kv, self._who), await self._who(False)

    async def _who(self, is_used: bool) -> Identity:
        return Identity(ANYBODY, 1, (), ())

    async def salt(self) -> bytes:
        return b""


@asynccontextmanager
async def serving(
    store: Store | Clerk,
    host: str,
    port: int,
    tls: ssl.SSLContext | None = None,
    *,
    scripts: bool = True,
) -> AsyncIterator[Gateway]:
    """Serve Redis clients for the duration of the context.

    Clients get `LOADING` errors until the cluster is reachable.

    Args:
        port: Without TLS, 0 picks a free port, which `Gateway.port` reports.
        scripts: Whether clients may run Lua scripts.

    Raises:
        AddressInUse: Another process is listening on the address.
        ShardKVError: The cluster is reachable but cannot be used.
    """
    store = NoAuthStore(store) if isinstance(store, Clerk) else store
    gateway = Gateway(store, time.time, Random(secrets.randbits(256)), scripts=scripts)
    server = await _listening(gateway, host, port, tls)
    accounts = gateway.accounts
    try:
        await accounts.look()
        if accounts.failure is not None:
            if not isinstance(accounts.failure, Unavailable):
                raise accounts.failure
            log.warning(
                "replying LOADING to clients until the cluster is reachable: %s", accounts.failure
            )
        gateway.tasks.add(asyncio.ensure_future(_keep_looking(accounts)))
        yield gateway
    finally:
        server.close()
        for connection in [*gateway.connections.values()]:
            connection.abort()
        await cancel_and_wait(*gateway.tasks)
        await accounts.close()


async def _listening(
    gateway: Gateway, host: str, port: int, tls: ssl.SSLContext | None
) -> asyncio.AbstractServer | TlsPort:
    try:
        if tls is None:
            loop = asyncio.get_running_loop()
            server = await loop.create_server(
                lambda: Connection(gateway), host, port, backlog=BACKLOG
            )
            gateway.port = server.sockets[0].getsockname()[1]
            return server
        secured = TlsPort(lambda: Connection(gateway), tls, handshakes_max=CONNECTIONS_MAX)
        await secured.open(host, port, backlog=BACKLOG)
        gateway.port = port
        return secured
    except OSError as error:
        raise cannot_listen(f"{host}:{port}", error) from error


def cannot_listen(address: str, error: OSError) -> CannotListen:
    if error.errno == errno.EADDRINUSE:
        return AddressInUse(address)
    return CannotListen(address, str(error.strerror))


async def _keep_looking(accounts: Accounts) -> None:
    while True:
        was_loading = accounts.failure is not None
        await asyncio.sleep(LOOK_SECONDS if was_loading else CLOSED_SECONDS)
        await accounts.look()
        if was_loading and accounts.failure is None:
            log.info("connected to the cluster")
