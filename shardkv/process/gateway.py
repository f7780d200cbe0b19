"""The `shardkv redis` process: its cluster connection, listeners and shutdown."""

import asyncio
import logging
import signal
import ssl
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final
from urllib.parse import unquote

from labrpc.grpc.addresses import listen_when_free
from labrpc.grpc.client.discovery import ClusterInfo
from labrpc.grpc.transport import GrpcTransport
from labrpc.system.resources import raise_open_file_limit
from labrpc.transport import Address
from shardkv import aio
from shardkv.access.tokens import ANONYMOUS, Credential
from shardkv.client.credentials import Login, fetch_identity
from shardkv.client.discovery import find_cluster
from shardkv.errors import Unauthenticated, Unavailable
from shardkv.http.message import Request
from shardkv.http.metrics import MEDIA_TYPE, Family, counter, exposition, gauge, histograms
from shardkv.http.server import HttpServer
from shardkv.node.auth.node_tls import reloading_context
from shardkv.process.event_loop import loop_factory, tune_garbage_collector
from shardkv.process.run import watch_lifeline
from shardkv.protocol.access import GATEWAY, GATEWAY_ITSELF, Identity
from shardkv.redis.accounts import StoreSession
from shardkv.redis.gateway import Gateway
from shardkv.redis.listener import listen_error, serving
from shardkv.redis.scripts import DISABLED, NO_LUA, has_lua
from shardkv.settings.tls import CertificateReloader, TlsFiles
from shardkv.settings.tls_roles import Roles

log = logging.getLogger("shardkv.redis")
DISCOVERY_CACHE_SECONDS: Final = 1.0
"""How long the discovered cluster information, such as having no users, is cached."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayConfig:
    """The options of `shardkv redis`."""

    endpoints: tuple[str, ...]
    timeout_seconds: float
    listen: tuple[str, int]
    http: tuple[str, int] | None
    files: TlsFiles | None
    listen_tls: bool
    tls_client_auth: bool
    allow_cleartext: bool
    """Whether credentials may be sent to other machines without TLS."""
    lifeline: int | None
    scripts: bool = True
    """Whether clients may run Lua scripts."""


def run(config: GatewayConfig, report: Callable[[str], None]) -> None:
    """Serve until SIGINT or SIGTERM, calling `report` with the URL once clients are accepted."""
    raise_open_file_limit()
    if not (config.scripts and has_lua()):
        log.warning("%s", NO_LUA if config.scripts else DISABLED)
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(_serve(config, report))


async def _serve(config: GatewayConfig, report: Callable[[str], None]) -> None:
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, ended.set)
    if config.lifeline is not None:
        watch_lifeline(loop, config.lifeline, lambda _: ended.set())
    tls = https = None
    if config.files is not None and config.files.certificate is not None:
        # `ClusterStore` reloads the certificate separately, for the gateway's role as a client.
        ports = (config.listen if config.listen_tls else None, config.http)
        roles = Roles(
            server=True, hosts=tuple(port[0].strip("[]") for port in ports if port), grpc=False
        )
        watched = CertificateReloader(config.files, time.monotonic, lambda: roles)
        https = reloading_context(watched, ask=False)
        tls = reloading_context(watched, ask=config.tls_client_auth) if config.listen_tls else None
    host, port = config.listen
    async with AsyncExitStack() as stack:
        served = serving(ClusterStore(config), host.strip("[]"), port, tls, scripts=config.scripts)
        gateway = await stack.enter_async_context(served)
        if config.http is not None:
            stack.push_async_callback((await _http(gateway, *config.http, https)).close)
        tune_garbage_collector()
        report(f"{'redis' if tls is None else 'rediss'}://{host}:{gateway.port}")
        await ended.wait()


class ClusterStore:
    """The gateway's `Store`, backed by a cluster."""

    def __init__(self, config: GatewayConfig) -> None:
        self._config = config
        self._tls = None if config.files is None else config.files.dialling(time.monotonic)
        self._cluster_info: ClusterInfo | None = None
        self._discovered_at = 0.0
        self._discovery_lock = asyncio.Lock()

    async def _discover(self) -> ClusterInfo:
        async with self._discovery_lock:
            if (
                self._cluster_info is None
                or time.monotonic() - self._discovered_at > DISCOVERY_CACHE_SECONDS
            ):
                self._cluster_info = await find_cluster(
                    self._config.endpoints, timeout=aio.IDENTITY_SECONDS, tls=self._tls, retry=False
                )
                self._discovered_at = time.monotonic()
            return self._cluster_info

    async def salt(self) -> bytes:
        if self._cluster_info is not None and self._cluster_info.salt:  # The salt never changes.
            return self._cluster_info.salt
        return (await self._discover()).salt

    @asynccontextmanager
    async def open_session(
        self, credential: Credential
    ) -> AsyncIterator[tuple[StoreSession, Identity]]:
        config = self._config
        login = Login(credential, allow_cleartext=config.allow_cleartext or credential == ANONYMOUS)
        login.check(config.endpoints, self._tls)
        found = await self._discover()
        if credential == ANONYMOUS and found.is_protected:
            raise Unauthenticated
        shown = await login.credential_provider(found, self._tls)
        make_transport = partial(GrpcTransport, found.cluster, tls=self._tls, credential=shown)
        sender = GATEWAY_ITSELF if credential == ANONYMOUS else GATEWAY
        transport, name = make_transport(sender), sender
        nodes = list(config.endpoints)

        async def ask(is_used: bool) -> Identity | None:
            """Fetch the identity. `shardkv access who` detects clients by the connection name."""
            nonlocal transport, name
            if name != (wanted := GATEWAY if is_used else sender):
                await transport.close()
                transport, name = make_transport(wanted), wanted
            for _ in config.endpoints:
                if identity := await fetch_identity(transport, nodes[:1], aio.IDENTITY_SECONDS):
                    return identity
                nodes.append(nodes.pop(0))  # Try this node last next time.
            return None

        try:
            identity = await ask(False)
            if identity is None:
                raise Unavailable("no node has reported the user's permissions yet")
            async with aio.connected(
                config.endpoints,
                config.timeout_seconds,
                config.files,
                again=False,
                login=login,
                sender=sender,
                fenced=False,
            ) as kv:
                yield StoreSession(kv, ask), identity
        finally:
            await transport.close()


