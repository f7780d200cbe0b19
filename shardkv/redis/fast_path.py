"""The fast path, which sends the most common commands directly to the store.

A fast-path command takes one round trip, and a read needs no asyncio task. The fast path is used
only where a successful store call fully determines the reply. Otherwise the command falls back to
the slow path (`executor.py`), which implements every reply and error message.

Only the commit of a `DEL` or `EXPIRE` has a `Deadline`, so that it waits out an outage. Other calls
end at the store client's timeout (`outages.py`).
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from shardkv.common.limits import TTL_SECONDS_MIN
from shardkv.common.transactions import TxnWrite, Version
from shardkv.common.types import Append, Delete
from shardkv.errors import CheckFailed, ValueTooLong
from shardkv.protocol.kv import TtlResult, TtlRow
from shardkv.redis.commands.arguments import parse_integer
from shardkv.redis.commands.strings import checked_value, parse_expiry
from shardkv.redis.commands.table import Call
from shardkv.redis.counters import Counters
from shardkv.redis.data.replies import OK, Reply
from shardkv.redis.data.rows import ReadRow, Rows, store_key
from shardkv.redis.data.values import NON_STRING_PREFIXES
from shardkv.redis.evaluation import execute_calls, is_blind_write
from shardkv.redis.outages import STORE_CALL_SECONDS, Deadline
from shardkv.redis.store_client import StoreClient, internals_of
from shardkv.redis.value_cache import ValueCache

TTL_COMMANDS: Final = frozenset({"exists", "touch", "ttl", "pttl", "expiretime", "pexpiretime"})
"""Commands that do not need the key's value."""
ADDITIONS: Final = {"incr": 1, "decr": -1, "incrby": 1, "decrby": -1}


class NeedsSlowPath(Exception):
    """The command must be run on the slow path."""


class PendingCall(NamedTuple):
    """An in-flight store call, and the function that converts its result to a reply."""

    future: "asyncio.Future[Any]"
    to_reply: Callable[[Any], Reply]


def start_command(
    kv: StoreClient, call: Call, clock: Callable[[], float], cache: ValueCache, counters: Counters
) -> PendingCall | None:
    """Start a command, or return None if it has no fast path.

    Raises:
        ErrorReply, ShardKVError: The error to reply with.
    """
    keys = call.declared_keys()
    if len(keys) != 1 or not call.command.first:
        return None
    name = store_key(keys[0], call.db)
    cached = cache.get(name)
    if name in cache.large and call.name not in TTL_COMMANDS:
        return None  # Only the slow path reads segments and cleans them up.
    if call.command.flags == "readonly":
        if call.name in TTL_COMMANDS:
            ttl_result = internals_of(kv).start_get_ttl(name)
            return PendingCall(
                ttl_result,
                lambda row: _reply_from_read(call, name, b"" if row.version else None, row, clock),
            )
        if cached is not None:
            return PendingCall(
                internals_of(kv).start_get_ttl(name),
                lambda ttl_result: _reply_from_cache(call, name, ttl_result, clock, cache),
            )
        return PendingCall(
            internals_of(kv).start_get(name),
            lambda row: _reply_from_read(call, name, row.value, row, clock, cache),
        )
    if call.name != "set" or len(call.args) != 2:
        pending = _start_write(kv, call, name, clock, counters)
    else:
        pending = PendingCall(
            internals_of(kv).start_put(name, checked_value(call.args[1])), _ok_reply
        )
    if pending is not None:
        cache.pop(name)  # The write makes the entry stale.
    return pending


def start_get(kv: StoreClient, name: bytes, cache: ValueCache) -> PendingCall | None:
    """Start a `GET` more cheaply than `start_command`, or return None if that must be used."""
    if cache.get(name) is not None or name in cache.large:
        return None
    return PendingCall(internals_of(kv).start_get(name), _string_reply)


def _string_reply(row: TtlRow) -> Reply:
    if row.value is not None and row.value.startswith(NON_STRING_PREFIXES):
        raise NeedsSlowPath
    return row.value


def _ok_reply(_: object) -> Reply:
    return OK


