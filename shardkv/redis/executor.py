"""The slow path: runs any sequence of commands as one optimistic transaction.

The algorithm is:

    read the keys that the commands name
    loop:
        run the commands on those rows; if a key is missing, read it and rerun
        commit: check that all rows are unchanged, and apply the writes
        on conflict: discard the rows, read them again and rerun

The store sees only version checks and new values, and applies them atomically. A run can therefore
be aborted at any point, and its changes to the rows are discarded.

A run that writes nothing needs no commit if it used one key, or read all of them at one instant.
Every run thus takes effect at a single point in time, however many commands it has.

`row_reader.py` reads, `evaluation.py` runs the commands, and `committer.py` commits.

**Invariant.** No reply is based on a cached value (`value_cache.py`) unless the leader has reported
the key at that version after the command arrived. The leader removes an expired key before it
reports it, which a commit's version check would not do. A run that may write therefore asks first.
A read of one large collection starts on the cached head, which the executor validates afterward or,
if the run needs segments, in the request that reads them.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import compress
from typing import Final

from shardkv.common.limits import LARGE_TRANSACTION_OPERATIONS_MAX, TRANSACTION_OPERATIONS_MAX
from shardkv.common.transactions import TxnWrite, Version
from shardkv.common.types import Put
from shardkv.protocol.redis_segments import is_immutable
from shardkv.redis.commands.strings import checked_value
from shardkv.redis.commands.table import SCRIPTS, Call
from shardkv.redis.committer import Committer, contended_keys, defer_deletes
from shardkv.redis.contention_backoff import ContentionBackoff
from shardkv.redis.data.pubsub_messages import channel_prefix
from shardkv.redis.data.replies import OK, ErrorReply, Reply
from shardkv.redis.data.rows import (
    UNREAD,
    ReadRow,
    Rows,
    RunResult,
    SegmentMissing,
    is_loaded,
    store_key,
)
from shardkv.redis.data.values import NON_STRING_PREFIXES, is_segmented
from shardkv.redis.evaluation import execute_calls, keys_to_read, may_write
from shardkv.redis.locked_reads import checks_hold, read_locked
from shardkv.redis.row_reader import RowReader, drop_segments
from shardkv.redis.script_rows import ScriptRows, version_checks
from shardkv.redis.scripts import Scripts
from shardkv.redis.store_client import (
    RetryPolicy,
    StoreClient,
    internals_of,
    to_bytes,
    wait_for_turn,
)
from shardkv.redis.transaction import extra_seconds
from shardkv.redis.value_cache import ValueCache
from shardkv.redis.writer_block import WriterBlock

TTL_READS: Final = frozenset({"expiretime", "pexpiretime", "pttl", "ttl"})
"""Read commands that return a key's TTL, which the cache does not hold."""
BACKOFF_SECONDS_MAX: Final = 0.05
STARVATION_SECONDS: Final = 1.0
"""After losing every conflict for this long, a run blocks the writers that it lost to."""


@dataclass(slots=True)
class LookupCounts:
    """The number of keys that read commands found, and the number that they did not find."""

    hits: int = 0
    misses: int = 0


