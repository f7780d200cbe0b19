"""Report a node's status, load, storage use and warnings over RPC and HTTP.

Components that have not started yet contribute zeros or empty lists.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass, field
from typing import TYPE_CHECKING, Final

from labrpc.transport import Transport
from raft.host.background import start_background_task
from shardkv import __version__
from shardkv.access.tokens import secret_fingerprint
from shardkv.cluster.admin.auth_setup import NODE_AUTH_REQUIRED
from shardkv.datadir.disk_space import DatabaseSizes, DiskSpace
from shardkv.datadir.peer_directories import PeerDirectories
from shardkv.diagnosis.events import encode_event
from shardkv.group.server.request_metrics import node_load
from shardkv.node.migration_monitor import sent_bytes
from shardkv.node.rehearser import Rehearser
from shardkv.process.components import Components, ProcessState
from shardkv.process.node_auth import NodeAuth
from shardkv.protocol import access as access_protocol
from shardkv.protocol import admin
from shardkv.protocol import backup as backups
from shardkv.protocol.admin import NodeLoad, NodeStatus, NodeStorage
from shardkv.protocol.locks import summarize_locks
from shardkv.protocol.monitoring import (
    DETAILS,
    DetailsRequest,
    NodeDetails,
    NodeDisk,
    NodeReport,
    ReportRequest,
)
from shardkv.protocol.self_check import (
    DATA_FILES,
    SELF_CHECK,
    Problem,
    SelfCheck,
    SelfCheckRequest,
)
from shardkv.settings import values
from shardkv.settings.backup_settings import settings_for_backup
from shardkv.settings.sources import Settings
from shardkv.settings.table import AUTH_HINT, NodeConfig
from shardkv.util.text import one_line

if TYPE_CHECKING:
    from shardkv.http.node_view import AccessStats

DETAIL_CHARACTERS_MAX: Final = 1000
PROBLEMS_MAX: Final = 8
STORAGE_SECONDS: Final = 0.5
"""How long a report waits for the databases' sizes. It must be sent even if the disk hangs."""
REPAIRED_FILES: Final = (
    "data files were damaged and repaired; `shardkv status` shows an operator which"
)


