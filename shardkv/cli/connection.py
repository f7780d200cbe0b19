"""Cluster connections for status and administrative commands.

If a command times out, this module surveys the nodes before closing the connection, so that the
error can name the unavailable ones.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Any, Final, NamedTuple, TypeVar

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
from shardkv.cli.request import Request, known_locations, unreachable_error
from shardkv.client.credentials import Login, credential_for, fetch_identity
from shardkv.client.discovery import find_cluster
from shardkv.datadir import node_secret
from shardkv.diagnosis.survey import STATUS_SECONDS, Survey, call_all, survey
from shardkv.errors import OutcomeUnknown, Unavailable, Unfinished, unavailable
from shardkv.protocol import admin
from shardkv.protocol.access import Identity
from shardkv.protocol.admin import NodeStatus
from shardkv.settings import sources
from shardkv.settings.tls import TlsFiles
from shardkv.settings.values import OFF, ConfigError, is_off

T = TypeVar("T", bound=tuple[Any, ...])

TLS_DIAGNOSIS_SECONDS: Final = 1.0
LOCAL_COMMANDS: Final = frozenset({"backup", "lock", "cli"})
"""The callers that work on a local store. The others manage nodes or users, which it lacks."""


@dataclass(frozen=True, slots=True)
class ClusterConnection:
    """A command's open connection to a cluster."""

    transport: GrpcTransport
    addresses: tuple[str, ...]
    cluster: bytes  # cluster ID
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


class _ConnectionOptions(NamedTuple):
    """The endpoints and credentials that a command connects with."""

    name: str
    addresses: tuple[str, ...]
    files: TlsFiles | None
    login: Login | None
    read_node_secret: Callable[[], bytes] = bytes


def _node_credentials(request: Request, directory: Path) -> _ConnectionOptions:
    """Return options that authenticate as the node in `directory`, which has full access.

    Uses the node's secret and certificate. Raises ConfigError or DataUnusable.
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
    return _ConnectionOptions(
        settings.node, addresses, tls_files_of(settings) or request.tls(), None, read_secret
    )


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
    request: Request, name: str, login: Login | None = None
) -> AsyncIterator[ClusterConnection]:
    """Discover the cluster ID from the endpoints, and stay connected for the duration of the block.

    If the block times out, the error that it raises is extended to name the unavailable nodes.

    Args:
        login: Credentials to use instead of those in the request.
    """
    if name in LOCAL_COMMANDS and request.as_node is None and (directory := request.directory()):
        async with _connect_local(directory, name) as local:
            yield local
        return
    if request.as_node is not None:
        caller = _node_credentials(request, request.as_node)
    else:
        caller = _ConnectionOptions(
            name, request.addresses(), request.tls(), login or request.login()
        )
    addresses = caller.addresses
    tls = caller.files.dialling(time.monotonic) if caller.files is not None else None
    if caller.login is not None:
        caller.login.check(addresses, tls)
    found = await discover_at(request, addresses, tls)
    if caller.login is not None and (file := _fallback_secret_file(caller.login, found)):
        caller = caller._replace(
            login=None, read_node_secret=partial(node_secret.read, Path(), file)
        )
    if caller.login is not None:
        credential = await credential_for(caller.login, found, tls)
    else:
        credential = node_secret.reloading_proof(
            caller.read_node_secret, found.cluster, caller.name
        )
    transport = GrpcTransport(
        found.cluster, caller.name, tls=tls, credential=credential, connects_first=True
    )
    conn = ClusterConnection(transport, addresses, found.cluster, tls=tls)
    try:
        if credential is not None and caller.login is not None:
            conn = replace(
                conn, identity=await fetch_identity(transport, addresses, STATUS_SECONDS)
            )
        yield conn
    except Unfinished:  # Its message already says what is pending.
        raise
    except (Unavailable, ControllerUnavailable) as error:
        if why := await conn.outage_reason():
            raise unavailable(why) from error
        raise
    except (OutcomeUnknown, ChangeUnknown) as error:
        if why := await conn.outage_reason():
            raise type(error)(f"the change may have been applied: {why}") from error
        raise
    finally:
        await transport.close()


@asynccontextmanager
async def _connect_local(directory: Path, name: str) -> AsyncIterator[ClusterConnection]:
    from shardkv.embedded.shared.client import SharedStore

    store = SharedStore(directory)
    cluster, new_transport = await store.attach(name)
    transport = new_transport()
    try:
        yield ClusterConnection(transport, (store.ADDRESS,), cluster)
    finally:
        await transport.close()
        store.detach()


@asynccontextmanager
async def connect_controller(
    request: Request, name: str
) -> AsyncIterator[tuple[ControllerClient, ClusterConnection]]:
    """Connect to a cluster for the duration of the block, and yield a controller client."""
    async with connect_cluster(request, name) as conn:
        client = ControllerClient(
            conn.transport,
            [Address(address) for address in conn.addresses],
            SystemRandom(),
            timeout_seconds=request.timeout,
        )
        try:
            yield client, conn
        finally:
            await client.close()


async def ask_responding(
    conn: ClusterConnection, found: Survey, method: str, kind: type[T]
) -> dict[str, T]:
    """Call every node that responded to a survey, and return the replies by client address."""
    clients = [status.client for status in found.seen.values() if status is not None]
    replies = await call_all(conn.transport, clients, method, kind)
    return {address: reply for address, reply in replies.items() if isinstance(reply, kind)}


async def fetch_statuses(
    transport: GrpcTransport, addresses: Sequence[str]
) -> dict[str, NodeStatus | RpcError]:
    """Query the status of all addresses concurrently, for at most `STATUS_SECONDS`."""
    return await call_all(transport, addresses, admin.STATUS, NodeStatus)
