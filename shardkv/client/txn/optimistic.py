"""Optimistic concurrency control for transactions that are written as functions.

    def move(t):
        t["a"], t["b"] = str(int(t["a"] or 0) - 5), str(int(t["b"] or 0) + 5)

Nothing is locked while the function runs. Its reads are recorded with their versions, and its
writes are buffered. At the end, one transaction validates all versions and applies all writes. If
another client wrote one of the keys first, the function runs again on the new state. Its side
effects outside `t` must therefore be safe to repeat.

A listing is recorded as a range check (`ranges.py`). After a conflict, the function also reserves
its ranges, which takes the place of a turn in the client's key queues (`reservations.py`).

A function may raise because it read an inconsistent mix of states. Its reads are therefore
validated in that case too, and the exception propagates only if they were consistent.
"""

import asyncio
import builtins
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from random import Random
from typing import Any, Final, Protocol, TypeAlias, TypeVar, cast

from shardkv.client.engine.arguments import encode_key, to_bytes, to_ttl_ms
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.txn.key_queues import KeyQueues
from shardkv.client.txn.ranges import ListedRanges, RangeListing, RangeRead, to_range
from shardkv.client.txn.reservations import RangeReservations, Rerun, ReservingClient
from shardkv.client.txn.unchecked_reads import ReadWatch
from shardkv.errors import CheckFailed, InvalidArgument, ShardKVError, Unavailable
from shardkv.protocol.commands import check_value
from shardkv.protocol.files import is_head
from shardkv.protocol.lists import ListEntry
from shardkv.transactions import TxnCheck, TxnResult, TxnWrite, Version
from shardkv.types import KEEP, Delete, Keep, KeyVersion, Put, Row
from shardkv.util.backoff import exponential_delay

T = TypeVar("T")
CommitRequest: TypeAlias = tuple[tuple[TxnCheck, ...], tuple[TxnWrite, ...]]
"""The checks and writes that commit an attempt."""

PAUSE_SECONDS_MIN: Final = 0.002
PAUSE_SECONDS_MAX: Final = 0.064
"""The initial and maximum backoff before a function runs again.

The maximum is low because a transaction that waited much longer than new arrivals would starve.
"""


class ReadWriteSet:
    """The reads and buffered writes of one attempt. This class performs no I/O."""

    is_rerun = False
    """Whether an earlier attempt has failed, so that nothing cached should be relied on."""

    def __init__(self) -> None:
        self.rows: dict[bytes, Row] = {}
        """The rows as they were read from the store."""
        self._ranges: ListedRanges | None = None
        self._listed: dict[bytes, Row] = {}  # Their rows, which need no check of their own.
        self._written: dict[bytes, Put | Delete] = {}
        self._is_finished = False

    def finish(self) -> None:
        """Mark the attempt as finished, so that a retained `t` can no longer be used."""
        self._is_finished = True

    def check_open(self) -> None:
        """Raise `InvalidArgument` if the attempt has finished."""
        if self._is_finished:
            raise InvalidArgument(
                "this transaction has finished; use `t` only inside the transaction function"
            )

    def lookup(self, key: bytes) -> Row | None:
        """Return the key as the attempt last wrote or first read it, or None if it must be read.

        A buffered write has no version yet, so its row has version 0.
        """
        write = self._written.get(key)
        if write is None:
            return self.rows.get(key) or self._listed.get(key)
        value = to_bytes(write.value, "value") if isinstance(write, Put) else None
        return Row(value, KeyVersion(0))

    def put(self, key: object, value: object, ttl: float | timedelta | Keep | None = None) -> None:
        name, data = encode_key(key), to_bytes(value, "value")
        check_value(data)
        to_ttl_ms(ttl)  # Validate it now rather than at commit.
        if ttl is KEEP and (earlier := self._written.get(name)) is not None:
            # Only the last write is sent, so the store never sees the earlier one's TTL.
            ttl = earlier.ttl if isinstance(earlier, Put) else None
        self._written[name] = Put(name, data, ttl=ttl)

    def delete(self, key: object) -> None:
        name = encode_key(key)
        self._written[name] = Delete(name)

    @property
    def values(self) -> dict[bytes, bytes | None]:
        """The writes that have been buffered so far, with None for a delete."""
        return {
            key: to_bytes(write.value, "value") if isinstance(write, Put) else None
            for key, write in self._written.items()
        }

    def end_listing(self, listing: RangeListing, ticket: int) -> list[ListEntry]:
        """Record the check that covers a listing, and return its rows."""
        entries, read = listing.finish()
        self._ranges = self._ranges or ListedRanges()
        self._ranges.add(read._replace(ticket=ticket), listing.stored)
        for key, version, value in entries:
            if version and not is_head(value):  # A get of a file must still raise `IsAFile`.
                self.add_listed(key, Row(value, version))
        return entries

    def add_listed(self, key: bytes, row: Row) -> None:
        """Remember a row that a range check covers."""
        self._listed.setdefault(key, row)

    @property
    def ranges(self) -> Sequence[RangeRead]:
        """The ranges that were listed, each with the keys and versions that it held."""
        return () if self._ranges is None else self._ranges.reads

    @property
    def checks(self) -> tuple[TxnCheck, ...]:
        """Checks that every key and range that was read is unchanged."""
        versions = [Version(key, row.version) for key, row in self.rows.items()]
        return (*versions, *cast("Sequence[TxnCheck]", self.ranges))

    @property
    def writes(self) -> tuple[TxnWrite, ...]:
        return tuple(self._written.values())

    @property
    def keys(self) -> tuple[bytes, ...]:
        """All keys that were read or written."""
        return tuple(self.rows | self._written)

    @property
    def is_single_read(self) -> bool:
        """Whether the attempt read at most one key and wrote none, and so needs no validation."""
        return len(self.rows) <= 1 and not self._written and not self.ranges


