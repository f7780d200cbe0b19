"""Checkers for the memory and disk usage of simulated nodes (B5, B7).

- B5: Every queue has a byte limit, and so does a node's memory, regardless of how its peers, disk
  and clients behave. Each queue is checked periodically against its own limit.
- B7: Besides logs, a disk holds at most `DISK_FACTOR_MAX` times the live data. The factor allows
  for a staged generation next to the one it replaces, and for garbage that is not yet deleted.
  After convergence, a disk holds only live data: every record belongs to an existing replica,
  either to its log or to a live shard generation under its current install number.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from labrpc.limits import BODY_BYTES_MAX, CHANNEL_QUEUED_BYTES_MAX
from raft.core.log import entry_bytes
from raft.disk.records import ENTRY, TOMBSTONE, group_of, index_of
from raft.disk.state_rows import PROGRESS, ROWS, rows_prefix
from raft.host.replica import Replica
from raft.types import EntryKind, GroupId, NodeId
from simulator.canonical import live_bytes, live_rows
from simulator.cluster import DATA, LOG, SimCluster, SimNode

SAMPLE_SECONDS: Final = 0.5
DISK_FACTOR_MAX: Final = 4
SAMPLES_OVER_MAX: Final = 4
"""Consecutive samples over the disk limit that count as a violation.

A replica that catches up produces garbage in a burst, which housekeeping removes over its next
rounds.
"""
SLACK_BYTES: Final = 8192
"""Extra bytes allowed on each disk.

Metadata dominates when there is little data, and data that a group held only between two samples is
never measured.
"""


class ResourceBounds:
    """Periodic checker of queue sizes and disk usage in one cluster.

    Attributes:
        peak_queued: The peak total size of one node's queues, in bytes.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self.peak_queued = 0
        # The peak size of each group's state, and the groups that each node has ever hosted. Both
        # are cumulative because deleted data reappears if a node loses power before the deletion is
        # durable.
        self._peak_bytes: dict[GroupId, int] = {}
        self._hosted: dict[NodeId, dict[GroupId, None]] = {}
        self._samples_over: dict[NodeId, int] = {}  # consecutive samples over the disk limit

    async def watch(self) -> None:
        """Check every running node periodically until canceled."""
        while True:
            await asyncio.sleep(SAMPLE_SECONDS)
            nodes = [node for node in self._cluster.nodes.values() if node.running]
            self._update_peak_sizes(nodes)
            for node in nodes:
                self._check_queues(node)
                self._check_disk(node)

    def _check_queues(self, node: SimNode) -> None:
        assert node.host is not None and node.transport is not None
        total = 0
        for replica in node.host.replicas.values():
            for what, held, limit in _queue_sizes(replica):
                total += held
                if held > limit:
                    self._cluster.observer.fail(
                        "B5",
                        f"{node.name}, group {replica.gid}: {held} bytes {what}, over the "
                        f"limit of {limit}",
                    )
        memory = node.host.entry_cache
        held, limit = _log_memory(node.host.replicas.values(), memory.bytes_max)
        if held > limit or held != memory.used:
            self._cluster.observer.fail(
                "B5",
                f"{node.name}: the logs hold {held} bytes in memory; the limit is {limit} and "
                f"the node's own count is {memory.used}",
            )
        total += held
        for channel in node.transport.channels:
            total += channel.queued_bytes
            if channel.queued_bytes > CHANNEL_QUEUED_BYTES_MAX + BODY_BYTES_MAX:
                self._cluster.observer.fail(
                    "B5",
                    f"{node.name}: {channel.queued_bytes} bytes are queued in one channel, "
                    "over the limit",
                )
        self.peak_queued = max(self.peak_queued, total)

    def _update_peak_sizes(self, nodes: Sequence[SimNode]) -> None:
        """Update each group's peak state size from its largest replica."""
        for node in nodes:
            assert node.host is not None
            for gid, replica in node.host.replicas.items():
                self._peak_bytes[gid] = max(self._peak_bytes.get(gid, 0), live_bytes(replica))

    def _check_disk(self, node: SimNode) -> None:
        assert node.host is not None
        held = self._hosted.setdefault(node.name, {})
        # A replica may be created and removed between two samples, and its data is deleted
        # incrementally.
        held.update(node.hosted_groups)
        held.update(dict.fromkeys(node.host.replicas))
        live = sum(self._peak_bytes.get(gid, 0) for gid in held)
        size = node.drive.visible_bytes(DATA)
        over = size > DISK_FACTOR_MAX * live + SLACK_BYTES
        samples = self._samples_over[node.name] = (
            self._samples_over.get(node.name, 0) + 1 if over else 0
        )
        if samples == SAMPLES_OVER_MAX:
            self._cluster.observer.fail(
                "B7",
                f"{node.name} stores {size} bytes of data on disk, but its groups {list(held)} "
                f"never had more than {live} bytes of live data",
            )


