"""What HTTP sees of its node: little while that is starting, and all of its parts once it runs."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from labrpc.transport import Transport
from raft.host.host import Host
from shardctrler.types import CONTROLLER, View
from shardkv.admin.replication_factor import desired_replication, under_replication_warnings
from shardkv.client.clerk import Clerk
from shardkv.datadir.node_directory import NodeDatabases
from shardkv.diagnosis.events import EventLog, LocalGroupView
from shardkv.diagnosis.shard_availability import missing_here
from shardkv.http.cluster_events import MonitorContext
from shardkv.node.assembly import GroupServices
from shardkv.node.auth.audit import Door
from shardkv.node.event_log import EventRecorder, missing_replicas
from shardkv.protocol.admin import NodeLoad, NodeStatus, NodeStorage
from shardkv.protocol.data_directories import NodeLocation
from shardkv.protocol.hinted_handoff import HintQueueStatus
from shardkv.verify.scrubber import Scrubber

if TYPE_CHECKING:
    from shardkv.node.tracing import Tracing


class AccessStats(NamedTuple):
    """What a node counts of who may do what."""

    version: int = 0
    """Of the table of users; 0: there is none, or it was not heard."""
    age: float = 0.0
    """For how many seconds the node may have missed a change of it."""
    refusals: Mapping[Door, int] = MappingProxyType({})
    lines_lost: int = 0
    """Of `audit.log`."""


class StartingNode(NamedTuple):
    """What there is of a node from the first moment on."""

    node: str
    directory: Path
    transport: Transport
    status: Callable[[], NodeStatus]
    load: Callable[[], NodeLoad]
    storage: Callable[[], Awaitable[NodeStorage]]
    tracing: "Tracing | None" = None
    frames: Callable[[], Mapping[str, int]] = dict
    """Counts what became of frames to and from other nodes (`GrpcTransport.frames`)."""
    roomy: Callable[[], bool] = lambda: True
    """Whether enough of the disk is free for clients' writes."""
    homes: Callable[[], Iterable[NodeLocation]] = tuple
    """The directories of nodes, as far as this one knows them."""
    tls_not_after: Callable[[], float] | None = None
    """Until when the node's certificates are valid (`NodeTls.not_after`); None: it has none."""
    access: Callable[[], AccessStats] = AccessStats


class RunningNode(NamedTuple):
    """The parts of a node, made when all of them are there."""

    start: StartingNode
    clerk: Clerk
    host: Host
    assembly: GroupServices
    databases: NodeDatabases | None = None
    """None: all is kept in memory."""
    noticing: EventRecorder | None = None
    """Keeps the log of events; None: nobody does."""
    inspector: Scrubber | None = None
    """Compares replicas; None: nobody does."""

    @property
    def view(self) -> View | None:
        """The newest configuration that was heard of."""
        return self.assembly.feed.view

    def surroundings(self) -> MonitorContext:
        """What watching the cluster needs."""
        start, noticing = self.start, self.noticing
        return MonitorContext(
            start.node,
            start.status,
            start.load,
            start.storage,
            self._replicas if noticing is None else tuple,  # else they are looked at already
            lambda: self.view,
            start.transport,
            EventLog() if noticing is None else noticing.events,
            start.homes,
            self.kept,
        )

    def kept(self) -> HintQueueStatus | None:
        """The writes that this node keeps."""
        return None if self.assembly.keeper is None else self.assembly.keeper.about()

    def owed(self) -> list[int]:
        """See `shardkv.node.event_log.missing_replicas`."""
        return [] if self.view is None else missing_replicas(self.start.node, self.host, self.view)

    def well(self) -> Collection[int]:
        """Groups whose replica here was up to date once since the node started."""
        return () if self.noticing is None else self.noticing.well

    def warnings(self) -> tuple[str, ...]:
        """What keeps shards from being served, as far as this node knows without asking; groups
        that have fewer copies than were wished for; and writes that it keeps."""
        survey = self.noticing.survey if self.noticing is not None else None
        missing = [
            f"group {gid}, which this node leads, is not serving {len(shards)} of its shards"
            for gid, shards in self.missing().items()
            if shards
        ]
        outage = survey.why() if survey is not None else ""
        few = under_replication_warnings(self.view, [self.start.status()])
        kept = self.kept()
        return (*few, *missing, *([outage] if outage else []), *(kept.sentences if kept else ()))

    def missing(self) -> Mapping[int, Sequence[int]]:
        """See `missing_here`."""
        view = self.view
        return missing_here(view.config if view is not None else None, self.start.status())

    def copies_wished(self, gid: int) -> int:
        """How many copies a group is to have; 0: nobody has said."""
        view = self.view
        takes_part = view is not None and gid in (CONTROLLER, *view.config.groups)
        return desired_replication(view.directory).of(gid) if view is not None and takes_part else 0

    def _replicas(self) -> Iterable[LocalGroupView]:
        for gid, replica in sorted(self.host.replicas.items()):
            leader = replica.leader
            yield LocalGroupView(
                gid,
                replica.core.term,
                "" if leader is None else str(leader.node),
                replica.stopped_because or "",
            )
