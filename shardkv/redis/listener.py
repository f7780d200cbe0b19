"""Starts and stops a Redis gateway and its listening port."""

import asyncio
import errno
import logging
import secrets
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Final

from labrpc.admission.listener import Listener
from labrpc.errors import AddressInUse, CannotListen
from labrpc.grpc.addresses import listen_when_free
from labrpc.transport import Address
from raft.host.background import cancel_and_wait
from shardkv.errors import Unavailable
from shardkv.redis.acceptor import Acceptor
from shardkv.redis.accounts import Accounts, Store
from shardkv.redis.disconnects import GAVE_UP_SECONDS
from shardkv.redis.gateway import CONNECTIONS_MAX, Gateway, NoAuthStore
from shardkv.redis.store_client import StoreClient

log = logging.getLogger("shardkv.redis")
BACKLOG: Final = 4096
CONNECT_POLL_SECONDS: Final = 0.5
"""Interval for polling a cluster that has not been reached yet."""
ANONYMOUS_POLL_SECONDS: Final = 5.0
"""Interval for checking whether the cluster has started to accept unauthenticated clients."""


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
    acceptor = Acceptor(gateway, tls)
    listener = Listener(acceptor, pending_max=CONNECTIONS_MAX, half_close_seconds=GAVE_UP_SECONDS)
    try:
        await listen_when_free(address, lambda: listener.open(host, port, backlog=BACKLOG))
    except OSError as error:
        raise listen_error(address, error) from error
    gateway.port = listener.sockets[0].getsockname()[1]
    accounts = gateway.accounts
    try:
        await accounts.check_cluster()
        if accounts.failure is not None:
            if not isinstance(accounts.failure, Unavailable):
                raise accounts.failure
            log.warning(
                "replying LOADING to clients until the cluster is reachable: %s", accounts.failure
            )
        gateway.tasks.add(asyncio.ensure_future(_poll_cluster(accounts)))
        yield gateway
    finally:
        listener.close()
        await acceptor.close()
        for connection in [*gateway.connections.values()]:
            connection.abort()
        await cancel_and_wait(*gateway.tasks)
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
