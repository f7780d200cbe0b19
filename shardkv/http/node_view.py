"""The HTTP layer's view of its node: limited during startup, and complete once the node runs."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from labrpc.transport import Transport
from raft.host.host import Host
from shardctrler.types import CONTROLLER, View
from shardkv.cluster.healing.healer import Healer
from shardkv.cluster.verify.scrubber import Scrubber
from shardkv.datadir.node_directory import NodeDatabases
from shardkv.diagnosis.events import EventLog
from shardkv.diagnosis.health import PENDING, Finding, Kind
from shardkv.diagnosis.readiness import local_findings
from shardkv.diagnosis.replication import desired_replication
from shardkv.diagnosis.shard_availability import unserved_here
from shardkv.http.cluster_events import MonitorContext
from shardkv.node.admin_service import node_progress
from shardkv.node.assembly import GroupServices
from shardkv.node.auth.audit import AuditEndpoint
from shardkv.node.compaction import Compactor
from shardkv.node.event_log import EventRecorder
from shardkv.protocol.admin import NodeLoad, NodeLocation, NodeStatus, NodeStorage
from shardkv.protocol.hinted_handoff import HintQueueStatus
from shardkv.protocol.self_check import SelfCheck
from shardkv.store.async_store import AsyncStore

if TYPE_CHECKING:
    from shardkv.node.tracing import Tracing


class AccessStats(NamedTuple):
    """A node's access control statistics."""

    version: int = 0
    """Version of the user table, or 0 if there is none or the node has not received it."""
    age: float = 0.0
    """Seconds for which the node may have missed changes to the user table."""
    refusals: Mapping[AuditEndpoint, int] = MappingProxyType({})
    lines_lost: int = 0
    """Number of lines lost from `audit.log`."""


class StartingNode(NamedTuple):
    """The parts of a node that are available from the start of the process."""

    node: str
    directory: Path
    transport: Transport
    status: Callable[[], NodeStatus]
    load: Callable[[], NodeLoad]
    storage: Callable[[], Awaitable[NodeStorage]]
    tracing: "Tracing | None" = None
    frames: Callable[[], Mapping[str, int]] = dict
    """Returns the counts of peer frames by outcome (`GrpcTransport.frames`)."""
    fallback_streams: Callable[[], Mapping[str, int]] = dict
    """Returns `GrpcServer.fallback_streams` of the client and peer ports."""
    offers_missed: Callable[[], Mapping[str, int]] = dict
    """Returns `GrpcServer.offers_missed` of the client and peer ports."""
    has_disk_space: Callable[[], bool] = lambda: True
    """Returns whether there is enough free disk space for client writes."""
    locations: Callable[[], Iterable[NodeLocation]] = tuple
    """Returns the data directories of the nodes, as far as this node knows them."""
    tls_not_after: Callable[[], float] | None = None
    """Returns when the node's certificates expire (`NodeTls.not_after`). None without TLS."""
    access: Callable[[], AccessStats] = AccessStats
    self_check: Callable[[bool], SelfCheck] = lambda _: SelfCheck()
    """Returns the node's latest report on itself, with its details if the argument is true."""
    is_creating_admin: Callable[[], bool] = lambda: False
    """Returns whether the node admits no client yet, because it is creating the first user."""


class RunningNode(NamedTuple):
    """The components of a node that has finished starting."""

    start: StartingNode
    store: AsyncStore
    host: Host
    assembly: GroupServices
    databases: NodeDatabases | None = None
    """None if the node keeps everything in memory."""
    event_recorder: EventRecorder | None = None
    """Maintains the event log. None if the node has no event recorder."""
    scrubber: Scrubber | None = None
    """Compares replicas. None if the node has no scrubber."""
    compactor: Compactor | None = None
    """Frees disk space. None if the node keeps everything in memory."""
    healer: Healer | None = None
    """Repairs and rebalances the cluster. None if the node has no healer."""

    @property
    def view(self) -> View | None:
        """The latest configuration known to this node."""
        return self.assembly.feed.view

    def monitor_context(self) -> MonitorContext:
        """Return the context for the cluster monitor."""
        start, recorder = self.start, self.event_recorder
        return MonitorContext(
            start.node,
            start.status,
            start.load,
            lambda: self.view,
            start.transport,
            EventLog() if recorder is None else recorder.events,
            start.locations,
        )

    def hint_status(self) -> HintQueueStatus | None:
        """Return the status of this node's hinted writes."""
        return None if self.assembly.hint_queue is None else self.assembly.hint_queue.status()

    def warnings(self) -> tuple[str, ...]:
        """Return the warnings that this node can determine without any RPCs.

        They cover unserved shards, outages and undelivered hinted writes.
        """
        survey = self.event_recorder.survey if self.event_recorder is not None else None
        missing = [
            f"group {gid}, which this node leads, is not serving {len(shards)} of its shards"
            for gid, shards in self.unserved_shards().items()
            if shards
        ]
        outage = survey.outage_reason() if survey is not None else ""
        hints = self.hint_status()
        return (
            *missing,
            *([outage] if outage else []),
            *(hints.warnings if hints else ()),
        )

    def unserved_shards(self) -> Mapping[int, Sequence[int]]:
        """See `unserved_here`."""
        view = self.view
        return unserved_here(view.config if view is not None else None, self.start.status())

    def replication_factor_of(self, gid: int) -> int:
        """Return a group's desired replication factor, or 0 if none is set."""
        view = self.view
        if view is None or gid not in (CONTROLLER, *view.config.groups):
            return 0
        return desired_replication(view.directory).of(gid)


def findings_of(
    status: NodeStatus,
    node: RunningNode | None,
    warnings: Sequence[str] = (),
    *,
    show_details: bool = False,
) -> list[Finding]:
    """Diagnose this node. `node` is None while it is starting.

    Args:
        show_details: Whether the caller may see paths and settings.
    """
    if node is None:
        return local_findings(status, warnings=warnings)
    synced = () if node.event_recorder is None else node.event_recorder.synced_groups
    progress = node_progress(node.host, node.assembly.service)
    check = node.start.self_check(show_details)
    found = local_findings(status, node.view, synced, progress, check, warnings)
    if node.start.is_creating_admin():
        text = f"{status.node} admits no client until the user admin exists"
        found.append(Finding(Kind.NODE_STARTING, PENDING, text, status.node))
    return found
