"""HTTP request metrics, and the Prometheus exporter behind `/metrics`.

The request path does no Prometheus-specific work. A scrape reads plain counters that the node's
components maintain anyway. Per-group metrics carry the group ID in the `group` label. Each shard
has at most four series on a node. No metric names a key or a prefix, because scrapes may be
unauthenticated.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, Final, NamedTuple

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from raft.histogram import BOUNDS_US, Histogram
from raft.host.host import Host
from raft.types import NO_REPLICA
from shardctrler.setting_types import NodeState
from shardctrler.settings import last_backup_time, last_point_time
from shardkv.cluster.healing.summaries import STATES
from shardkv.datadir.disk_space import disk_usage
from shardkv.datadir.node_directory import NodeDatabases
from shardkv.diagnosis.health import ERROR, PENDING, Finding, Kind, texts
from shardkv.http.cluster import placement_of
from shardkv.http.node_view import AccessStats, RunningNode, StartingNode, findings_of
from shardkv.node.assembly import GroupServices
from shardkv.node.auth.audit import AUDIT_ENDPOINTS
from shardkv.node.compaction import Compactor
from shardkv.node.hinted_handoff.queue import HintedWriteQueue
from shardkv.protocol.admin import BalanceReport, NodeStatus, NodeStorage, ReplicaStatus
from shardkv.protocol.monitoring import DEBT_CAUSES


class HttpMetrics:
    """Request counts by kind and status, latency by kind, and the number in flight.

    Args:
        clock: Returns monotonic time in seconds.
    """

    __slots__ = ("_clock", "in_flight", "latency", "requests")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.requests: dict[tuple[str, int], int] = {}
        self.latency: dict[str, Histogram] = {}
        self.in_flight = 0

    def start_request(self) -> float:
        """Record the start of a request, and return the start time to pass to `end_request`."""
        self.in_flight += 1
        return self._clock()

    def end_request(self, kind: str, status: int, started: float) -> None:
        """Record the end of a request.

        Args:
            kind: The route's metric label, from a small fixed set.
            started: The value that `start_request` returned.
        """
        self.in_flight -= 1
        label = (kind, status)
        self.requests[label] = self.requests.get(label, 0) + 1
        histogram = self.latency.get(kind)
        if histogram is None:
            histogram = self.latency[kind] = Histogram()
        histogram.observe(self._clock() - started)

    @property
    def total(self) -> int:
        return sum(self.requests.values())

    @property
    def errors(self) -> int:
        """The number of responses with a status of 500 or higher."""
        return sum(n for (_, status), n in self.requests.items() if status >= 500)


MEDIA_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

Family = CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily


class HttpStats(NamedTuple):
    """Statistics of the node's HTTP server."""

    metrics: HttpMetrics
    connections: int
    refused: Mapping[str, int]  # Rejected connections by reason.
    watchers: int


async def render_metrics(start: StartingNode, node: RunningNode | None, http: HttpStats) -> bytes:
    """Return the body of `/metrics`. `node` is None while the node is starting."""
    stored = await start.storage()
    status = start.status()
    families = [
        *_node_metrics(status, findings_of(status, node)),
        *_http(http),
        *_starting_metrics(start, status),
        *_disk_metrics(start, stored),
    ]
    if node is not None:
        families += _running_metrics(node, status)
    return exposition(families)


def exposition(families: Iterable[Family]) -> bytes:
    """Return these metrics and those of the process in Prometheus's text format."""
    return generate_latest(_Families([*families, *ProcessCollector(registry=None).collect()]))


class _Families(list[Metric]):
    """Collected metrics, in the form that `generate_latest` takes."""

    def collect(self) -> Iterable[Metric]:
        return self


