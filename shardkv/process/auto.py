"""`shardkv auto`: run a node that bootstraps a cluster with its peers or joins an existing one.

This is the container entry point. It needs a name, an address, the seeds and one writable
directory, and then behaves like `shardkv node`. `cluster_formation.py` decides each step and
explains why it is safe; this module executes the steps. An uninitialized node already listens on
its ports: over gRPC it reports that it belongs to no cluster, and over HTTP that it is live but not
ready.
"""

import asyncio
import json
import logging
import os
import secrets
import signal
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from labrpc.errors import Refused, RpcError
from labrpc.grpc.addresses import check_bindable, listen_when_free
from labrpc.grpc.client import discovery
from labrpc.grpc.client.discovery import fetch_cluster_info
from labrpc.grpc.tls import Tls
from labrpc.grpc.transport import GrpcTransport
from labrpc.system.locks import (
    LockHeld,
    open_locked,
)
from labrpc.transport import Address
from raft.errors import DataInUse
from raft.host.background import cancel_and_wait
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardkv.cluster.admin.auth_setup import (
    ADMIN_NEEDS_NODE_AUTH,
    check_join_auth,
    read_admin_password,
)
from shardkv.cluster.admin.bootstrap import GroupSpec, Wait
from shardkv.cluster.admin.configuration import join_initial_groups
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.admin.replication_factor import record_initial_replication
from shardkv.common.version import __version__
from shardkv.datadir import location_check, node_directory, node_secret, permissions
from shardkv.datadir.shard_count import agreed_count
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.errors import ShardKVError
from shardkv.grpc_api.service import TypedAuthenticator
from shardkv.node import promotion
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.logins import CredentialVerifier
from shardkv.process import logs
from shardkv.process.cluster_formation import (
    Answers,
    Conflict,
    CreateCluster,
    JoinCluster,
    SeedReply,
    find_duplicate,
    next_for_bootstrap_node,
    next_for_new_node,
)
from shardkv.process.event_loop import loop_factory
from shardkv.process.node_auth import acting_as_node, load_tls
from shardkv.process.run import run as run_node
from shardkv.process.startup import restore_sigterm
from shardkv.process.status import http_address
from shardkv.protocol import admin
from shardkv.protocol.admin import NodeStatus
from shardkv.settings import sources, values
from shardkv.settings.shared import UNIQUE_KEYS
from shardkv.settings.sources import PORT_OFFSETS, Settings, variable
from shardkv.settings.table import ConfigError, NodeConfig
from shardkv.settings.values import host_of

if TYPE_CHECKING:
    from shardkv.http.message import Request

log = logging.getLogger("shardkv.auto")

SEED_TIMEOUT_SECONDS: Final = 4.0
"""The timeout for a request to a seed, which takes five round trips on a new connection."""
POLL_SECONDS: Final = 0.5
"""The polling interval."""
LOG_INTERVAL_SECONDS: Final = 30.0
"""The interval at which an unchanged reason for waiting is logged again."""
BOOTSTRAP_SECONDS: Final = 60.0
"""The timeout for one bootstrap attempt."""
CONTROLLER_SECONDS: Final = 2.0
"""The timeout for asking whether the controller exists."""
LOCK_SUFFIX: Final = ".lock"


@dataclass(frozen=True, slots=True, kw_only=True)
class BootstrapOptions:
    """The options that apply if this node bootstraps the cluster."""

    groups: int | None
    """The number of groups, or None for as many as fit on disjoint sets of nodes."""
    replicas: int


