"""Carries out commands as one transaction: the general way, for whatever has no quick one.

    read the rows that the commands name
    repeat
        run the commands on these rows      one that is missing ends the run: read it, run again
        commit: checks that all rows are still so, and writes
        another client was faster: forget the rows, read them, run again

The store sees only versions and new values, and does everything or nothing. So a run may stop
anywhere, and what it did to its rows is thrown away.

Values that are at hand (`value_cache.py`) are not read again: the commit says whether they are
still so. Where nothing is written the leader is asked for their versions.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from raft.host.background import cancel_and_wait
from shardkv.client.clerk import Clerk
from shardkv.client.txn.optimistic import RetryPolicy, next_turn
from shardkv.errors import CheckFailed, ShardKVError, VersionMismatch
from shardkv.file_errors import IsAFile
from shardkv.limits import MIB, TRANSACTION_OPERATIONS_MAX
from shardkv.redis import segment_gc
from shardkv.redis.commands.blocking import WouldBlock
from shardkv.redis.commands.table import Call
from shardkv.redis.contention_backoff import ContentionBackoff
from shardkv.redis.data.list_segments import is_piece
from shardkv.redis.data.pubsub_messages import MESSAGES, MessageIdGenerator, channel_of, prefix_of
from shardkv.redis.data.replies import REPLY_BYTES_MAX, ErrorReply, Reply, estimate_size
from shardkv.redis.data.rows import (
    A_FILE,
    LISTINGS,
    UNREAD,
    BlockingAttempt,
    ReadRow,
    RowNotLoaded,
    Rows,
    RunResult,
    store_key,
)
from shardkv.redis.scripts import SCRIPTS, Scripts
from shardkv.redis.value_cache import FRESH_SECONDS, ValueCache
from shardkv.transactions import Done, Version, Written
from shardkv.types import KEEP, Append, Delete, Put

log = logging.getLogger("shardkv.redis")
READ_AT_ONCE: Final = 128
ROWS_BYTES_MAX: Final = 64 * MIB
"""Of all values that one run reads."""
LOOSE: Final = frozenset({"exists", "mget", "touch"})
"""Commands that show each key at a moment of its own, unless they stand in a transaction."""
EXPIRY_COMMANDS: Final = frozenset(
    {"copy", "expire", "expireat", "expiretime", "getex", "move", "persist", "pexpire"}
    | {"pexpireat", "pexpiretime", "pttl", "rename", "renamenx", "set", "ttl"}
)
"""Commands that go by when a key ends, or tell it."""
AGAIN_SECONDS_MAX: Final = 0.05
KNOCK_SECONDS: Final = 1.0
"""Who has lost every race for so long makes the winner lose one."""
DROPPED_MAX: Final = 64
"""Pieces of lists that the commit which drops them deletes. Any more are deleted behind it."""
_ENDS: Final = (b"EX", b"PX", b"EXAT", b"PXAT")


class CommandExecutor:
    """
    Args:
        clock: Seconds since 1970.
        audience: How many clients get a message of this channel.

    Attributes:
        on_commit: Is told the names of the keys that were written.
        listed: Gives the rows of `Rows.listed`.
    """

    def __init__(
        self,
        kv: Clerk,
        clock: Callable[[], float],
        scripts: Scripts | None = None,
        audience: Callable[[bytes], int] = lambda channel: 0,
    ) -> None:
        self._kv = kv
        self._clock = clock
        self._scripts = scripts or Scripts()
        self._audience = audience
        self._stamps = MessageIdGenerator(kv.rng)
        self._time = asyncio.get_running_loop().time
        self._chores: set[asyncio.Task[None]] = set()
        self.remembered = ValueCache()
        self.pace = ContentionBackoff(self._time)
        self.on_commit: Callable[[Sequence[bytes]], None] = lambda names: None
        self.listed: Callable[[bytes], Awaitable[ReadRow]] = _not_listed

    async def run(
        self,
        calls: Sequence[Call],
        watched: Mapping[bytes, int] | None = None,
        anew: Callable[[], Sequence[Call]] | None = None,
    ) -> list[Reply] | None:
        """Run the commands in their order; returns their answers, of which each may be
        `ErrorReply`.

        Args:
            watched: The names of keys in the store, and the versions that they must still have.
                Where this is given, be it empty, all that the commands see is of one moment; None
                is returned if a key has another version.
            anew: Is asked after each lost race, before anything is read, which commands to run now.

        Raises:
            ErrorReply: They cannot be run; nothing was done.
            ShardKVError: What the store says.
        """
        seen: dict[bytes, ReadRow] = {}
        trials, knocked = self._kv.trials(None), self._time()
        unsure = self._cached_rows(calls) if not watched else {}
        now: float | None = None  # of a script that lacked a row
        try:
            while True:
                seen.update(unsure)
                await self._read(keys_to_read(calls, seen), seen, trials)
                self._count_audiences(calls, seen)
                if now is None and any(call.name in SCRIPTS for call in calls):
                    # It may make keys of the time, or of chance. At another time it would lack
                    # other rows, again and again.
                    now = self._clock()
                ran = await self._ran(calls, seen, watched, now)
                if ran.missing:
                    if now is not None:
                        _check_count(seen)
                    lists = any(name.startswith(LISTINGS) for name in ran.missing)
                    if lists and watched is None and len(calls) > 1:
                        # They only came at once. The list must show what those before it wrote.
                        raise ErrorReply("ERR a script that lists keys cannot be batched")
                    await self._read(ran.missing, seen, trials)
                    continue
                now = None
                if watched and _was_made(watched, seen):
                    return None
                answers, checks, rows = ran.answers, ran.checks, ran.rows
                writes, later = _now_and_later(ran.writes)
                if unsure and not writes:  # nobody has said that these are still so
                    seen = {name: row for name, row in seen.items() if name not in unsure}
                    self.remembered.keep_all(unsure, 0.0)
                    unsure = {}
                    continue
                if not (checks or writes) or not (writes or watched is not None or ran.is_whole):
                    if rows is not None:
                        self.remembered.keep_all(rows.read, rows.now)
                    return answers
                begun = self._time()
                done, lost = await self._committed(checks, writes, trials)
                if done is not None:
                    if rows is not None:
                        self.remembered.keep_all(rows.left(writes, done.versions), rows.now)
                    self._tidy(writes, later)
                    names = _contended((), writes)
                    self.pace.won(names, begun)
                    self.on_commit(names)
                    return answers
                if watched and lost in watched:
                    return None
                seen = {name: row for name, row in seen.items() if row.data and is_piece(name)}
                unsure = {}
                if lost and writes and self._time() - knocked > KNOCK_SECONDS:
                    await self._bump_version(lost, trials)
                    knocked = self._time()
                else:
                    await self._next_try(_contended(checks, writes), trials, self._time() - begun)
                calls = calls if anew is None else anew()
        finally:
            self._kv.turns.leave(trials.turn)

    def _tidy(self, writes: Sequence[Written], dropped: Sequence[bytes]) -> None:
        """After a commit: delete the pieces that it left over. Where a list has grown long, do so
        for earlier lists of that key."""
        if dropped:
            self._start_background_task(segment_gc.delete(self._kv, dropped))
        for write in writes:
            name = _name(write.key)
            if is_piece(name):
                self.remembered.take(name)
                if isinstance(write, Put) and write.if_version == 0:
                    self._start_background_task(
                        segment_gc.sweep(self._kv, name[: name.rindex(b"/") + 1])
                    )

    def _start_background_task(self, work: Coroutine[Any, Any, None]) -> None:
        def end(task: "asyncio.Task[None]") -> None:
            self._chores.discard(task)
            if not task.cancelled() and (error := task.exception()) is not None:
                log.warning(
                    "failed to delete unused list segments; the next garbage collection will "
                    "retry: %s",
                    error,
                )

        task = asyncio.ensure_future(work)
        self._chores.add(task)
        task.add_done_callback(end)

    async def _bump_version(self, name: bytes, trials: RetryPolicy) -> None:
        """Give a key a new version, and change nothing else. A gateway that has its value at hand
        is always ahead of one that has to read it. Now it has to read, too, and learns that later.

        Raises:
            Unavailable: the time is over.
        """
        trials.pause()
        with suppress(ShardKVError):  # say, it is absent: the next try tells what matters
            await self._kv.txn(
                [Version(name)], [Append(name, b"", None, KEEP)], timeout=trials.left
            )

    async def _next_try(self, names: Sequence[bytes], trials: RetryPolicy, took: float) -> None:
        """Wait after a commit in vain that took so many seconds. Another gateway leaves only short
        gaps (`contention_backoff.py`), so pauses do not grow.

        Raises:
            Unavailable: the time is over.
        """
        if not trials.turn or not set(names) <= set(trials.turn):
            await next_turn(self._kv, names, trials)
            return
        trials.pause()
        await asyncio.sleep(self._kv.rng.uniform(0, min(took / 2, AGAIN_SECONDS_MAX)))

    def _count_audiences(self, calls: Sequence[Call], seen: dict[bytes, ReadRow]) -> None:
        """Spare the run that would ask for them."""
        for call in calls:
            if call.name == "publish":
                with suppress(ErrorReply):  # the command will say so
                    prefix = prefix_of(call.args[0])
                    seen[prefix] = self._audience_of(prefix)

    def _audience_of(self, prefix: bytes) -> ReadRow:
        """See `Rows.publish`."""
        return ReadRow(b"%d" % self._audience(channel_of(prefix)), None, None)

    async def _ran(
        self,
        calls: Sequence[Call],
        seen: Mapping[bytes, ReadRow],
        watched: Mapping[bytes, int] | None,
        of_scripts: float | None,
    ) -> RunResult:
        """Run the commands on these rows: here, or with a time for scripts in another process."""
        if of_scripts is not None:
            return await self._scripts.run(calls, seen, of_scripts, watched or {})
        rows = Rows(seen, self._clock(), self.remembered.piece)
        return rows.ran(execute_calls(calls, rows), watched or {})

    async def close(self) -> None:
        await cancel_and_wait(*self._chores)
        await self._scripts.close()

    def _cached_rows(self, calls: Sequence[Call]) -> dict[bytes, ReadRow]:
        """Rows that need not be read, since commands will most likely write them. What goes by a
        key's end needs the leader's word."""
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
        self, checks: Sequence[Version], writes: Sequence[Written], trials: RetryPolicy
    ) -> tuple[Done | None, bytes]:
        """Do the writes if all is still so. Else names the key that is not; b"" if others have
        their turn first."""
        kv = self._kv
        if not trials.turn and kv.turns.is_wanted(_contended(checks, writes)):
            return None, b""
        stamped = [self._stamped(write) for write in writes]
        try:
            done = await kv.txn(checks, stamped, timeout=trials.left)
        except CheckFailed as lost:
            name = _name(checks[lost.check].key)
        except VersionMismatch as lost:
            name = _name(writes[lost.operation or 0].key)
        else:
            await self._see_messages(checks, stamped)
            return done, b""
        self.pace.lost(name)
        return None, name

    def _stamped(self, write: Written) -> Written:
        if not _name(write.key).startswith(MESSAGES):
            return write
        return write._replace(key=_name(write.key) + self._stamps.next(self._clock()))

    async def _see_messages(self, checks: Sequence[Version], writes: Sequence[Written]) -> None:
        """A transaction over several groups is answered before all of them have written their
        parts, and the client's next message could overtake these. A read waits for that."""
        names = [_name(write.key) for write in writes]
        last = {channel_of(name): name for name in names if name.startswith(MESSAGES)}
        if len(last) > 1 or (last and _contended(checks, writes)):
            with suppress(ShardKVError):  # it is done all the same, and must be answered so
                await asyncio.gather(*[self._kv.get_living(name) for name in last.values()])

    async def _read(
        self, names: Iterable[bytes], seen: dict[bytes, ReadRow], trials: RetryPolicy
    ) -> None:
        """Add these rows to those that were read, some side by side."""
        todo = list(names)
        size = sum([len(row.data or b"") for row in seen.values()]) if todo else 0
        for at in range(0, len(todo), READ_AT_ONCE):
            some = todo[at : at + READ_AT_ONCE]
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
        """The row as it is now."""
        if name.startswith(MESSAGES):
            return self._audience_of(name)
        if name.startswith(LISTINGS):
            return await self.listed(name)
        if is_piece(name) and (piece := self.remembered.piece(name)) is not None:
            return piece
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