class CommandExecutor:
    """Runs commands as optimistic transactions on behalf of one user.

    Args:
        clock: Returns seconds since the epoch.

    Attributes:
        lookups: The hits and misses of read commands.
        on_commit: Called with the store keys that a commit wrote.
    """

    def __init__(
        self,
        kv: StoreClient,
        clock: Callable[[], float],
        scripts: Scripts | None = None,
    ) -> None:
        self._kv = kv
        self._clock = clock
        self._scripts = scripts or Scripts()
        self.lookups = LookupCounts()
        self._time = asyncio.get_running_loop().time
        self.cache = ValueCache()
        self.backoff = ContentionBackoff(self._time)
        self.on_commit: Callable[[Sequence[bytes]], None] = lambda names: None
        self.reader = RowReader(kv, self.cache)
        self._committer = Committer(kv, clock, self.cache, self.backoff)

    async def run(
        self,
        calls: Sequence[Call],
        watched: Mapping[bytes, int] | None = None,
        next_calls: Callable[[], Sequence[Call]] | None = None,
        is_current: Callable[[], bool] = lambda: True,
        retry_policy: RetryPolicy | None = None,
    ) -> list[Reply] | None:
        """Run the commands in order and return their replies, any of which may be an `ErrorReply`.

        Args:
            watched: Store keys and the versions that they must still have. If this is given, even
                if it is empty, the commands are one `MULTI`, which cannot be run separately.
            next_calls: Called after each conflict, before any key is read again. It returns the
                commands to run in the next attempt.
            is_current: Called before each commit. If it returns False, some of the commands must no
                longer run, and the attempt counts as a conflict.
            retry_policy: Limits the retries and store calls. The default is `new_retry_policy()`.

        Returns:
            The replies, or None if a watched key has changed.

        Raises:
            ErrorReply: The commands cannot be run. Nothing was applied.
            ShardKVError: The store returned an error.
        """
        retry_policy, started = retry_policy or self.new_retry_policy(), self._time()
        if not watched and await self._set_strings(calls, retry_policy):
            return [OK] * len(calls)
        if not watched and (counts := await self._delete_keys(calls, retry_policy)):
            return counts
        cached = {} if watched else self._cached_head(calls)
        writers = WriterBlock(self._kv)
        seen = dict(cached)
        has_scripts, seed, conflicts = False, self._clock(), 0
        snapshot: dict[bytes, ReadRow] = {}
        script_keys: list[bytes] = []  # The keys that scripts used in the previous attempt.
        try:
            while True:
                attempt_started = self._time()
                wanted = [name for name in script_keys if name not in snapshot]
                await self._read_ahead(calls, wanted, seen, snapshot, retry_policy)
                result, refusal = await self._evaluate(
                    calls, seen, cached, watched, retry_policy, seed
                )
                has_scripts = has_scripts or any(call.name in SCRIPTS for call in calls)
                if watched and _was_created(watched, seen):
                    return None
                replies, checks, rows = result.answers, result.checks, result.rows
                writes, deferred_deletes = defer_deletes(result.writes)
                is_valid = not (watched or result.needs_snapshot) or checks_hold(checks, snapshot)
                if not writes and refusal is None and is_valid:
                    if rows is not None:
                        self.cache.put_all(rows.unchanged_rows)
                    self._count_lookups(calls, seen)
                    return replies
                commit_started = self._time()
                versions, conflicting_key = await self._committer.commit(
                    checks, writes, retry_policy, is_current, writers
                )
                if versions is not None:
                    if refusal is not None:
                        raise refusal
                    # A rival script must also rerun.
                    since = attempt_started if has_scripts else commit_started
                    self._after_commit(rows, writes, deferred_deletes, versions, since)
                    self._count_lookups(calls, seen)
                    return replies
                if watched and conflicting_key in watched:
                    return None
                used = contended_keys(checks, writes)
                script_keys = [name for name in used if has_scripts and is_loaded(seen.get(name))]
                seen, cached, snapshot = _segments_in(seen), {}, {}
                conflicts += 1
                if conflicting_key and not writes and _should_lock(conflicts, checks):
                    snapshot = await read_locked(self._kv, checks, self.reader.read, retry_policy)
                    seen.update(snapshot)
                    continue  # Commands that arrived since must not read from this snapshot.
                await self._back_off(used, retry_policy, self._time() - commit_started)
                if conflicting_key in used and self._time() - started > STARVATION_SECONDS:
                    await writers.block(conflicting_key, retry_policy.remaining)
                calls = calls if next_calls is None else next_calls()
        finally:
            internals_of(self._kv).key_queues.release(retry_policy.turn)
            await writers.release()

    async def get_strings(self, calls: Sequence[Call]) -> list[Reply] | None:
        """Run `GET`s of one database more cheaply than `run`, or return None if it is needed."""
        db = calls[0].db
        names = [store_key(call.args[0], db) for call in calls]
        rows = await self.reader.point_reads.snapshot([*dict.fromkeys(names)])
        values: list[Reply] = [rows[name].value for name in names] if rows else []
        found = [value for value in values if value is not None]
        if not rows or any(value.startswith(NON_STRING_PREFIXES) for value in found):
            return None
        self.lookups.hits += len(found)
        self.lookups.misses += len(values) - len(found)
        return values

    async def _read_ahead(
        self,
        calls: Sequence[Call],
        wanted: Sequence[bytes],
        seen: dict[bytes, ReadRow],
        snapshot: dict[bytes, ReadRow],
        retry_policy: RetryPolicy,
    ) -> None:
        """Read the declared and `wanted` keys, and fill an empty `snapshot` if that can suffice."""
        names = [*dict.fromkeys([*keys_to_read(calls, seen), *wanted])]
        if len(names) > 1 and not snapshot and not may_write(calls):
            snapshot.update(await self.reader.read_snapshot(names))
            if snapshot:
                seen.update(snapshot)
                return
        await self.reader.read(names, seen, retry_policy)

    async def _evaluate(
        self,
        calls: Sequence[Call],
        seen: dict[bytes, ReadRow],
        cached: Mapping[bytes, ReadRow],
        watched: Mapping[bytes, int] | None,
        retry_policy: RetryPolicy,
        seed: float,
    ) -> tuple[RunResult, ErrorReply | None]:
        """Run the commands until no row is missing. See `_run_scripts` for the result.

        Args:
            cached: The rows in `seen` that came from the cache, which are validated here.
        """
        while True:
            try:
                result, refusal = await self._run_once(calls, seen, watched, retry_policy, seed)
                if heads := self._committer.unread_heads(result.writes, seen):
                    await self.reader.read(heads, seen, retry_policy)
                    continue
                if not result.missing and not cached:
                    return result, refusal
                is_current = await self.reader.validate(cached, seen, retry_policy, result.missing)
                if is_current and not result.missing:
                    return result, refusal
            except ErrorReply:  # A cached value may exceed a limit that the current one meets.
                drop_segments(seen)
                if await self.reader.validate(cached, seen, retry_policy):
                    raise
            cached = {}

    async def _run_once(
        self,
        calls: Sequence[Call],
        seen: dict[bytes, ReadRow],
        watched: Mapping[bytes, int] | None,
        retry_policy: RetryPolicy,
        seed: float,
    ) -> tuple[RunResult, ErrorReply | None]:
        """Run the commands on these rows. See `_run_scripts` for the result."""
        await self.reader.read(_channels_to_count(calls, seen), seen, retry_policy)
        with retry_policy.uncounted():  # Commands and scripts have their own limits.
            if any(call.name in SCRIPTS for call in calls):
                return await self._run_scripts(calls, seen, watched)
            return self._run_commands(calls, seen, watched, seed)

    def _after_commit(
        self,
        rows: Rows | None,
        writes: Sequence[TxnWrite],
        dropped: Sequence[bytes],
        versions: Sequence[int],
        since: float,
    ) -> None:
        """Cache the written values, collect segments and report the keys.

        Args:
            since: When the work began that a competing gateway would have to repeat.
        """
        if rows is not None and len(versions) == len(writes):
            self.cache.put_all(rows.rows_after_commit(writes, versions))
        self._committer.collect_segments(writes, dropped)
        names = contended_keys((), [write for write in writes if write.if_version is not None])
        self.backoff.record_commit(names, since)
        self.on_commit([to_bytes(write.key, "key") for write in writes])

    async def _back_off(
        self, names: Sequence[bytes], retry_policy: RetryPolicy, commit_seconds: float
    ) -> None:
        """Back off after a failed commit that took `commit_seconds` seconds.

        The backoff does not grow, because a competing gateway leaves only short gaps
        (`contention_backoff.py`).

        Raises:
            Unavailable: The deadline has passed.
        """
        if not retry_policy.turn or not set(names) <= set(retry_policy.turn):
            await wait_for_turn(internals_of(self._kv).key_queues, names, retry_policy)
            return
        retry_policy.next_backoff()
        await asyncio.sleep(
            internals_of(self._kv).rng.uniform(0, min(commit_seconds / 2, BACKOFF_SECONDS_MAX))
        )

    def _count_lookups(self, calls: Sequence[Call], seen: Mapping[bytes, ReadRow]) -> None:
        """Count the hits and misses of read commands, except on keys that the run has written."""
        if not any(call.command.flags == "readonly" for call in calls):
            return
        written: set[bytes] = set()
        for call in calls:
            with suppress(ErrorReply):  # The command has reported the invalid key.
                names = [store_key(key, call.db) for key in call.declared_keys()]
                if call.command.flags == "write":
                    written.update(names)
                elif call.name not in SCRIPTS:
                    for name in names:
                        if name in seen and name not in written:
                            if seen[name].data is None:
                                self.lookups.misses += 1
                            else:
                                self.lookups.hits += 1

    async def _run_scripts(
        self,
        calls: Sequence[Call],
        seen: dict[bytes, ReadRow],
        watched: Mapping[bytes, int] | None,
    ) -> tuple[RunResult, ErrorReply | None]:
        """Run the commands in a worker process, which adds the rows that it needs to `seen`.

        Returns:
            The result, and the error if the run was refused. A script may exceed a limit only
            because its rows were inconsistent, so the result of a refused run checks their
            versions, and the error stands only if those checks pass.
        """
        is_batch = watched is None and len(calls) > 1
        source = ScriptRows(
            seen,
            lambda names, into: self.reader.read(names, into, self.new_retry_policy()),
        )
        try:
            result = await self._scripts.run(
                calls, seen, self._clock(), watched or {}, source.load, is_batch=is_batch
            )
        except ErrorReply as refusal:
            if is_batch:  # The commands are retried separately, so no client sees this error.
                raise
            checks = version_checks(seen)[:LARGE_TRANSACTION_OPERATIONS_MAX]
            if not checks:
                raise
            return RunResult([], needs_snapshot=True, checks=checks), refusal
        return result, None

    def _run_commands(
        self,
        calls: Sequence[Call],
        seen: Mapping[bytes, ReadRow],
        watched: Mapping[bytes, int] | None,
        seed: float,
    ) -> tuple[RunResult, ErrorReply | None]:
        """Run commands that include no script on these rows. See `_run_scripts` for the result."""
        nonce = internals_of(self._kv).rng.getrandbits(64)
        rows = Rows(seen, self._clock(), self.cache.segment, nonce=nonce, seed=seed)
        try:
            return rows.run_result(execute_calls(calls, rows), watched or {}), None
        except SegmentMissing as refusal:
            return RunResult([], needs_snapshot=True, checks=version_checks(seen)), refusal

    @property
    def timeout(self) -> float:
        """The number of seconds after which a run gives up."""
        return internals_of(self._kv).engine.resolve_timeout(None)

    def new_retry_policy(self) -> RetryPolicy:
        """Return the policy of a run that starts now. Large runs extend its time limit."""
        return internals_of(self._kv).retry_policy(None)

    async def close(self) -> None:
        await self.reader.point_reads.close()
        await self._committer.close()
        await self._scripts.close()

    async def _set_strings(self, calls: Sequence[Call], retry_policy: RetryPolicy) -> bool:
        """Commit the commands and return True if all are plain `SET`s, which need no rows."""
        puts: dict[bytes, Put] = {}
        try:
            for command, args, db, _, _ in calls:
                if command != "set" or len(args) != 2:
                    return False
                if (name := store_key(args[0], db)) in self.cache.large:
                    return False
                puts[name] = Put(name, checked_value(args[1]))
        except ErrorReply:  # The command reports the error when it runs.
            return False
        if puts:
            await self._kv.txn((), puts.values(), timeout=retry_policy.remaining)
            self.backoff.record_commit((), self._time())
            self.on_commit([*puts])
        return bool(puts)

    async def _delete_keys(self, calls: Sequence[Call], retry_policy: RetryPolicy) -> list[Reply]:
        """Commit the commands and return their replies if all are `DEL`s, which need no rows."""
        if not all(call.name in ("del", "unlink") for call in calls):
            return []
        deleted_by: dict[bytes, int] = {}  # The first command that names each key.
        try:
            for at, call in enumerate(calls):
                for key in call.args:
                    deleted_by.setdefault(store_key(key, call.db), at)
        except ErrorReply:  # The command reports the error when it runs.
            return []
        names, client = [*deleted_by], internals_of(self._kv)
        needs_rows = len(names) < 2 or any(name in self.cache.large for name in names)
        if needs_rows or not await client.can_remove(retry_policy.remaining):
            return []
        retry_policy.allow_extra(extra_seconds(len(names)))
        counts = [0] * len(calls)
        deleted = [*compress(names, await client.remove_together(names, retry_policy.remaining))]
        for name in deleted:
            counts[deleted_by[name]] += 1
            self.cache.pop(name)
        self.backoff.record_commit((), self._time())
        self.on_commit(deleted)
        return [*counts]

    def _cached_head(self, calls: Sequence[Call]) -> dict[bytes, ReadRow]:
        """Take the cached head of a large collection, if the commands only read its elements.

        Validating the head in the request that reads its segments saves a round trip.
        """
        if may_write(calls) or any(
            call.name in TTL_READS or call.name in SCRIPTS for call in calls
        ):
            return {}
        names = [*keys_to_read(calls, {})]
        known = self.cache.get(names[0]) if len(names) == 1 else None
        if known is None or not is_segmented(known.row.data):
            return {}
        self.cache.pop(names[0])
        return {names[0]: known.row}


