"""Runs commands on rows that have been read, and tells which rows they need. It performs no I/O."""

import logging
from collections.abc import Iterable, Sequence
from typing import Final

from shardkv.protocol.redis_segments import is_segment_key
from shardkv.redis.commands.blocking import WouldBlock
from shardkv.redis.commands.strings import UNITS
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import REPLY_BYTES_MAX, ErrorReply, Reply, estimate_size
from shardkv.redis.data.rows import (
    UNREAD,
    BlockingAttempt,
    ReadRow,
    Rows,
    SegmentMissing,
    store_key,
)

log = logging.getLogger("shardkv.redis")
NON_ATOMIC: Final = frozenset({"exists", "mget", "touch"})
"""Commands that may read each key at a different point in time, unless they are in a
transaction.
"""


def execute_calls(calls: Sequence[Call], rows: Rows) -> list[Reply]:
    """Run the commands on the rows. Check `Rows.missing` before using the replies.

    Raises:
        ErrorReply: A command raised an unexpected exception, or the replies are too long.
    """
    replies: list[Reply] = []
    size = 0  # The approximate size of the replies.
    for call in calls:
        rows.begin_command(call.db, is_non_atomic=call.name in NON_ATOMIC, attempt=call.attempt)
        needed_snapshot = rows.needs_snapshot
        try:
            replies.append(call.command.run(rows, call.args))
        except SegmentMissing:
            raise
        except ErrorReply as error:
            replies.append(error)
        except WouldBlock as wait:
            if call.attempt is BlockingAttempt.ONLY:
                replies.append(wait.empty)
            else:
                # No snapshot is needed: if a key has changed, the command is retried anyway.
                rows.needs_snapshot = needed_snapshot
                replies.append(wait.with_traceback(None))
        except Exception:  # Mostly `RowNotLoaded`, or a consequence of a missing key.
            if not rows.missing:
                log.exception("unexpected error in command %s", call.name)
                raise ErrorReply("ERR internal error; no changes were made") from None
        if rows.missing:
            # The run is void, but the other commands still run, so that their segments are read
            # together with this one.
            if not is_segment_key(next(reversed(rows.missing))):
                break
        elif len(calls) > 1:  # A single reply is limited when it is encoded.
            size += estimate_size(replies[-1], REPLY_BYTES_MAX - size)
            if size > REPLY_BYTES_MAX:
                raise ErrorReply("ERR transaction too large: its replies are too long")
    return replies


def keys_to_read(calls: Sequence[Call], seen: dict[bytes, ReadRow]) -> Iterable[bytes]:
    """Return the store keys that the commands need, as far as they are known in advance.

    A key whose first use overwrites it is not read.
    """
    wanted: dict[bytes, None] = {}
    for call in calls:
        for key in call.declared_keys():
            try:
                name = store_key(key, call.db)
            except ErrorReply:  # The command reports the error when it runs.
                continue
            if name not in seen and name not in wanted:
                if is_blind_write(call):
                    seen[name] = UNREAD
                else:
                    wanted[name] = None
    return wanted


def is_blind_write(call: Call) -> bool:
    """Return whether the command is a blind write that does not need the old value."""
    if call.name == "set":
        return len(call.args) == 2 or (len(call.args) == 4 and call.args[2].upper() in UNITS)
    return call.name in ("mset", "setex", "psetex")