def expiry_from_ttl(left_ms: int | None, now: float) -> float | None:
    """When a key ends that lives so much longer, in seconds since 1970; None: it stays."""
    return None if left_ms is None else now + left_ms / 1000


def execute_calls(calls: Sequence[Call], rows: Rows) -> list[Reply]:
    """Run the commands on the rows; see `Rows.missing` before anything is made of the answers.

    Raises:
        ErrorReply: one of them has a defect.
    """
    answers: list[Reply] = []
    size = 0  # of the answers, roughly
    for call in calls:
        rows.begin(call.db, is_loose=call.name in LOOSE, look=call.look)
        was_whole = rows.is_whole
        try:
            answers.append(call.command.run(rows, call.args))
        except ErrorReply as refused:
            answers.append(refused)
        except WouldBlock as wait:
            if call.look is not BlockingAttempt.ONLY:
                rows.is_whole = was_whole  # if a key changed meanwhile it looks again anyway
            answers.append(
                wait.empty if call.look is BlockingAttempt.ONLY else wait.with_traceback(None)
            )
        except RowNotLoaded:
            break
        except Exception:
            if rows.missing:  # a consequence
                break
            log.exception("unexpected error in command %s", call.name)
            raise ErrorReply("ERR internal error; no changes were made") from None
        if rows.missing:
            break
        if len(calls) > 1:  # one alone is bounded as it is encoded
            size += estimate_size(answers[-1], REPLY_BYTES_MAX - size)
            if size > REPLY_BYTES_MAX:
                raise ErrorReply("ERR transaction too large: its replies are too long")
    return answers