def run(
    directory: Path,
    *,
    flags: Mapping[str, str],
    bootstrap: BootstrapOptions,
    file: Path | None = None,
    lifeline: int | None = None,
) -> int:
    """Run the node until SIGINT or SIGTERM, and return the exit status.

    Args:
        directory: The node's directory. If it does not exist, it is created, and its parent must be
            writable.
        flags: The settings given on the command line.
        file: A settings file that overrides the directory's `node.yaml`.
        lifeline: See `process.run`. An uninitialized node starts watching it only once it has a
            directory.

    Raises:
        ConfigError, DataUnusable, DataInUse, CannotListen: As for `shardkv node`.
    """
    _, settings = load_own_settings(flags, file)
    node_directory.reject_mount_point(directory)
    location_check.check(directory, new=not node_directory.exists(directory))
    permissions.check_owner_keeps_access(directory)
    lock = _lock_directory(directory)
    try:
        if not node_directory.exists(directory):
            logs.to_stream(level=settings.config.log_level, form=settings.config.log_format)
            stopped = asyncio.Event()
            with asyncio.Runner(loop_factory=loop_factory()) as runner:
                runner.run(_UninitializedNode(directory, settings).wait_for_directory(stopped))
            if stopped.is_set():  # The signal may have arrived just as the directory was created.
                return 0
            restore_sigterm()  # Closing the event loop removed its signal handlers.
        leads = settings.config.client == settings.config.seeds[0]
        background = partial(_bootstrap, directory, bootstrap) if leads else None
        return run_node(
            directory,
            flags=flags,
            file=file,
            lifeline=lifeline,
            background=background,
            derive_flags=lambda: load_own_settings(flags, file)[0],
        )
    finally:
        os.close(lock)


def load_own_settings(
    flags: Mapping[str, str], file: Path | None
) -> tuple[dict[str, str], Settings]:
    """Return the flags with all addresses, and the settings that apply without `node.yaml`."""
    environment = sources.environment()
    found = sources.collect(environment=environment, file=file)
    named = {k: one.joined for k, one in found.items() if k in UNIQUE_KEYS and one.origin == "file"}
    given = with_default_addresses(named | dict(flags), environment)
    settings = sources.load(flags=given, environment=environment, file=file)
    if not settings.config.seeds:
        raise ConfigError(
            "seeds must list the client addresses of the cluster's initial nodes, in the same "
            f"order on every node; set {variable('seeds')}"
        )
    return given, settings


def with_default_addresses(
    flags: Mapping[str, str], environment: Mapping[str, str]
) -> dict[str, str]:
    """Return the flags with default `peer` and `http` addresses.

    As in `init`, the defaults are the client address with its port increased by 1 and by 2.

    Raises:
        ConfigError: The client address is missing or invalid.
    """
    given = dict(flags)
    client = given.get("client", environment.get(variable("client")))
    if client is None:
        raise ConfigError(
            f"{variable('client')} (or --client) is required: the HOST:PORT at which clients "
            "and other nodes reach this node"
        )
    host, port = values.split_address(client, "client:")
    for key, offset in PORT_OFFSETS.items():
        if key not in given and variable(key) not in environment:
            given[key] = f"{host}:{port + offset}"
    return given


def _lock_directory(directory: Path) -> int:
    """Lock the directory's name until exit, so that two processes cannot both create it."""
    with location_check.as_data_unusable(directory):
        directory.parent.mkdir(parents=True, exist_ok=True)
        try:
            return open_locked(directory.with_name(directory.name + LOCK_SUFFIX))
        except LockHeld as held:
            raise DataInUse(
                f"{directory}: in use by {held.holder}; a node is already running there"
            ) from held


