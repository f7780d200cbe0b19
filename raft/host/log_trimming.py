"""Truncates the Raft logs of idle groups.

The host compacts a log only when it exceeds a limit. The log of a group that has gone idle would
therefore keep its last entries forever, and with them the values of keys that were since deleted.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from raft.disk.log_store import LogStore
from raft.host.log_retention import LogRetention
from raft.host.replica import Replica
from raft.types import GroupId, Index

IDLE_BYTES: Final = 64 * 1024
"""A group is idle if its log grew by less than this between two calls of `trim`."""
TAIL_ENTRIES: Final = 2_000
TAIL_BYTES: Final = 128 * 1024
"""A trimmed log keeps a tail within both limits, so that a lagging follower needs no snapshot even
if this replica becomes the leader later.
"""
TRIM_BYTES_MIN: Final = 512 * 1024
"""A log is trimmed only if that removes this much, because trimming costs a flush."""


class LogTrimmer:
    """Trims the logs of a node's replicas.

    Args:
        replicas: The running replicas, which the host keeps up to date.
        flush: Makes everything that the replicas have applied durable.
        retention: The entries that readers outside the groups still need.
    """

    def __init__(
        self,
        replicas: Mapping[GroupId, Replica],
        log_store: LogStore,
        flush: Callable[[], Awaitable[None]],
        retention: LogRetention,
    ) -> None:
        self._retention = retention
        self._replicas = replicas
        self._log_store = log_store
        self._flush = flush
        self._last_indexes: dict[GroupId, Index] = {}  # each log's last index at the previous call

    async def trim(self, *, include_busy: bool = False) -> None:
        """Trim the logs of the idle groups, or of all groups.

        Invariant: a log is cut only up to an index that was applied before a completed flush began.
        """
        running = [one for one in self._replicas.values() if one.stop_reason is None]
        cuts = [
            (replica, end)
            for replica in running
            if (include_busy or self._is_idle(replica)) and (end := self._trim_index(replica))
        ]
        self._last_indexes = {one.gid: self._log_store.last(one.gid).index for one in running}
        if cuts:
            await self._flush()
        for replica, end in cuts:
            if replica.stop_reason is None:
                replica.compact(end, end)

    def _is_idle(self, replica: Replica) -> bool:
        gid, store = replica.gid, self._log_store
        seen = self._last_indexes.get(gid)
        if seen is None or not store.start(gid).last.index <= seen <= store.last(gid).index:
            return False
        return store.bytes(gid) - store.bytes_up_to(gid, seen) < IDLE_BYTES

    def _trim_index(self, replica: Replica) -> Index | None:
        """Return the index up to which the log should be cut, or None if that frees too little.

        A leader keeps what any follower lacks, because a snapshot costs far more than the log.
        """
        gid, store = replica.gid, self._log_store
        matches = [one.match for id, one in replica.core.progress.items() if id != replica.id]
        end = min(replica.applied, store.tail_start(gid, TAIL_ENTRIES, TAIL_BYTES), *matches)
        end = self._retention.limit(gid, end)
        if end <= store.start(gid).last.index or store.bytes_up_to(gid, end) < TRIM_BYTES_MIN:
            return None
        return end