def _starting_metrics(start: StartingNode, status: NodeStatus) -> Iterator[Family]:
    yield from _access_metrics(start.access())
    yield from _replica_metrics(status)
    yield counter(
        "shardkv_peer_frames",
        "Frames exchanged with other nodes: sent, dropped (the channel was full or "
        "disconnected), received, and received but failed (a bug on either side; see the log).",
        sorted(start.frames().items()),
        "outcome",
    )
    yield gauge(
        "shardkv_direct_fallback_streams",
        "Number of open streams that use gRPC because they could not open a direct connection.",
        start.fallback_streams().items(),
        "port",
    )
    yield counter(
        "shardkv_direct_offers_missed",
        "Offers of a direct connection that the caller waited for but did not accept, usually "
        "because a firewall blocks the port.",
        start.offers_missed().items(),
        "port",
    )
    if start.tls_not_after is not None:
        yield gauge(
            "shardkv_tls_not_after_seconds",
            "Earliest expiry time of the node's certificates, including its CA's, in "
            "seconds since the epoch.",
            start.tls_not_after(),
        )


def _running_metrics(node: RunningNode, status: NodeStatus) -> Iterator[Family]:
    yield from _operation_metrics(node)
    yield from _pacing_metrics(node)
    yield from _raft_metrics(node.host)
    gids = [one.gid for one in status.replicas if not one.superseded]
    yield gauge(
        "shardkv_raft_voters_wished",
        "Desired number of voters in the group (replication factor); 0 if not set.",
        [(gid, node.replication_factor_of(gid)) for gid in gids],
        "group",
    )
    queue = node.assembly.hint_queue
    hints = None if queue is None else queue.status()
    yield _placement_metric(placement_of(node.view, status.node, hints))
    balance = node.healer.balance_report() if node.healer is not None else None
    yield from _balance_metrics(balance)
    yield from _shard_metrics(status, node)
    yield from _transaction_metrics(node.assembly)
    yield gauge(
        "shardkv_command_format",
        "Feature level (newest command format) of the group; releases that do not support it "
        "can no longer run the group.",
        [(gid, group.server.machine.level) for gid, group in sorted(node.assembly.groups.items())],
        "group",
    )
    yield from _lock_metrics(node.assembly)
    yield from _usage_metrics(node.assembly)
    yield from _database_metrics(node.databases)
    yield from _compaction_metrics(node.compactor)
    if queue is not None:
        yield from _hinted_write_metrics(queue)
    yield from _scrubber_metrics(*node.scrubber.counts if node.scrubber else (0, 0))
    if node.view is not None:
        yield gauge(
            "shardkv_last_backup_timestamp_seconds",
            "Time at which the cluster's last successful backup finished, in seconds "
            "since the epoch; 0 if none is recorded. Continuous backups do not count.",
            last_backup_time(node.view.directory),
        )
        yield gauge(
            "shardkv_last_backup_point_timestamp_seconds",
            "Time at which a continuous backup last recorded a durable point, which it "
            "does once a minute, in seconds since the epoch; 0 if none has.",
            last_point_time(node.view.directory),
        )


def _node_metrics(status: NodeStatus, findings: list[Finding]) -> Iterator[Family]:
    yield gauge(
        "shardkv_node_info",
        "Node name, cluster ID and version, as labels; the value is always 1.",
        [(status.node, status.cluster.hex(), status.version, 1)],
        "node",
        "cluster",
        "version",
    )
    stalled = {one.group for one in findings if one.kind is Kind.LOG_STALLED}
    yield gauge(
        "shardkv_raft_log_stalled",
        "1 if this replica leads its group and an entry has waited 10 seconds to be applied.",
        [(one.gid, int(one.gid in stalled)) for one in status.replicas],
        "group",
    )
    kinds = {one.kind for one in findings}
    yield gauge(
        "shardkv_disk_slow",
        "1 while most fsyncs of the Raft log have taken over 50 ms for at least 5 seconds.",
        int(Kind.DISK_SLOW in kinds),
    )
    yield gauge(
        "shardkv_shedding_load",
        "1 if the node has shed load within the last few seconds.",
        int(Kind.SHEDDING_LOAD in kinds),
    )
    yield gauge(
        "shardkv_restart_unsafe",
        "1 if the node's last restart rehearsal failed; `shardkv status` gives the reason.",
        int(Kind.CANNOT_RESTART in kinds),
    )
    ready = not texts(findings, ERROR, PENDING)
    yield gauge("shardkv_ready", "1 if the node is ready according to /readyz.", int(ready))
    yield gauge(
        "shardkv_tasks", "Number of tasks on the node's event loop.", len(asyncio.all_tasks())
    )
    yield gauge(
        "shardkv_uptime_seconds", "Seconds since the process started.", status.uptime_ms / 1000
    )
    yield gauge(
        "shardkv_config_number",
        "Number of the latest configuration known to this node.",
        status.config_number,
    )


