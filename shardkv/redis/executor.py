"""The slow path: runs any sequence of commands as one optimistic transaction.

The algorithm is:

    read the keys that the commands name
    loop:
        run the commands on those rows; if a key is missing, read it and rerun
        commit: check that all rows are unchanged, and apply the writes
        on conflict: discard the rows, read them again and rerun

The store sees only version checks and new values, and applies them atomically. A run can therefore
be aborted at any point, and its changes to the rows are discarded.

Cached values (`value_cache.py`) are not read again, because the commit validates their versions. If
the run writes nothing, the executor gets their versions from the leader instead.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import Any, Final

from raft.host.background import cancel_and_wait
from shardkv.client.clerk import Clerk
from shardkv.client.txn.optimistic import RetryPolicy, next_turn
from shardkv.errors import CheckFailed, ShardKVError, TooStale, VersionMismatch
from shardkv.file_errors import IsAFile
from shardkv.limits import LARGE_TRANSACTION_OPERATIONS_MAX, MIB, TRANSACTION_OPERATIONS_MAX
from shardkv.redis import segment_gc
from shardkv.redis.commands.blocking import WouldBlock
from shardkv.redis.commands.table import Call
from shardkv.redis.contention_backoff import ContentionBackoff
from shardkv.redis.data.pubsub_messages import MESSAGES, MessageIdGenerator, channel_of, prefix_of
from shardkv.redis.data.replies import REPLY_BYTES_MAX, ErrorReply, Reply, estimate_size
from shardkv.redis.data.rows import (
    A_FILE,
    LISTINGS,
    UNREAD,
    BlockingAttempt,
    ReadRow,
    Rows,
    RunResult,
    SegmentMissing,
    is_loaded,
    store_key,
)
from shardkv.redis.data.segments import is_segment_key, parse_segment_key
from shardkv.redis.data.values import Segment
from shardkv.redis.locked_reads import holds, read_locked
from shardkv.redis.script_rows import ScriptRows, version_checks
from shardkv.redis.scripts import SCRIPTS, Scripts
from shardkv.redis.segment_staging import stage
from shardkv.redis.transaction import extra_seconds
from shardkv.redis.value_cache import FRESH_SECONDS, ValueCache
from shardkv.transactions import Version, Written
from shardkv.types import KEEP, Append, Delete

log = logging.getLogger("shardkv.redis")
READ_AT_ONCE: Final = 128
ROWS_BYTES_MAX: Final = 64 * MIB
"""Maximum total size of the values that one run reads."""
LOOSE: Final = frozenset({"exists", "mget", "touch"})
"""Commands that may read each key at a different point in time, unless they are in a
transaction.
"""
EXPIRY_COMMANDS: Final = frozenset(
    {"copy", "expire", "expireat", "expiretime", "getex", "move", "persist", "pexpire"}
    | {"pexpireat", "pexpiretime", "pttl", "rename", "renamenx", "set", "ttl"}
)
"""Commands that depend on or return a key's expiry time."""
AGAIN_SECONDS_MAX: Final = 0.05
KNOCK_SECONDS: Final = 1.0
"""After losing every conflict for this long, a gateway forces the winner to lose one."""
DROPPED_MAX: Final = 64
"""Maximum number of dropped segments that a commit deletes. The rest are deleted later."""
_ENDS: Final = (b"EX", b"PX", b"EXAT", b"PXAT")


