"""What a node lends to everything that runs on it: one value, made once, before anything runs.

A production process, an embedded store and a simulated node differ in these things alone.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from raft.host.tracing import EntryTracer
from raft.types import GroupId
from shardkv.protocol.kv import Frame
from shardkv.server.request_metrics import RequestMetrics


class Tracing(Protocol):
    """Spans of what one node does (`shardkv/node/tracing.py`)."""

    def begin(self, frame: Frame) -> Sequence[Any]:
        """A clerk's frame came: a span for each of its operations that is traced."""
        ...

    def end(self, frame: Frame, spans: Sequence[Any]) -> None:
        """The frame was answered, or given up."""
        ...

    def group(self, gid: GroupId) -> EntryTracer:
        """The tracer of this node's replica of a group, which is about to run."""
        ...


def always() -> bool:
    """For where nobody looks at the disk."""
    return True


def loop_meter() -> RequestMetrics:
    """By the loop's clock, which is the only one that a simulated node has."""
    return RequestMetrics(asyncio.get_running_loop().time)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeServices:
    """What a node lends to its groups. As it is by default, nothing is traced or refused."""

    meter: RequestMetrics = field(default_factory=loop_meter)
    roomy: Callable[[], bool] = always
    """Whether the node's disk has room for what clients write."""
    give_way: Callable[[], object] | None = None
    """See `ReplicatedStateMachine`."""
    now: Callable[[], float] | None = None
    """The node's clock in seconds, by which keys end (`key_expiry.py`); None: the loop's."""
    wall: Callable[[], int] | None = None
    """The wall clock in milliseconds, where time goes on while the store is closed: only of an
    embedded store (`key_expiry.py`)."""
    tracing: Tracing | None = None
    """Where spans of traced writes go; None: nothing is traced."""