@dataclass(repr=False, eq=False)
class StatusReporter:
    """The builder of one node's status reports.

    Args:
        cluster: The cluster ID.
        auth: Includes the secret that the cluster's nodes share. Only its fingerprint is reported.
        port_warnings: Returns the warnings of the node's gRPC ports.
    """

    settings: Settings
    cluster: bytes
    state: ProcessState
    components: Components
    _: KW_ONLY
    auth: NodeAuth
    rehearser: Rehearser
    disk_space: DiskSpace
    database_sizes: DatabaseSizes
    peer_directories: PeerDirectories
    port_warnings: Callable[[], tuple[str, ...]]
    _measuring: asyncio.Task[None] | None = field(default=None, init=False)
    _storage: NodeStorage | None = field(default=None, init=False)

    def serve(self, transport: Transport) -> None:
        """Register the RPCs that return reports.

        `AdminService` replaces the handler of `admin.status` once the replicas are running.
        """

        async def self_check(request: SelfCheckRequest) -> SelfCheck:
            is_current = self.state.phase == "running" and await self.rehearser.refresh(request)
            return self.self_check(False)._replace(is_current=int(is_current))

        transport.serve(SELF_CHECK, admin.rpc_handler(SelfCheckRequest, self_check))
        transport.serve(DETAILS, admin.rpc_handler(DetailsRequest, self.details))
        backup_settings = backups.NodeSettings(
            tuple(settings_for_backup(self.settings.config).items())
        )
        transport.serve(backups.SETTINGS, _handler(lambda: backup_settings))
        transport.serve(access_protocol.VERSION, _handler(self._auth_status))
        transport.serve(admin.STATUS, _handler(self._startup_status))

    def _startup_status(self) -> NodeStatus:
        """Answer a call that arrived during startup, which may have ended since.

        A running node that reports no replicas would be diagnosed as having lost its data.
        """
        return self.full_status() if self.state.phase == "running" else self.node_status()

    def node_status(self) -> NodeStatus:
        """Return the node's status without its replicas."""
        view, config = self.components.view, self.settings.config
        nodes = view.directory.nodes if view is not None else {}
        return NodeStatus(
            node=config.node,
            cluster=self.cluster,
            version=__version__,
            pid=os.getpid(),
            boot=self.state.boot_id,
            uptime_ms=self.state.uptime_ms(),
            client=config.client,
            peer=config.peer,
            http=http_address(config),
            nshards=self.state.shards.nshards,
            state=self.state.phase,
            config_number=view.config.number if view is not None else 0,
            known=tuple((str(node), addresses.client) for node, addresses in nodes.items()),
            replicas=(),
        )

    def full_status(self) -> NodeStatus:
        """Return the node's status, including the replicas that are running."""
        service = self.components.admin
        return service.full_status() if service is not None else self.node_status()

    def load(self) -> NodeLoad:
        """Return the node's request and disk sync statistics."""
        components, databases = self.components, self.components.databases
        http = components.http.metrics if components.http is not None else None
        service = components.assembly.service if components.assembly is not None else None
        return node_load(
            self.state.boot_id,
            service.metrics if service is not None else None,
            service.operations if service is not None else 0,
            (http.total, http.errors) if http is not None else (0, 0),
            databases.log_disk.synced.latency if databases is not None else None,
        )

    async def storage(self) -> NodeStorage:
        """Return the sizes of the databases and the read counters of the data database."""
        data_bytes, log_bytes = await self.database_sizes.get()
        databases = self.components.databases
        disk = databases.data_disk if databases is not None else None
        reads = (disk.buffer_reads, disk.table_reads) if disk is not None else (0, 0)
        return NodeStorage(*reads, data_bytes, log_bytes)

    async def add_statistics(self, report: NodeReport, request: ReportRequest) -> NodeReport:
        """Complete a report of `AdminService`."""
        http, recorder = self.components.http, self.components.event_recorder
        if request.storage:
            if self._measuring is None or self._measuring.done():
                self._measuring = start_background_task(
                    self._measure(), "the databases were not measured"
                )
            await asyncio.wait([self._measuring], timeout=STORAGE_SECONDS)
            report = report._replace(storage=self._storage)
        if request.history and http is not None:
            report = report._replace(history=http.load_samples())
        if request.events and recorder is not None:
            report = report._replace(events=tuple(map(encode_event, recorder.events.after(0))))
        space = self.disk_space.space
        return report._replace(load=self.load(), space=NodeDisk(space.free, space.total))

    async def _measure(self) -> None:
        self._storage = await self.storage()

    async def details(self, request: DetailsRequest) -> NodeDetails:
        """Return what only operators may see."""
        warnings = [f"{self.settings.config.node}: {text}" for text in self._connection_warnings()]
        if (assembly := self.components.assembly) is not None:
            warnings += assembly.cluster_level.warnings()
        locations = self.peer_directories.known()
        details = NodeDetails(self._alarms(True), tuple(warnings), locations, self.self_check(True))
        if request.locks:
            groups = assembly.locks().values() if assembly is not None else ()
            details = details._replace(locks=summarize_locks(groups))
        if request.config and assembly is not None:
            feed, by_config = assembly.feed, assembly.service.sent_bytes_by_config
            details = details._replace(sent=sent_bytes(feed, by_config, request.config))
        return details

    def auth_metrics(self) -> "AccessStats":
        """Return the authentication and audit metrics for the HTTP server."""
        from shardkv.http.node_view import AccessStats

        refusals = self.auth.authenticator.audit.refusals
        lost = self.auth.audit_writer.lost
        return AccessStats(self._users_version(), self.auth.access.age, refusals, lost)

    def self_check(self, show_details: bool) -> SelfCheck:
        """Return the latest restart rehearsal and the node's current warnings.

        Args:
            show_details: Whether the caller may see data paths and the text of settings.
        """
        databases = self.components.databases
        rehearsal = self.rehearser.latest
        damaged = databases.monitor.alarms if databases else ()
        repaired = databases.monitor.warnings if databases else ()
        found = (*(Problem(DATA_FILES, text) for text in damaged), *rehearsal.problems)
        problems = dict.fromkeys(
            Problem(subject, one_line(detail, DETAIL_CHARACTERS_MAX) if show_details else "")
            for subject, detail in found
        )
        if repaired and not show_details:
            repaired = (REPAIRED_FILES,)
        tls, warnings = self.auth.tls, self._warnings(show_details)
        has_details = not show_details and (
            problems or repaired or warnings != self._warnings(True)
        )
        return SelfCheck(
            rehearsal._replace(problems=tuple(problems)[:PROBLEMS_MAX]),
            warnings=(*warnings, *repaired),
            certificate_expiry=0 if tls is None else max(0, int(tls.not_after())),
            accepts_two_secrets=int(self.auth.accepts_two_secrets),
            has_details=int(bool(has_details)),
        )

    def _warnings(self, show_paths: bool) -> tuple[str, ...]:
        authenticator = self.auth.authenticator
        is_open = not authenticator.has_table or authenticator.users.is_open
        return (
            *(warning for warning in self.settings.warnings if is_open or AUTH_HINT not in warning),
            *self.disk_space.warnings,
            *(layer.host.catch_up.warnings if (layer := self.components.assembly) else ()),
            *self.auth.warnings(time.time(), show_paths=show_paths),
            *self._connection_warnings(),
        )

    def cluster_warnings(self, show_keys: bool) -> tuple[str, ...]:
        """Return the evidence for `/health` that `status` gets from `DETAILS` and from the healer.

        Args:
            show_keys: Whether the caller is allowed to see the names of all keys.
        """
        maintenance = self.components.maintenance
        at_risk = maintenance.healer.warnings() if maintenance is not None else ()
        return (*self._alarms(show_keys), *at_risk)

    def _connection_warnings(self) -> tuple[str, ...]:
        refused = (NODE_AUTH_REQUIRED,) if self.auth.access.is_refused else ()
        return (*refused, *self.port_warnings())

    def _alarms(self, show_keys: bool) -> tuple[str, ...]:
        """Return warnings about diverged replicas, duplicate nodes and stuck transactions."""
        components, assembly = self.components, self.components.assembly
        checks = components.scrubber, components.duplicate_detector
        found = [text for check in checks if check is not None for text in check.warnings]
        groups = assembly.groups.values() if assembly is not None else ()
        stuck = [text for group in groups for text in group.resolver.problems(list_keys=show_keys)]
        return (*found, *stuck)

    def _auth_status(self) -> access_protocol.AccessStatus:
        return access_protocol.AccessStatus(
            self._users_version(),
            int(self.auth.access.age * 1000),
            secret_fingerprint(self.auth.secret),
            int(self.auth.tls is not None and self.settings.config.tls_client_auth),
        )

    def _users_version(self) -> int:
        """Return the version of the user table, or 0 if the node has not received one."""
        authenticator = self.auth.authenticator
        return authenticator.users.version if authenticator.has_table else 0


def http_address(config: NodeConfig) -> str:
    """Return the node's HTTP address, or an empty string if HTTP is disabled."""
    return "" if config.http == values.OFF else config.http


def _handler(report: Callable[[], tuple[object, ...]]) -> Callable[[bytes], Awaitable[bytes]]:
    """Return an RPC handler that ignores the request and replies with the encoded report."""

    async def handle(_: bytes) -> bytes:
        return admin.encode(report())

    return handle
