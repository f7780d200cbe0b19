"""The gRPC server: calls, channels, the typed service, health checks and reflection."""

import asyncio
import logging
from typing import Final

import grpc.aio
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from labrpc.errors import CannotListen
from labrpc.grpc import addresses, options, wire_pb2
from labrpc.grpc.accepted_sockets import AcceptedSockets
from labrpc.grpc.direct.direct_port import DirectPort
from labrpc.grpc.handshake import Identity
from labrpc.grpc.server import reflection
from labrpc.grpc.server.authorization import Authorizer
from labrpc.grpc.server.batching_server import BatchingServer
from labrpc.grpc.server.in_flight import PortInFlight
from labrpc.grpc.server.kv import KV_SERVICE, KvAuthorizer, kv_service
from labrpc.grpc.server.kv_admission import AdmissionHooks, KvAdmission
from labrpc.grpc.server.kv_screen import KvScreen
from labrpc.grpc.server.servicers import WireServices
from labrpc.grpc.server.suspended_sockets import SuspendedSockets
from labrpc.grpc.tls import Tls, open_port
from labrpc.limits import STREAMS_PER_CONNECTION_MAX, PortLimits
from labrpc.system.tcp import can_suspend_input
from labrpc.transport import Address, CallHandler

_SERVICES: Final = tuple(
    service.full_name for service in wire_pb2.DESCRIPTOR.services_by_name.values()
)
_STOP_GRACE_SECONDS: Final = 0.5
"""Grace period in which closed streams can send their final status to their peers."""

log = logging.getLogger("labrpc.grpc.server")


