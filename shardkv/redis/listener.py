"""Starts and stops a Redis gateway and its listening port."""

import asyncio
import errno
import logging
import secrets
import ssl
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Final

from labrpc.admission.acceptor import Acceptor
from labrpc.admission.listener import Listener
from labrpc.admission.pending_connections import URGENT
from labrpc.admission.queue import AdmissionQueue
from labrpc.errors import AddressInUse, CannotListen
from labrpc.grpc.addresses import listen_when_free
from labrpc.transport import Address
from raft.host.background import cancel_and_wait
from shardkv.errors import Unavailable
from shardkv.redis.accounts import Accounts, Store
from shardkv.redis.admission import class_of_key
from shardkv.redis.connection import Connection
from shardkv.redis.disconnects import GAVE_UP_SECONDS
from shardkv.redis.gateway import CONNECTIONS_MAX, Gateway, NoAuthStore
from shardkv.redis.store_client import StoreClient

log = logging.getLogger("shardkv.redis")
BACKLOG: Final = 4096
CONNECT_POLL_SECONDS: Final = 0.5
"""Interval for polling a cluster that has not been reached yet."""
ANONYMOUS_POLL_SECONDS: Final = 5.0
"""Interval for checking whether the cluster has started to accept unauthenticated clients."""
URGENT_COMMANDS: Final = frozenset({b"PING", b"INFO"})
# Wire format: redis-py compares the whole text, and treats it as a failure to connect.
REJECTION: Final = b"-ERR max number of clients reached\r\n"
_MULTI: Final = b"*1\r\n$5\r\nMULTI\r\n"


class RedisService:
    """Implements `labrpc.admission.acceptor.Service`."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._admission = gateway.admission

    def new_connection(self, waited: float = 0.0) -> Connection:
        return Connection(self._gateway, waited)

    def queues(self) -> Sequence[AdmissionQueue]:
        return self._admission.reads, self._admission.writes

    def take_vacated(self) -> int:
        vacated, self._gateway.connections_vacated = self._gateway.connections_vacated, 0
        return vacated

    def classify(self, head: bytes) -> int:
        if head.startswith(b"*"):
            words = head.removeprefix(_MULTI).split(b"\r\n", 5)[2::2]
        else:
            words = head.split(maxsplit=2)
        if words and words[0].upper() in URGENT_COMMANDS:
            return URGENT
        return class_of_key(words[1]) if len(words) > 1 else 0

    def rejection(self, head: bytes) -> bytes:
        return REJECTION

    def on_dropped(self, has_left: bool) -> None:
        if has_left:
            self._admission.record_abandoned()
        else:
            self._admission.rejected["overloaded"] += 1
            self._gateway.connections_refused += 1


@asynccontextmanager
async def serving(
    store: Store | StoreClient,
    host: str,
    port: int,
    tls: ssl.SSLContext | None = None,
    *,
    scripts: bool = True,
) -> AsyncIterator[Gateway]:
    """Serve Redis clients for the duration of the context.

    Clients get `LOADING` errors until the cluster is reachable.

    Args:
        port: 0 picks a free port, which `Gateway.port` reports.
        scripts: Whether clients may run Lua scripts.

    Raises:
        AddressInUse: Another process is listening on the address.
        ShardKVError: The cluster is reachable but cannot be used.
    """
    store = store if isinstance(store, Store) else NoAuthStore(store)
    gateway = Gateway(store, time.time, Random(secrets.randbits(256)), scripts=scripts)
    address = Address(f"{host}:{port}")
    acceptor = Acceptor(RedisService(gateway), tls, handshakes_max=CONNECTIONS_MAX)
    listener = Listener(acceptor, pending_max=CONNECTIONS_MAX, half_close_seconds=GAVE_UP_SECONDS)
    try:
        await listen_when_free(address, lambda: listener.open(host, port, backlog=BACKLOG))
    except OSError as error:
        raise listen_error(address, error) from error
    gateway.port = listener.sockets[0].getsockname()[1]
    accounts = gateway.accounts
    tasks: list[asyncio.Task[None]] = []
    try:
        await accounts.check_cluster()
        if accounts.failure is not None:
            if not isinstance(accounts.failure, Unavailable):
                raise accounts.failure
            log.warning(
                "replying LOADING to clients until the cluster is reachable: %s", accounts.failure
            )
        tasks.append(asyncio.ensure_future(_poll_cluster(accounts)))
        yield gateway
    finally:
        listener.close()
        await acceptor.close()
        for connection in [*gateway.connections.values()]:
            connection.abort()
        await cancel_and_wait(*tasks)
        await accounts.close()


def listen_error(address: str, error: OSError) -> CannotListen:
    if error.errno == errno.EADDRINUSE:
        return AddressInUse(address)
    return CannotListen(address, str(error.strerror))


async def _poll_cluster(accounts: Accounts) -> None:
    while True:
        was_loading = accounts.failure is not None
        await asyncio.sleep(CONNECT_POLL_SECONDS if was_loading else ANONYMOUS_POLL_SECONDS)
        await accounts.check_cluster()
        if was_loading and accounts.failure is None:
            log.info("connected to the cluster")
