"""A node's credentials and authentication, and the transports that use them."""

import asyncio
import secrets
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from labrpc.address_book import AddressBook
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import PortLimits
from labrpc.system.resources import open_file_limit
from labrpc.transport import Address
from shardkv.datadir import node_directory, node_secret
from shardkv.group.server.authorization import AuthorizingService
from shardkv.node import open_files
from shardkv.node.auth.access_feed import AccessFeed
from shardkv.node.auth.audit import AuditEndpoint, AuditLog
from shardkv.node.auth.audited_calls import AuditedCalls
from shardkv.node.auth.logins import CredentialVerifier
from shardkv.node.auth.node_tls import NodeTls, advertised_addresses, tls_files_of
from shardkv.node.auth.older_nodes import OldNodeFilter
from shardkv.node.auth.peer_admission import NODES_FILE, KnownNodes
from shardkv.node.auth.rpc_authorizer import RpcAuthorizer
from shardkv.node.auth.token_monitor import TokenMonitor
from shardkv.process import event_file, logs
from shardkv.settings.table import NodeConfig

T = TypeVar("T")


class NodeAuth:
    """Loads a node's certificates, secret and users, and creates its transports.

    `lookup` returns another node's addresses according to the local replicas' memberships.
    """

    def __init__(
        self,
        directory: Path,
        config: NodeConfig,
        cluster: bytes,
        lookup: Callable[[str], list[str]],
    ) -> None:
        self._config, self._cluster = config, cluster
        own, file = (config.client, config.peer), directory / NODES_FILE
        self.known_nodes = KnownNodes(config.node, own, file, lookup, time.monotonic)
        self.tls = load_tls(config, self.known_nodes)
        self.secret = node_secret.read(directory, config.node_secret_file)
        self._accepted_secret = node_secret.read_accepted(directory, config.node_secret_file)
        proves = bool(self.secret) or (self.tls is not None and config.tls_client_auth)
        self.access = AccessFeed(
            directory,
            run_in_thread,
            proves=proves,
            age_max=config.rights_age_max_seconds,
            starts_protected=proves and config.admin_password_file is not None,
            wall_clock=time.time,
        )
        self.authenticator = authenticator = self.access.authenticator
        self.token_monitor = TokenMonitor(authenticator, directory, run_in_thread)
        file = directory / node_directory.AUDIT_FILE
        log = logs.audit_writer(file, bytes_max=config.log_bytes_max, files=config.log_files)
        authenticator.audit = AuditLog(log.put, lambda: event_file.time_text(time.time()))
        self.audit_writer = log
        self.logins = CredentialVerifier(
            authenticator, run_in_thread, time.monotonic, secrets.token_bytes
        )
        self._make_transport = partial(
            GrpcTransport,
            cluster,
            config.node,
            direct=config.direct_connections,
            credential=node_secret.proof(self.secret, cluster, config.node),
            book=AddressBook(),  # shared by all connections; `GroupServices` fills it
        )

    def make_transports(
        self, keys: Callable[[], AuthorizingService | None]
    ) -> tuple[GrpcTransport, GrpcTransport]:
        """Create the client and peer transports."""
        config, tls = self._config, self.tls
        shares = open_files.connection_limits(open_file_limit(), tls=tls is not None)
        known = self.known_nodes if tls is not None and config.tls_client_auth else None

        def make(endpoint: AuditEndpoint, address: str, limits: PortLimits) -> GrpcTransport:
            is_peers, authorizer = endpoint == "peers", None
            # With TLS, every peer presents a certificate, which is sufficient (`node_tls.py`).
            if tls is None or not is_peers:
                callers = RpcAuthorizer(
                    self.authenticator, self._cluster, self.secret, known,
                    only_nodes=is_peers, keys=keys, accepted=self._accepted_secret,
                )  # fmt: skip
                authorizer = AuditedCalls(callers, self.authenticator, endpoint)
            return self._make_transport(
                address=Address(address),
                bind=Address(config.bind_address(address)),
                tls=None if tls is None else tls.peers if is_peers else tls.clients,
                limits=limits,
                direct_port_offset=config.direct_port_offset,
                authorizer=OldNodeFilter(authorizer, self.authenticator, only_nodes=is_peers),
                close_idle=is_peers,
            )

        clients = make("clients", config.client, shares.clients)
        return clients, make("peers", config.peer, shares.peers)

    def make_watch_transport(self) -> GrpcTransport:
        """Create separate connections for the watches that this node runs for HTTP clients."""
        return self._make_transport(tls=self.tls.peers if self.tls is not None else None)


async def run_in_thread(work: Callable[[], T]) -> T:
    """Run blocking work in a thread, so that the event loop stays responsive."""
    return await asyncio.get_running_loop().run_in_executor(None, work)


def load_tls(settings: NodeConfig, known: KnownNodes | None) -> NodeTls | None:
    """Load a node's certificates, or return None if TLS is disabled."""
    files = tls_files_of(settings)
    if files is None:
        return None
    return NodeTls(
        files,
        ask_clients=settings.tls_client_auth,
        known=known,
        clock=time.monotonic,
        addresses=advertised_addresses(settings),
    )


def transport_as_node(directory: Path, settings: NodeConfig) -> GrpcTransport:
    """Return a client-only transport that authenticates as the node in `directory`."""
    files = tls_files_of(settings)
    tls = files.dialling(time.monotonic) if files is not None else None
    cluster = node_directory.identity(directory).cluster
    secret = node_secret.read(directory, settings.node_secret_file)
    proof = node_secret.proof(secret, cluster, settings.node)
    return GrpcTransport(cluster, settings.node, tls=tls, credential=proof)