class CommandExecutor:
    """Runs commands as optimistic transactions on behalf of one user.

    Args:
        clock: Returns seconds since the epoch.

    Attributes:
        audience: Returns the number of subscribers of a channel.
        lookups: The number of keys that read commands did not find, and the number that they found.
        on_commit: Called with the store keys that a commit wrote.
        listed: Loads the rows for `Rows.listed`.
    """

    def __init__(
        self,
        kv: Clerk,
        clock: Callable[[], float],
        scripts: Scripts | None = None,
    ) -> None:
        self._kv = kv
        self._clock = clock
        self._scripts = scripts or Scripts()
        self.audience: Callable[[bytes], Awaitable[int]] = _no_audience
        self.lookups = [0, 0]
        self._stamps = MessageIdGenerator(kv.rng)
        self._time = asyncio.get_running_loop().time
        self._background_tasks: set[asyncio.Task[None]] = set()
        self.remembered = ValueCache()
        self.pace = ContentionBackoff(self._time)
        self.on_commit: Callable[[Sequence[bytes]], None] = lambda names: None
        self.listed: Callable[[bytes], Awaitable[ReadRow]] = _not_listed

    async def run(
        self,
        calls: Sequence[Call],
        watched: Mapping[bytes, int] | None = None,
        anew: Callable[[], Sequence[Call]] | None = None,
        is_current: Callable[[], bool] = lambda: True,
        trials: RetryPolicy | None = None,
    ) -> list[Reply] | None:
        """Run the commands in order and return their replies, any of which may be an `ErrorReply`.

        Args:
            watched: Store keys and the versions that they must still have. If this is given, even
                if it is empty, the commands see a consistent snapshot.
            anew: Called after each conflict, before any key is read again. It returns the commands
                to run in the next attempt.
            is_current: Called before each commit. If it returns False, some of the commands must no
                longer run, and the attempt counts as a conflict.
            trials: The result of `start_timeout`, for a caller that follows the deadline.

        Returns:
            The replies, or None if a watched key has changed.

        Raises:
            ErrorReply: The commands cannot be run. Nothing was applied.
            ShardKVError: The store returned an error.
        """
        seen: dict[bytes, ReadRow] = {}
        trials, knocked = trials or self.start_timeout(), self._time()
        unsure = self._cached_rows(calls) if not watched else {}
        has_run, seed = False, self._clock()
        snapshot: dict[bytes, ReadRow] = {}
        found_before: list[bytes] = []  # The keys that scripts used in the previous attempt.
        try:
            while True:
                seen.update(unsure)
                attempted = self._time()
                wanted = [name for name in found_before if name not in snapshot]
                await self._read(dict.fromkeys([*keys_to_read(calls, seen), *wanted]), seen, trials)
                ran, refusal = await self._run_once(calls, seen, watched, trials, seed)
                has_run = has_run or any(call.name in SCRIPTS for call in calls)
                if ran.missing:
                    await self._read(ran.missing, seen, trials)
                    continue
                if watched and _was_created(watched, seen):
                    return None
                answers, checks, rows = ran.answers, ran.checks, ran.rows
                writes, later = _now_and_later(ran.writes)
                # No commit will validate the cached rows, so reread them.
                if unsure and not writes:
                    seen = {name: row for name, row in seen.items() if name not in unsure}
                    self.remembered.keep_all(unsure, 0.0)
                    unsure = {}
                    continue
                is_whole = watched is not None or ran.is_whole
                if not writes and refusal is None and (not is_whole or holds(checks, snapshot)):
                    if rows is not None:
                        self.remembered.keep_all(rows.read, rows.now)
                    self._count_lookups(calls, seen)
                    return answers
                begun = self._time()
                versions, lost = await self._committed(checks, writes, trials, is_current)
                if versions is not None:
                    if refusal is not None:
                        raise refusal
                    since = attempted if has_run else begun  # A rival script must also rerun.
                    self._after_commit(rows, writes, later, versions, since)
                    self._count_lookups(calls, seen)
                    return answers
                if watched and lost in watched:
                    return None
                used = _contended(checks, writes)
                found_before = [name for name in used if has_run and is_loaded(seen.get(name))]
                seen, unsure, snapshot = _segments_in(seen), {}, {}
                if lost and not writes and len(checks) > TRANSACTION_OPERATIONS_MAX:
                    snapshot = await read_locked(self._kv, checks, self._read, trials)
                    seen.update(snapshot)
                    continue  # Commands that arrived since must not read from this snapshot.
                if lost and writes and self._time() - knocked > KNOCK_SECONDS:
                    await self._bump_version(lost, trials)
                    knocked = self._time()
                else:
                    await self._back_off(used, trials, self._time() - begun)
                calls = calls if anew is None else anew()
        finally:
            self._kv.turns.leave(trials.turn)

    async def _run_once(
        self,
        calls: Sequence[Call],
        seen: dict[bytes, ReadRow],
        watched: Mapping[bytes, int] | None,
        trials: RetryPolicy,
        seed: float,
    ) -> tuple[RunResult, ErrorReply | None]:
        """Run the commands on these rows. See `_run_scripts` for the result."""
        await self._read(_channels_to_count(calls, seen), seen, trials)
        with trials.uncounted():  # Commands and scripts have their own limits.
            if any(call.name in SCRIPTS for call in calls):
                return await self._run_scripts(calls, seen, watched)
            return self._ran(calls, seen, watched, seed)

    def _after_commit(
        self,
        rows: Rows | None,
        writes: Sequence[Written],
        dropped: Sequence[bytes],
        versions: Sequence[int],
        since: float,
    ) -> None:
        """Cache the written values, collect segments and report the keys.

        Args:
            since: When the work began that a competing gateway would have to repeat.
        """
        if rows is not None:
            self.remembered.keep_all(rows.left(writes, versions), rows.now)
        self._collect_segments(writes, dropped)
        names = _contended((), writes)
        self.pace.won(names, since)
        self.on_commit(names)

    def _collect_segments(self, writes: Sequence[Written], dropped: Sequence[bytes]) -> None:
        """Delete the segments that a commit left behind.

        A commit that writes a home leaves garbage whose keys it does not know. If the home is new,
        the garbage is that of earlier collections at the same key.
        """
        if dropped:
            self._start_background_task(segment_gc.delete(self._kv, dropped))
        for write in writes:
            if (parsed := parse_segment_key(_name(write.key))) is None:
                continue
            home, number = parsed
            if number is None:
                prefix = home[: home.rindex(b"/") + 1] if write.if_version == 0 else home
                self._start_background_task(segment_gc.sweep(self._kv, prefix))
            elif isinstance(write, Delete):
                self.remembered.take(_name(write.key))

    def _start_background_task(self, work: Coroutine[Any, Any, None]) -> None:
        def end(task: "asyncio.Task[None]") -> None:
            self._background_tasks.discard(task)
            if not task.cancelled() and (error := task.exception()) is not None:
                log.warning(
                    "failed to delete unused segments; the next garbage collection will retry: %s",
                    error,
                )

        task = asyncio.ensure_future(work)
        self._background_tasks.add(task)
        task.add_done_callback(end)

    async def _bump_version(self, name: bytes, trials: RetryPolicy) -> None:
        """Increment a key's version without changing anything else, to end starvation.

        A gateway that has the value cached always beats one that must read it. After this write,
        that gateway must read the value too, and it finds out later than this one.

        Raises:
            Unavailable: The deadline has passed.
        """
        trials.pause()
        # The key may be missing, for example. The next attempt reports any real error.
        with suppress(ShardKVError):
            await self._kv.txn(
                [Version(name)], [Append(name, b"", None, KEEP)], timeout=trials.left
            )

    async def _back_off(self, names: Sequence[bytes], trials: RetryPolicy, took: float) -> None:
        """Back off after a failed commit that took `took` seconds.

        The backoff does not grow, because a competing gateway leaves only short gaps
        (`contention_backoff.py`).

        Raises:
            Unavailable: The deadline has passed.
        """
        if not trials.turn or not set(names) <= set(trials.turn):
            await next_turn(self._kv, names, trials)
            return
        trials.pause()
        await asyncio.sleep(self._kv.rng.uniform(0, min(took / 2, AGAIN_SECONDS_MAX)))

    def _count_lookups(self, calls: Sequence[Call], seen: Mapping[bytes, ReadRow]) -> None:
        """Count the hits and misses of read commands, except on keys that the run has written."""
        if not any(call.command.flags == "readonly" for call in calls):
            return
        written: set[bytes] = set()
        for call in calls:
            with suppress(ErrorReply):  # The command has reported the invalid key.
                names = [store_key(key, call.db) for key in call.named()]
                if call.command.flags == "write":
                    written.update(names)
                elif call.name not in SCRIPTS:
                    for name in names:
                        if name in seen and name not in written:
                            self.lookups[seen[name].data is not None] += 1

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
            lambda names, into: self._read(names, into, self._kv.trials(None)),
            ROWS_BYTES_MAX,
            may_list=not is_batch,
        )
        try:
            ran = await self._scripts.run(
                calls, seen, self._clock(), watched or {}, source.load, is_batch=is_batch
            )
        except ErrorReply as refusal:
            if is_batch:  # The commands are retried separately, so no client sees this error.
                raise
            checks = version_checks(seen)[:LARGE_TRANSACTION_OPERATIONS_MAX]
            if not checks:
                raise
            return RunResult([], is_whole=True, checks=checks), refusal
        return ran, None

    def _ran(
        self,
        calls: Sequence[Call],
        seen: Mapping[bytes, ReadRow],
        watched: Mapping[bytes, int] | None,
        seed: float,
    ) -> tuple[RunResult, ErrorReply | None]:
        """Run commands that include no script on these rows. See `_run_scripts` for the result."""
        nonce = self._kv.rng.getrandbits(64)
        rows = Rows(seen, self._clock(), self.remembered.segment, nonce=nonce, seed=seed)
        try:
            return rows.ran(execute_calls(calls, rows), watched or {}), None
        except SegmentMissing as refusal:
            return RunResult([], is_whole=True, checks=version_checks(seen)), refusal

    @property
    def timeout(self) -> float:
        """The number of seconds after which a run gives up."""
        return self._kv.engine.seconds(None)

    def start_timeout(self) -> RetryPolicy:
        """Return the deadline of a run that starts now. Large runs extend it."""
        return self._kv.trials(None)

    async def close(self) -> None:
        await cancel_and_wait(*self._background_tasks)
        await self._scripts.close()

    def _cached_rows(self, calls: Sequence[Call]) -> dict[bytes, ReadRow]:
        """Return cached rows that need no read, because the commands will most likely write them.

        Commands that depend on a key's expiry time must get it from the leader.
        """
        writes = any(call.command.flags == "write" for call in calls)
        if not writes or any(call.name in EXPIRY_COMMANDS | SCRIPTS for call in calls):
            return {}
        found: dict[bytes, ReadRow] = {}
        now = self._clock()
        for name in keys_to_read(calls, {}):
            known = self.remembered.look(name)
            if known is not None and 0 <= now - known.asked < FRESH_SECONDS:
                self.remembered.take(name)
                found[name] = known.row
        return found

    async def _committed(
        self,
        checks: Sequence[Version],
        writes: Sequence[Written],
        trials: RetryPolicy,
        is_current: Callable[[], bool],
    ) -> tuple[Sequence[int] | None, bytes]:
        """Commit the writes if all versions are unchanged.

        Returns:
            The new version of each write, or None and the conflicting key. The key is empty if
            other transactions are queued for these keys and must go first, or if `is_current`
            returned False.
        """
        kv = self._kv
        if not trials.turn and kv.turns.is_wanted(_contended(checks, writes)):
            return None, b""
        staged = await stage(kv, writes, trials)
        checks = [*checks, *staged.checks]
        stamped = [self._stamped(write) for write in staged.writes]
        name = b""
        if is_current():
            try:
                done = await kv.txn(checks, stamped, timeout=trials.left)
            except CheckFailed as lost:
                name = _name(checks[lost.check].key)
            except VersionMismatch as lost:
                name = _name(stamped[lost.operation or 0].key)
            else:
                await self._await_messages(checks, stamped)
                committed = iter(done.versions)
                return [staged.versions.get(_name(w.key)) or next(committed) for w in writes], b""
            self.pace.lost(name)
        if staged.versions:
            self._start_background_task(segment_gc.delete(kv, list(staged.versions)))
        return None, name

    def _stamped(self, write: Written) -> Written:
        if not _name(write.key).startswith(MESSAGES):
            return write
        return write._replace(key=_name(write.key) + self._stamps.next(self._clock()))

    async def _await_messages(self, checks: Sequence[Version], writes: Sequence[Written]) -> None:
        """Wait until the published messages are applied, to preserve their order.

        A cross-group transaction returns before all participants have applied their writes, so the
        client's next message could overtake these. Reading the message keys waits for the writes.
        """
        names = [_name(write.key) for write in writes]
        last = {channel_of(name): name for name in names if name.startswith(MESSAGES)}
        if len(last) > 1 or (last and _contended(checks, writes)):
            # The transaction has committed regardless, and must be reported as such.
            with suppress(ShardKVError):
                await asyncio.gather(*[self._kv.get_living(name) for name in last.values()])

    async def _read(
        self, names: Iterable[bytes], seen: dict[bytes, ReadRow], trials: RetryPolicy
    ) -> None:
        """Read these keys into `seen`, up to `READ_AT_ONCE` concurrently."""
        todo = list(names)
        trials.allow(extra_seconds(len(seen) + len(todo)))
        size = sum([len(row.data or b"") for row in seen.values()]) if todo else 0
        for at in range(0, len(todo), READ_AT_ONCE):
            some = todo[at : at + READ_AT_ONCE]
            # The timeout is for outages. A large read is limited by its size instead.
            with trials.uncounted() if len(todo) > READ_AT_ONCE else nullcontext():
                found = await asyncio.gather(
                    *[self._row(name, trials) for name in some], return_exceptions=True
                )
            for name, row in zip(some, found, strict=True):
                if isinstance(row, BaseException):
                    raise row
                seen[name] = row
                size += len(row.data or b"")
            if size > ROWS_BYTES_MAX:
                raise ErrorReply(f"ERR transaction too large: it reads {size} bytes of values")

    async def _row(self, name: bytes, trials: RetryPolicy) -> ReadRow:
        """Return a key's current row."""
        if name.startswith(MESSAGES):
            # See `Rows.publish`.
            return ReadRow(b"%d" % await self.audience(channel_of(name)), None, None)
        if name.startswith(LISTINGS):
            return await self.listed(name)
        if is_segment_key(name):
            return self.remembered.segment(name) or await self._segment(name, trials)
        known = self.remembered.take(name)
        if known is not None:
            life = await self._kv.life(name, timeout=trials.left)
            if life.version == known.row.version:
                return known.row._replace(ends=expiry_from_ttl(life.left_ms, self._clock()))
        try:
            row = await self._kv.get_living(name, timeout=trials.left)
        except IsAFile:
            return A_FILE
        ends = None if row.remaining is None else self._clock() + row.remaining
        return ReadRow(row.value, row.version, ends)

    async def _segment(self, name: bytes, trials: RetryPolicy) -> ReadRow:
        """Read a segment, and decode it once for all the runs that will use it.

        A segment never changes, so any replica that has it may serve it. Only the leader can say
        that it does not exist.
        """
        data, version = None, 0
        with suppress(TooStale):
            data, version = await self._kv.near_row_of(name, trials.left)
        if data is None:
            data, version = await self._kv.row_of(name, trials.left)
        row = ReadRow(data, version, None, Segment(data))
        if data is not None:
            self.remembered.keep(name, row, 0.0)
        return row


