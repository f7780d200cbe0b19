"""Counts requests, and serves `/metrics`: the node's numbers, in the form that Prometheus reads.

While requests are served, nothing is done for Prometheus. A scrape reads plain numbers that the
parts of the node keep anyway. A group's figures have its id as the label `group`. There are no
figures for single shards or keys, so that a scrape stays small.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
)
from prometheus_client.registry import Collector

from raft.histogram import BOUNDS_US, Histogram
from raft.host.host import Host
from raft.types import NO_REPLICA
from shardctrler.node_states import NodeState
from shardkv.datadir.disk_space import disk_usage
from shardkv.datadir.node_directory import NodeDatabases
from shardkv.diagnosis.readiness import reasons_not_ready
from shardkv.hinted_handoff.queue import HintedWriteQueue
from shardkv.http.cluster import placement_of
from shardkv.http.node_view import AccessStats, RunningNode, StartingNode
from shardkv.node.assembly import GroupServices
from shardkv.node.auth.audit import DOORS
from shardkv.protocol.admin import NodeStatus, ReplicaStatus


class HttpMetrics:
    """Requests by kind and status, their latency by kind, and how many are under way.

    Args:
        clock: Seconds that only go forward.
    """

    __slots__ = ("_clock", "latency", "requests", "under_way")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.requests: dict[tuple[str, int], int] = {}
        self.latency: dict[str, Histogram] = {}
        self.under_way = 0

    def began(self) -> float:
        """Count a request that has come; returns what `ended` needs."""
        self.under_way += 1
        return self._clock()

    def ended(self, kind: str, status: int, begun: float) -> None:
        """Count the request's answer.

        Args:
            kind: The route's name in metrics: one of a fixed few.
            begun: What `began` has returned.
        """
        self.under_way -= 1
        label = (kind, status)
        self.requests[label] = self.requests.get(label, 0) + 1
        histogram = self.latency.get(kind)
        if histogram is None:
            histogram = self.latency[kind] = Histogram()
        histogram.observe(self._clock() - begun)

    @property
    def total(self) -> int:
        return sum(self.requests.values())

    @property
    def errors(self) -> int:
        """How many requests were answered with a status of 500 or more."""
        return sum(n for (_, status), n in self.requests.items() if status >= 500)


MEDIA_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

Aside = Callable[[Callable[[], Any]], Awaitable[Any]]
Family = CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily


class HttpStats(NamedTuple):
    """What the node's HTTP counts."""

    measures: HttpMetrics
    connections: int
    refused: Mapping[str, int]  # why -> connections
    watchers: int


class NodeMetrics:
    """The text of `/metrics`.

    Args:
        running: Gives the node's parts; None while it is starting.
    """

    def __init__(
        self,
        node: StartingNode,
        running: Callable[[], RunningNode | None],
        http: Callable[[], HttpStats],
    ) -> None:
        self._storage = node.storage
        self._sizes: dict[str, int] = {}
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(_NodeCollector(node, running, http, self._sizes))
        ProcessCollector(registry=self._registry)

    async def text(self) -> bytes:
        stored = await self._storage()
        self._sizes.update(log=stored.log_bytes, data=stored.data_bytes)
        return generate_latest(self._registry)


class _NodeCollector(Collector):
    def __init__(
        self,
        node: StartingNode,
        running: Callable[[], RunningNode | None],
        http: Callable[[], HttpStats],
        sizes: Mapping[str, int],
    ) -> None:
        self._start, self._running, self._http, self._sizes = node, running, http, sizes

    def collect(self) -> Iterator[Family]:
        start, status, node = self._start, self._start.status(), self._running()
        if node is None:
            yield from _node(status, ())
        else:
            yield from _node(status, node.owed(), node.well())
        yield from _http(self._http())
        yield from _access(start.access())
        yield from _replicas(status)
        yield _frames(start.frames())
        yield from _disk(start, self._sizes)
        if start.tls_not_after is not None:
            yield _gauge(
                "shardkv_tls_not_after_seconds",
                "When the first of the node's certificates expires, its CA's too, since the epoch.",
                start.tls_not_after(),
            )
        if node is not None:
            yield from _operations(node)
            yield from _raft(node.host)
            yield _wished(status, node.copies_wished)
            yield _placement(placement_of(node.view, status.node))
            yield from _shards(status, node)
            yield from _transactions(node.assembly)
            yield _levels(node.assembly)
            yield from _locks(node.assembly)
            yield from _databases(node.databases)
            if node.assembly.keeper is not None:
                yield from _kept(node.assembly.keeper)
            yield from _inspected(*node.inspector.counts if node.inspector else (0, 0))