class RetryPolicy:
    """The deadline and backoff for the attempts of an operation. This class performs no I/O.

    Args:
        clock: Returns the loop time in seconds.
        deadline: The time after which no new attempt starts.
    """

    def __init__(self, clock: Callable[[], float], deadline: float, rng: Random) -> None:
        self._clock = clock
        self._deadline = deadline
        self._rng = rng
        self._conflicts = 0
        self._allowed = 0.0
        self.extension = 0.0
        """How far the deadline has been moved, in seconds."""
        self.turn: Sequence[bytes] = ()
        """The turn that is currently held, for `KeyQueues.release`.

        It is set on the loop, because a caller in another thread may be interrupted before it
        receives the turn.
        """
        self.reservations: RangeReservations | None = None
        """Set by `reservations_for`, once a transaction function lists a range."""

    def reservations_for(self, client: ReservingClient) -> RangeReservations:
        """Return the ticket and the reservations that all attempts share."""
        if self.reservations is None:
            self.reservations = RangeReservations(client, self._clock, lambda: self._deadline)
        return self.reservations

    @property
    def remaining(self) -> float:
        """The seconds until the deadline, but at least 0.05 so that an attempt can finish."""
        return max(0.05, self._deadline - self._clock())

    @property
    def has_conflicted(self) -> bool:
        return self._conflicts > 0

    def attempts(self) -> Iterator[None]:
        """Yield once, and then again for as long as the deadline has not passed."""
        yield
        while self._clock() < self._deadline:
            yield

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Move the deadline by the duration of a block that has its own limit and succeeds.

        This applies only to the first attempt, so that conflicts cannot extend it forever.
        """
        started = self._clock()
        yield
        if not self._conflicts:
            self._extend(self._clock() - started)

    def allow_extra(self, seconds: float) -> None:
        """Move the deadline for a large operation. Only the largest allowance counts."""
        if seconds > self._allowed:
            self._extend(seconds - self._allowed)
            self._allowed = seconds

    def _extend(self, seconds: float) -> None:
        self._deadline += seconds
        self.extension += seconds

    def next_backoff(self) -> float:
        """Return the backoff before the next attempt.

        Raises:
            Unavailable: The deadline would pass first.
        """
        bound = exponential_delay(self._conflicts, PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)
        self._conflicts += 1
        seconds = self._rng.uniform(0, bound)
        if self._clock() + seconds >= self._deadline:
            raise Unavailable(
                f"timed out after {self._conflicts} attempts that conflicted with other writes: "
                "nothing was done"
            )
        return seconds


class TransactionInternals(ReservingClient, Protocol):
    """The members of `ClientInternals` that a transaction function or a snapshot needs."""

    key_queues: KeyQueues

    def retry_policy(self, timeout: object) -> RetryPolicy: ...
    async def read_row(self, key: bytes, timeout: float | None = ...) -> Row: ...


class TransactionStore(Protocol):
    """The members of `Clerk` that a transaction function or a snapshot needs."""

    @property
    def _internals(self) -> TransactionInternals: ...

    async def get_row(self, key: bytes, *, timeout: float | None) -> Row: ...
    def list(self, *arguments: Any, **options: Any) -> AsyncIterator[ListEntry]: ...
    async def txn(
        self, checks: Sequence[TxnCheck], writes: Sequence[TxnWrite] = ..., *,
        session: ReadSession | None = ..., timeout: float | None = ...,
    ) -> TxnResult: ...  # fmt: skip


class BufferedWrites:
    """The write methods of a transaction, which are the same for both kinds of client."""

    __iter__ = None
    notes: ReadWriteSet

    def _checked_set(self) -> ReadWriteSet:
        self.notes.check_open()
        return self.notes

    def __setitem__(self, key: bytes | str, value: bytes | str) -> None:
        self._checked_set().put(key, value)

    def __delitem__(self, key: bytes | str) -> None:
        self._checked_set().delete(key)

    def put(
        self, key: bytes | str, value: bytes | str, *, ttl: float | timedelta | Keep | None = None
    ) -> None:
        """Set the value of a key when the transaction commits, like `t[key] = value`.

        Args:
            key: The key to write.
            value: The new value.
            ttl: The key's new TTL, in seconds or as a `timedelta`. None removes the TTL, and `KEEP`
                leaves it unchanged.
        """
        self._checked_set().put(key, value, ttl)


class Transaction(BufferedWrites):
    """The argument of a `Store.transact` function, through which it reads and writes keys.

    `await t[key]` returns the key's value, or None if the key does not exist. `t[key] = value` and
    `del t[key]` buffer a write until the commit. The object is valid only inside the function.
    """

    def __init__(self, clerk: TransactionStore, retry_policy: RetryPolicy) -> None:
        self._clerk = clerk
        self._retry_policy = retry_policy
        self.notes = ReadWriteSet()

    async def get(self, key: bytes | str, default: Any = None) -> Any:
        """Return the value of a key, or `default` if it does not exist.

        The result reflects the transaction's own earlier writes.
        """
        rw_set = self._checked_set()
        name = encode_key(key)
        if (row := rw_set.lookup(name)) is None:
            row = await self._clerk.get_row(name, timeout=self._retry_policy.remaining)
            rw_set.check_open()
            row = rw_set.rows.setdefault(name, row)  # The first of concurrent reads wins.
        return default if row.value is None else row.value

    def __getitem__(self, key: bytes | str) -> Awaitable[bytes | None]:
        return self.get(key)

    async def list(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> "builtins.list[ListEntry]":
        """Return the keys in a range, with their values and versions.

        The arguments are those of `Store.list`. The transaction commits only if no key in the range
        has been added, changed or deleted since. If `limit` is reached, the keys after the last one
        returned do not count. The result includes the transaction's own writes, with version 0.
        It omits every key that has the form of an internal row, such as a lock's claim.

        Raises:
            InvalidArgument: The transaction has listed more than 10,000 keys or 16 MiB.
        """
        read = to_range(prefix, start, end, reverse)
        return await self._complete(RangeListing(read, reverse, limit, self.notes.values))

    async def _complete(self, listing: RangeListing) -> "builtins.list[ListEntry]":
        rw_set, policy = self._checked_set(), self._retry_policy
        reservations = policy.reservations_for(self._clerk._internals)
        if reservations.is_reserving:
            await reservations.reserve(listing.range.bounds)
        for options in listing.requests():
            async for row in self._clerk.list(**options, timeout=policy.remaining):
                listing.add(row)
        rw_set.check_open()
        return rw_set.end_listing(listing, reservations.ticket)


async def transact(
    clerk: TransactionStore,
    function: Callable[[Transaction], Awaitable[T]],
    timeout: float | None,
    *,
    reserves_at_once: bool = False,
) -> T:
    """Run the function until it commits without a conflict. See `Clerk.transact`.

    Args:
        reserves_at_once: Whether even the first attempt reserves ranges that span groups. This
            suits a function that takes no time of its own.
    """
    retry_policy = clerk._internals.retry_policy(timeout)
    if reserves_at_once:
        retry_policy.reservations_for(clerk._internals).is_reserving = True
    try:
        while True:
            transaction = Transaction(clerk, retry_policy)
            rw_set, failure = transaction.notes, None
            rw_set.is_rerun = retry_policy.has_conflicted
            try:
                with ReadWatch(clerk) as watch:
                    watch.coroutine = running = _check_awaitable(function(transaction))
                    result = await running
            except ShardKVError:
                raise  # Store errors are not caused by inconsistent reads, so do not validate them.
            except Exception as error:
                failure = error
            finally:
                rw_set.finish()
            request = build_commit(rw_set, failure)
            if request is None or await try_commit(clerk, request, retry_policy):
                if failure is not None:
                    raise failure
                return result
            await wait_to_rerun(clerk._internals.key_queues, rw_set, retry_policy)
    finally:
        await release_turn(clerk, retry_policy)


def _check_awaitable(given: Awaitable[T]) -> Awaitable[T]:
    """Return the function's result, or raise `InvalidArgument` if it is not awaitable."""
    found: object = given
    if not isinstance(found, Awaitable):
        raise InvalidArgument(
            "the function must be async with an asyncio client, and must read with `await t[key]`"
        )
    return given


