"""One listening port: calls, channels, the typed service, health and reflection."""

import logging
from typing import Final

import grpc.aio
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from labrpc.address_book import AddressBook
from labrpc.errors import CannotListen
from labrpc.grpc import addresses, options, wire_pb2
from labrpc.grpc.authorization import Authorizer
from labrpc.grpc.direct import DirectPort
from labrpc.grpc.handshake import Identity
from labrpc.grpc.in_flight import PortInFlight
from labrpc.grpc.kv import KV_SERVICE, KvAuthorizer, kv_service
from labrpc.grpc.servicers import WireServices
from labrpc.grpc.tls import Tls, open_port
from labrpc.limits import STREAMS_A_CONNECTION_MAX, PortLimits
from labrpc.transport import Address, CallHandler, FrameHandler, NamedFrameHandler

_SERVICES: Final = tuple(
    service.full_name for service in wire_pb2.DESCRIPTOR.services_by_name.values()
)
_END_SECONDS: Final = 0.5
"""How long streams that were ended get to tell their partners."""

log = logging.getLogger(__name__)


class GrpcServer:
    """Answers at one address. A node has two, for peers and for clients, each with its limits."""

    def __init__(
        self,
        address: Address,
        identity: Identity,
        limits: PortLimits | None = None,
        *,
        bind: Address | None = None,
        tls: Tls | None = None,
        direct: bool = True,
        judge: Authorizer | None = None,
        book: AddressBook | None = None,
        close_idle: bool = False,
    ) -> None:
        """
        Args:
            address: `host:port` or `unix:path`. Port 0 takes a free one, which `start` returns.
            bind: Where to open the port, if not at `address`.
            direct: Whether partners may connect directly, too (`direct.py`).
            judge: Says what partners may do; None: whoever is let in may do everything.
            book: Shows which frames were meant for another node; see `WireServices`.
            close_idle: Whether to close connections that have no stream.
        """
        self._more_options = options.CLOSE_WHEN_IDLE if close_idle else ()
        self.address = address
        self._bind, self._tls, self._direct = bind or address, tls, direct
        self._limits = limits or PortLimits()
        self.work = PortInFlight(self._limits)
        """Counts the calls in flight against the port's limits."""
        self._wire = WireServices(identity, self.work, tls, judge, book)
        self._kv: KvAuthorizer | None = None
        self._health = health.aio.HealthServicer()
        self._server: grpc.aio.Server | None = None

    def serve(self, method: str, handler: CallHandler) -> None:
        """Answer calls of `method` with `handler`. May be called before or after `start`."""
        self._wire.call_handlers[method] = handler

    def handler(self, method: str) -> CallHandler | None:
        """Return the handler that currently serves `method`, if there is one."""
        return self._wire.call_handlers.get(method)

    def listen(self, handler: FrameHandler) -> None:
        """Hand every frame to `handler`. May be called before or after `start`."""
        self._wire.frame_handler = handler

    def listen_by_name(self, handler: NamedFrameHandler) -> None:
        """As `listen`, and tell `handler` of each frame who has connected, as the port has let them
        in (`Tls.admits`)."""
        self._wire.named_frame_handler = handler

    def has_feed_from(self, name: str) -> bool:
        """See `WireServices.has_feed_from`."""
        return self._wire.has_feed_from(name)

    def check_feeds(self) -> None:
        """See `WireServices.check_feeds`."""
        self._wire.check_feeds()

    def serve_kv(self, door: KvAuthorizer) -> None:
        """Offer the typed service of `kv.proto`. Only before `start`."""
        assert self._server is None, "services must be added before the port opens"
        self._kv = door

    @property
    def operations(self) -> int:
        """Calls in flight."""
        return self.work.operations

    @property
    def refused(self) -> int:
        """Calls refused because a bound was met."""
        return self.work.refused

    @property
    def frames_received(self) -> int:
        """Frames that peers' channels brought."""
        return self._wire.frames_received

    @property
    def frames_failed(self) -> int:
        """Frames that came but could not be handled."""
        return self._wire.frames_failed

    async def start(self) -> Address:
        """Open the port and return its address, with the port number taken.

        Raises:
            AddressInUse: somebody listens there.
            CannotListen: for any other reason.
        """
        await addresses.probe(self._bind)
        server = grpc.aio.server(
            options=(*options.server(self._limits), *self._more_options),
            maximum_concurrent_rpcs=self._limits.node_operations_max
            + self._limits.connections_max * STREAMS_A_CONNECTION_MAX,
        )
        server.add_generic_rpc_handlers(self._wire.handlers())
        names = [*_SERVICES, health.SERVICE_NAME, reflection.SERVICE_NAME]
        if self._kv is not None:
            server.add_generic_rpc_handlers((kv_service(self._kv, self.work),))
            names.append(KV_SERVICE)
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        reflection.enable_server_reflection(names, server)
        try:
            bound = open_port(server, self._bind, self._tls)
        except RuntimeError as error:  # somebody has taken the port since it was probed
            await server.stop(None)
            raise CannotListen(self._bind, str(error)) from error
        await self._open_direct(bound)
        self.address = self._wire.address = addresses.opened(self.address, bound)
        await server.start()
        self._server = server
        return self.address

    async def _open_direct(self, bound: int) -> None:
        """Open a port for direct connections, if possible. Everything works without it, too."""
        host, tls = addresses.host_of(self._bind), self._tls
        if not self._direct or host is None or (tls is not None and tls.port_context is None):
            return
        direct = DirectPort(
            tls.port_context() if tls and tls.port_context else None,
            connections_max=self._limits.connections_max,
        )
        try:
            await direct.open(host)
        except OSError as error:
            log.warning("%s: cannot open a port for direct connections: %s", self._bind, error)
        else:
            self._wire.direct, self._wire.port = direct, str(bound)

    async def set_serving(self, serving: bool, service: str = "") -> None:
        """Set what health checks are told about `service`; "" means the whole process."""
        state = health_pb2.HealthCheckResponse
        await self._health.set(service, state.SERVING if serving else state.NOT_SERVING)

    async def close(self, grace: float) -> None:
        """Begin no more calls, give those that run `grace` seconds to end, and close the port."""
        self.work.close()  # first, before anything is awaited: no later call may be begun
        await self._health.enter_graceful_shutdown()
        await self.work.drain(grace)
        await self._wire.close(grace)
        if self._wire.direct is not None:
            await self._wire.direct.close()
        if self._server is not None:
            await self._server.stop(_END_SECONDS)
            self._server = None