def _access_metrics(access: AccessStats) -> Iterator[Family]:
    yield gauge(
        "shardkv_access_version", "Version of the user table in effect on this node; 0 if there "
        "is none.",
        access.version,
    )  # fmt: skip
    yield gauge(
        "shardkv_access_age_seconds", "Seconds for which this node may have missed changes to "
        "the user table.",
        access.age,
    )  # fmt: skip
    yield counter(
        "shardkv_access_refusals",
        "Rejected logins and calls, by endpoint (door); audit.log has the details.",
        [(endpoint, access.refusals.get(endpoint, 0)) for endpoint in AUDIT_ENDPOINTS],
        "door",
    )
    yield counter(
        "shardkv_audit_lost", "Lines of audit.log lost because the disk was too slow or the "
        "write failed.",
        access.lines_lost,
    )  # fmt: skip


def _hinted_write_metrics(hint_queue: HintedWriteQueue) -> Iterator[Family]:
    status = hint_queue.status()
    yield gauge(
        "shardkv_kept_keys",
        "Number of keys with hinted writes stored only on this node.",
        status.keys,
    )
    yield gauge(
        "shardkv_kept_bytes", "Approximate size of the hinted writes in bytes.", status.size
    )
    yield gauge(
        "shardkv_kept_age_seconds",
        "Age of the oldest hinted write in seconds.",
        status.age_ms / 1000,
    )
    yield gauge(
        "shardkv_kept_damaged",
        "Number of hinted writes that are corrupt and cannot be read.",
        status.damaged,
    )
    yield counter(
        "shardkv_kept_writes",
        "Hinted writes accepted by this node (kept), applied to their key (delivered) or "
        "stored as siblings (copied), and the deletes among those siblings (dropped).",
        hint_queue.counts.items(),
        "what",
    )


def _scrubber_metrics(compared: int, differing: int) -> Iterator[Family]:
    yield counter(
        "shardkv_shards_compared",
        "Shards whose replicas were compared, for groups that this node leads.",
        compared,
    )
    yield gauge(
        "shardkv_shards_differing",
        "Number of shards whose replicas have diverged, for groups that this node leads.",
        differing,
    )


def _http(http: HttpStats) -> Iterator[Family]:
    metrics = http.metrics
    yield counter(
        "shardkv_http_requests",
        "Completed HTTP requests; status 499 means that the client disconnected first.",
        [(*labels, count) for labels, count in sorted(metrics.requests.items())],
        "kind",
        "status",
    )
    yield histograms(
        "shardkv_http_request_seconds", "HTTP request latency, from receiving the headers to the "
        "end of the response.",
        "kind", metrics.latency,
    )  # fmt: skip
    yield gauge(
        "shardkv_http_requests_under_way", "Number of HTTP requests in flight.", metrics.in_flight
    )
    yield gauge("shardkv_http_connections", "Number of open HTTP connections.", http.connections)
    yield counter(
        "shardkv_http_refused_connections",
        "HTTP connections that the server rejected or evicted before handling a request, by "
        "reason.",
        sorted({"bad-request": 0, **http.refused}.items()),
        "why",
    )
    yield gauge("shardkv_http_watchers", "Number of clients reading /events.", http.watchers)


_REJECTION_REASONS: Final = ("expired", "group_late", "no_room", "overloaded")
"""These are exported from the start, so that `rate` counts the first rejections too."""


