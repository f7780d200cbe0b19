"""Progress estimates for incoming shard transfers, as seen by the leader that pulls them."""

from typing import NamedTuple

from shardkv.protocol.commands import cursor_counter
from shardkv.protocol.migration import PullReply
from shardkv.types import NO_COPY, CopyId


class Progress(NamedTuple):
    """The progress of one incoming shard, for display to operators."""

    phase: str  # "waiting" (for the source), "rows" or "changes"
    bytes_left: int = 0  # an estimate
    bytes_per_second: int = 0


class ProgressMeter:
    """Counters for the data that one leader has staged for one transfer."""

    def __init__(self, copy_id: CopyId, now: float) -> None:
        self.copy_id = copy_id
        self._started_at = now
        self._bytes = 0
        self._rows_bytes = 0
        self._shard_bytes = 0
        self._changes = 0
        self._change_bytes = 0
        self._changes_left = 0

    def record_chunk(self, size: int, reply: PullReply) -> None:
        """Record the receipt of a chunk of `size` bytes."""
        self._bytes += size
        self._shard_bytes = reply.shard_bytes
        self._changes_left = reply.changes_left
        if reply.chunk is not None:
            before = cursor_counter(reply.chunk.cursor)
            if before is None:
                self._rows_bytes += size
            else:
                self._changes += (cursor_counter(reply.chunk.next_cursor) or before) - before
                self._change_bytes += size

    def progress(self, cursor: bytes, now: float) -> Progress:
        """Return the progress at event loop time `now`, given that `cursor` is staged.

        The rate is the average since the transfer started, so it falls while the transfer stalls.
        """
        if self.copy_id == NO_COPY:
            return Progress("waiting")
        seconds = now - self._started_at
        rate = int(self._bytes / seconds) if seconds > 0 else 0
        change_size = self._change_bytes / self._changes if self._changes else CHANGE_BYTES
        left = int(self._changes_left * change_size)
        if cursor_counter(cursor) is not None:
            return Progress("changes", left, rate)
        left += max(0, self._shard_bytes - self._rows_bytes)
        return Progress("rows", left, rate)


CHANGE_BYTES = 256
"""Assumed size of a change row in bytes, until the first one has been received."""