def _reply_from_read(
    call: Call,
    name: bytes,
    data: bytes | None,
    row: Any,
    clock: Callable[[], float],
    cache: ValueCache | None = None,
) -> Reply:
    """Return the command's reply for a row that was just read."""
    return _run_on_row(call, name, ReadRow(data, row.version, row.left_ms), clock(), cache)


def _reply_from_cache(
    call: Call, name: bytes, ttl_result: TtlResult, clock: Callable[[], float], cache: ValueCache
) -> Reply:
    """Return the command's reply for a cached row, if its version is still current."""
    cached = cache.get(name)
    if cached is None or cached.row.version != ttl_result.version:
        raise NeedsSlowPath
    return _run_on_row(call, name, cached.row._replace(ttl_ms=ttl_result.left_ms), clock(), cache)


def _run_on_row(
    call: Call, name: bytes, row: ReadRow, now: float, cache: ValueCache | None
) -> Reply:
    if cache is not None:
        cache.large.update(name, row.data)
    rows = Rows({name: row}, now, cache.segment if cache else lambda name: None)
    (reply,) = execute_calls((call,), rows) or (None,)
    if rows.missing or rows.needs_snapshot:
        raise NeedsSlowPath
    if cache is not None:
        cache.put_all(rows.unchanged_rows)
    return reply


def _start_write(
    kv: StoreClient, call: Call, name: bytes, clock: Callable[[], float], counters: Counters
) -> PendingCall | None:
    """Start a write that needs an asyncio task, or return None if it has no fast path."""
    args = call.args
    if call.name in ADDITIONS:
        number = parse_integer(args[1]) if len(args) > 1 else 1
        if number == -(2**63):  # Its negation is outside the store's integer range.
            return None
        return _start_task(counters.add(name, number * ADDITIONS[call.name]), lambda total: total)
    if is_blind_write(call) and call.name != "mset":
        unit = {"setex": b"EX", "psetex": b"PX"}.get(call.name) or args[2].upper()
        value, time = (args[1], args[3]) if call.name == "set" else (args[2], args[1])
        now = clock()
        ttl = parse_expiry(unit, time, now, call.name) - now
        if ttl < TTL_SECONDS_MIN:
            return None
        return _start_task(kv.put(name, checked_value(value), ttl=ttl), _ok_reply)
    if call.name in ("del", "unlink"):
        return _start_task(_write_if_exists(kv, Delete(name)), int)
    if call.name in ("expire", "pexpire") and len(args) == 2:
        now = clock()
        count = parse_integer(args[1])
        if count <= 0:
            return None
        unit = b"EX" if call.name == "expire" else b"PX"
        ttl = parse_expiry(unit, args[1], now, call.name) - now
        return _start_task(_expire(kv, name, max(ttl, TTL_SECONDS_MIN)), int)
    return None


async def _expire(kv: StoreClient, name: bytes, ttl: float) -> bool:
    """Set a TTL with an empty append, which unlike `AsyncStore.expire` changes the version.

    A transaction that has read the old TTL, such as a `RENAME` on another gateway, then conflicts.
    """
    try:
        return await _write_if_exists(kv, Append(name, b"", None, ttl))
    except ValueTooLong:  # The key holds a file, to which nothing can be appended.
        return await kv.expire(name, ttl)


async def _write_if_exists(kv: StoreClient, write: TxnWrite) -> bool:
    """Apply a write and return True, unless its key does not exist or has expired."""
    retry_policy = internals_of(kv).retry_policy(None)
    # The query makes the store remove a key whose TTL has elapsed, which the check would not do.
    if not (await internals_of(kv).get_ttl(write.key, timeout=retry_policy.remaining)).version:
        return False
    try:
        await Deadline(retry_policy.remaining).run(
            lambda: kv.txn([Version(write.key)], [write], timeout=STORE_CALL_SECONDS)
        )
    except CheckFailed:
        return False
    return True


def _start_task(work: Any, to_reply: Callable[[Any], Reply]) -> PendingCall:
    return PendingCall(asyncio.ensure_future(work), to_reply)
