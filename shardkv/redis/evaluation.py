"""Runs commands on rows that have been read, and tells which rows they need. It performs no I/O."""

import logging
from collections.abc import Iterable, Mapping, Sequence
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
FUTILE_RETRIES_MAX: Final = 8
"""Once this many waiters of a key have found nothing, the others are left to a later run."""


def execute_calls(calls: Sequence[Call], rows: Rows) -> list[Reply]:
    """Run the commands on the rows. Check `Rows.missing` before using the replies.

    As in Redis, a blocked command is served as soon as a later command or transaction has written
    one of its keys.

    Raises:
        ErrorReply: A command raised an unexpected exception, or the replies are too long.
    """
    replies: list[Reply] = []
    size = 0  # The approximate size of the replies.
    blocked: dict[bytes, list[int]] = {}  # The positions of the commands that wait for each key.
    for call in calls:
        replies.append(reply := _execute_call(call, rows))
        if blocked and not call.defers_waiters:
            _serve_blocked(calls, replies, blocked, rows)
        if isinstance(reply, WouldBlock):
            for key in reply.keys:
                blocked.setdefault(store_key(key, call.db), []).append(len(replies) - 1)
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


def _execute_call(call: Call, rows: Rows) -> Reply:
    rows.db, rows.attempt = call.db, call.attempt
    needed_snapshot = rows.needs_snapshot
    try:
        return call.command.run(rows, call.args)
    except SegmentMissing:
        raise
    except ErrorReply as error:
        return error
    except WouldBlock as wait:
        if call.attempt is BlockingAttempt.ONLY:
            return wait.empty
        # No snapshot is needed: if a key has changed, the command is retried anyway.
        rows.needs_snapshot = needed_snapshot
        return wait.with_traceback(None)
    except Exception:  # Mostly `RowNotLoaded`, or a consequence of a missing key.
        if not rows.missing:
            log.exception("unexpected error in command %s", call.name)
            raise ErrorReply("ERR internal error; no changes were made") from None
        return None


def _serve_blocked(
    calls: Sequence[Call], replies: list[Reply], blocked: Mapping[bytes, list[int]], rows: Rows
) -> None:
    """Retry the blocked commands whose keys were written, and replace their replies."""
    while rows.written and not rows.missing:
        name, _ = rows.written.popitem()
        futile = 0
        for at in blocked.get(name, ()):
            if isinstance(wait := replies[at], WouldBlock) and futile < FUTILE_RETRIES_MAX:
                retry = calls[at]._replace(args=wait.retry_args, attempt=BlockingAttempt.RETRY)
                replies[at] = _execute_call(retry, rows)
                futile += isinstance(replies[at], WouldBlock)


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


def may_write(calls: Sequence[Call]) -> bool:
    return any(call.command.flags == "write" for call in calls)


def needs_space(call: Call) -> bool:
    """Return whether the command may write anything other than a delete."""
    return call.command.flags == "write" and call.name not in ("del", "unlink")


def is_blind_write(call: Call) -> bool:
    """Return whether the command is a blind write that does not need the old value."""
    if call.name == "set":
        return len(call.args) == 2 or (len(call.args) == 4 and call.args[2].upper() in UNITS)
    return call.name in ("mset", "setex", "psetex")
