"""Changes many records beside other writers: `View.migrate`, `Query.delete` and `Query.claim`.

**Invariant: a record is changed only in the state from which the change was derived.** A listing
returns each record with its version, and the write is conditional on that version. A put keeps the
TTL. The writes of a batch succeed or fail one by one (`shardkv/client/bulk.py`). If another client
wrote the record first, a claim skips it. A delete or a migration decides again in a transaction, on
the record as it is then.

Both kinds of view run this, by the rules in `inline.py`.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from shardkv.client.engine.arguments import check_progress
from shardkv.client.interrupts import is_interrupt
from shardkv.client.txn.joined import refusal
from shardkv.client.txn.optimistic import Transaction
from shardkv.client.write_plan import single_write
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.common.types import KEEP
from shardkv.errors import (
    DecodeError,
    InvalidArgument,
    MigrationError,
    ShardKVError,
    VersionMismatch,
)
from shardkv.protocol.commands import BatchWrite, Op
from shardkv.protocol.indexes import split_record
from shardkv.protocol.lists import ListEntry
from shardkv.records.cursor import Cursor
from shardkv.records.inline import check_function, joined, result_of, take
from shardkv.records.schema import Schema
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.client.stores import ViewStore

log = logging.getLogger("shardkv.records")

SPREAD_MAX: Final = 128.0
SPREAD_DECAY: Final = 0.95
"""Since a conflict doubles the spread, it settles where about one claim in fifteen conflicts."""

type Decision = Callable[[bytes, bytes, int], Awaitable[BatchWrite | None]]
"""Returns the write that a key needs, if any, given its value and version."""


class _Rewriter:
    """Applies conditional writes, and decides again about the records that have changed.

    Attributes:
        written: The number of records that it has changed.
    """

    def __init__(self, store: "ViewStore", decide: Decision, timeout: float | None) -> None:
        self._store = store
        self._decide = decide
        self._timeout = timeout
        self.written = 0

    async def apply(self, writes: Sequence[BatchWrite]) -> None:
        outcomes = await _write_each(self._store, writes, self._timeout)
        pairs = zip(writes, outcomes, strict=True)
        failed = [(write.key, each) for write, each in pairs if isinstance(each, ShardKVError)]
        self.written += len(writes) - len(failed)
        for key, error in failed:
            if not isinstance(error, VersionMismatch):
                raise error
            again = partial(self._decide_again, key)
            self.written += await self._store.transact(again, timeout=self._timeout)

    async def _decide_again(self, key: bytes, transaction: Transaction) -> bool:
        value = await transaction.get(key)
        write = None if value is None else await self._decide(key, value, 0)
        if write is not None:
            _join(transaction, write)
        return write is not None


async def _write_each(
    store: "ViewStore", writes: Sequence[BatchWrite], timeout: float | None
) -> Sequence[int | ShardKVError]:
    if len(writes) == 1 and writes[0].op is Op.PUT:  # A blocking client needs no event loop then.
        _, key, value, version, _ = writes[0]
        try:
            return [await store.put(key, value, ttl=KEEP, if_version=version, timeout=timeout)]
        except ShardKVError as error:
            return [error]
    rows = [(write.key, write, None) for write in writes]
    return await store._put_each(rows, timeout=timeout) if rows else ()


def _join(transaction: Transaction, write: BatchWrite) -> None:
    """Buffer a write in a transaction that has read its record, and so checks the version."""
    if write.op is Op.DELETE:
        del transaction[write.key]
    else:
        transaction.put(write.key, write.value, ttl=KEEP)


async def replacement[V](
    function: Callable[[V], V | Awaitable[V]], key: str, old: V, call: str
) -> V:
    """Return what the function of `modify` or `claim` makes of a record."""
    new = await result_of(function, old)
    if new is None and old is not None:  # The function forgot to return its result.
        raise InvalidArgument(
            f"the function passed to {call}() returned None for key {quoted(key)}; return the new "
            "value, or use put() to store None"
        )
    return new


async def migrate[V](
    store: "ViewStore",
    schema: Schema[V],
    function: Callable[[Any], object],
    progress: Callable[[int], object] | None,
    timeout: float | None,
) -> int:
    """See `View.migrate`."""
    check_function(function, "migrate")
    if joined(store, is_read=False) is not None:
        raise refusal("migrate", is_read=False)

    async def decide(key: bytes, value: bytes, version: int) -> BatchWrite | None:
        try:
            stored = schema.decode_untyped(key, value)
            record = await result_of(function, stored)
            if record is None:
                if schema.model_name and stored != schema.decode_untyped(key, value):
                    raise ValueError("the function changed its argument, but returned None")
                return None
            record, members = schema.to_record(record)
        except Exception as error:
            if is_interrupt(error):
                raise
            raise MigrationError(key, error) from error
        data = schema.encode_over(key, record, members)
        return None if data == value else single_write(Op.PUT, key, data, KEEP, version)

    report, rewriter = check_progress(progress), _Rewriter(store, decide, timeout)
    rows = store.list(schema.prefix, values=True, timeout=timeout)
    examined, has_ended = 0, False
    while not has_ended:
        found, has_ended = await take(rows)
        writes = [await decide(key, value or b"", version) for key, version, value in found]
        await rewriter.apply([write for write in writes if write is not None])
        if found:
            report(examined := examined + len(found))
    return rewriter.written


async def delete(cursor: Cursor[Any]) -> int:
    """Delete the records of a cursor that has started. See `Query.delete`."""

    def deletion(entry: ListEntry) -> BatchWrite:
        cursor.key(entry)  # This raises if the view reads the record unlike the index.
        return BatchWrite(Op.DELETE, split_record(entry.value or b"")[0], b"", entry.version)

    async def decide(key: bytes, value: bytes, version: int) -> BatchWrite | None:
        entry = await cursor.entry_of(key, value)
        return None if entry is None else deletion(entry)

    if cursor.transaction is not None:
        writes = [*map(deletion, await cursor.rest())]
        for write in writes:
            _join(cursor.transaction, write)
        return len(writes)
    rewriter = _Rewriter(cursor.store, decide, cursor.timeout)
    try:
        while entries := await cursor.more():
            await rewriter.apply([*map(deletion, entries)])
            cursor.seen.clear()  # It would grow without a limit.
    except ShardKVError as error:
        error.deleted = rewriter.written
        raise
    return rewriter.written


class Contention:
    """Keeps the workers of a queue from all trying the same records.

    A worker picks one of the first *spread* blocks of matches at random. Its client widens the
    spread of a prefix after each conflict, and narrows it after each success. A single worker
    therefore takes the records in order.
    """

    def __init__(self, store: "ViewStore", prefix: bytes, transaction: Transaction | None) -> None:
        self._rng = store._internals.rng
        self._spreads = store._internals.claim_spreads if transaction is None else {}
        self._prefix = prefix

    def depth(self, limit: int) -> int:
        """Return how many matches to list, of which the last `limit` are to be claimed."""
        blocks = min(int(self._spreads.get(self._prefix, 1)), PAGE_ROWS_MAX // limit)
        return limit * self._rng.randint(1, blocks)

    def choose(self, entries: list[ListEntry], depth: int, limit: int) -> list[ListEntry]:
        end = len(entries)
        if limit < end < depth:  # In a short queue, most workers would take the last block.
            end = self._rng.randint(limit, end)
        return entries[:end][-limit:]

    def record(self, *, has_conflicted: bool) -> None:
        spread = self._spreads.pop(self._prefix, 1.0)
        spread = min(2 * spread, SPREAD_MAX) if has_conflicted else spread * SPREAD_DECAY
        if spread > 1:
            self._spreads[self._prefix] = spread


async def claim[V](
    candidates: Callable[[int, set[bytes]], Awaitable[Cursor[V]]],
    contention: Contention,
    function: Callable[[V], V | Awaitable[V]],
    limit: int,
) -> list[tuple[str, V]]:
    """See `Query.claim`.

    Args:
        candidates: Starts a cursor with a limit, which skips some keys.
    """
    check_function(function, "claim")
    if type(limit) is not int or not 1 <= limit <= PAGE_ROWS_MAX:
        raise InvalidArgument(f"limit must be from 1 to {PAGE_ROWS_MAX}, not {limit!r:.40}")
    skipped: set[bytes] = set()
    unreadable: list[DecodeError] = []
    while True:
        depth = contention.depth(limit)
        # Each pass lists further ahead, so that many unreadable records take few passes.
        cursor = await candidates(depth + len(unreadable), skipped)
        entries = await cursor.rest()
        if unreadable and not entries:
            raise unreadable[0]
        chosen = contention.choose(entries[:depth], depth, limit)
        try:
            found = [*map(cursor.item, chosen)]
        except DecodeError as error:  # It would stay at the head of the queue, and block it.
            if not unreadable:
                log.warning("claim() skips a record: %s", error)
            unreadable += _decode_errors(cursor, entries)
            skipped.update([each.key for each in unreadable])
            continue
        items, writes = [], []
        for entry, (name, old) in zip(chosen, found, strict=True):
            key, value = split_record(entry.value or b"")
            items.append((name, new := await replacement(function, name, old, "claim")))
            data = cursor.schema.encode_over(key, new, value)
            if await cursor.entry_of(key, data) is not None:
                raise InvalidArgument(
                    f"the record that claim() would write to key {quoted(name)} still matches the "
                    "query, so another worker could claim it too; change a field that the query "
                    "selects by"
                )
            writes.append(single_write(Op.PUT, key, data, KEEP, entry.version))
        if cursor.transaction is not None:
            for write in writes:
                _join(cursor.transaction, write)
        if cursor.transaction is not None or not writes:
            return items
        outcomes = await _write_each(cursor.store, writes, cursor.timeout)
        contention.record(has_conflicted=VersionMismatch in map(type, outcomes))
        if claimed := _claimed(items, outcomes):
            return claimed
        skipped.update([write.key for write in writes])


def _decode_errors(cursor: Cursor[Any], entries: list[ListEntry]) -> list[DecodeError]:
    errors = []
    for entry in entries:
        try:
            cursor.item(entry)
        except DecodeError as error:
            errors.append(error)
    return errors


def _claimed[T](items: Sequence[T], outcomes: Sequence[int | ShardKVError]) -> list[T]:
    """Return the items that were written. An error is raised only if that loses none of them."""
    pairs = zip(items, outcomes, strict=True)
    claimed = [item for item, each in pairs if not isinstance(each, ShardKVError)]
    for each in outcomes:
        if isinstance(each, ShardKVError) and not isinstance(each, VersionMismatch):
            if not claimed:
                raise each
            log.warning("claimed only some of the records: %s", each)
            break
    return claimed