async def _http(gateway: Gateway, host: str, port: int, tls: ssl.SSLContext | None) -> HttpServer:
    """Serve `/metrics`, `/livez` and `/readyz`, which expose no key or user names."""

    def page(path: str) -> tuple[int, bytes]:
        if path == "/metrics":
            return 200, exposition(_metrics(gateway))
        if path == "/readyz" and gateway.accounts.failure is not None:
            return 503, b"the cluster has not been reached yet\n"
        if path in ("/livez", "/readyz"):
            return 200, b"ok\n"
        return 404, b"not found; use /metrics, /livez or /readyz\n"

    async def app(request: Request) -> None:
        status, body = page(unquote(request.path))
        request.connection.respond(request, status, [(b"content-type", MEDIA_TYPE.encode())], body)

    server = HttpServer(app, time.time)
    try:
        await listen_when_free(
            Address(f"{host}:{port}"), lambda: server.start(host.strip("[]"), port, tls)
        )
    except OSError as error:
        raise listen_error(f"{host}:{port}", error) from error
    return server


def _metrics(gateway: Gateway) -> Iterator[Family]:
    accounts, control = gateway.accounts, gateway.admission.control
    for name, text, value in (
        (
            "ready",
            "1 if the gateway has reached the cluster, otherwise 0.",
            accounts.failure is None,
        ),
        ("connections", "Number of connected clients.", len(gateway.connections)),
        ("blocked_clients", "Number of clients blocked waiting for a key.", accounts.blocked),
        ("accounts", "Number of open cluster clients, one per credential.", len(accounts)),
        ("request_bytes", "Total size in bytes of the requests in flight.", gateway.held_bytes),
        ("shedding", "1 if the gateway is shedding load, otherwise 0.", control.is_shedding),
        ("queue_seconds", "Current queueing delay, in seconds.", control.queue_seconds),
    ):
        yield gauge(f"shardkv_redis_{name}", text, value)
    yield counter(
        "shardkv_redis_connections_refused",
        "Total number of connections closed for lack of capacity.",
        gateway.connections_refused,
    )
    for name, text, label, counts in (
        ("commands", "Total number of commands started.", "command", gateway.commands),
        ("errors", "Total number of error replies, by error code.", "error", gateway.errors),
        (
            "rejected",
            "Total number of commands and new connections that were shed, by reason.",
            "reason",
            gateway.admission.rejected,
        ),
        (
            "logins",
            "Total number of AUTH and HELLO AUTH attempts, by outcome.",
            "outcome",
            accounts.logins,
        ),
    ):
        yield counter(f"shardkv_redis_{name}", text, counts.items(), label)
    yield histograms(
        "shardkv_redis_command_seconds",
        "Time from the start of a command until its reply is sent, in seconds.",
        "",
        gateway.latency,
    )