def _node(status: NodeStatus, owed: Sequence[int], well: Collection[int] = ()) -> Iterator[Family]:
    info = GaugeMetricFamily(
        "shardkv_node_info", "Which node this is; always 1.", labels=("node", "cluster", "version")
    )
    info.add_metric((status.node, status.cluster.hex(), status.version), 1)
    yield info
    ready = not reasons_not_ready(status, owed, well)
    yield _gauge("shardkv_ready", "1 if the node is ready, as /readyz says.", int(ready))
    yield _gauge("shardkv_tasks", "Tasks of the node's event loop.", len(asyncio.all_tasks()))
    yield _gauge("shardkv_uptime_seconds", "Since the process started.", status.uptime_ms / 1000)
    yield _gauge(
        "shardkv_config_number", "The newest configuration heard of.", status.config_number
    )


def _access(access: AccessStats) -> Iterator[Family]:
    yield _gauge(
        "shardkv_access_version", "Of the table of users that holds here; 0: there is none.",
        access.version,
    )  # fmt: skip
    yield _gauge(
        "shardkv_access_age_seconds", "For how long this node may have missed a change of users.",
        access.age,
    )  # fmt: skip
    refusals = CounterMetricFamily(
        "shardkv_access_refusals", "Logins and calls that were refused; audit.log says whose.",
        labels=("door",),
    )  # fmt: skip
    for door in DOORS:
        refusals.add_metric((door,), access.refusals.get(door, 0))
    yield refusals
    yield _counter(
        "shardkv_audit_lost", "Lines of audit.log that the disk did not take in time, or at all.",
        access.lines_lost,
    )  # fmt: skip


def _kept(keeper: HintedWriteQueue) -> Iterator[Family]:
    about = keeper.about()
    yield _gauge("shardkv_kept_keys", "Keys with writes that only this node has.", about.keys)
    yield _gauge("shardkv_kept_bytes", "About what these take.", about.size)
    yield _gauge("shardkv_kept_age_seconds", "Of the oldest of them.", about.age_ms / 1000)
    yield _gauge("shardkv_kept_damaged", "Kept writes that cannot be read.", about.damaged)
    writes = CounterMetricFamily(
        "shardkv_kept_writes",
        "Writes that were hinted here (kept), that reached their key (delivered) or became "
        "siblings (copied), and the deletes among those siblings (dropped).",
        labels=("what",),
    )
    for what, count in keeper.counts.items():
        writes.add_metric((what,), count)
    yield writes


def _inspected(compared: int, differing: int) -> Iterator[Family]:
    total = CounterMetricFamily(
        "shardkv_shards_compared", "Shards of groups led here whose replicas were compared."
    )
    total.add_metric((), compared)
    yield total
    yield _gauge(
        "shardkv_shards_differing",
        "Shards of groups led here of which a replica holds something else than another.",
        differing,
    )


def _http(http: HttpStats) -> Iterator[Family]:
    measures = http.measures
    requests = CounterMetricFamily(
        "shardkv_http_requests", "HTTP requests answered; 499: the client left before.",
        labels=("kind", "status"),
    )  # fmt: skip
    for (kind, status), count in sorted(measures.requests.items()):
        requests.add_metric((kind, str(status)), count)
    yield requests
    yield _histograms(
        "shardkv_http_request_seconds", "From a request's headers to the end of its answer.",
        "kind", measures.latency,
    )  # fmt: skip
    yield _gauge(
        "shardkv_http_requests_under_way", "HTTP requests being answered.", measures.under_way
    )
    yield _gauge("shardkv_http_connections", "Open HTTP connections.", http.connections)
    refused = CounterMetricFamily(
        "shardkv_http_refused_connections",
        "Connections closed for what came by them, before any request.",
        labels=("why",),
    )
    for why, count in sorted({"bad-request": 0, **http.refused}.items()):
        refused.add_metric((why,), count)
    yield refused
    yield _gauge("shardkv_http_watchers", "Readers of /events.", http.watchers)