def build_commit(rw_set: ReadWriteSet, failure: Exception | None) -> CommitRequest | None:
    """Return the checks and writes that commit an attempt, or None if no commit is needed.

    The writes of a function that raised are dropped.
    """
    writes = rw_set.writes if failure is None else ()
    if rw_set.is_single_read or not (rw_set.rows or rw_set.ranges or writes):
        return None
    return rw_set.checks, writes


def must_yield(turns: KeyQueues, request: CommitRequest, retry_policy: RetryPolicy) -> bool:
    """Return whether an attempt without a turn must yield to local transactions on its keys.

    Any thread may call this. Turns only provide fairness, so an outdated result is harmless.
    """
    if retry_policy.turn or not turns.has_holders or retry_policy.reservations is not None:
        return False
    checks, writes = request
    keyed: list[Any] = [*checks, *writes]
    return turns.is_contended([each.key for each in keyed])


async def try_commit(
    clerk: TransactionStore, request: CommitRequest, retry_policy: RetryPolicy
) -> bool:
    """Try to commit an attempt, and return whether it succeeded."""
    if must_yield(clerk._internals.key_queues, request, retry_policy):
        return False
    checks, writes = request
    try:
        await clerk.txn(checks, writes, timeout=retry_policy.remaining)
    except (CheckFailed, Rerun):
        return False
    return True


