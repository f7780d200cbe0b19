"""Transactions that are written as a function: it reads, decides and writes, as if it were alone.

    def move(t):
        t["a"], t["b"] = str(int(t["a"] or 0) - 5), str(int(t["b"] or 0) + 5)

Nothing is locked while it runs. What it read is noted with its version, and what it writes is kept
back. In the end one transaction checks all those versions, and does all the writes. If somebody was
faster the function runs again, on what is there now. So it must do nothing but read and write by
its `t`, or what may be done again.

A function that fails may have read rows of different moments, which never were together. So what it
read is checked then, too, and its error is raised only if it was no such thing.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from shardkv.client.engine.arguments import key_of, octets, ttl_ms
from shardkv.errors import CheckFailed, InvalidArgument, ShardKVError, Unavailable
from shardkv.protocol.commands import check_value
from shardkv.transactions import Checked, Version, Written
from shardkv.types import Delete, Keep, Put, Row

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk

T = TypeVar("T")
Question: TypeAlias = tuple[tuple[Checked, ...], tuple[Written, ...]]
"""The checks and writes that end a run."""

PAUSE_SECONDS_MIN: Final = 0.002
PAUSE_SECONDS_MAX: Final = 0.064
"""Bounds of the first pause before a function runs again, and of the last. Who has lost often must
not wait much longer than who has just come, or it would lose for ever."""


class ReadWriteSet:
    """What one run of a function has read and written (pure)."""

    def __init__(self) -> None:
        self.rows: dict[bytes, Row] = {}
        """As they were read from the store."""
        self._written: dict[bytes, Put | Delete] = {}
        self._is_over = False

    def end(self) -> None:
        """The function has ended; whoever kept its `t` can do nothing with it."""
        self._is_over = True

    def expect_open(self) -> None:
        """Raises InvalidArgument after the end."""
        if self._is_over:
            raise InvalidArgument(
                "this transaction has finished; use `t` only inside the transaction function"
            )

    def written(self, key: bytes) -> Put | Delete | None:
        """What the function itself did to a key."""
        return self._written.get(key)

    def put(self, key: object, value: object, ttl: float | Keep | None = None) -> None:
        self.expect_open()
        name, data = key_of(key), octets(value, "value")
        check_value(data)
        ttl_ms(ttl)  # or it would be refused only at the end
        self._written[name] = Put(name, data, ttl=ttl)

    def delete(self, key: object) -> None:
        self.expect_open()
        name = key_of(key)
        self._written[name] = Delete(name)

    @property
    def checks(self) -> tuple[Checked, ...]:
        """That all is still as it was read."""
        return tuple([Version(key, row.version) for key, row in self.rows.items()])

    @property
    def writes(self) -> tuple[Written, ...]:
        return tuple(self._written.values())

    @property
    def keys(self) -> tuple[bytes, ...]:
        """All that it has read or written."""
        return tuple({**dict.fromkeys(self.rows), **dict.fromkeys(self._written)})

    @property
    def is_one_row(self) -> bool:
        """Whether it has read a single row, which is of one moment, and has written nothing."""
        return len(self.rows) <= 1 and not self._written


class RetryPolicy:
    """How often a function may run again, and after which pauses (pure).

    Args:
        clock: Loop seconds.
        deadline: When it may not begin again.
    """

    def __init__(self, clock: Callable[[], float], deadline: float, rng: Random) -> None:
        self._clock = clock
        self._deadline = deadline
        self._rng = rng
        self._lost = 0
        self.turn: Sequence[bytes] = ()
        """Where it has its turn: what `LockWorkload.leave` takes. The loop itself notes it: a
        caller in another thread may be interrupted before it hears of it."""

    @property
    def left(self) -> float:
        """Seconds until the deadline; a little where it is over: who has come so far may end."""
        return max(0.05, self._deadline - self._clock())

    def pause(self) -> float:
        """How long to wait before the next one.

        Raises:
            Unavailable: the time is over.
        """
        bound = min(PAUSE_SECONDS_MAX, PAUSE_SECONDS_MIN * 2 ** min(self._lost, 16))
        self._lost += 1
        seconds = self._rng.uniform(0, bound)
        if self._clock() + seconds >= self._deadline:
            raise Unavailable(
                f"timed out after {self._lost} attempts that conflicted with other writes: "
                "nothing was done"
            )
        return seconds


class Transaction:
    """What a function for asyncio reads and writes by.

    `await t[key]` is the key's value, None if it is absent. `t[key] = ...` and `del t[key]` write.
    """

    __iter__ = None

    def __init__(self, read: Callable[[bytes], Awaitable[Row]]) -> None:
        self._read = read
        self.notes = ReadWriteSet()

    async def get(self, key: bytes | str, default: Any = None) -> Any:
        """The key's value, after what the function wrote itself; `default` where it is absent."""
        notes = self.notes
        notes.expect_open()
        name = key_of(key)
        own = notes.written(name)
        if own is not None:
            return own.value if isinstance(own, Put) else default
        if name not in notes.rows:
            row = await self._read(name)
            notes.expect_open()
            notes.rows.setdefault(name, row)  # two may have read it at once: the first one counts
        value = notes.rows[name].value
        return default if value is None else value

    def __getitem__(self, key: bytes | str) -> Awaitable[bytes | None]:
        return self.get(key)

    def __setitem__(self, key: bytes | str, value: bytes | str) -> None:
        self.notes.put(key, value)

    def __delitem__(self, key: bytes | str) -> None:
        self.notes.delete(key)

    def put(self, key: bytes | str, value: bytes | str, *, ttl: float | Keep | None = None) -> None:
        """As `t[key] = value`; the key ends by itself after `ttl` seconds."""
        self.notes.put(key, value, ttl)