def _channels_to_count(calls: Sequence[Call], seen: Mapping[bytes, ReadRow]) -> Iterable[bytes]:
    """Return the rows with the subscriber counts for `PUBLISH`. Preloading them saves a rerun."""
    wanted: dict[bytes, None] = {}
    for call in calls:
        if call.name == "publish":
            with suppress(ErrorReply):  # The command reports the error when it runs.
                wanted[channel_prefix(call.args[0])] = None
    return [name for name in wanted if name not in seen]


def _should_lock(conflicts: int, checks: Sequence[Version]) -> bool:
    """Return whether a run that writes nothing is unlikely to succeed without locking its keys."""
    return conflicts > 1 or len(checks) > TRANSACTION_OPERATIONS_MAX


def _was_created(watched: Mapping[bytes, int], seen: Mapping[bytes, ReadRow]) -> bool:
    """Return whether the run read a key that did not exist when it was watched.

    The key could be deleted again before the commit. Its version check would then pass, and results
    derived from the temporary value would be committed.
    """
    return any(not version and seen.get(name, UNREAD).version for name, version in watched.items())


def _segments_in(seen: Mapping[bytes, ReadRow]) -> dict[bytes, ReadRow]:
    """Return the rows that stay valid after a conflict, because segments never change."""
    return {name: row for name, row in seen.items() if row.data and is_immutable(name)}