async def wait_to_rerun(turns: KeyQueues, rw_set: ReadWriteSet, retry_policy: RetryPolicy) -> None:
    """After a conflict, wait until a function may run again. Raises as `wait_for_turn` does."""
    if retry_policy.reservations is None:
        await wait_for_turn(turns, rw_set.keys, retry_policy)
        return
    # Holding a turn while waiting for a reservation, or the reverse, could form a cycle.
    turns.release(retry_policy.turn)
    retry_policy.turn = ()
    retry_policy.reservations.on_conflict(has_written=bool(rw_set.writes))
    await asyncio.sleep(retry_policy.next_backoff())


async def wait_for_turn(turns: KeyQueues, keys: Sequence[bytes], retry_policy: RetryPolicy) -> None:
    """After a conflict, wait for a turn on these keys.

    Raises:
        Unavailable: The deadline has passed.
    """
    seconds = retry_policy.next_backoff()
    if retry_policy.turn and set(keys) <= set(retry_policy.turn):
        # The conflict was with another client.
        await asyncio.sleep(seconds)
        return
    turns.release(retry_policy.turn)
    retry_policy.turn = ()
    try:
        async with asyncio.timeout(retry_policy.remaining):
            retry_policy.turn = await turns.acquire(keys)
    except TimeoutError:
        raise Unavailable(
            "timed out waiting behind other transactions on the same keys: nothing was done"
        ) from None


async def release_turn(clerk: TransactionStore, retry_policy: RetryPolicy) -> None:
    """Release a function's turn and its reservations. This never waits."""
    clerk._internals.key_queues.release(retry_policy.turn)
    if retry_policy.reservations is not None:
        retry_policy.reservations.release()