async def transact(
    clerk: "Clerk", function: Callable[[Transaction], Awaitable[T]], timeout: float | None
) -> T:
    """Run the function until nobody interfered; see `Clerk.transact`."""
    trials = clerk.trials(timeout)
    try:
        while True:
            transaction = Transaction(lambda key: clerk.get_row(key, timeout=trials.left))
            notes, failure = transaction.notes, None
            try:
                result = await _running(function(transaction))
            except ShardKVError:
                raise  # the store's own word: it was not about what the rows say
            except Exception as error:
                failure = error
            finally:
                notes.end()
            question = build_commit(notes, failure)
            if question is None or await try_commit(clerk, question, trials):
                if failure is not None:
                    raise failure
                return result
            await next_turn(clerk, notes.keys, trials)
    finally:
        clerk.turns.leave(trials.turn)


def _running(given: Awaitable[T]) -> Awaitable[T]:
    """What a function returned. Raises InvalidArgument if it was a plain one."""
    found: object = given
    if not isinstance(found, Awaitable):
        raise InvalidArgument(
            "the function must be async with an asyncio client, and must read with `await t[key]`"
        )
    return given


def build_commit(notes: ReadWriteSet, failure: Exception | None) -> Question | None:
    """The checks and writes of the transaction that ends a run; None if there is nothing to ask. A
    function that failed writes nothing."""
    writes = notes.writes if failure is None else ()
    if notes.is_one_row or not (notes.rows or writes):
        return None
    return notes.checks, writes


async def try_commit(clerk: "Clerk", question: Question, trials: RetryPolicy) -> bool:
    """Whether all that was read is still so; then all writes are done. Whoever has not waited for
    its turn lets those go first who wait for its keys."""
    checks, writes = question
    if not trials.turn and clerk.turns.is_wanted([_name(each.key) for each in (*checks, *writes)]):
        return False
    try:
        await clerk.txn(checks, writes, timeout=trials.left)
    except CheckFailed:
        return False
    return True


async def next_turn(clerk: "Clerk", keys: Sequence[bytes], trials: RetryPolicy) -> None:
    """After a run in vain: wait until the function may run again, now with the turn at its keys.

    Raises:
        Unavailable: the time is over.
    """
    seconds = trials.pause()
    if trials.turn and set(keys) <= set(trials.turn):  # another client was faster
        await asyncio.sleep(seconds)
        return
    clerk.turns.leave(trials.turn)
    trials.turn = ()
    try:
        async with asyncio.timeout(trials.left):
            trials.turn = await clerk.turns.enter(keys)
    except TimeoutError:
        raise Unavailable(
            "timed out waiting behind other transactions on the same keys: nothing was done"
        ) from None


async def leave_turn(clerk: "Clerk", trials: RetryPolicy) -> None:
    """Let others have their turn: for functions that run in another thread."""
    clerk.turns.leave(trials.turn)


def _name(key: bytes | str) -> bytes:
    assert isinstance(key, bytes), "recorded keys must be bytes"
    return key
