"""Progress estimates for incoming shard transfers, as seen by the leader that pulls them."""

from collections import deque
from typing import Final, NamedTuple

from shardkv.common.limits import CHUNK_BYTES_MAX
from shardkv.common.types import NO_TRANSFER, TransferId
from shardkv.protocol.commands import cursor_counter
from shardkv.protocol.migration import PullReply

RATE_SECONDS: Final = 10.0
"""The period over which a group's rate is averaged."""
STALL_SECONDS: Final = 2.0
"""A group has a rate after receiving rows for this long, and loses it after a gap this long."""


class Progress(NamedTuple):
    """The progress of one incoming shard, for display to operators."""

    phase: str  # "waiting" (for the source), "rows" or "changes"
    bytes_left: int = 0  # an estimate
    bytes_per_second: int = 0


class ProgressMeter:
    """Counters for the data that one leader has staged for one transfer."""

    def __init__(self, transfer_id: TransferId, now: float) -> None:
        self.transfer_id = transfer_id
        self._started_at = now
        self._bytes = 0
        self.rows_bytes = 0
        self.shard_bytes = 0
        self._changes = 0
        self._change_bytes = 0
        self._changes_left = 0

    def record_chunk(self, size: int, reply: PullReply) -> None:
        """Record the receipt of a chunk of `size` bytes."""
        self._bytes += size
        self.shard_bytes = reply.shard_bytes
        self._changes_left = reply.changes_left
        if reply.chunk is not None:
            before = cursor_counter(reply.chunk.cursor)
            if before is None:
                self.rows_bytes += size
            else:
                self._changes += (cursor_counter(reply.chunk.next_cursor) or before) - before
                self._change_bytes += size

    def progress(self, cursor: bytes, now: float) -> Progress:
        """Return the progress at event loop time `now`, given that `cursor` is staged.

        The rate is the average since the transfer started, so it falls while the transfer stalls.
        """
        if self.transfer_id == NO_TRANSFER:
            return Progress("waiting")
        seconds = now - self._started_at
        rate = int(self._bytes / seconds) if seconds > 0 else 0
        change_size = self._change_bytes / self._changes if self._changes else CHANGE_BYTES
        left = int(self._changes_left * change_size)
        if cursor_counter(cursor) is not None:
            return Progress("changes", left, rate)
        left += max(0, self.shard_bytes - self.rows_bytes)
        return Progress("rows", left, rate)


class InflowMeter:
    """How fast a group receives the rows of its incoming shards.

    Change rows do not count. They are not paced, so they take a small part of the time.
    """

    def __init__(self) -> None:
        self._chunks: deque[tuple[float, int]] = deque()  # the time and size of recent chunks

    def record_rows(self, size: int, now: float) -> None:
        """Record the receipt of a chunk of `size` bytes."""
        chunks = self._chunks
        if chunks and now - chunks[-1][0] > STALL_SECONDS:
            chunks.clear()
        chunks.append((now, size))
        while now - chunks[0][0] > RATE_SECONDS:
            chunks.popleft()

    def measure(
        self, arriving: list[ProgressMeter], arrived: list[ProgressMeter], now: float
    ) -> tuple[int, int]:
        """Return the bytes received of the arriving shards and the bytes per second, or zeros.

        Both are converted to bytes on the source's disk, in which the rest of the work is known.
        The shards that have arrived show the ratio, which depends on compression and on unflushed
        and deleted rows. Adding a chunk to each side keeps nearly empty shards from deciding it.
        """
        chunks = self._chunks
        if not chunks or not now - chunks[-1][0] <= STALL_SECONDS <= now - chunks[0][0]:
            return 0, 0
        stored = CHUNK_BYTES_MAX + sum([meter.shard_bytes for meter in arrived])
        ratio = stored / (CHUNK_BYTES_MAX + sum([meter.rows_bytes for meter in arrived]))
        rate = (sum([size for _, size in chunks]) - chunks[0][1]) / (now - chunks[0][0])
        return int(ratio * sum([meter.rows_bytes for meter in arriving])), int(ratio * rate)


CHANGE_BYTES = 256
"""Assumed size of a change row in bytes, until the first one has been received."""