def expiry_from_ttl(left_ms: int | None, now: float) -> float | None:
    """Convert a remaining TTL to seconds since the epoch. Return None if there is no TTL."""
    return None if left_ms is None else now + left_ms / 1000


def execute_calls(calls: Sequence[Call], rows: Rows) -> list[Reply]:
    """Run the commands on the rows. Check `Rows.missing` before using the replies.

    Raises:
        ErrorReply: A command raised an unexpected exception, or the replies are too long.
    """
    answers: list[Reply] = []
    size = 0  # The approximate size of the replies.
    for call in calls:
        rows.begin(call.db, is_loose=call.name in LOOSE, look=call.look)
        was_whole = rows.is_whole
        try:
            answers.append(call.command.run(rows, call.args))
        except SegmentMissing:
            raise
        except ErrorReply as refused:
            answers.append(refused)
        except WouldBlock as wait:
            if call.look is not BlockingAttempt.ONLY:
                # No snapshot is needed: if a key has changed, the command is retried anyway.
                rows.is_whole = was_whole
            answers.append(
                wait.empty if call.look is BlockingAttempt.ONLY else wait.with_traceback(None)
            )
        except Exception:  # Mostly `RowNotLoaded`, or a consequence of a missing key.
            if not rows.missing:
                log.exception("unexpected error in command %s", call.name)
                raise ErrorReply("ERR internal error; no changes were made") from None
        if rows.missing:
            # The run is void, but the other commands go on so that their segments are read
            # together with this one.
            if not is_segment_key(next(reversed(rows.missing))):
                break
        elif len(calls) > 1:  # A single reply is limited when it is encoded.
            size += estimate_size(answers[-1], REPLY_BYTES_MAX - size)
            if size > REPLY_BYTES_MAX:
                raise ErrorReply("ERR transaction too large: its replies are too long")
    return answers