def _operation_metrics(node: RunningNode) -> Iterator[Family]:
    service = node.assembly.service
    meter = service.metrics
    yield counter(
        "shardkv_operations",
        "Operations completed by the groups on this node, for clients of any protocol.",
        zip(("read", "write"), meter.operations, strict=True),
        "kind",
    )
    yield histograms(
        "shardkv_operation_seconds",
        "Latency of the frames (batched RPCs) that carried the operations; a frame that "
        "contains a write counts as a write.",
        "kind", {"read": meter.reads, "write": meter.writes},
    )  # fmt: skip
    yield gauge(
        "shardkv_operations_in_flight", "Number of operations in flight.", service.operations
    )
    yield gauge(
        "shardkv_admission_queued",
        "Number of requests waiting in the admission queues.",
        meter.admission.queued,
    )
    yield gauge(
        "shardkv_admission_delay_seconds",
        "Longest current queueing delay of the admission queues.",
        meter.admission.queue_seconds,
    )
    yield gauge(
        "shardkv_watches",
        "Number of watches waiting for a change, counted once for each watched group that "
        "this node leads.",
        node.assembly.change_feed.pending,
    )
    yield gauge(
        "shardkv_proposals_waiting",
        "Number of proposals waiting to be committed and applied.",
        [(gid, group.server.rsm.pending) for gid, group in sorted(node.assembly.groups.items())],
        "group",
    )
    yield counter(
        "shardkv_operations_rejected",
        "Operations rejected before they had any effect, by reason.",
        sorted((dict.fromkeys(_REJECTION_REASONS, 0) | meter.rejected).items()),
        "why",
    )
    yield histograms(
        "shardkv_apply_seconds",
        "Time to apply a batch of committed entries in memory.",
        "",
        meter.apply,
    )


_RAFT: Final[tuple[tuple[str, str, Callable[[ReplicaStatus], int]], ...]] = (
    ("term", "Current Raft term of the replica.", lambda r: r.term),
    ("commit_index", "Highest log index known to be committed.", lambda r: r.commit),
    ("applied_index", "Highest log index applied by this replica.", lambda r: r.applied),
    ("last_index", "Index of the last entry in this replica's log.", lambda r: r.last),
    ("lag_entries", "Number of committed entries not yet applied.", lambda r: r.commit - r.applied),
    ("log_bytes", "Size of this replica's log in bytes.", lambda r: r.log_bytes),
    ("leads", "1 if this replica is the leader of its group.", lambda r: int(r.leads)),
    ("has_leader", "1 if this replica has a live leader.", lambda r: int(bool(r.leader))),
    (
        "stopped",
        "1 if this replica has stopped; the node's log has the reason.",
        lambda r: int(bool(r.stopped)),
    ),
    ("voters", "Number of voters in the group.", lambda r: len(r.voters)),
)


def _pacing_metrics(node: RunningNode) -> Iterator[Family]:
    pacer = node.assembly.service.pacer
    yield gauge(
        "shardkv_compaction_debt_ratio",
        "How close this node's LevelDB is to blocking writes, from 0 to 1.",
        node.host.debt_monitor.measure()[0],
    )
    yield gauge(
        "shardkv_pacing_writes",
        "1 if the node has delayed writes within the last few seconds, by the cause of its own or "
        "a follower's compaction debt.",
        [(cause, int(cause == pacer.reason.cause)) for cause in DEBT_CAUSES],
        "why",
    )
    yield counter(
        "shardkv_pacing_seconds",
        "Time during which writes or transfers on this node were waiting for compaction.",
        pacer.queue.waited_seconds,
    )


def _placement_metric(current: str | None) -> Family:
    return gauge(
        "shardkv_node_placement",
        "1 for this node's placement state, 0 for the others; all 0 until it has registered.",
        {state.label: int(state.label == current) for state in NodeState}.items(),
        "state",
    )