def _operations(node: RunningNode) -> Iterator[Family]:
    service = node.assembly.service
    meter = service.meter
    operations = CounterMetricFamily(
        "shardkv_operations", "Operations answered by groups on this node, for whatever client.",
        labels=("kind",),
    )  # fmt: skip
    for kind, count in zip(("read", "write"), meter.operations, strict=True):
        operations.add_metric((kind,), count)
    yield operations
    yield _histograms(
        "shardkv_operation_seconds",
        "How long the frames took that held these operations; with a write in it: a write.",
        "kind", {"read": meter.reads, "write": meter.writes},
    )  # fmt: skip
    yield _gauge(
        "shardkv_operations_in_flight", "Operations waiting for their answer.", service.operations
    )
    yield _gauge(
        "shardkv_watches",
        "Watches that wait here for a change, one for each group led here that they follow.",
        node.assembly.news.questions,
    )
    proposals = GaugeMetricFamily(
        "shardkv_proposals_waiting", "Commands that wait to be committed and applied.",
        labels=("group",),
    )  # fmt: skip
    for gid, group in sorted(node.assembly.groups.items()):
        proposals.add_metric((str(gid),), group.server.rsm.pending)
    yield proposals
    rejected = CounterMetricFamily(
        "shardkv_operations_rejected", "Operations turned away before anything was done.",
        labels=("why",),
    )  # fmt: skip
    for why in sorted({"node_full": 0, "group_late": 0, "no_room": 0, **meter.rejected}):
        rejected.add_metric((why,), meter.rejected.get(why, 0))
    yield rejected
    yield _histograms(
        "shardkv_apply_seconds", "Batches of committed entries, applied in memory.", "", meter.apply
    )


_RAFT: Final[tuple[tuple[str, str, Callable[[ReplicaStatus], int]], ...]] = (
    ("term", "The replica's term.", lambda r: r.term),
    ("commit_index", "Known to be committed.", lambda r: r.commit),
    ("applied_index", "Applied here.", lambda r: r.applied),
    ("last_index", "The end of the log here.", lambda r: r.last),
    ("lag_entries", "Known to be committed and not applied.", lambda r: r.commit - r.applied),
    ("log_bytes", "What the log holds here.", lambda r: r.log_bytes),
    ("leads", "1 if this replica leads its group.", lambda r: int(r.leads)),
    ("has_leader", "1 if this replica hears a leader.", lambda r: int(bool(r.leader))),
    ("stopped", "1 if this replica fell silent; its log says why.", lambda r: int(bool(r.stopped))),
    ("voters", "Voters of the group.", lambda r: len(r.voters)),
)


def _placement(current: str | None) -> Family:
    family = GaugeMetricFamily(
        "shardkv_node_placement",
        "1 for this node's placement state, 0 for the others; all 0 until it has registered.",
        labels=("state",),
    )
    for label in dict.fromkeys(state.label for state in NodeState):
        family.add_metric((label,), int(label == current))
    return family


def _wished(status: NodeStatus, wished: Callable[[int], int]) -> Family:
    family = GaugeMetricFamily(
        "shardkv_raft_voters_wished",
        "Voters that the group is to have; 0 if nobody has said.",
        labels=("group",),
    )
    for replica in status.replicas:
        if not replica.superseded:
            family.add_metric((str(replica.gid),), wished(replica.gid))
    return family


def _replicas(status: NodeStatus) -> Iterator[Family]:
    for name, words, value in _RAFT:
        family = GaugeMetricFamily(f"shardkv_raft_{name}", words, labels=("group",))
        for replica in status.replicas:
            if not replica.superseded:
                family.add_metric((str(replica.gid),), value(replica))
        yield family


