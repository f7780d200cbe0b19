"""Cluster connections for status and administrative commands.

If a command times out, this module surveys the nodes before closing the connection, so that the
error can name the unavailable ones.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial, wraps
from pathlib import Path
from random import SystemRandom
from typing import Any, Final

from labrpc.errors import Refused, RpcError, Unreachable
from labrpc.grpc.client.diagnosis import diagnose
from labrpc.grpc.client.discovery import ClusterInfo
from labrpc.grpc.tls import Tls
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from shardctrler.client import ControllerClient
from shardctrler.errors import OutcomeUnknown as ChangeUnknown
from shardctrler.errors import Unavailable as ControllerUnavailable
from shardkv.access.rules import denial_error, from_rpc_refusal
from shardkv.cli.output import note
from shardkv.cli.request import (
    TIMEOUT_SECONDS,
    Request,
    cluster_options_with_timeout,
    known_locations,
    run,
    unreachable_error,
)
from shardkv.client.credentials import Login, credential_for, fetch_identity
from shardkv.client.discovery import find_cluster
from shardkv.cluster.admin.registration import wait_until_known
from shardkv.datadir import node_secret
from shardkv.diagnosis.survey import STATUS_SECONDS, Survey, call_all, survey
from shardkv.errors import OutcomeUnknown, Unavailable, Unfinished, unavailable
from shardkv.protocol import admin
from shardkv.protocol.access import Identity
from shardkv.protocol.admin import NodeStatus
from shardkv.settings import sources
from shardkv.settings.tls import TlsFiles
from shardkv.settings.values import OFF, ConfigError, is_off

TLS_DIAGNOSIS_SECONDS: Final = 1.0
LOCAL_COMMANDS: Final = frozenset({"backup", "lock", "cli"})
"""The callers that work on a local store. The others manage nodes or users, which it lacks."""


@dataclass(frozen=True, slots=True)
class ClusterConnection:
    """A command's open connection to a cluster."""

    transport: GrpcTransport
    addresses: tuple[str, ...]
    cluster: bytes  # cluster ID
    controller: ControllerClient
    request: Request
    deadline: float
    """When the command's `--timeout` ends, on the event loop's clock."""
    identity: Identity | None = None
    """The authenticated user, or None if the caller acts as a node or its identity is unknown."""
    tls: Tls | None = None

    def require_operator(self) -> None:
        """Raise `PermissionDenied` early if the user is not an operator.

        The nodes enforce permissions regardless, but a rejection in the middle of an operation
        would look like a node failure.
        """
        if self.identity is not None and not self.identity.is_operator:
            raise denial_error(self.identity.name, "operate this cluster")

    def require_backup_permission(self) -> None:
        """Like `require_operator`, but the backup permission is also sufficient."""
        identity = self.identity
        if identity is not None and not (identity.is_operator or identity.can_back_up):
            raise denial_error(identity.name, "back up this cluster")

    async def wait_for_nodes(self, nodes: Sequence[str]) -> None:
        """Wait for nodes that the user has named to register. Raises UnknownNode."""

        async def registered() -> Collection[str]:
            return (await self.controller.newest()).directory.client_addresses()

        seconds = self.request.registration_seconds
        await wait_until_known(registered, nodes, seconds=seconds, progress=note)

    async def survey(self) -> Survey:
        """Query the status of every node once. Raises the errors of `check_authenticated`."""
        found = await self._survey()
        if not any(found.seen.values()):
            check_authenticated(found.silent.values())
        return found

    async def outage_reason(self) -> str:
        """Return the reason that the cluster is unavailable, or "" if none is known."""
        return (await self._survey()).outage_reason()

    async def _survey(self) -> Survey:
        found = await survey(self.transport, self.addresses, known_locations(self.addresses))
        if self.tls is None:
            return found

        async def explain(node: str, error: RpcError) -> RpcError:
            """Tell a node that fails the TLS handshake from one that is down."""
            address = Address(found.clients.get(node, node))
            if isinstance(error, Unreachable) and (
                reason := await diagnose(address, self.tls, seconds=TLS_DIAGNOSIS_SECONDS)
            ):
                advice = f"Check tls_cert and tls_ca of {node} and of this client"
                return Refused("UNAVAILABLE", f"the TLS handshake failed: {reason}. {advice}")
            return error

        errors = await asyncio.gather(*(explain(*item) for item in found.silent.items()))
        return found._replace(silent=dict(zip(found.silent, errors, strict=True)))


def check_authenticated(answers: Iterable[object]) -> None:
    """Distinguish an authorization failure from an outage when no node reported its status.

    Raises:
        PermissionDenied: The caller's permissions were revoked after it connected.
    """
    for reply in answers:
        if isinstance(reply, Refused) and (error := from_rpc_refusal(reply)) is not None:
            raise error


def _node_credentials(
    request: Request, directory: Path
) -> tuple[str, tuple[str, ...], TlsFiles | None, Callable[[], bytes]]:
    """Return the name, endpoints, TLS files and secret reader of the node in `directory`.

    A node has full access. Raises ConfigError or DataUnusable.
    """
    from shardkv.datadir import node_directory  # Imported lazily because it loads LevelDB.
    from shardkv.datadir.peer_directories import endpoints_of_nodes
    from shardkv.node.auth.node_tls import tls_files_of

    if not node_directory.exists(directory):
        raise ConfigError(f"--as-node: {directory} is not a node directory, such as data/n1")
    file = directory / sources.SETTINGS_FILE
    settings = sources.load(environment=sources.environment(), file=file).config
    known = (settings.client, *node_directory.load_endpoints(directory))
    addresses = request.addresses() if request.endpoints else endpoints_of_nodes(known, [directory])
    read_secret = partial(node_secret.read, directory, settings.node_secret_file)
    read_secret()  # Report an unusable file before connecting.
    return settings.node, addresses, tls_files_of(settings) or request.tls(), read_secret


