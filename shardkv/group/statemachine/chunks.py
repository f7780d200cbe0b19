"""Shard transfer chunks: how a source replica reads the next piece of an outgoing shard.

Invariant (S3, S4): once the destination has staged every chunk up to the end position, it holds
exactly the state that the source froze, including the data, the sessions, their floors and the
session counter. This holds even though the shard accepts writes during the transfer.

Let S be the state of the shard at the log entry identified by the transfer ID. Every row that was
put or deleted since S is named by a change row, written in the same disk batch as the change.
Chunks may come from any replica that has applied that entry, and each chunk is read at a different
time.

- A row that has not changed since S has the same value at all times, and some chunk of the initial
  scan contains it.
- For a row that has changed, let c be the last change row that names it. The chunk that covers c
  was read from a replica that has c, so it contains the row's final value or marks the row as
  deleted. No later chunk contains the row, because no change row after c names it. An earlier chunk
  may contain an older value or omit the row, but the later chunk overrides it, because chunks are
  staged in cursor order.
- A replica may therefore skip a change row if it has a later one for the same row. The later change
  row comes from the log, has the same counter on every replica, and precedes any end position that
  the source can report.
"""

from typing import NamedTuple

from raft.ports import Reader
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import CHUNK_CHANGES_MAX, CHUNK_ROW_OVERHEAD_BYTES
from shardkv.common.types import TransferId
from shardkv.group.statemachine.change_log import ChangeLog
from shardkv.group.statemachine.rows import change_counter, change_key
from shardkv.protocol.commands import ROW_KEYS_END, ROWS_DONE, Chunk, changes_cursor, cursor_counter


class PullResult(NamedTuple):
    """The result of a pull, and how much of the transfer remains."""

    chunk: Chunk | None  # for the destination's log; None if nothing follows the cursor yet
    end: int | None  # the final number of change rows; None until the shard is frozen
    changes_left: int  # change rows that follow the chunk


class OutgoingShard(NamedTuple):
    """This replica's view of an outgoing shard."""

    shard: ShardId
    number: ConfigNumber
    transfer_id: TransferId
    prefix: bytes  # row prefix of the shard copy
    changes: ChangeLog
    frozen: bool
    level: int  # feature level that the destination needs for these rows


def pull(rows: Reader, source: OutgoingShard, cursor: bytes, bytes_max: int) -> PullResult:
    """Return about `bytes_max` bytes from `cursor` on, and at least one row if any remains."""
    counter = cursor_counter(cursor)
    total = source.changes.count
    end = total if source.frozen else None
    if counter is not None and counter >= total:
        return PullResult(None, end, 0)
    if counter is None:
        found, next_cursor = _scan_rows(rows, source.prefix, cursor, bytes_max)
        left = total
    else:
        changed, next_counter = _read_changed_rows(rows, source, counter, bytes_max)
        found = tuple(sorted(changed.items()))
        next_cursor = changes_cursor(next_counter)
        left = total - next_counter
    transfer = source.shard, source.number, source.transfer_id
    chunk = Chunk(*transfer, cursor, next_cursor, found, source.level)
    return PullResult(chunk, end, left)


def _scan_rows(
    rows: Reader, prefix: bytes, cursor: bytes, bytes_left: int
) -> tuple[tuple[tuple[bytes, bytes | None], ...], bytes]:
    found: list[tuple[bytes, bytes | None]] = []
    skip = len(prefix)
    for key, row in rows.range(prefix + cursor, prefix + ROW_KEYS_END):
        bytes_left -= len(key) - skip + len(row) + CHUNK_ROW_OVERHEAD_BYTES
        if bytes_left < 0 and found:
            return tuple(found), key[skip:]
        found.append((key[skip:], row))
    return tuple(found), ROWS_DONE


def _read_changed_rows(
    rows: Reader, source: OutgoingShard, counter: int, bytes_left: int
) -> tuple[dict[bytes, bytes | None], int]:
    """Read the rows changed from `counter` on, skipping duplicate and superseded changes.

    Returns:
        The rows (None for a deleted one), and the counter at which the next chunk starts.
    """
    prefix, skip = source.changes.prefix, len(source.changes.prefix)
    found: dict[bytes, bytes | None] = {}
    next_counter = counter
    end = change_key(prefix, source.changes.count)
    for at, (change, key) in enumerate(rows.range(change_key(prefix, counter), end), counter):
        assert change_counter(change) == at, (change[skip:], at)
        if at - counter >= CHUNK_CHANGES_MAX:
            break
        if key not in found and not source.changes.is_superseded(key, at):
            row = rows.get(source.prefix + key)
            bytes_left -= len(key) + len(row or b"") + CHUNK_ROW_OVERHEAD_BYTES
            if bytes_left < 0 and found:
                break
            found[key] = row
        next_counter = at + 1
    return found, next_counter
