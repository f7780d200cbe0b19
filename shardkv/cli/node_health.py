"""Summaries of node liveness and request counters. This module performs no I/O.

A node is ALIVE if it responds. An unresponsive node is DEAD if the controller leader, which polls
every node once per second, has declared it dead (`shardkv/cluster/healing/cluster_view.py`), and
SUSPECT otherwise. The terms therefore mean the same here, in `ctl plan` and in the web UI. If the
controller has no leader, the node is SUSPECT, because only the connection to it may be broken.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from shardkv.cluster.healing.cluster_view import Health
from shardkv.protocol.admin import HealthReport, NodeLoad
from shardkv.util.text import counted

ALIVE: Final = "ALIVE"
SUSPECT: Final = "SUSPECT"
DEAD: Final = "DEAD"
FIRST_POLL_MS: Final = 2000
"""Time within which a new controller leader has polled every node."""


class NodeLiveness(NamedTuple):
    """A node's liveness state, and how long it has been unresponsive."""

    node: str
    state: str
    silent_seconds: float | None  # None if unknown
    # True if it was unresponsive before this controller leader's first poll
    or_longer: bool = False


class Totals(NamedTuple):
    """Request counters of the responding nodes, summed since each node started."""

    nodes: int  # number of nodes included
    reads: int
    writes: int
    rejected: int
    average_ms: float | None  # None if there were no requests

    @property
    def requests(self) -> int:
        return self.reads + self.writes


def node_liveness(
    answered: Iterable[str], silent: Iterable[str], report: HealthReport | None
) -> tuple[NodeLiveness, ...]:
    """Return the liveness of all nodes, responding nodes first."""
    found = [NodeLiveness(node, ALIVE, 0.0) for node in answered]
    for node in silent:
        known = next((n for n in report.nodes if n.node == node), None) if report else None
        seconds = None if known is None else known.silent_ms / 1000
        dead = known is not None and known.health == Health.DEAD.value
        longer = (
            report is not None
            and known is not None
            and known.silent_ms >= report.watched_ms - FIRST_POLL_MS
        )
        found.append(NodeLiveness(node, DEAD if dead else SUSPECT, seconds, longer))
    return tuple(found)


def availability_percent(nodes: Sequence[NodeLiveness]) -> float:
    """Return the percentage of nodes that are ALIVE."""
    alive = sum(node.state == ALIVE for node in nodes)
    return 100 * alive / len(nodes) if nodes else 0.0


def totals(loads: Iterable[NodeLoad]) -> Totals:
    """Sum the request counters of several nodes."""
    reports = list(loads)
    reads = sum(one.reads for one in reports)
    writes = sum(one.writes for one in reports)
    micros = sum(one.read_us + one.write_us for one in reports)
    average = micros / 1000 / (reads + writes) if reads + writes else None
    return Totals(len(reports), reads, writes, sum(one.rejected for one in reports), average)


def format_health(nodes: Sequence[NodeLiveness]) -> str:
    """Return a line such as `3 nodes: 2 alive, 0 suspect, 1 dead (66.7 % available)`."""
    counts = {s: sum(n.state == s for n in nodes) for s in (ALIVE, SUSPECT, DEAD)}
    words = ", ".join(f"{count} {state.lower()}" for state, count in counts.items())
    return f"{counted(len(nodes), 'node')}: {words} ({availability_percent(nodes):.1f} % available)"


def format_requests(found: Totals, nodes: int) -> str:
    """Format the request totals.

    For example: `1,543 requests (1,200 reads, 343 writes), 0 rejected, average latency 2.3 ms`.
    """
    average = "" if found.average_ms is None else f", average latency {found.average_ms:.1f} ms"
    partly = "" if found.nodes == nodes else f"; {found.nodes} of {nodes} nodes reporting"
    return (
        f"{counted(found.requests, 'request')} ({found.reads:,} reads, {found.writes:,} writes), "
        f"{found.rejected:,} rejected{average}{partly}"
    )


def last_seen(liveness: NodeLiveness, now: datetime) -> str | None:
    """Return the UTC time of a node's last response, to the second, or None if it is unknown."""
    if liveness.silent_seconds is None or liveness.or_longer:
        return None
    at = now.astimezone(UTC) - timedelta(seconds=liveness.silent_seconds)
    return at.strftime("%Y-%m-%dT%H:%M:%SZ")


def format_last_seen(liveness: NodeLiveness, now: datetime) -> str:
    """Format the time of a node's last response for display."""
    if liveness.or_longer:
        return f"more than {liveness.silent_seconds:.0f} s ago"
    at = last_seen(liveness, now)
    if at is None:
        return "unknown"
    return (
        "now" if not liveness.silent_seconds else f"{at[11:]} ({liveness.silent_seconds:.0f} s ago)"
    )


def liveness_json(nodes: Sequence[NodeLiveness], now: datetime) -> Mapping[str, Any]:
    """Convert node liveness to JSON."""
    return {
        "total": len(nodes),
        "alive": sum(node.state == ALIVE for node in nodes),
        "suspect": sum(node.state == SUSPECT for node in nodes),
        "dead": sum(node.state == DEAD for node in nodes),
        "availability_percent": round(availability_percent(nodes), 1),
        "nodes": {
            node.node: {
                "standing": node.state,
                "last_seen": last_seen(node, now),
                "silent_seconds": node.silent_seconds,
            }
            for node in nodes
        },
    }


def totals_json(found: Totals) -> Mapping[str, Any]:
    """Convert request totals to JSON."""
    average = None if found.average_ms is None else round(found.average_ms, 3)
    return {
        "total": found.requests,
        "reads": found.reads,
        "writes": found.writes,
        "rejected": found.rejected,
        "average_ms": average,
        "nodes": found.nodes,
    }