def _fallback_secret_file(login: Login, found: ClusterInfo) -> Path | None:
    """Return the node secret's file if the environment names it and no user is logged in.

    This lets administrative commands work inside a node's container, and when the cluster admits
    only nodes.
    """
    file = sources.environment().get(sources.variable("node_secret_file"), OFF)
    if is_off(file) or login.saved_path is None or login.saved_file(found) is not None:
        return None
    return Path(file)


async def discover_at(request: Request, addresses: Sequence[str], tls: Tls | None) -> ClusterInfo:
    """Like `discover_cluster`, with addresses and TLS settings that the caller has resolved."""
    try:
        return await find_cluster(
            addresses, timeout=request.timeout, tls=tls, retry=request.retries_connect
        )
    except Unavailable as error:
        raise unreachable_error(addresses, error) from error


async def discover_cluster(request: Request) -> ClusterInfo:
    """Fetch the cluster information that is available without authentication."""
    files = request.tls()
    return await discover_at(request, request.addresses(), files.dialling() if files else None)


@asynccontextmanager
async def connect_cluster(
    request: Request, name: str, login: Login | None = None, *, step_seconds: float = math.inf
) -> AsyncIterator[ClusterConnection]:
    """Discover the cluster ID from the endpoints, and stay connected for the duration of the block.

    If the block times out, the error that it raises is extended to name the unavailable nodes.

    Args:
        login: Credentials to use instead of those in the request.
        step_seconds: A limit on the discovery and on each call to the controller, for a command
            whose timeout covers many steps.
    """
    deadline = asyncio.get_running_loop().time() + request.timeout
    step = replace(request, timeout=min(request.timeout, step_seconds))
    async with AsyncExitStack() as stack:
        directory = request.directory() if name in LOCAL_COMMANDS and not request.as_node else None
        link = _connect_local(directory, name) if directory else _connect_remote(step, name, login)
        transport, addresses, cluster, identity, tls = await stack.enter_async_context(link)
        controller = ControllerClient(
            transport, [*map(Address, addresses)], SystemRandom(), timeout_seconds=step.timeout
        )
        stack.push_async_callback(controller.close)
        conn = ClusterConnection(
            transport, addresses, cluster, controller, request, deadline, identity, tls
        )
        try:
            yield conn
        except Unfinished:  # Its message already says what is pending.
            raise
        except (Unavailable, ControllerUnavailable) as error:
            if not directory and (why := await conn.outage_reason()):
                raise unavailable(why) from error
            raise
        except (OutcomeUnknown, ChangeUnknown) as error:
            if not directory and (why := await conn.outage_reason()):
                raise type(error)(f"the change may have been applied: {why}") from error
            raise


_Link = tuple[GrpcTransport, tuple[str, ...], bytes, Identity | None, Tls | None]


@asynccontextmanager
async def _connect_remote(request: Request, name: str, login: Login | None) -> AsyncIterator[_Link]:
    if request.as_node is not None:
        login = None
        name, addresses, files, read_secret = _node_credentials(request, request.as_node)
    else:
        addresses, files, login = request.addresses(), request.tls(), login or request.login()
    tls = files.dialling(time.monotonic) if files is not None else None
    if login is not None:
        login.check(addresses, tls)
    found = await discover_at(request, addresses, tls)
    if login is not None and (file := _fallback_secret_file(login, found)):
        login, read_secret = None, partial(node_secret.read, Path(), file)
    if login is not None:
        credential = await credential_for(login, found, tls)
    else:
        credential = node_secret.reloading_proof(read_secret, found.cluster, name)
    transport = GrpcTransport(
        found.cluster, name, tls=tls, credential=credential, connects_first=True
    )
    try:
        identity = None
        if credential is not None and login is not None:
            identity = await fetch_identity(transport, addresses, STATUS_SECONDS)
        yield transport, addresses, found.cluster, identity, tls
    finally:
        await transport.close()


@asynccontextmanager
async def _connect_local(directory: Path, name: str) -> AsyncIterator[_Link]:
    from shardkv.embedded.shared.client import SharedStore

    store = SharedStore(directory)
    cluster, new_transport = await store.attach(name)
    transport = new_transport()
    try:
        yield transport, (store.ADDRESS,), cluster, None, None
    finally:
        await transport.close()
        store.detach()


def on_cluster[R](
    seconds: float = TIMEOUT_SECONDS, *, step_seconds: float = math.inf, sets: str = ""
) -> Callable[[Callable[..., Awaitable[R]]], Callable[..., R]]:
    """Make a `ctl` command of a coroutine function whose first parameter is the connection.

    A command that has `--dry-run` counts as a write (see `run`) unless that option is given.

    Args:
        seconds: The default of `--timeout`.
        step_seconds: See `connect_cluster`.
        sets: The parameter without which the command only shows a setting.
    """

    def decorate(command: Callable[..., Awaitable[R]]) -> Callable[..., R]:
        @cluster_options_with_timeout(seconds)
        @wraps(command)
        def connected(request: Request, **given: Any) -> R:
            async def work() -> R:
                async with connect_cluster(request, "ctl", step_seconds=step_seconds) as conn:
                    return await command(conn, **given)

            only_reads = given.get("dry_run", True) or (sets and given[sets] is None)
            return run(work(), write=not only_reads)

        return connected

    return decorate


async def fetch_statuses(
    transport: GrpcTransport, addresses: Sequence[str]
) -> dict[str, NodeStatus | RpcError]:
    """Query the status of all addresses concurrently, for at most `STATUS_SECONDS`."""
    return await call_all(transport, addresses, admin.STATUS, NodeStatus)