class _UninitializedNode:
    """A node that has no directory yet."""

    def __init__(self, directory: Path, settings: Settings) -> None:
        self._directory = directory
        self._settings = settings
        self._config = settings.config
        self._boot = secrets.randbits(63)
        self._wait_reason = "starting"
        self._reported_at = float("-inf")
        self._seed_errors: dict[str, str] = {}
        self._cluster_infos: dict[str, discovery.ClusterInfo] = {}  # as reported by each seed
        self._node_tls = load_tls(self._config, known=None)

    @property
    def _tls(self) -> Tls | None:
        return self._node_tls.clients if self._node_tls is not None else None

    async def wait_for_directory(self, stopped: asyncio.Event) -> None:
        """Join or create a cluster, unless a signal sets `stopped` first."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, stopped.set)
        for warning in self._settings.warnings:
            log.warning("%s", warning)
        log.info("no data yet", extra={"version": __version__, "node": self._config.node})
        work = asyncio.ensure_future(self._work())
        stop = asyncio.ensure_future(stopped.wait())
        try:
            await asyncio.wait([work, stop], return_when=asyncio.FIRST_COMPLETED)
            if work.done():
                work.result()
        finally:
            await cancel_and_wait(work, stop)

    async def _work(self) -> None:
        settings = self._config
        transport = GrpcTransport(
            b"",
            settings.node,
            address=Address(settings.client),
            bind=Address(settings.bind_address(settings.client)),
            tls=self._tls,
            direct=False,  # the few calls that form a cluster need no further port
        )

        async def status(_: bytes) -> bytes:
            return admin.encode(self._status())

        transport.serve(admin.STATUS, status)
        authenticator = Authenticator(None, _noop)  # Without a cluster, there are no users.
        logins = CredentialVerifier(
            authenticator, asyncio.to_thread, time.monotonic, secrets.token_bytes
        )
        transport.serve_kv(TypedAuthenticator(lambda: None, self._status, logins))
        close_http = await self._open_http()
        try:
            await transport.server.set_serving(False)
            await transport.start()
            create_directory = await self._discover_cluster(transport)
        finally:
            await close_http()
            await transport.close()
        await asyncio.to_thread(create_directory)

    def _status(self) -> NodeStatus:
        settings = self._config
        return NodeStatus(
            node=settings.node, cluster=b"", version=__version__, pid=os.getpid(), boot=self._boot,
            uptime_ms=0, client=settings.client, peer=settings.peer,
            http=http_address(settings), nshards=settings.shards,
            state="starting", config_number=0, known=(), replicas=(),
        )  # fmt: skip

    async def _open_http(self) -> Callable[[], Awaitable[None]]:
        settings = self._config
        if settings.http == values.OFF:
            return _noop
        from shardkv.http.server import HttpServer

        server = HttpServer(self._handle_http, time.time)
        bound = settings.bind_address(settings.http)
        tls = self._node_tls.http_context() if self._node_tls is not None else None
        await check_bindable(Address(bound))
        host, port = host_of(bound), int(bound.rpartition(":")[2])
        await listen_when_free(Address(bound), lambda: server.start(host, port, tls))
        return server.close

    async def _handle_http(self, request: "Request") -> None:
        """Respond to any HTTP request by reporting that the node is live but not ready."""
        alive = request.path == b"/livez"
        document = {
            "status": "unhealthy",
            "node": self._config.node,
            "reasons": [self._wait_reason],
            "warnings": list(self._settings.warnings),
        }
        body = b"alive\n" if alive else json.dumps(document).encode()
        kind = b"text/plain; charset=utf-8" if alive else b"application/json"
        request.connection.respond(request, 200 if alive else 503, [(b"content-type", kind)], body)

    # Choosing a cluster

    async def _discover_cluster(self, transport: GrpcTransport) -> Callable[[], None]:
        """Poll the seeds until the cluster is known, and return a directory-creating callback."""
        settings = self._config
        while True:
            answers = await self._query_seeds(transport)
            step = next_for_new_node(settings.client, self._boot, settings.seeds, answers)
            match step:
                case CreateCluster():
                    cluster = secrets.token_bytes(16)
                    secret = self._new_cluster_secret()
                    log.info("all seeds are uninitialized; bootstrapping a new cluster")
                    return lambda: self._create_directory(
                        cluster, settings.shards, secret, generated_id=True
                    )
                case JoinCluster(cluster, address):
                    secret = self._secret(cluster)
                    await self._check_join_auth(cluster, address)
                    at = [seed for seed, reply in answers.items() if reply and reply.cluster]
                    fetches = (self._fetch_status(cluster, seed) for seed in at)
                    found = await asyncio.gather(*fetches)
                    statuses = [status for status in found if status is not None]
                    shards = agreed_count(statuses)
                    if shards is not None and await self._can_join(cluster, statuses):
                        log.info("joining an existing cluster", extra={"at": address})
                        return lambda: self._create_directory(cluster, shards, secret)
                case Conflict(reason):
                    raise ConfigError(reason)
                case Wait(reason):
                    self._report_wait(reason)
            await asyncio.sleep(POLL_SECONDS)

    def _new_cluster_secret(self) -> bytes:
        """Return the node secret for a new cluster.

        A secret is generated only if all seeds are on this machine, where they can read it.

        Raises:
            ConfigError: `admin_password_file` is set, but authentication cannot be enabled.
        """
        settings = self._config
        secret = node_secret.read(self._directory, settings.node_secret_file)
        if not secret and len({host_of(seed) for seed in settings.seeds}) == 1:
            secret = node_secret.find_or_generate(())
        if settings.admin_password_file is not None:
            read_admin_password(settings.admin_password_file)
            if not secret:
                raise ConfigError(ADMIN_NEEDS_NODE_AUTH)
        return secret

    def _secret(self, cluster: bytes) -> bytes:
        """Return the cluster's node secret, or empty bytes if this node does not have it."""
        given = node_secret.read(self._directory, self._config.node_secret_file)
        return given or node_directory.secret_from_sibling_node(self._directory, cluster)

    def _client_transport(self, cluster: bytes) -> GrpcTransport:
        credential = node_secret.proof(self._secret(cluster), cluster, self._config.node)
        return GrpcTransport(
            cluster, self._config.node, tls=self._tls, credential=credential, connects_first=True
        )

    async def _check_join_auth(self, cluster: bytes, address: str) -> None:
        """Raise `ConfigError` if the cluster has users and would not authenticate this node."""
        settings, transport = self._config, self._client_transport(cluster)
        proves = bool(self._secret(cluster)) or (settings.tls and settings.tls_client_auth)
        try:
            await check_join_auth(transport, address, self._cluster_infos[address], proves=proves)
        finally:
            await transport.close()

    def _report_wait(self, reason: str) -> None:
        now = asyncio.get_running_loop().time()
        if reason != self._wait_reason or now - self._reported_at > LOG_INTERVAL_SECONDS:
            log.info("%s", reason)
            self._wait_reason, self._reported_at = reason, now

    def _create_directory(
        self, cluster: bytes, shards: int, secret: bytes, *, generated_id: bool = False
    ) -> None:
        settings = self._config
        node_directory.create(
            self._directory,
            cluster=cluster,
            settings={
                "node": settings.node,
                "client": settings.client,
                "peer": settings.peer,
                "http": settings.http,
                "seeds": settings.seeds,
                "shards": shards,
            },
            generated_id=generated_id,
            secret=secret if settings.node_secret_file is None else b"",
        )

    async def _query_seeds(self, transport: GrpcTransport) -> Answers:
        seeds = self._config.seeds
        found = await asyncio.gather(*(self._query_seed(transport, address) for address in seeds))
        return dict(zip(seeds, found, strict=True))

    async def _query_seed(self, transport: GrpcTransport, address: str) -> SeedReply | None:
        try:
            found = await fetch_cluster_info(
                Address(address), timeout=SEED_TIMEOUT_SECONDS, tls=self._tls
            )
            if found.cluster:
                self._cluster_infos[address] = found
                return SeedReply(found.cluster)
            status = await call_node(
                transport, address, admin.STATUS, NodeStatus, seconds=SEED_TIMEOUT_SECONDS
            )
            return SeedReply(b"", status.boot)
        except (RpcError, admin.BadAdmin) as error:
            self._report_no_response(address, error)
            return None

    def _report_no_response(self, address: str, error: Exception) -> None:
        """Log a failed request to a seed.

        A certificate error on either side will not resolve itself, so it is logged as a warning,
        once per reason. A seed that is merely unreachable may not have started yet.
        """
        refused = isinstance(error, Refused) and error.code == "UNAUTHENTICATED"
        if refused and self._seed_errors.get(address) != str(error):
            log.warning("cannot query seed %s: %s", address, error)
            self._seed_errors[address] = str(error)
        else:
            log.debug("%s is not responding: %s", address, error)

    async def _fetch_status(self, cluster: bytes, address: str) -> NodeStatus | None:
        transport = self._client_transport(cluster)
        try:
            return await call_node(
                transport, address, admin.STATUS, NodeStatus, seconds=SEED_TIMEOUT_SECONDS
            )
        except (RpcError, admin.BadAdmin) as error:
            hint = ""
            if self._config.admin_password_file is not None and not self._secret(cluster):
                hint = "; with admin_password_file, every node needs node_secret_file"
            self._report_wait(f"cannot get the cluster status from {address}: {error}{hint}")
            return None
        finally:
            await transport.close()

    async def _can_join(self, cluster: bytes, statuses: Sequence[NodeStatus]) -> bool:
        """Return whether this node's name is free. Peers cannot tell duplicates apart."""
        settings = self._config
        where = find_duplicate(settings.node, settings.client, settings.seeds, statuses)
        if isinstance(where, Wait):
            self._report_wait(where.reason)
            return False
        if where and await self._fetch_status(cluster, where) is not None:
            raise ConfigError(
                f"node {settings.node} is already running at {where}; give this node another name"
            )
        return True