def _raft(host: Host) -> Iterator[Family]:
    led = CounterMetricFamily(
        "shardkv_raft_elections_won", "How often this replica became leader.", labels=("group",)
    )
    behind = GaugeMetricFamily(
        "shardkv_raft_follower_lag_entries",
        "Of a leader: what a member has not acknowledged.",
        labels=("group", "member"),
    )
    for gid, own in sorted(host.replicas.items()):
        led.add_metric((str(gid),), own.times_led)
        if not own.leads:
            continue
        last = own.core.log.last.index
        for id_, progress in sorted(own.core.progress.items()):
            member = own.member(id_)
            if id_ not in (NO_REPLICA, own.id) and member is not None:
                behind.add_metric((str(gid), str(member.node)), last - progress.match)
    yield led
    yield behind
    yield _counter(
        "shardkv_raft_frames_sent", "Frames to other nodes, the messages of many groups in each.",
        host.frames_sent,
    )  # fmt: skip
    yield _counter("shardkv_raft_messages_sent", "What the frames held.", host.messages_sent)
    reads = CounterMetricFamily(
        "shardkv_raft_log_reads",
        "How often entries of the log were read: from memory (hit) or from the disk (miss).",
        labels=("group", "result"),
    )
    for gid, own in sorted(host.replicas.items()):
        read = own.core.log
        reads.add_metric((str(gid), "hit"), read.reads - read.reads_back)
        reads.add_metric((str(gid), "miss"), read.reads_back)
    yield reads
    dropped = CounterMetricFamily(
        "shardkv_raft_messages_dropped", "What came from other nodes and was not taken.",
        labels=("why",),
    )  # fmt: skip
    for why, count in sorted({"no such replica": 0, **host.messages_dropped()}.items())[:50]:
        dropped.add_metric((why,), count)
    yield dropped


def _frames(counts: Mapping[str, int]) -> Family:
    frames = CounterMetricFamily(
        "shardkv_peer_frames",
        "Frames between nodes: sent, dropped because a channel was full or lost its connection; "
        "received, and of these failed (a bug of either end: see the log).",
        labels=("outcome",),
    )
    for outcome, count in sorted(counts.items()):
        frames.add_metric((outcome,), count)
    return frames


def _shards(status: NodeStatus, node: RunningNode) -> Iterator[Family]:
    shards = GaugeMetricFamily(
        "shardkv_shards", "Shards of a group by phase, as this replica knows it.",
        labels=("group", "phase"),
    )  # fmt: skip
    for replica in status.replicas:
        phases: dict[str, int] = {"serving": 0} if replica.gid else {}
        for shard in replica.shards:
            phases[shard.phase] = phases.get(shard.phase, 0) + 1
        for phase, count in sorted(phases.items()):
            shards.add_metric((str(replica.gid), phase), count)
    yield shards
    missing = GaugeMetricFamily(
        "shardkv_shards_not_served",
        "Of a group that is led here: shards that the newest configuration gives it, and that it "
        "neither serves nor gets.",
        labels=("group",),
    )
    for gid, those in sorted(node.missing().items()):
        missing.add_metric((str(gid),), len(those))
    yield missing
    yield _counter(
        "shardkv_migration_received_bytes", "Rows of shards that were copied to groups led here.",
        node.assembly.copied_bytes,
    )  # fmt: skip
    yield _counter(
        "shardkv_migration_sent_bytes", "Rows of shards that other groups were given from here.",
        node.assembly.service.given_bytes,
    )  # fmt: skip


_UNFINISHED: Final = {
    "parts": "Parts of transactions over groups that keep keys locked.",
    "outcomes": "Transactions that are done and not yet finished by all.",
    "unheard": "Parts whose keys stay locked, since the home does not answer.",
}


def _transactions(assembly: GroupServices) -> Iterator[Family]:
    families = {
        name: GaugeMetricFamily(f"shardkv_transaction_{name}", words, labels=("group",))
        for name, words in _UNFINISHED.items()
    }
    settled = CounterMetricFamily(
        "shardkv_transactions_settled",
        "What leaders here have finished because its client did not.",
        labels=("group",),
    )
    for gid, group in sorted(assembly.groups.items()):
        machine, label = group.server.machine, (str(gid),)
        families["parts"].add_metric(label, sum(1 for _ in machine.parts()))
        families["outcomes"].add_metric(label, sum(1 for _ in machine.outcomes()))
        families["unheard"].add_metric(label, len(group.settling.unheard))
        settled.add_metric(label, group.settling.settled)
    yield from families.values()
    yield settled