def _balance_metrics(report: BalanceReport | None) -> Iterator[Family]:
    yield gauge(
        "shardkv_balance_peak_ratio",
        "Largest share of the shards, load or data that any node has, divided by an equal share; "
        "reported by the controller's leader.",
        [(peak.kind, peak.node, peak.ratio / 1000) for peak in report.peaks] if report else (),
        "kind",
        "peak_node",
    )
    yield gauge(
        "shardkv_rebalancing_state",
        "1 for the current state of rebalancing, 0 for the others; reported by the controller's "
        "leader. `shardkv ctl plan` shows the reason.",
        [(state, int(state == report.state)) for state in STATES] if report else (),
        "state",
    )


def _replica_metrics(status: NodeStatus) -> Iterator[Family]:
    current = [replica for replica in status.replicas if not replica.superseded]
    for name, help_text, value in _RAFT:
        values = [(replica.gid, value(replica)) for replica in current]
        yield gauge(f"shardkv_raft_{name}", help_text, values, "group")


def _raft_metrics(host: Host) -> Iterator[Family]:
    replicas = sorted(host.replicas.items())
    yield counter(
        "shardkv_raft_elections_won",
        "Number of times this replica has become leader.",
        [(gid, own.elections_won) for gid, own in replicas],
        "group",
    )
    yield counter(
        "shardkv_raft_leased_reads",
        "Number of gets that this replica served under a read lease, without a heartbeat round.",
        [(gid, own.leased_reads) for gid, own in replicas],
        "group",
    )
    behind = [
        (gid, member.node, own.core.log.last.index - progress.match)
        for gid, own in replicas
        if own.is_leader
        for id_, progress in sorted(own.core.progress.items())
        if id_ not in (NO_REPLICA, own.id) and (member := own.member(id_)) is not None
    ]
    yield gauge(
        "shardkv_raft_follower_lag_entries",
        "Number of entries that a member has not acknowledged; reported by the leader.",
        behind,
        "group",
        "member",
    )
    yield counter(
        "shardkv_raft_frames_sent", "Frames sent to other nodes; each frame can batch the "
        "messages of many groups.",
        host.frames_sent,
    )  # fmt: skip
    yield counter(
        "shardkv_raft_messages_sent", "Raft messages sent to other nodes.", host.messages_sent
    )
    logs = [(gid, own.core.log) for gid, own in replicas]
    yield counter(
        "shardkv_raft_log_reads",
        "Raft log reads, served from memory (hit) or from disk (miss).",
        [(gid, "hit", log.reads - log.disk_reads) for gid, log in logs]
        + [(gid, "miss", log.disk_reads) for gid, log in logs],
        "group",
        "result",
    )
    yield counter(
        "shardkv_raft_messages_dropped",
        "Raft messages from other nodes that were dropped, by reason.",
        sorted({"no such replica": 0, **host.messages_dropped()}.items())[:50],
        "why",
    )


def _shard_metrics(status: NodeStatus, node: RunningNode) -> Iterator[Family]:
    phases = Counter({(one.gid, "serving"): 0 for one in status.replicas if one.gid})
    phases.update((one.gid, shard.phase) for one in status.replicas for shard in one.shards)
    yield gauge(
        "shardkv_shards",
        "Number of shards in each phase, as seen by this replica of the group.",
        [(*labels, count) for labels, count in sorted(phases.items())],
        "group",
        "phase",
    )
    if node.view is not None:
        config = node.view.config
        yield gauge(
            "shardkv_shards_assigned",
            "Number of shards that the latest configuration assigns to the group. Every node "
            "reports every group, even one whose replicas are all down.",
            [(0, 0), *((gid, config.shards.count(gid)) for gid in config.groups)],
            "group",
        )
    yield gauge(
        "shardkv_shards_not_served",
        "Number of shards that the latest configuration assigns to the group but that it is "
        "neither serving nor receiving; reported by the leader.",
        [(gid, len(unserved)) for gid, unserved in sorted(node.unserved_shards().items())],
        "group",
    )
    yield counter(
        "shardkv_migration_received_bytes", "Bytes of shard data received by groups that this "
        "node leads.",
        node.assembly.transferred_bytes,
    )  # fmt: skip
    yield counter(
        "shardkv_migration_sent_bytes", "Bytes of shard data sent from this node to other groups.",
        node.assembly.service.sent_shard_bytes,
    )  # fmt: skip
    throttle = node.assembly.service.throttle
    yield counter(
        "shardkv_move_budget_spent_seconds", "Estimated time that this node has spent on shard "
        "transfers, snapshots, usage scans, replica comparisons and paced deletion.",
        throttle.budget.spent_seconds,
    )  # fmt: skip
    yield counter(
        "shardkv_move_budget_paused_seconds", "Time for which such work has paused on this node to "
        "let client requests go first, summed over concurrent transfers.",
        throttle.paused_seconds,
    )  # fmt: skip