class GrpcServer:
    """A server that listens at one address.

    A node has one for peers and one for clients, each with its own limits.
    """

    def __init__(
        self,
        address: Address,
        identity: Identity,
        limits: PortLimits | None = None,
        *,
        bind: Address | None = None,
        tls: Tls | None = None,
        direct: bool = True,
        direct_port_offset: int = 0,
        authorizer: Authorizer | None = None,
    ) -> None:
        """Create a server without opening its port.

        Args:
            address: `host:port` or `unix:path`. Port 0 selects a free port, which `start` returns.
            bind: The address to bind, if it differs from `address`. If its port differs too, a port
                mapping must forward the one to the other.
            direct: Whether to offer direct connections (`direct.py`).
            direct_port_offset: The distance from this port to the port for direct connections. If
                either this or the port to bind is 0, they use an ephemeral port.
            authorizer: Authorizes peers. If None, every admitted peer is unrestricted.
        """
        self.address = address
        self._bind = bind or address
        self._tls = tls
        self._direct = direct
        self._direct_port_offset = direct_port_offset
        self._limits = limits or PortLimits()
        self.in_flight = PortInFlight(self._limits)
        """Counts the calls in flight against the port's limits."""
        self.wire = WireServices(identity, self.in_flight, tls, authorizer)
        """Serves the streams of calls and of frames."""
        self._kv: KvAuthorizer | None = None
        self._admission: KvAdmission | None = None
        self._health = health.aio.HealthServicer()
        self._is_serving = True
        self._server: grpc.aio.Server | None = None
        self._connection_watcher: asyncio.Task[None] | None = None

    def serve(self, method: str, handler: CallHandler) -> None:
        """Register the handler for `method`. This may be called before or after `start`."""
        self.wire.call_handlers[method] = handler

    def handler(self, method: str) -> CallHandler | None:
        """Return the handler that currently serves `method`, if there is one."""
        return self.wire.call_handlers.get(method)

    def serve_kv(self, kv_authorizer: KvAuthorizer, hooks: AdmissionHooks | None = None) -> None:
        """Enable the typed service of `kv.proto`. This must be called before `start`."""
        assert self._server is None, "services must be added before the port opens"
        self._kv = kv_authorizer
        self._admission = KvAdmission(hooks or AdmissionHooks(), self.in_flight.connections)

    @property
    def warnings(self) -> tuple[str, ...]:
        """The port's problems that an operator should know about, one sentence each."""
        direct = self.wire.direct
        fallback = "" if direct is None else direct.warning(self.wire.fallback_callers)
        found = self.in_flight.connections.warning, fallback
        return tuple(warning for warning in found if warning)

    @property
    def fallback_streams(self) -> int:
        """The number of open streams that use gRPC because they got no direct connection."""
        return len(self.wire.fallback_callers)

    @property
    def offers_missed(self) -> int:
        """See `DirectPort.offers_missed`."""
        return 0 if self.wire.direct is None else self.wire.direct.offers_missed

    async def start(self) -> Address:
        """Open the port, and return its address with the port number that was bound.

        Raises:
            AddressInUse: Another socket is bound to the address.
            CannotListen: The port cannot be opened for any other reason.
        """
        await self.set_serving(self._is_serving)
        server = self._create_server()
        server.add_generic_rpc_handlers(self.wire.handlers())
        if self._kv is not None:
            server.add_generic_rpc_handlers(
                (kv_service(self._kv, self.in_flight, self._admission),)
            )
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        server.add_generic_rpc_handlers(reflection.handlers(self._services))
        try:
            bound = await self._open_port(server)
        except BaseException:
            await server.stop(None)
            raise
        self.address = self.wire.address = addresses.with_bound_port(self.address, bound)
        await self._open_direct(bound)
        await server.start()
        self._server = server
        if (host := addresses.host_of(self._bind)) is not None:
            self._connection_watcher = asyncio.create_task(self._watch_connections(host, bound))
        return self.address

    async def _open_port(self, server: grpc.aio.Server) -> int:
        reason = ""
        for _ in range(addresses.LISTEN_TRIES):
            await addresses.check_bindable(self._bind)
            try:
                return open_port(server, self._bind, self._tls)
            except RuntimeError as error:  # the port was taken after the probe
                reason = str(error)
        raise CannotListen(self._bind, reason)

    @property
    def _services(self) -> tuple[str, ...]:
        """The full names of the services on this port."""
        typed = () if self._kv is None else (KV_SERVICE,)
        return (*_SERVICES, *typed, health.SERVICE_NAME, *reflection.SERVICES)

    def _create_server(self) -> grpc.aio.Server:
        """Create a batching server for a port with the typed service, and grpcio's own otherwise.

        Only typed calls are numerous: peers and Python clients each keep one stream open.
        """
        settings = options.server(self._limits, is_typed=self._kv is not None)
        limits = self._limits
        calls_max = limits.node_operations_max + limits.connections_max * STREAMS_PER_CONNECTION_MAX
        if self._admission is None:
            return grpc.aio.server(options=settings, maximum_concurrent_rpcs=calls_max)
        screen = KvScreen(self._admission)
        return BatchingServer(options=settings, maximum_concurrent_rpcs=calls_max, screen=screen)

    async def _watch_connections(self, host: str, bound: int) -> None:
        try:
            sockets = await AcceptedSockets.of_port(host, bound)
        except OSError as error:
            log.warning("%s: idle connections will not be closed: %s", self._bind, error)
            return
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.in_flight.connections.close_idle(sockets))
            if self._admission is not None and can_suspend_input():
                tasks.create_task(self._admission.guard.run(SuspendedSockets(sockets)))

    async def _open_direct(self, bound: int) -> None:
        """Open a port for direct connections if possible. The server also works without one."""
        host, tls = addresses.host_of(self._bind), self._tls
        if not self._direct or (tls is not None and tls.server_context is None):
            return
        direct = DirectPort(
            tls.server_context() if tls and tls.server_context else None,
            offset=self._direct_port_offset if addresses.port_of(self._bind) else 0,
            connections_max=self._limits.connections_max,
        )
        try:
            if host is None:
                direct.open_unix(self._bind.removeprefix(addresses.UNIX))
            else:
                await direct.open(host, bound, self.address)
        except OSError as error:
            log.warning("%s: cannot open a port for direct connections: %s", self._bind, error)
        else:
            self.wire.direct = direct

    async def set_serving(self, serving: bool) -> None:
        """Set the health check status of the whole port (the name "") and of each service."""
        self._is_serving = serving
        state = health_pb2.HealthCheckResponse
        for service in ("", *self._services):
            await self._health.set(
                service, state.SERVING if self._is_serving else state.NOT_SERVING
            )

    async def close(self, grace: float) -> None:
        """Stop accepting calls, give running ones `grace` seconds to finish, and close the port."""
        self.in_flight.close()  # before the first await, so that no new call can start
        if self._connection_watcher is not None:
            self._connection_watcher.cancel()
            await asyncio.wait([self._connection_watcher])  # It uses the listening sockets.
        await self._health.enter_graceful_shutdown()
        await self.in_flight.drain(grace)
        await self.wire.close(grace)
        if self.wire.direct is not None:
            await self.wire.direct.close()
        if self._server is not None:
            await self._server.stop(_STOP_GRACE_SECONDS)
            self._server = None
        if self.wire.direct is not None:
            await self.wire.direct.abort_lingering()
