"""An asyncio client that connects at its first call, for `shardkv.aio.connect(lazy=True)`.

A transport needs the cluster's ID and a credential, which only a node can supply. This client has
stand-ins that wait for them. Operations wait for the first configuration as they always do, so
their timeouts and retries cover the connection too, and nothing is sent before it succeeds.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NoReturn

from labrpc.address_book import AddressBook
from labrpc.errors import Unreachable
from labrpc.transport import Address, Transport
from raft.host.background import consume_exception, wait_shielded
from shardctrler.types import View
from shardkv.client.discovery import Connection
from shardkv.client.engine.cluster_view import Controller
from shardkv.client.engine.read_session import UNKNOWN_CLUSTER, ReadSession, bind_session
from shardkv.client.engine.shared_state import OPERATIONS_MAX
from shardkv.errors import Closed, ShardKVError
from shardkv.store.async_store import AsyncStore
from shardkv.util.closing import run_shielded


class Connector:
    """Connects on demand. Concurrent callers share an attempt, and the next caller retries.

    Args:
        connect: Makes one attempt.

    Attributes:
        on_connected: Called once with the cluster's ID, before any transport is used.
    """

    def __init__(self, connect: Callable[[], Awaitable[Connection]]) -> None:
        self.on_connected: Callable[[bytes], None] = lambda _: None
        self._connect = connect
        self._attempt: asyncio.Task[Callable[[], Transport]] | None = None

    def stand_in(self, book: AddressBook) -> Connection:
        """Return a connection whose transports wait for the real one."""
        new_transport = partial(LazyTransport, self, book)
        return Connection(UNKNOWN_CLUSTER, new_transport(), new_transport)

    async def wait(self) -> Callable[[], Transport]:
        """Return the factory for transports, or raise the error that `connect` would."""
        if self._attempt is None:
            self._attempt = asyncio.create_task(self._make_attempt())
            self._attempt.add_done_callback(consume_exception)  # Every caller may have left.
        # The attempt outlives its callers, so that short timeouts cannot prevent a slow login.
        return await wait_shielded(self._attempt)

    async def _make_attempt(self) -> Callable[[], Transport]:
        try:
            found = await self._connect()
            await run_shielded(found.transport.close())  # Each stand-in creates its own.
        except asyncio.CancelledError:
            raise Closed() from None  # The callers themselves were not canceled.
        except Exception:
            self._attempt = None
            raise
        self.on_connected(found.cluster)
        return found.new_transport

    async def close(self) -> None:
        if (attempt := self._attempt) is not None:
            await asyncio.sleep(0)  # A task that has not started could not report `Closed`.
            attempt.cancel()
            await asyncio.wait([attempt])


class LazyTransport:
    """A transport that makes only calls, and is created when the connection succeeds."""

    def __init__(self, connector: Connector, book: AddressBook) -> None:
        self.book = book
        self._connector = connector
        self._transport: Transport | None = None
        self._is_closed = False

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        transport = self._transport or await self._create(timeout)
        return await transport.call(to, method, body, timeout=timeout)

    async def _create(self, timeout: float) -> Transport:
        if not self._is_closed:
            try:
                async with asyncio.timeout(timeout):
                    new_transport = await self._connector.wait()
            except (ShardKVError, TimeoutError) as error:
                raise Unreachable(str(error) or "timed out connecting to the cluster") from error
        if self._is_closed:
            raise Unreachable("the transport is closed")
        self._transport = self._transport or new_transport()
        return self._transport

    async def close(self) -> None:
        self._is_closed = True
        if self._transport is not None:
            await self._transport.close()

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise TypeError("a client's transport makes only calls")

    channel = serve = listen = on_peer_down = _refuse


class _LazyController:
    """Connects before it fetches a configuration, so that operations learn why that failed."""

    def __init__(self, connector: Connector, controller: Controller) -> None:
        self._connector = connector
        self._controller = controller

    @property
    def last_overload(self) -> str:
        return getattr(self._controller, "last_overload", "")

    async def newest(self) -> View:
        await self._connector.wait()
        return await self._controller.newest()


class LazyStore(AsyncStore):
    """A client that learns its cluster's ID when `connector` succeeds."""

    def __init__(
        self, connector: Connector, transport: Transport, controller: Controller, **options: Any
    ) -> None:
        super().__init__(transport, _LazyController(connector, controller), **options)
        # A session that drops out of here during a long outage is bound at its next use.
        self._early_sessions: deque[ReadSession] = deque(maxlen=OPERATIONS_MAX)
        connector.on_connected = self._set_cluster

    def session(self, token: str | None = None) -> ReadSession:
        session = super().session(token)
        if session.cluster == UNKNOWN_CLUSTER:
            self._early_sessions.append(session)
        return session

    def _set_cluster(self, cluster: bytes) -> None:
        self._cluster = self._internals.cluster = cluster
        while self._early_sessions:
            bind_session(self._early_sessions.pop(), cluster)
