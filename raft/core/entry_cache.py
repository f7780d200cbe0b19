"""The memory limit for cached log entries, shared by all logs on a node.

A per-log limit would let memory use grow with the number of groups. Cached entries are read by
lagging followers and by a lagging state machine, and both need the most recent ones. When the cache
is full, it therefore evicts from the log that was appended to least recently, oldest entries first.
Entries that are not yet durable are never evicted, because they cannot be read back from disk.
"""

from typing import Final, Protocol

EVICTION_TARGET: Final = 3 / 4
"""Fraction of the limit that remains in use after an eviction. The headroom avoids evicting on
every append.
"""


class EvictableLog(Protocol):
    """The interface that the cache needs from a log."""

    def evict(self, bytes_: int) -> None:
        """Evict the oldest durable entries until `bytes_` bytes are freed or none are left.

        The log must report the freed bytes through `EntryCache.release`.
        """
        ...

    @property
    def cached_bytes(self) -> int:
        """The size of the log's cached entries."""
        ...


class EntryCache:
    """Tracks the cached entries of all logs on a node and triggers eviction.

    Attributes:
        used: The total size of the cached entries, in bytes.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.used = 0
        self._logs: dict[EvictableLog, None] = {}  # least recently appended to first
        self._latest: EvictableLog | None = None

    def charge(self, log: EvictableLog, bytes_: int) -> None:
        """Record that `log` cached `bytes_` more bytes, and evict if necessary."""
        self.used += bytes_
        if log is not self._latest:
            self._logs.pop(log, None)
            self._logs[log] = None
            self._latest = log
        if self.used > self.bytes_max:
            self.maybe_evict()

    def release(self, bytes_: int) -> None:
        """Record that a log freed `bytes_` bytes."""
        self.used -= bytes_

    def unregister(self, log: EvictableLog) -> None:
        """Stop tracking `log` and its cached entries."""
        self.used -= log.cached_bytes
        self._logs.pop(log, None)
        if self._latest is log:
            self._latest = None

    def maybe_evict(self) -> None:
        """Evict entries if the cache is over its limit.

        Also call this when entries become durable.
        """
        if self.used <= self.bytes_max:
            return
        target = int(self.bytes_max * EVICTION_TARGET)
        for log in list(self._logs):
            log.evict(self.used - target)
            if not log.cached_bytes and log is not self._latest:
                del self._logs[log]
            if self.used <= target:
                return