def _transaction_metrics(assembly: GroupServices) -> Iterator[Family]:
    groups = sorted(assembly.groups.items())
    yield gauge(
        "shardkv_transaction_parts",
        "Number of prepared participants of cross-group transactions that hold key locks.",
        [(gid, len([*group.server.machine.prepared_parts()])) for gid, group in groups],
        "group",
    )
    yield gauge(
        "shardkv_transaction_outcomes",
        "Number of committed transactions that not all participants have finished.",
        [(gid, len([*group.server.machine.commit_records()])) for gid, group in groups],
        "group",
    )
    yield gauge(
        "shardkv_transaction_unheard",
        "Number of prepared participants whose keys stay locked because the home shard "
        "(coordinator) is not responding.",
        [(gid, len(group.resolver.unresponsive)) for gid, group in groups],
        "group",
    )
    yield counter(
        "shardkv_transactions_settled",
        "Transactions that leaders on this node resolved because the client did not finish them.",
        [(gid, group.resolver.resolved) for gid, group in groups],
        "group",
    )


def _database_metrics(databases: NodeDatabases | None) -> Iterator[Family]:
    log = None if databases is None else databases.log_disk.synced
    data = None if databases is None else databases.data_disk
    yield gauge(
        "shardkv_fsync_waiting",
        "Number of write batches waiting for fsync.",
        () if log is None else [("log", log.pending)],
        "database",
    )
    syncs = {} if log is None else {"log": log.latency}
    yield histograms("shardkv_fsync_seconds", "Time to write and fsync a batch.", "database", syncs)
    yield counter(
        "shardkv_row_reads",
        "Single-record reads by state machines, served from the in-memory write buffer or "
        "from LevelDB.",
        () if data is None else [("leveldb", data.table_reads), ("memory", data.buffer_reads)],
        "source",
    )


def _compaction_metrics(compactor: Compactor | None) -> Iterator[Family]:
    databases = () if compactor is None else compactor.databases.items()
    yield gauge(
        "shardkv_database_dead_bytes",
        "Estimated space that deleted and overwritten data occupies in a database's tables.",
        [(name, one.dead_bytes + one.space.dead_file_bytes) for name, one in databases],
        "database",
    )
    yield gauge(
        "shardkv_compaction_deferred",
        "1 while a compaction waits for free disk space or for an open snapshot.",
        [(name, int(bool(one.deferred))) for name, one in databases],
        "database",
    )
    yield counter(
        "shardkv_compactions",
        "Compactions, automatic or requested.",
        [(name, one.compactions) for name, one in databases],
        "database",
    )
    yield counter(
        "shardkv_compaction_freed_bytes",
        "Bytes by which those compactions shrank the tables.",
        [(name, one.freed_bytes) for name, one in databases],
        "database",
    )
    yield counter(
        "shardkv_compaction_seconds",
        "Time spent in those compactions.",
        [(name, one.seconds) for name, one in databases],
        "database",
    )


def _disk_metrics(node: StartingNode, stored: NodeStorage) -> Iterator[Family]:
    yield gauge(
        "shardkv_database_bytes",
        "Size of a database's files, up to 1 minute old. Large values shared by both "
        "databases count toward each.",
        [("data", stored.data_bytes), ("log", stored.log_bytes)],
        "database",
    )
    yield gauge(
        "shardkv_disk_full",
        "1 while less than free_percent_min of the disk is free and client writes are rejected.",
        int(not node.has_disk_space()),
    )
    space = disk_usage(node.directory)
    yield gauge("shardkv_disk_free_bytes", "Free space on the data volume in bytes.", space.free)
    yield gauge("shardkv_disk_total_bytes", "Capacity of the data volume in bytes.", space.total)


