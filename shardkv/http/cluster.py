"""The JSON snapshot of a cluster that `/cluster` returns and `/events` streams.

This module performs no I/O.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from raft.histogram import BOUNDS_US
from shardctrler.setting_types import NodeState
from shardctrler.settings import state_of
from shardctrler.types import NO_GROUP, View
from shardkv.diagnosis.balance import activity_json, balance_json
from shardkv.diagnosis.health import Finding, Kind, Observation, diagnose
from shardkv.diagnosis.quorum_loss import describe_outages, find_outages
from shardkv.diagnosis.shard_availability import describe_missing
from shardkv.diagnosis.shares import migration_json, node_shares, share_json
from shardkv.diagnosis.survey import Survey, members_of
from shardkv.protocol.admin import (
    HealthReport,
    NodeLoad,
    NodeLocation,
    NodeStatus,
    ReplicaStatus,
    Statuses,
    leader_of,
    percentile_ms,
)
from shardkv.protocol.hinted_handoff import HintQueueStatus
from shardkv.protocol.monitoring import NodeReport
from shardkv.protocol.self_check import SelfCheck

SERVING = "serving"
BUCKETS: Final = len(BOUNDS_US) + 1
_HISTOGRAMS: Final = {
    "read_ms": "read_buckets",
    "write_ms": "write_buckets",
    "fsync_ms": "sync_buckets",
}


class Sample(NamedTuple):
    """The results of polling all nodes once."""

    at: float  # Monotonic time in seconds.
    seen: Statuses
    reports: Mapping[str, NodeReport]
    last_seen: Mapping[str, float]  # The monotonic time of each node's last response.
    health: HealthReport | None = None  # From the controller's leader; None if it did not respond.
    hint_queues: Mapping[str, HintQueueStatus] = MappingProxyType({})
    nodes_with_alarms: tuple[str, ...] = ()  # The alarms can name keys, so only operators see them.
    self_checks: Mapping[str, SelfCheck] = MappingProxyType({})

    def load(self, node: str) -> NodeLoad | None:
        return self.reports[node].load if node in self.reports else None


def cluster_document(
    by: str,
    view: View | None,
    before: Sample | None,
    now: Sample,
    *,
    when: str,
    number: int,
    locations: Iterable[NodeLocation] = (),
) -> dict[str, Any]:
    """Return a snapshot of the cluster as a JSON document.

    Args:
        by: The node that polled the cluster.
        before: An earlier sample for computing rates, or None if there is none.
        when: The time of `now`, in human-readable form.
        number: The document's sequence number.
        locations: The nodes whose data directories are known.
    """
    found = Survey(now.seen, {}, view, tuple(locations))
    findings = _findings(found, before, now)
    shares = node_shares(view, now.seen)
    nodes = [
        _node_json(name, view, before, now)
        | share_json(shares.get(name), now.reports.get(name))
        | _performance_json(name, findings)
        for name in now.seen
    ]
    outages = {one.gid: one for one in find_outages(now.seen, members_of(view))}
    commands = found.commands
    groups = [
        _group_json(gid, now)
        | {"needs": describe_outages([outages[gid]], commands, (gid,)) if gid in outages else None}
        for gid in _gids(view, now)
    ]
    return {
        "number": number,
        "at": when,
        "by": by,
        "config": {
            "number": view.config.number if view is not None else 0,
            "shards": len(view.config.shards) if view is not None else 0,
            "groups": [int(gid) for gid in view.config.groups] if view is not None else [],
        },
        "outage": describe_outages(tuple(outages.values()), commands, _gids(view, now)) or None,
        "warnings": [one.text for one in findings if one.kind is Kind.ALARM],
        "findings": [one._asdict() for one in findings],
        "healing": list(now.health.planned_steps) if now.health is not None else [],
        "balance": balance_json(now.health),
        "activity": activity_json(now.health),
        "migration": migration_json(view, now.seen, now.reports),
        "nodes": nodes,
        "groups": groups,
        "shards": _shards_json(view, now),
        "rates": {
            name: round(sum(node[name] or 0 for node in nodes), 1)
            for name in ("reads_per_second", "writes_per_second", "rejected_per_second")
        }
        | latencies([pair for name in now.seen if (pair := _load_pair(name, before, now))]),
    }


def _findings(found: Survey, before: Sample | None, now: Sample) -> list[Finding]:
    unserved = {}
    if found.config is not None and before is not None:
        # A migrating shard is briefly unserved, so report only what both samples show.
        old, new = (describe_missing(found.config, one.seen) for one in (before, now))
        unserved = {gid: text for gid, text in new.items() if old.get(gid) == text}
    warnings = [line for queue in now.hint_queues.values() for line in queue.warnings]
    alarms = [f"{node} has raised an alarm; run `shardkv status`" for node in now.nodes_with_alarms]
    observed = Observation(found, now.reports, now.health, unserved, self_checks=now.self_checks)
    return diagnose(observed._replace(alarms=alarms, warnings=warnings))


def _node_json(name: str, view: View | None, before: Sample | None, now: Sample) -> dict[str, Any]:
    status = now.seen[name]
    seen_at = now.last_seen.get(name)
    document: dict[str, Any] = {
        "node": name,
        "state": "silent" if status is None else status.state,
        "placement": placement_of(view, name, now.hint_queues.get(name)),
        "last_seen_seconds": None if seen_at is None else round(now.at - seen_at, 1),
        "version": status and status.version,
        "client": status and status.client,
        "http": status and (status.http or None),
        "uptime_seconds": status and status.uptime_ms // 1000,
        "leads": [r.gid for r in status.replicas if r.leads] if status is not None else [],
        "kept": hinted_writes_json(now.hint_queues.get(name)),
    }
    return (
        document
        | _health_json(name, now.health)
        | storage_json(now.reports.get(name))
        | _rates(name, before, now)
    )


def placement_of(view: View | None, node: str, hints: HintQueueStatus | None) -> str | None:
    """Return "active", "cordoned", "draining" or "drained"; None if the node is not registered.

    A node is still draining while its disk has the only copy of some hinted writes.
    """
    if view is None or node not in view.directory.nodes:
        return None
    label = state_of(view.directory, node).label
    is_needed = label == NodeState.DRAINED.label and hints is not None and hints.keys > 0
    return NodeState.DRAINING.label if is_needed else label


def storage_json(report: NodeReport | None) -> dict[str, Any]:
    """Return a node's storage sizes and cache hit rate, or nulls if they are unknown."""
    stored = None if report is None else report.storage
    return {
        "data_bytes": stored and stored.data_bytes,
        "log_bytes": stored and stored.log_bytes,
        "cache_hit_percent": stored and stored.hit_percent,
    }