def keys_to_read(calls: Sequence[Call], seen: dict[bytes, ReadRow]) -> Iterable[bytes]:
    """Return the store keys that the commands need, as far as they are known in advance.

    A key whose first use overwrites it is not read.
    """
    wanted: dict[bytes, None] = {}
    for call in calls:
        for key in call.named():
            try:
                name = store_key(key, call.db)
            except ErrorReply:  # The command reports the error when it runs.
                continue
            if name not in seen and name not in wanted:
                if overwrites(call):
                    seen[name] = UNREAD
                else:
                    wanted[name] = None
    return wanted


def overwrites(call: Call) -> bool:
    """Return whether the command is a blind write that does not need the old value."""
    if call.name == "set":
        return len(call.args) == 2 or (len(call.args) == 4 and call.args[2].upper() in _ENDS)
    return call.name in ("mset", "setex", "psetex")


def _channels_to_count(calls: Sequence[Call], seen: Mapping[bytes, ReadRow]) -> Iterable[bytes]:
    """Return the rows with the subscriber counts for `PUBLISH`. Preloading them saves a rerun."""
    wanted: dict[bytes, None] = {}
    for call in calls:
        if call.name == "publish":
            with suppress(ErrorReply):  # The command reports the error when it runs.
                wanted[prefix_of(call.args[0])] = None
    return [name for name in wanted if name not in seen]


