"""Node-level dependencies that are injected into every group, created once at startup.

A production process, an embedded store and a simulated node differ only in these dependencies.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from raft.host.group_commit import CONCURRENCY_MIN
from raft.host.tracing import EntryTracer
from raft.types import GroupId
from shardkv.group.server.request_metrics import RequestMetrics
from shardkv.protocol.kv import Frame


class Tracing(Protocol):
    """Creates the tracing spans of one node (`shardkv/node/tracing.py`)."""

    def begin(self, frame: Frame) -> Sequence[Any]:
        """Start a span for each traced operation of an incoming frame."""
        ...

    def end(self, frame: Frame, spans: Sequence[Any]) -> None:
        """End the spans of a frame that was completed or canceled."""
        ...

    def group(self, gid: GroupId) -> EntryTracer:
        """Return a tracer for the local replica of a group that is about to start."""
        ...


def always() -> bool:
    """Report enough free space, for setups that do not monitor the disk."""
    return True


def never() -> bool:
    """Report that the node is not saturated, for setups that do not measure CPU time."""
    return False


def loop_metrics() -> RequestMetrics:
    """Return metrics that use the event loop's clock, the only one that a simulated node has."""
    return RequestMetrics(asyncio.get_running_loop().time)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeServices:
    """The dependencies that a node gives its groups. The defaults trace and reject nothing."""

    metrics: RequestMetrics = field(default_factory=loop_metrics)
    has_disk_space: Callable[[], bool] = always
    """Returns whether the node has enough free disk space for client writes."""
    is_durable: Callable[[], bool] = always
    """Returns whether a restart would find the node's writes (`datadir/storage_monitor.py`)."""
    is_saturated: Callable[[], bool] = never
    """Returns whether the event loop has used nearly all the CPU time that it can get."""
    group_commit_min: int = CONCURRENCY_MIN
    """The number of concurrent requests from which a leader holds them for a group commit."""
    yield_cpu: Callable[[], object] | None = None
    """See `ReplicatedStateMachine`."""
    now: Callable[[], float] | None = None
    """Returns the time in seconds for `shard_clocks.py`. Defaults to the event loop's clock."""
    wall: Callable[[], float] | None = None
    """Returns the wall clock in seconds. If None, downtime is not counted (`wall_clocks.py`)."""
    is_embedded: bool = False
    """Whether the node is an embedded store."""
    write_quorum: int = 0
    """The number of voters that must have a write with `consistency="all"`, or 0 for no minimum."""
    tracing: Tracing | None = None
    """Receives the spans of traced writes. If None, nothing is traced."""
