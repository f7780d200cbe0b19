"""Commits the result of a run of commands, and deletes the segments that it leaves behind."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from raft.host.background import cancel_and_wait
from shardkv.common.transactions import TxnWrite, Version
from shardkv.common.types import Delete, Put
from shardkv.errors import (
    CheckFailed,
    DiskFull,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    ShardKVError,
    Unavailable,
    UniqueViolation,
    VersionMismatch,
)
from shardkv.protocol.redis_segments import is_immutable, is_segment_key, parse_segment_key
from shardkv.redis import segment_gc
from shardkv.redis.contention_backoff import ContentionBackoff
from shardkv.redis.data.pubsub_messages import MESSAGES, MessageIdGenerator, channel_of
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import ReadRow, is_loaded
from shardkv.redis.segment_moves import Move, plan_moves
from shardkv.redis.segment_staging import StagedWrites, stage_segments, staged_homes
from shardkv.redis.store_client import RetryPolicy, StoreClient, allow_collection, internals_of
from shardkv.redis.value_cache import ValueCache
from shardkv.redis.writer_block import WriterBlock

log = logging.getLogger("shardkv.redis")
NOT_DELETED: Final = "failed to delete unused segments; the next garbage collection will retry: %s"
DROPPED_MAX: Final = 64
"""Maximum number of dropped segments that a commit deletes. The rest are deleted later."""


class Committer:
    """Sends the transactions of one `CommandExecutor` to the store.

    Args:
        clock: Returns seconds since the epoch.
        cache: The cache from which deleted segments are evicted.
        backoff: Records each conflict.
    """

    def __init__(
        self,
        kv: StoreClient,
        clock: Callable[[], float],
        cache: ValueCache,
        backoff: ContentionBackoff,
    ) -> None:
        self._kv = kv
        self._clock = clock
        self._cache = cache
        self._backoff = backoff
        self._message_ids = MessageIdGenerator(internals_of(kv).rng)
        self._background_tasks: set[asyncio.Task[None]] = set()

    async def commit(
        self,
        checks: Sequence[Version],
        writes: Sequence[TxnWrite],
        retry_policy: RetryPolicy,
        is_current: Callable[[], bool],
        writers: WriterBlock,
    ) -> tuple[Sequence[int] | None, bytes]:
        """Commit the writes if all versions are unchanged.

        Args:
            writers: Released after staging, just before the transaction is sent.

        Returns:
            The new version of each write, or None and the conflicting key. The key is empty if
            other transactions are queued for these keys and must go first, or if `is_current`
            returned False. There are no versions if a collection has moved, because the values that
            were stored then differ from those of the writes.
        """
        kv, name = self._kv, b""
        if not retry_policy.turn and internals_of(kv).key_queues.is_contended(
            contended_keys(checks, writes)
        ):
            return None, b""
        moves = plan_moves(kv, writes, retry_policy)
        unused_homes = [move.new_home for move in moves]
        try:
            staged = await self._stage(moves, writes, retry_policy)
            checks = [*checks, *staged.checks]
            stamped = [self._to_send(write) for write in staged.writes]
            await writers.release()
            if is_current():
                done = await kv.txn(checks, stamped, timeout=retry_policy.remaining)
                await self._await_messages(checks, stamped)
                if moves:
                    await self._delete_moved(moves)
                    return (), b""
                committed = iter(done.versions)
                return [
                    staged.versions.get(_key_bytes(w.key)) or next(committed) for w in writes
                ], b""
        except ErrorReply:  # A move lacks a segment, probably because the collection has changed.
            self._discard(unused_homes)
            if name := await self._changed_key(writes, retry_policy):
                return None, name
            raise
        except CheckFailed as conflict:
            name = _key_bytes(checks[conflict.check].key)
        except VersionMismatch as conflict:
            name = _key_bytes(stamped[conflict.operation or 0].key)
        except PermissionDenied, InvalidArgument, DiskFull, UniqueViolation:
            self._discard(unused_homes)
            self._sweep(staged_homes(writes))
            raise
        self._discard(unused_homes)
        if name:
            self._backoff.record_conflict(name)
        if staged.versions:
            self._start_background_task(segment_gc.delete_segments(kv, list(staged.versions)))
        return None, name

    async def _stage(
        self, moves: Sequence[Move], writes: Sequence[TxnWrite], retry_policy: RetryPolicy
    ) -> StagedWrites:
        """Write the segments that precede the commit. No error leaves its outcome in doubt."""
        checks = []
        try:
            for move in moves:
                check, writes = await move.stage(writes)
                checks.append(check)
            staged = await stage_segments(self._kv, writes, retry_policy)
        except OutcomeUnknown as error:
            raise Unavailable(
                f"could not write the segments of a large collection: {error}"
            ) from error
        return staged._replace(checks=checks + staged.checks)

    async def _changed_key(self, writes: Sequence[TxnWrite], retry_policy: RetryPolicy) -> bytes:
        """Return a key that no longer has the version that its write requires, if there is one."""
        checks = [Version(w.key, w.if_version) for w in writes if w.if_version is not None]
        try:
            await self._kv.txn(checks, (), timeout=retry_policy.remaining)
        except CheckFailed as conflict:
            return _key_bytes(checks[conflict.check].key)
        return b""

    async def _delete_moved(self, moves: Sequence[Move]) -> None:
        """Delete the old segments before the client learns that their name is no longer in use."""
        try:
            for move in moves:
                await segment_gc.delete_segments(self._kv, move.old_segments)
                await segment_gc.sweep(self._kv, move.old_home)  # The run may have dropped others.
        except ShardKVError as error:  # The transaction has committed regardless.
            log.warning(NOT_DELETED, error)

    def _sweep(self, prefixes: Sequence[bytes]) -> None:
        for prefix in prefixes:
            self._start_background_task(segment_gc.sweep(self._kv, prefix))

    def _discard(self, homes: Sequence[bytes]) -> None:
        for home in homes:
            self._start_background_task(segment_gc.discard(self._kv, home))

    def _to_send(self, write: TxnWrite) -> TxnWrite:
        """Mark the row of a collection as intended, or give a message its ID."""
        if isinstance(write, Put) and isinstance(write.value, bytes):
            write = write._replace(value=allow_collection(write.value))
        if not _key_bytes(write.key).startswith(MESSAGES):
            return write
        return write._replace(key=_key_bytes(write.key) + self._message_ids.next(self._clock()))

    async def _await_messages(self, checks: Sequence[Version], writes: Sequence[TxnWrite]) -> None:
        """Wait until the published messages are applied, to preserve their order.

        A cross-group transaction returns before all participants have applied their writes, so the
        client's next message could overtake these. Reading the message keys waits for the writes.
        """
        names = [_key_bytes(write.key) for write in writes]
        last = {channel_of(name): name for name in names if name.startswith(MESSAGES)}
        if len(last) > 1 or (last and contended_keys(checks, writes)):
            # The transaction has committed regardless, and must be reported as such.
            with suppress(ShardKVError):
                await asyncio.gather(*map(internals_of(self._kv).read_with_ttl, last.values()))

    def unread_heads(
        self, writes: Sequence[TxnWrite], seen: Mapping[bytes, ReadRow]
    ) -> list[bytes]:
        """Return the large collections that these writes would replace without freeing them."""
        names = [_key_bytes(write.key) for write in writes if write.if_version is None]
        return [n for n in names if n in self._cache.large and not is_loaded(seen.get(n))]

    def collect_segments(self, writes: Sequence[TxnWrite], dropped: Sequence[bytes]) -> None:
        """Delete the segments that a commit left behind.

        A commit that writes a home leaves garbage whose keys it does not know. If the home is new,
        the garbage is that of earlier collections at the same key.
        """
        if dropped:
            self._start_background_task(segment_gc.delete_segments(self._kv, dropped))
        for write in writes:
            if (parsed := parse_segment_key(name := _key_bytes(write.key))) is None:
                if isinstance(write, Delete):
                    self._cache.large.update(name, None)
                elif isinstance(write, Put) and isinstance(write.value, bytes):
                    self._cache.large.update(name, write.value)
                continue
            home, number = parsed
            if number is None:
                prefix = home[: home.rindex(b"/") + 1] if write.if_version == 0 else home
                self._sweep([prefix])
            elif isinstance(write, Delete):
                self._cache.pop(name)

    def _start_background_task(self, work: Coroutine[Any, Any, None]) -> None:
        def on_done(task: "asyncio.Task[None]") -> None:
            self._background_tasks.discard(task)
            if not task.cancelled() and (error := task.exception()) is not None:
                log.warning(NOT_DELETED, error)

        task = asyncio.ensure_future(work)
        self._background_tasks.add(task)
        task.add_done_callback(on_done)

    async def close(self) -> None:
        await cancel_and_wait(*self._background_tasks)


def contended_keys(checks: Sequence[Version], writes: Sequence[TxnWrite]) -> list[bytes]:
    """Return the keys of a transaction on which other transactions can conflict."""
    names = [_key_bytes(each.key) for each in (*checks, *writes)]
    return [name for name in names if not name.startswith(MESSAGES) and not is_segment_key(name)]


def defer_deletes(writes: Sequence[TxnWrite]) -> tuple[Sequence[TxnWrite], list[bytes]]:
    """Split writes into those for the commit and the segments to delete afterward.

    A home is always deleted by the commit, because that is what starts the garbage collector.
    """
    deleted = [_key_bytes(write.key) for write in writes if isinstance(write, Delete)]
    dropped = list(filter(is_immutable, deleted))
    deferred = dropped[DROPPED_MAX:]
    if not deferred:
        return writes, deferred
    left_out = set(deferred)
    return [write for write in writes if write.key not in left_out], deferred


def _key_bytes(key: bytes | str) -> bytes:
    assert isinstance(key, bytes), "store keys must be bytes"
    return key
