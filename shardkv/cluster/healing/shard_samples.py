"""The recent load and size of each shard, from which `shard_placement.py` plans.

Moving shards costs disk and network time, and helps only if the skew lasts. Three rules keep a
changing load from causing endless moves:

- A plan for load needs `SAMPLES` consecutive samples of the same assignment.
- A shard that has moved, also by an operator's command, is pinned for a while.
- Each plan doubles the sampling interval, and a long time without a plan halves it again.
"""

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from math import inf
from typing import Final

from labrpc.transport import Transport
from shardctrler.types import NO_GROUP
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.healing.cluster_view import ClusterView, HealPolicy
from shardkv.cluster.healing.shard_placement import Measurements, Weights, node_totals
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.protocol.usage import HOT, RATE_SCALE, HotReply, HotRequest

SAMPLES: Final = 12
BACKOFF_MAX: Final = 32
"""The largest factor by which plans lengthen the sampling interval."""
QUIET_INTERVALS: Final = 360
"""The interval is halved after this many intervals without a plan."""
RATE_MIN: Final = 300.0
"""The operations per second on the busiest node below which the load is not worth balancing."""
BYTES_MIN: Final = 1024**3
"""The bytes on the fullest node below which the data is not worth balancing."""
CALL_SECONDS: Final = 0.8


class ShardSamples:
    """The samples of one leadership of the controller group. It performs no I/O."""

    def __init__(self, policy: HealPolicy) -> None:
        self._policy = policy
        self._backoff = 1
        self._sampled_at = self._planned_at = -inf
        self._owners: Sequence[int] = ()
        self._moved_at: dict[int, float] = {}
        self._load: deque[Weights] = deque(maxlen=SAMPLES)
        self._size: Weights | None = None

    @property
    def _interval(self) -> float:
        return self._policy.sample_seconds * self._backoff

    def observe(self, owners: Sequence[int], now: float) -> Measurements:
        """Note the current assignment, and return the measurements that apply to it."""
        if owners != self._owners:
            pairs = enumerate(zip(self._owners, owners, strict=False))
            self._moved_at |= {at: now for at, (old, new) in pairs if old not in (new, NO_GROUP)}
        if owners != self._owners or now - self._sampled_at > 3 * self._interval:
            self.add(None, None, -inf)
        self._owners = owners
        if self._backoff > 1 and now - self._planned_at > QUIET_INTERVALS * self._interval:
            self._backoff, self._planned_at = self._backoff // 2, now
        since = now - self._policy.manual_transfer_seconds
        missing = SAMPLES - len(self._load) if self._load else 0
        return Measurements(
            tuple(self._load),
            () if self._size is None else (self._size,),
            frozenset([shard for shard, at in self._moved_at.items() if at > since]),
            max(self._sampled_at + missing * self._interval - now, 1.0) if missing else 0.0,
        )

    def is_due(self, now: float) -> bool:
        return now - self._sampled_at >= self._interval

    def add(self, load: Weights | None, size: Weights | None, now: float) -> None:
        """Record a sample. None means that a kind is unknown or too small to matter."""
        self._sampled_at, self._size = now, size
        if load is None:
            self._load.clear()
        else:
            self._load.append(load)

    def record_plan(self, now: float) -> None:
        """Record that shards were moved because of these samples."""
        self._backoff, self._planned_at = min(2 * self._backoff, BACKOFF_MAX), now


async def measure_shards(
    transport: Transport, clients: Mapping[str, str], view: ClusterView, groups: Sequence[GroupSpec]
) -> tuple[Weights | None, Weights | None]:
    """Return a sample of the load and one of the sizes. See `ShardSamples.add`.

    Args:
        clients: The client address of each node of `groups`, which is asked for its load.
    """
    replies = await asyncio.gather(
        *[
            try_call(transport, client, HOT, HotReply, HotRequest(b"", 0), seconds=CALL_SECONDS)
            for client in clients.values()
        ]
    )
    traffic = [reply for reply in replies if reply is not None]
    if not traffic or len(traffic) < len(clients):
        return None, None  # A plan for size must know the load, so that it does not worsen that.
    rates = [0.0] * len(view.owners)
    for reply in traffic:
        for shard, reads, writes in reply.shards:
            rates[shard] += (reads + writes) / RATE_SCALE
    is_busy = max(node_totals(view.owners, groups, rates).values()) >= RATE_MIN
    return tuple(rates) if is_busy else None, size_sample(view, groups)


def size_sample(view: ClusterView, groups: Sequence[GroupSpec]) -> Weights | None:
    """Return the sizes from the leaders' heartbeats, or None if they are incomplete or small."""
    reporting = {group.gid for group in view.groups if group.shard_bytes}
    if not reporting.issuperset(view.owners):
        return None  # A group without a leader would appear to be empty.
    fullest = max(node_totals(view.owners, groups, view.shard_bytes).values(), default=0)
    return view.shard_bytes if fullest >= BYTES_MIN else None