def _levels(assembly: GroupServices) -> Family:
    family = GaugeMetricFamily(
        "shardkv_command_format",
        "The newest format of commands that the group has taken: programs that do not know it "
        "cannot run the group any more.",
        labels=("group",),
    )
    for gid, group in sorted(assembly.groups.items()):
        family.add_metric((str(gid),), group.server.machine.level)
    return family


def _databases(databases: NodeDatabases | None) -> Iterator[Family]:
    waiting = GaugeMetricFamily(
        "shardkv_fsync_waiting", "Batches that wait for the disk.", labels=("database",)
    )
    syncs: dict[str, Histogram] = {}
    reads = CounterMetricFamily(
        "shardkv_row_reads",
        "Single rows read by state machines: from memory, where the latest writes gather, or by "
        "LevelDB.",
        labels=("source",),
    )
    if databases is not None:
        waiting.add_metric(("log",), databases.log_disk.waiting)
        syncs["log"] = databases.log_disk.syncs
        reads.add_metric(("leveldb",), databases.data_disk.reads_of_tables)
        reads.add_metric(("memory",), databases.data_disk.reads_of_memory)
    yield waiting
    yield _histograms("shardkv_fsync_seconds", "Synced batches.", "database", syncs)
    yield reads


def _disk(node: StartingNode, database_bytes: Mapping[str, int]) -> Iterator[Family]:
    sizes = GaugeMetricFamily(
        "shardkv_database_bytes",
        "Files of a database, up to a minute ago. Large values that both have count in each.",
        labels=("database",),
    )  # fmt: skip
    for name, size in sorted(database_bytes.items()):
        sizes.add_metric((name,), size)
    yield sizes
    yield _gauge(
        "shardkv_disk_full",
        "1 while less than free_percent_min of the disk is free: clients' writes are refused.",
        int(not node.roomy()),
    )
    space = disk_usage(node.directory)
    yield _gauge("shardkv_disk_free_bytes", "Free where the node keeps its data.", space.free)
    yield _gauge("shardkv_disk_total_bytes", "All that this volume holds.", space.total)


def _locks(assembly: GroupServices) -> Iterator[Family]:
    held = GaugeMetricFamily(
        "shardkv_locks_held", "Locks of a group that is led here.", labels=("group",)
    )
    waiting = GaugeMetricFamily(
        "shardkv_locks_waiting", "Clients that wait for a lock of such a group.", labels=("group",)
    )
    for gid, locks in sorted(assembly.locks().items()):
        held.add_metric((str(gid),), len(locks))
        waiting.add_metric((str(gid),), sum(lock.waiting for lock in locks))
    yield held
    yield waiting


def _gauge(name: str, words: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(name, words, value=value)


def _counter(name: str, words: str, value: float) -> CounterMetricFamily:
    return CounterMetricFamily(name, words, value=value)


def _histograms(
    name: str, words: str, label: str, histograms: Histogram | Mapping[str, Histogram]
) -> HistogramMetricFamily:
    family = HistogramMetricFamily(name, words, labels=(label,) if label else ())
    rows: Iterable[tuple[Sequence[str], Histogram]]
    if isinstance(histograms, Histogram):
        rows = [((), histograms)]
    else:
        rows = [((key,), histograms[key]) for key in sorted(histograms)]
    for labels, histogram in rows:
        family.add_metric(labels, buckets=buckets_of(histogram), sum_value=histogram.total_us / 1e6)
    return family


def buckets_of(histogram: Histogram) -> list[Any]:
    """Pairs of an upper bound in seconds, and how many were not above it; the last has no bound."""
    found, sofar = [], 0
    bounds = [f"{bound / 1e6:g}" for bound in BOUNDS_US]
    for bound, count in zip([*bounds, "+Inf"], histogram.buckets, strict=True):
        sofar += count
        found.append((bound, sofar))
    return found