async def _no_audience(channel: bytes) -> int:
    return 0


async def _not_listed(name: bytes) -> ReadRow:
    raise ErrorReply("ERR listing keys is not supported in this context")


def _was_created(watched: Mapping[bytes, int], seen: Mapping[bytes, ReadRow]) -> bool:
    """Return whether the run read a key that did not exist when it was watched.

    The key could be deleted again before the commit. Its version check would then pass, and results
    derived from the temporary value would be committed.
    """
    return any(not version and seen.get(name, UNREAD).version for name, version in watched.items())


def _segments_in(seen: Mapping[bytes, ReadRow]) -> dict[bytes, ReadRow]:
    """Return the rows that stay valid after a conflict, because segments never change."""
    return {name: row for name, row in seen.items() if row.data and is_segment_key(name)}


def _contended(checks: Sequence[Version], writes: Sequence[Written]) -> list[bytes]:
    """Return the keys of a transaction on which other transactions can conflict."""
    names = [_name(each.key) for each in (*checks, *writes)]
    return [name for name in names if not name.startswith(MESSAGES) and not is_segment_key(name)]


def _now_and_later(writes: Sequence[Written]) -> tuple[Sequence[Written], list[bytes]]:
    """Split writes into those for the commit and the segments to delete afterward.

    A home is always deleted by the commit, because that is what starts the garbage collector.
    """
    deleted = [_name(write.key) for write in writes if isinstance(write, Delete)]
    dropped = [n for n in deleted if (found := parse_segment_key(n)) and found[1] is not None]
    later = dropped[DROPPED_MAX:]
    if not later:
        return writes, later
    left_out = set(later)
    return [write for write in writes if write.key not in left_out], later


def _name(key: bytes | str) -> bytes:
    assert isinstance(key, bytes), "store keys must be bytes"
    return key
