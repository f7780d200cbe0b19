"""How far a copy that arrives has come, for people: as the leader that pulls it sees it."""

from typing import NamedTuple

from shardkv.protocol.commands import counter_at
from shardkv.protocol.migration import PullReply
from shardkv.types import NO_COPY, CopyId


class Progress(NamedTuple):
    """How far one arriving shard has come."""

    phase: str  # "waiting" (for the source), "rows" or "changes"
    bytes_left: int = 0  # about
    bytes_per_second: int = 0


class ProgressMeter:
    """Counts what one leader stages of one copy."""

    def __init__(self, copy_id: CopyId, now: float) -> None:
        self.copy_id = copy_id
        self._began = now
        self._bytes = 0
        self._rows_bytes = 0
        self._shard_bytes = 0
        self._changes = 0
        self._change_bytes = 0
        self._changes_left = 0

    def took(self, size: int, reply: PullReply) -> None:
        """A chunk of `size` bytes came."""
        self._bytes += size
        self._shard_bytes = reply.shard_bytes
        self._changes_left = reply.changes_left
        if reply.chunk is not None:
            before = counter_at(reply.chunk.cursor)
            if before is None:
                self._rows_bytes += size
            else:
                self._changes += (counter_at(reply.chunk.next_cursor) or before) - before
                self._change_bytes += size

    def progress(self, cursor: bytes, now: float) -> Progress:
        """Where the copy stands at `now`, in loop seconds, if `cursor` is staged. The rate is an
        average since the beginning, so it falls while the copy stands still."""
        if self.copy_id == NO_COPY:
            return Progress("waiting")
        seconds = now - self._began
        rate = int(self._bytes / seconds) if seconds > 0 else 0
        each = self._change_bytes / self._changes if self._changes else CHANGE_BYTES
        left = int(self._changes_left * each)
        if counter_at(cursor) is not None:
            return Progress("changes", left, rate)
        left += max(0, self._shard_bytes - self._rows_bytes)
        return Progress("rows", left, rate)


CHANGE_BYTES = 256
"""How large a change is taken to be before the first one has come."""
