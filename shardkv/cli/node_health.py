"""Sums up how a cluster is: which nodes answer, and how much they have done. Pure.

A node's *standing* is ALIVE if it answers. If it does not, it is DEAD if the controller's leader,
which asks every node each second, says so (`shardkv.healing.planner.health`), and SUSPECT
otherwise. So these words mean the same here, in `ctl plan` and on the web page. If nobody leads the
controller, the node is SUSPECT: perhaps only the way to it is broken.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from shardkv.healing.planner import Health
from shardkv.protocol.admin import HealthReport, NodeLoad

ALIVE: Final = "ALIVE"
SUSPECT: Final = "SUSPECT"
DEAD: Final = "DEAD"
LISTENED_MS: Final = 2000
"""After this time a new leader of the controller has asked every node."""


class NodeLiveness(NamedTuple):
    """One node's standing, and for how long it has been silent."""

    node: str
    standing: str
    silent_seconds: float | None  # None: that is not known
    or_longer: bool = False  # whether it was silent before the controller's leader began to ask


class Totals(NamedTuple):
    """What the nodes that answer have done since they started."""

    nodes: int  # how many these are
    reads: int
    writes: int
    rejected: int
    average_ms: float | None  # None: there was no request

    @property
    def requests(self) -> int:
        return self.reads + self.writes


def node_liveness(
    answered: Iterable[str], silent: Iterable[str], report: HealthReport | None
) -> tuple[NodeLiveness, ...]:
    """The standing of all nodes; those that answer come first."""
    found = [NodeLiveness(node, ALIVE, 0.0) for node in answered]
    for node in silent:
        known = next((n for n in report.nodes if n.node == node), None) if report else None
        seconds = None if known is None else known.silent_ms / 1000
        dead = known is not None and known.health == Health.DEAD.value
        longer = (
            report is not None
            and known is not None
            and known.silent_ms >= report.watched_ms - LISTENED_MS
        )
        found.append(NodeLiveness(node, DEAD if dead else SUSPECT, seconds, longer))
    return tuple(found)


def availability_percent(nodes: Sequence[NodeLiveness]) -> float:
    """The share of the nodes that are ALIVE."""
    alive = sum(node.standing == ALIVE for node in nodes)
    return 100 * alive / len(nodes) if nodes else 0.0


def totals(loads: Iterable[NodeLoad]) -> Totals:
    """The sum over some nodes."""
    told = list(loads)
    reads, writes = sum(one.reads for one in told), sum(one.writes for one in told)
    micros = sum(one.read_us + one.write_us for one in told)
    average = micros / 1000 / (reads + writes) if reads + writes else None
    return Totals(len(told), reads, writes, sum(one.rejected for one in told), average)


def format_health(nodes: Sequence[NodeLiveness]) -> str:
    """Such as `3 nodes: 2 alive, 0 suspect, 1 dead (66.7 % available)`."""
    counts = {s: sum(n.standing == s for n in nodes) for s in (ALIVE, SUSPECT, DEAD)}
    words = ", ".join(f"{count} {standing.lower()}" for standing, count in counts.items())
    many = f"{len(nodes)} node" + ("" if len(nodes) == 1 else "s")
    return f"{many}: {words} ({availability_percent(nodes):.1f} % available)"


def format_requests(found: Totals, nodes: int) -> str:
    """Such as `1,543 requests (1,200 reads, 343 writes), 0 turned away, average latency 2.3 ms`."""
    average = "" if found.average_ms is None else f", average latency {found.average_ms:.1f} ms"
    partly = "" if found.nodes == nodes else f"; {found.nodes} of {nodes} nodes reporting"
    what = "request" if found.requests == 1 else "requests"
    return (
        f"{found.requests:,} {what} ({found.reads:,} reads, {found.writes:,} writes), "
        f"{found.rejected:,} rejected{average}{partly}"
    )


def last_seen(vital: NodeLiveness, now: datetime) -> str | None:
    """When a node has answered last, in UTC to the second; None if that is not known."""
    if vital.silent_seconds is None or vital.or_longer:
        return None
    at = now.astimezone(UTC) - timedelta(seconds=vital.silent_seconds)
    return at.strftime("%Y-%m-%dT%H:%M:%SZ")


def format_last_seen(vital: NodeLiveness, now: datetime) -> str:
    """When a node has answered last, for people."""
    if vital.or_longer:
        return f"more than {vital.silent_seconds:.0f} s ago"
    at = last_seen(vital, now)
    if at is None:
        return "unknown"
    return "now" if not vital.silent_seconds else f"{at[11:]} ({vital.silent_seconds:.0f} s ago)"


def liveness_json(nodes: Sequence[NodeLiveness], now: datetime) -> Mapping[str, Any]:
    """For programs."""
    return {
        "total": len(nodes),
        "alive": sum(node.standing == ALIVE for node in nodes),
        "suspect": sum(node.standing == SUSPECT for node in nodes),
        "dead": sum(node.standing == DEAD for node in nodes),
        "availability_percent": round(availability_percent(nodes), 1),
        "nodes": {
            node.node: {
                "standing": node.standing,
                "last_seen": last_seen(node, now),
                "silent_seconds": node.silent_seconds,
            }
            for node in nodes
        },
    }


def totals_json(found: Totals) -> Mapping[str, Any]:
    """For programs."""
    average = None if found.average_ms is None else round(found.average_ms, 3)
    return {
        "total": found.requests,
        "reads": found.reads,
        "writes": found.writes,
        "rejected": found.rejected,
        "average_ms": average,
        "nodes": found.nodes,
    }