def _queue_sizes(replica: Replica) -> Iterator[tuple[str, int, int]]:
    """Yield a description, the size in bytes and the limit of each of a replica's queues."""
    core: Any = replica.core
    config, log, state = core.config, core.log, core._state
    leader = core._leader
    if leader is not None:
        proposed = [size for _, size in leader._uncommitted]
        # A single command is always accepted, regardless of its size.
        limit = config.uncommitted_bytes_max if len(proposed) > 1 else sum(proposed)
        yield "are uncommitted", leader.uncommitted_bytes, max(limit, sum(proposed[:1]))
    handed_out = [size for _, size in state._unapplied]
    last = handed_out[-1] if handed_out else 0  # the page that crossed the limit
    yield "are waiting to be applied", state._unapplied_bytes, config.unapplied_bytes_max + last
    # A leader continues while its followers' disks form the quorum and its own disk lags. Admission
    # control limits that backlog, because a client waits until its command is applied, and
    # therefore durable, on the leader.
    begin = max(log.durable, state.commit) + 1
    unsaved = log._cache[max(begin - log._cache_first, 0) :]
    sizes = [len(entry.data) for entry in unsaved if entry.kind is EntryKind.COMMAND]
    window = config.inflight_bytes_max + config.append_bytes_max
    # A single entry of any size may exceed each of the two limits.
    single = 2 * max(sizes, default=0)
    yield "are waiting for fsync", sum(sizes), config.uncommitted_bytes_max + window + single


def _log_memory(replicas: Iterable[Replica], bytes_max: int) -> tuple[int, int]:
    """Return the bytes that a node's logs hold in memory, and their limit."""
    logs: list[Any] = [r.core.log for r in replicas if r.stop_reason is None]
    held, limit = sum(log.cached_bytes for log in logs), bytes_max
    for log in logs:  # entries that are not yet durable cannot be evicted
        limit += sum(map(entry_bytes, log._cache[max(log.durable + 1 - log._cache_first, 0) :]))
    if held > limit:  # allow one extra entry
        limit += max((entry_bytes(entry) for log in logs for entry in log._cache), default=0)
    return held, limit


def find_orphan_keys(node: SimNode) -> list[bytes]:
    """Return the first few keys on a running node's disk that no replica needs (B7)."""
    return list(islice(_orphan_keys(node), 3))


def _orphan_keys(node: SimNode) -> Iterator[bytes]:
    assert node.host is not None
    replicas = node.host.replicas
    records = {record.gid for record in node.host.records()}
    live = {gid: {key for key, _ in live_rows(replica)} for gid, replica in replicas.items()}
    for key, _ in node.drive.visible(DATA):
        gid = group_of(key)
        if gid not in replicas:
            yield key
        elif key[:1] == ROWS:
            prefix = rows_prefix(gid, replicas[gid].store.install)
            if not key.startswith(prefix) or key[len(prefix) :] not in live[gid]:
                yield key
        elif key[:1] != PROGRESS:
            yield key
    for key, _ in node.drive.visible(LOG):
        if len(key) == 1 or key[:1] == TOMBSTONE:
            continue
        gid = group_of(key)
        if gid not in records:
            yield key
        elif key[:1] == ENTRY and gid in replicas:
            log = replicas[gid].core.log
            if not log.start.last.index < index_of(key) <= log.last.index:
                yield key