def _lock_metrics(assembly: GroupServices) -> Iterator[Family]:
    by_group = sorted(assembly.locks().items())
    yield gauge(
        "shardkv_locks_held",
        "Number of locks held; reported by the group's leader.",
        [(gid, len(locks)) for gid, locks in by_group],
        "group",
    )
    yield gauge(
        "shardkv_locks_waiting",
        "Number of clients waiting for a lock; reported by the group's leader.",
        [(gid, sum(lock.waiting for lock in locks)) for gid, locks in by_group],
        "group",
    )


def _usage_metrics(assembly: GroupServices) -> Iterator[Family]:
    sampler, sizes = assembly.service.sampler, assembly.shard_sizes.latest()
    traffic = (("read", sampler.reads), ("write", sampler.writes))
    yield counter(
        "shardkv_shard_operations",
        "Keys of a shard that this node has read or written for clients, estimated by sampling.",
        [(shard, kind, n) for kind, one in traffic for shard, n in sorted(one.totals.items())],
        "shard",
        "kind",
    )
    yield gauge(
        "shardkv_hottest_key_operations_per_second",
        "Estimated rate of this node's busiest key; `shardkv hot` shows its name.",
        [(kind, sum(rate for _, rate in sampler.key_rates(one, 1))) for kind, one in traffic],
        "kind",
    )
    yield gauge(
        "shardkv_shard_keys",
        "Number of keys in a shard at the last background scan; reported by the leader.",
        [(shard, size.keys) for shard, size in sorted(sizes.items())],
        "shard",
    )
    yield gauge(
        "shardkv_shard_bytes",
        "Size of a shard's keys and values at the last background scan, without the chunks of "
        "files; reported by the leader.",
        [(shard, size.size) for shard, size in sorted(sizes.items())],
        "shard",
    )
    yield gauge(
        "shardkv_file_chunk_bytes",
        "Size of the chunked files whose keys are in the shards that this node leads.",
        sum(size.file_size for size in sizes.values()),
    )
    yield gauge(
        "shardkv_largest_key_bytes",
        "Size of the largest key, with its value or file, in the shards that this node leads.",
        max([size.largest for size in sizes.values()], default=0),
    )


Samples = float | Iterable[Sequence[Any]]
"""The value of a metric without labels, or rows of label values that each end with the value."""


def _family(
    kind: type[GaugeMetricFamily | CounterMetricFamily],
    name: str,
    help_text: str,
    samples: Samples,
    *labels: str,
) -> Family:
    family = kind(name, help_text, labels=labels)
    for *values, number in samples if isinstance(samples, Iterable) else [(samples,)]:
        family.add_metric([*map(str, values)], number)
    return family


gauge: Final = partial(_family, GaugeMetricFamily)
counter: Final = partial(_family, CounterMetricFamily)


def histograms(
    name: str, help_text: str, label: str, histograms: Histogram | Mapping[str, Histogram]
) -> HistogramMetricFamily:
    family = HistogramMetricFamily(name, help_text, labels=(label,) if label else ())
    rows: Iterable[tuple[Sequence[str], Histogram]]
    if isinstance(histograms, Histogram):
        rows = [((), histograms)]
    else:
        rows = [((key,), histograms[key]) for key in sorted(histograms)]
    for labels, histogram in rows:
        family.add_metric(labels, buckets=buckets_of(histogram), sum_value=histogram.total_us / 1e6)
    return family


def buckets_of(histogram: Histogram) -> list[Any]:
    """Return cumulative `(upper bound in seconds, count)` buckets, ending with `+Inf`."""
    bounds = [f"{bound / 1e6:g}" for bound in BOUNDS_US]
    return list(zip([*bounds, "+Inf"], accumulate(histogram.buckets), strict=True))
