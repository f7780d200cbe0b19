"""The gateway: a port for Redis clients, and what its connections share. It keeps nothing."""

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
"""Of requests that have come and are not answered, from all connections."""
BACKLOG: Final = 4096
LOOK_SECONDS: Final = 0.5
"""So often a cluster is asked that is not there yet, ..."""
CLOSED_SECONDS: Final = 5.0
"""... and so often whether it serves clients who show nothing, while it does not."""

ERRORS: Final = frozenset(
    {"EXECABORT", "LOADING", "NOAUTH", "NOPERM", "NOSCRIPT", "OOM", "OUTCOMEUNKNOWN", "TRYAGAIN"}
    | {"WRONGPASS", "WRONGTYPE"}
)


class Gateway:
    """
    Args:
        clock: Seconds since 1970.
        scripts: Whether clients may run Lua scripts.

    Attributes:
        connections: By their numbers.
        tasks: What is under way for connections, besides their own work.
        commands: How many were begun, by their names.
        errors: How many answers were errors, by their first words.
        queued_bytes: Of the commands that wait behind MULTI, on all connections.
        latency: From the beginning of commands until their answers leave.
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
        """Seconds that it runs."""
        return self.clock() - self._begun

    @property
    def blocked(self) -> int:
        """How many clients wait for a key."""
        return self.accounts.blocked

    @property
    def is_overfull(self) -> bool:
        return self.held_bytes > HELD_BYTES_MAX

    def count_error(self, answer: bytes) -> None:
        """Scripts say what they like, so only known words are counted by themselves."""
        word = answer[1:16].partition(b" ")[0].decode("ascii", "replace")
        self.errors[word if word in ERRORS else "ERR"] += 1

    def connected(self, connection: Connection) -> int:
        """Returns the connection's number; 0: there is no room for it. The oldest one that is no
        user's gives way, so that strangers cannot keep users out."""
        if len(self.connections) >= CONNECTIONS_MAX:
            stranger = next((each for each in self.connections.values() if each.needs_auth), None)
            self.connections_refused += 1
            if stranger is None:
                return 0
            self.disconnected(stranger)
            stranger.abort()
        self.connections_made += 1
        self.connections[self.connections_made] = connection
        return self.connections_made

    def disconnected(self, connection: Connection) -> None:
        self.connections.pop(connection.id, None)


class NoAuthStore:
    """A store without users, such as an embedded one. It stays its owner's to close."""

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
    """Serve Redis clients for the time of the block. Until the cluster is there they are told
    `LOADING`.

    Args:
        port: 0, without TLS: any free one; `Gateway.port` says which.
        scripts: Whether clients may run Lua scripts.

    Raises:
        AddressInUse: somebody else listens there.
        ShardKVError: the cluster is there, and cannot be used.
    """
    store = NoAuthStore(store) if isinstance(store, Clerk) else store
    gateway = Gateway(store, time.time, Random(secrets.randbits(256)), scripts=scripts)
    server = await _listening(gateway, host, port, tls)
    accounts = gateway.accounts
    try:
        await accounts.look()
        if accounts.trouble is not None:
            if not isinstance(accounts.trouble, Unavailable):
                raise accounts.trouble
            log.warning(
                "replying LOADING to clients until the cluster is reachable: %s", accounts.trouble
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
        secured = TlsPort(lambda: Connection(gateway), tls, strangers_max=CONNECTIONS_MAX)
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
        was_loading = accounts.trouble is not None
        await asyncio.sleep(LOOK_SECONDS if was_loading else CLOSED_SECONDS)
        await accounts.look()
        if was_loading and accounts.trouble is None:
            log.info("connected to the cluster")
