"""Keeps log entries for readers outside the group, such as a continuous backup.

**Invariant: the node comes first.** A reader's position delays compaction only while the log after
it is within `BYTES_MAX`, the disk has space to spare, and the reader has renewed it within
`EXPIRY_SECONDS`. Otherwise the reader finds its entries compacted. Positions are not stored, so a
reader sends them to every replica.
"""

from collections.abc import Callable, Mapping
from typing import Final

from raft.disk.log_store import LogStore
from raft.types import GroupId, Index

BYTES_MAX: Final = 256 * 1024 * 1024
"""The limit for each group, however many readers it has."""
EXPIRY_SECONDS: Final = 600.0
READERS_MAX: Final = 16
"""Beyond this, the reader that was silent for longest is forgotten."""


class LogRetention:
    """The positions of a node's readers.

    Attributes:
        has_spare_space: Returns whether the disk has space for more than the node needs itself.
    """

    def __init__(self, log_store: LogStore, clock: Callable[[], float]) -> None:
        self.has_spare_space: Callable[[], bool] = lambda: True
        self._log_store = log_store
        self._clock = clock
        self._readers: dict[str, tuple[float, Mapping[GroupId, Index]]] = {}

    def retain(self, reader: str, positions: Mapping[GroupId, Index]) -> None:
        """Keep the entries after these indexes, in place of the reader's earlier positions."""
        self._readers.pop(reader, None)
        if positions:
            self._readers[reader] = (self._clock() + EXPIRY_SECONDS, positions)
        if len(self._readers) > READERS_MAX:
            del self._readers[next(iter(self._readers))]

    def limit(self, gid: GroupId, index: Index) -> Index:
        """Return how far a log may be compacted if it would otherwise be up to `index`."""
        if not self._readers or not self.has_spare_space():
            return index
        store, now = self._log_store, self._clock()
        start = store.start(gid).last.index
        for expiry, positions in self._readers.values():
            position = positions.get(gid, index)
            is_wanted = now < expiry and start <= position < index
            if is_wanted and store.bytes(gid) - store.bytes_up_to(gid, position) <= BYTES_MAX:
                index = position
        return index