async def _noop() -> None:
    pass


async def _bootstrap(directory: Path, options: BootstrapOptions, settings: NodeConfig) -> None:
    """Run the first seed's task, which creates the initial groups and configuration 1 if missing.

    It retries until the cluster is bootstrapped and its replication factor is recorded. If there
    are fewer seeds than that factor, the remaining replicas are added as nodes join.
    """
    seeds = settings.seeds
    async with acting_as_node(directory, settings, seeds) as (client, transport):
        reported = ""
        while not (is_bootstrapped := await _is_bootstrapped(client)):
            # An unresponsive controller may belong to a cluster that was bootstrapped long ago and
            # has since moved to other nodes. It must itself confirm that it has no configuration.
            seen = await Operator(transport, {address: address for address in seeds}).observe()
            step = next_for_bootstrap_node(
                seeds,
                seen,
                answers=is_bootstrapped is not None,
                generated_id=node_directory.generated_cluster_id(directory),
                groups=options.groups,
                replicas=options.replicas,
            )
            if isinstance(step, Wait | Conflict):
                reason = step.reason
            else:
                names = {status.node: at for at, status in seen.items() if status is not None}
                reason = await _create_groups(client, Operator(transport, names), step)
            if reason and reason != reported:
                reported = reason
                log.info("bootstrap: %s", reason)
            elif not reason:
                log.info(
                    "cluster bootstrap complete",
                    extra={"groups": len(step) - 1, "nodes": len(seeds)},
                )
            await asyncio.sleep(POLL_SECONDS)
        while True:
            try:
                if await record_initial_replication(
                    client,
                    Operator(transport, {}),
                    requested=options.replicas,
                    # An embedded store began with one node, however many seeds it has now.
                    initial_nodes=1 if settings.node == promotion.NODE else len(seeds),
                    timeout=BOOTSTRAP_SECONDS,
                ):
                    return
            except ShardCtrlerError as error:
                log.debug("failed to record the replication factor: %s", error)
            await asyncio.sleep(POLL_SECONDS)


async def _is_bootstrapped(client: ControllerClient) -> bool | None:
    """Return whether configuration 1 exists, or None if the controller does not respond."""
    try:
        view = await client.newest(timeout=CONTROLLER_SECONDS)
    except ShardCtrlerError as error:
        log.debug("no controller yet: %s", error)
        return None
    return view.config.number > 0


async def _create_groups(
    client: ControllerClient, operator: Operator, groups: Sequence[GroupSpec]
) -> str:
    """Create the controller group and then the others. Return the error, or "" on success."""
    deadline = asyncio.get_running_loop().time() + BOOTSTRAP_SECONDS
    controller, *initial_groups = groups
    try:
        await operator.bootstrap_groups([controller], deadline=deadline)
        await join_initial_groups(client, operator, initial_groups, deadline=deadline)
    except (ShardKVError, ShardCtrlerError, RpcError, ConfigError) as error:
        return str(error)
    return ""