def keys_to_read(calls: Sequence[Call], seen: dict[bytes, ReadRow]) -> Iterable[bytes]:
    """Names of the keys that the commands need, as far as that is known before they run. What is
    overwritten first is not read."""
    wanted: dict[bytes, None] = {}
    for call in calls:
        for key in call.named():
            try:
                name = store_key(key, call.db)
            except ErrorReply:  # the command will say so
                continue
            if name not in seen and name not in wanted:
                if overwrites(call):
                    seen[name] = UNREAD
                else:
                    wanted[name] = None
    return wanted


def overwrites(call: Call) -> bool:
    """Whether the command need not know what was there."""
    if call.name == "set":
        return len(call.args) == 2 or (len(call.args) == 4 and call.args[2].upper() in _ENDS)
    return call.name in ("mset", "setex", "psetex")


async def _not_listed(name: bytes) -> ReadRow:
    raise ErrorReply("ERR listing keys is not supported in this context")


def _was_made(watched: Mapping[bytes, int], seen: Mapping[bytes, ReadRow]) -> bool:
    """Whether a key was read that was absent when it was watched. It may be gone again by the
    commit, which would then take what was made of its value."""
    return any(not version and seen.get(name, UNREAD).version for name, version in watched.items())


def _check_count(seen: Mapping[bytes, ReadRow]) -> None:
    """Raises ErrorReply where a script asks for more and more keys: no commit could check them."""
    if sum([not is_piece(name) for name in seen]) > TRANSACTION_OPERATIONS_MAX:
        raise ErrorReply(
            f"ERR transaction too large: the limit is {TRANSACTION_OPERATIONS_MAX} keys"
        )


def _contended(checks: Sequence[Version], writes: Sequence[Written]) -> list[bytes]:
    """The keys of a transaction that others may want, too."""
    names = [_name(each.key) for each in (*checks, *writes)]
    return [name for name in names if not name.startswith(MESSAGES) and not is_piece(name)]


def _now_and_later(writes: Sequence[Written]) -> tuple[Sequence[Written], list[bytes]]:
    """What the commit writes, and the pieces that are deleted once it is done."""
    dropped = [_name(w.key) for w in writes if isinstance(w, Delete) and is_piece(_name(w.key))]
    later = dropped[DROPPED_MAX:]
    if not later:
        return writes, later
    left_out = set(later)
    return [write for write in writes if write.key not in left_out], later


def _name(key: bytes | str) -> bytes:
    assert isinstance(key, bytes), "store keys must be bytes"
    return key