def hinted_writes_json(queue: HintQueueStatus | None) -> dict[str, Any] | None:
    """Return a node's undelivered hinted writes and the prefixes for which it accepts them."""
    return queue and {
        "prefixes": list(queue.prefixes),
        "keys": queue.keys,
        "bytes": queue.size,
        "oldest_seconds": queue.age_ms / 1000 if queue.keys else None,
        "damaged": queue.damaged,
    }


def _health_json(name: str, report: HealthReport | None) -> dict[str, Any]:
    """Return a node's health according to the controller's leader, or nulls if unknown."""
    known = next((each for each in report.nodes if each.node == name), None) if report else None
    return {
        "health": known and known.health,
        "roomy": None if known is None else bool(known.has_disk_space),
        "quick": None if known is None else bool(known.is_disk_fast),
    }


def _performance_json(name: str, findings: Iterable[Finding]) -> dict[str, bool]:
    """Return whether a node is shedding load, and override `quick` if its disk is slow.

    The controller's leader knows only of disks that are slower than others.
    """
    kinds = {one.kind for one in findings if one.node == name}
    document = {"shedding": Kind.SHEDDING_LOAD in kinds}
    if Kind.DISK_SLOW in kinds:
        document["quick"] = False
    return document


def _load_pair(name: str, before: Sample | None, now: Sample) -> tuple[NodeLoad, NodeLoad] | None:
    """Return a node's counters in both samples, or None if one is missing or it restarted."""
    new = now.load(name)
    old = before.load(name) if before is not None else None
    if before is None or old is None or new is None:
        return None
    return (old, new) if old.boot == new.boot and now.at > before.at else None


