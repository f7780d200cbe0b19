"""Asks the store directly for what most programs send: one round trip, and no task for reads.

These ways are taken only where success says all. Whatever else comes of them, the general way
(`executor.py`) is asked, which knows each answer and each error's text.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from shardkv.client.clerk import Clerk
from shardkv.errors import CheckFailed
from shardkv.limits import TTL_SECONDS_MIN
from shardkv.protocol.files import HEAD, is_head
from shardkv.protocol.kv import RowWithTtl, TtlResult
from shardkv.redis.commands.strings import checked_value, integer, parse_expiry
from shardkv.redis.commands.table import Call
from shardkv.redis.data.list_segments import is_long
from shardkv.redis.data.replies import OK, Reply
from shardkv.redis.data.rows import A_FILE, ReadRow, Rows, store_key
from shardkv.redis.data.values import MARK
from shardkv.redis.executor import execute_calls, expiry_from_ttl, overwrites
from shardkv.redis.value_cache import ValueCache
from shardkv.transactions import Version
from shardkv.types import KEEP, Delete

TTL_COMMANDS: Final = frozenset({"exists", "touch", "ttl", "pttl", "expiretime", "pexpiretime"})
"""Commands that need not know the value."""
NO_TEXTS: Final = (MARK, HEAD)
"""What values of other types begin with, and files."""
ADDITIONS: Final = {"incr": 1, "decr": -1, "incrby": 1, "decrby": -1}


class NeedsSlowPath(Exception):
    """The general way has to be asked."""


class PendingCall(NamedTuple):
    """A question to the store, and what makes an answer of what it says."""

    future: "asyncio.Future[Any]"
    answer: Callable[[Any], Reply]


def begin(
    kv: Clerk, call: Call, clock: Callable[[], float], remembered: ValueCache
) -> PendingCall | None:
    """Begin to carry out a command; None: it has no quick way.

    Raises:
        ErrorReply, ShardKVError: as its answer.
    """
    keys = call.named()
    if len(keys) != 1 or not call.command.first:
        return None
    name = store_key(keys[0], call.db)
    if call.command.flags == "readonly":
        if call.name in TTL_COMMANDS:
            life = kv.asked_life(name)
            return PendingCall(
                life, lambda row: _shown(call, name, b"" if row.version else None, row, clock)
            )
        if remembered.look(name) is not None:
            return PendingCall(
                kv.asked_life(name), lambda life: _known(call, name, life, clock, remembered)
            )
        return PendingCall(
            kv.asked(name), lambda row: _shown(call, name, row.value, row, clock, remembered)
        )
    if (known := remembered.look(name)) is not None and is_long(known.row.data):
        return None  # the general way sees to its pieces
    if call.name == "set" and len(call.args) == 2:
        begun: PendingCall | None = PendingCall(
            kv.asked_put(name, checked_value(call.args[1])), _ok
        )
    else:
        begun = _written(kv, call, name, clock)
    if begun is not None:
        remembered.take(name)  # a new end is no new version
    return begun


def begin_plain(
    kv: Clerk, name: bytes, value: bytes | None, remembered: ValueCache
) -> PendingCall | None:
    """`GET`, or with a value `SET` without options, as `begin` would do them, and with less ado.
    None: `begin` has to."""
    if remembered.look(name) is not None:
        return None
    if value is None:
        return PendingCall(kv.asked(name), _text)
    return PendingCall(kv.asked_put(name, checked_value(value)), _ok)


def _text(row: RowWithTtl) -> Reply:
    if row.value is not None and (row.left_ms == 0 or row.value.startswith(NO_TEXTS)):
        raise NeedsSlowPath
    return row.value


def _ok(_: object) -> Reply:
    return OK


def _shown(
    call: Call,
    name: bytes,
    data: bytes | None,
    row: Any,
    clock: Callable[[], float],
    remembered: ValueCache | None = None,
) -> Reply:
    """What the command makes of this row."""
    now = clock()
    seen = (
        A_FILE if is_head(data) else ReadRow(data, row.version, expiry_from_ttl(row.left_ms, now))
    )
    return _made(call, name, seen, now, remembered)


def _known(
    call: Call, name: bytes, life: TtlResult, clock: Callable[[], float], remembered: ValueCache
) -> Reply:
    """What it makes of a row at hand, if that has this version."""
    known = remembered.look(name)
    if known is None or known.row.version != life.version:
        raise NeedsSlowPath
    now = clock()
    row = known.row._replace(ends=expiry_from_ttl(life.left_ms, now))
    return _made(call, name, row, now, remembered)


def _made(
    call: Call, name: bytes, seen: ReadRow, now: float, remembered: ValueCache | None
) -> Reply:
    rows = Rows({name: seen}, now, remembered.piece if remembered else lambda name: None)
    (answer,) = execute_calls((call,), rows) or (None,)
    if rows.missing or rows.is_whole:
        raise NeedsSlowPath
    if remembered is not None:
        remembered.keep_all(rows.read, now)
    return answer


def _written(kv: Clerk, call: Call, name: bytes, clock: Callable[[], float]) -> PendingCall | None:
    """Writes that take a task."""
    args = call.args
    if call.name in ADDITIONS:
        number = integer(args[1]) if len(args) > 1 else 1
        if number == -(2**63):  # its opposite is no number of the store
            return None
        return _task(kv.add(name, number * ADDITIONS[call.name], ttl=KEEP), lambda total: total)
    if overwrites(call) and call.name != "mset":
        unit = {"setex": b"EX", "psetex": b"PX"}.get(call.name) or args[2].upper()
        value, time = (args[1], args[3]) if call.name == "set" else (args[2], args[1])
        now = clock()
        ttl = parse_expiry(unit, time, now, call.name) - now
        if ttl < TTL_SECONDS_MIN:
            return None
        return _task(kv.put(name, checked_value(value), ttl=ttl), _ok)
    if call.name in ("del", "unlink"):
        return _task(_deleted(kv, name), lambda count: count)
    if call.name in ("expire", "pexpire") and len(args) == 2:
        now = clock()
        count = integer(args[1])
        if count <= 0:
            return None
        unit = b"EX" if call.name == "expire" else b"PX"
        ttl = parse_expiry(unit, args[1], now, call.name) - now
        return _task(kv.expire(name, ttl), int)
    return None


async def _deleted(kv: Clerk, name: bytes) -> int:
    try:
        await kv.txn([Version(name)], [Delete(name)])
    except CheckFailed:
        return 0
    return 1


def _task(work: Any, answer: Callable[[Any], Reply]) -> PendingCall:
    return PendingCall(asyncio.ensure_future(work), answer)