def _rates(name: str, before: Sample | None, now: Sample) -> dict[str, Any]:
    """Return a node's rates since the earlier sample, or nulls if they are unknown."""
    new = now.load(name)
    rates: dict[str, Any] = {"waiting": new.waiting if new is not None else None}
    span = _load_pair(name, before, now)
    for counter in ("reads", "writes", "rejected"):
        rate = None
        if span is not None and before is not None:
            rate = round(
                (getattr(span[1], counter) - getattr(span[0], counter)) / (now.at - before.at), 1
            )
        rates[f"{counter}_per_second"] = rate
    return rates | latencies([span] if span is not None else [])


def latencies(spans: Sequence[tuple[NodeLoad, NodeLoad]]) -> dict[str, Any]:
    """Return operation and fsync latency percentiles across nodes, between two samples."""
    found: dict[str, Any] = {}
    for name, kind in _HISTOGRAMS.items():
        pairs = [(getattr(old, kind), getattr(new, kind)) for old, new in spans]
        # A node that keeps no such histogram has no buckets.
        comparable = [(old, new) for old, new in pairs if len(old) == len(new) == BUCKETS]
        before = tuple(sum(old[n] for old, _ in comparable) for n in range(BUCKETS))
        now = tuple(sum(new[n] for _, new in comparable) for n in range(BUCKETS))
        found[name] = {
            "p50": percentile_ms(before, now, 0.5),
            "p99": percentile_ms(before, now, 0.99),
        }
    return found


def _gids(view: View | None, now: Sample) -> list[int]:
    found = dict.fromkeys(
        replica.gid for status in now.seen.values() if status for replica in status.replicas
    )
    if view is not None:
        found |= dict.fromkeys(int(gid) for gid in view.config.groups)
    return sorted(found)


def _group_json(gid: int, now: Sample) -> dict[str, Any]:
    replicas = [
        (status, replica)
        for status in now.seen.values()
        if status is not None and (replica := status.replica(gid)) is not None
    ]
    found = leader_of(gid, now.seen)
    known = found[1] if found is not None else _most_applied(replicas)
    commit = max((replica.commit for _, replica in replicas), default=0)
    phases = Counter(shard.phase for shard in known.shards) if known is not None else {}
    return {
        "gid": gid,
        "role": "controller" if gid == 0 else "store",
        "leader": found[0] if found is not None else None,
        "term": max((replica.term for _, replica in replicas), default=0),
        "commit": commit,
        "config": known.config_number if known is not None else 0,
        "voters": [member.node for member in known.voters] if known is not None else [],
        "outgoing": [member.node for member in known.outgoing] if known is not None else [],
        "learners": [member.node for member in known.learners] if known is not None else [],
        "phases": dict(phases),
        "replicas": [
            {
                "node": status.node,
                "role": "stopped" if replica.stopped else replica.role,
                "term": replica.term,
                "applied": replica.applied,
                "lag": max(0, commit - replica.applied),
                "log_bytes": replica.log_bytes,
            }
            for status, replica in replicas
        ],
    }


def _most_applied(replicas: list[tuple[NodeStatus, ReplicaStatus]]) -> ReplicaStatus | None:
    return max((replica for _, replica in replicas), key=lambda r: r.applied, default=None)


def _shards_json(view: View | None, now: Sample) -> list[dict[str, Any]]:
    """Return each shard's configured owner, and its phase in every group that holds it."""
    holders: dict[int, list[dict[str, Any]]] = {}
    for gid in _gids(view, now):
        found = leader_of(gid, now.seen)
        if found is None:
            continue
        for shard in found[1].shards:
            holders.setdefault(shard.shard, []).append(
                {
                    "gid": gid,
                    "phase": shard.phase,
                    "other": shard.peer or None,
                    "progress": shard.progress,
                    "bytes_left": shard.bytes_left,
                    "bytes_per_second": shard.bytes_per_second,
                }
            )
    owners = view.config.shards if view is not None else ()
    return [
        {
            "shard": shard,
            "owner": None if owner == NO_GROUP else int(owner),
            "phase": _phase(int(owner), holders.get(shard, [])),
            "holders": holders.get(shard, []),
        }
        for shard, owner in enumerate(owners)
    ]


def _phase(owner: int, holders: list[dict[str, Any]]) -> str:
    """Return "serving", "moving", "unassigned", or "unknown" if no leader reports the shard."""
    if owner == NO_GROUP:
        return "unassigned"
    if any(held["gid"] == owner and held["phase"] == SERVING for held in holders):
        return "moving" if len(holders) > 1 else SERVING
    return "moving" if holders else "unknown"
