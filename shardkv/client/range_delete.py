"""Deleting many keys: the paced steps of a range delete, and a delete that reports what it found.

The servers select and delete the keys of a range (`statemachine/range_delete.py`), so no key is
transferred except one cursor per step. The client sends each shard one step at a time, with the
deduplication of an ordinary write, and adds up the results. A cursor only advances, so the delete
ends even if other clients keep writing behind it.

**Pacing.** A step blocks each replica's event loop for a millisecond or two, so other clients are
affected by how closely steps follow each other. Full steps are limited to `CONCURRENT_STEPS` and to
`KEYS_PER_SECOND`, and slow down with the cluster because each waits for an earlier one. The first
step in each shard is small and many run at once, so that deleting a few keys is quick.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, NamedTuple, Protocol

from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client.engine.arguments import to_bytes
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.operations import Operations
from shardkv.client.engine.range_step import StepPending
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.listing import pinned_shard
from shardkv.client.selection import select
from shardkv.client.stores import KeyStore
from shardkv.errors import (
    CheckFailed,
    InvalidArgument,
    OutcomeUnknown,
    ShardKVError,
    Unavailable,
    VersionMismatch,
)
from shardkv.limits import KEY_BYTES_MAX
from shardkv.protocol.kv import Result
from shardkv.protocol.range_delete_codec import FORMAT, StepResult
from shardkv.transactions import Version
from shardkv.types import Answer, Code, Delete

FIRST_STEP_KEYS: Final = 16
CONCURRENT_SHARDS: Final = 16
STEP_KEYS: Final = 256
CONCURRENT_STEPS: Final = 2
KEYS_PER_SECOND: Final = 20_000
_NOT_ENABLED: Final = (
    f"range deletes need feature level {FORMAT}; upgrade every node to version 0.4.0 or later"
)


class RangeStore(Protocol):
    """The methods that `KeyRange` needs from a clerk or from its authorizing wrapper."""

    @property
    def count(self) -> Callable[..., Awaitable[int]]: ...
    @property
    def delete_prefix(self) -> Callable[..., Awaitable[int]]: ...
    @property
    def delete_range(self) -> Callable[..., Awaitable[int]]: ...


class KeyRange(NamedTuple):
    """The keys that start with `prefix` and satisfy `start <= key < end`."""

    prefix: bytes
    start: bytes = b""
    end: bytes | None = None

    @property
    def is_empty(self) -> bool:
        return self.end is not None and self.start >= self.end

    async def count_in(self, store: RangeStore, timeout: float | None) -> int:
        """Return the number of keys in the range, for a dry run or a progress bar."""
        if self.is_empty:
            return 0
        return await store.count(self.prefix, start=self.start, end=self.end, timeout=timeout)

    async def delete_in(
        self, store: RangeStore, progress: Callable[[int], object], timeout: float | None
    ) -> int:
        """Delete the keys of a range that `selected_range` has validated."""
        how = {"all_keys": True, "progress": progress, "timeout": timeout}
        if self.start or self.end is not None:
            return await store.delete_range(self.start, self.end, **how)
        return await store.delete_prefix(self.prefix, **how)


def selected_range(
    prefix: bytes | None, start: bytes | None, end: bytes | None, *, all_keys: bool, flag: str
) -> KeyRange:
    """Validate the options of a range delete in the CLI, over HTTP or over typed gRPC.

    Args:
        flag: How the caller's interface spells `all_keys`, for the error message.
    """
    if start is None and end is None:
        keys = prefix_range(prefix or b"", all_keys=True)
    elif prefix is None:
        keys = key_range(start or b"", end, all_keys=True)
    else:
        raise InvalidArgument("specify either a prefix, or a start and an end, but not both")
    if not keys.prefix and keys.start <= b"\0" and keys.end is None and not all_keys:
        raise InvalidArgument(
            f"this would delete every key; specify a prefix or a range, or confirm with {flag}"
        )
    return keys


def prefix_range(prefix: object, all_keys: bool) -> KeyRange:
    """Validate the arguments of `delete_prefix`."""
    name = _check_bound(prefix, "prefix")
    if not name and all_keys is not True:
        raise InvalidArgument("an empty prefix matches every key; pass all_keys=True to confirm")
    return KeyRange(name)


def key_range(start: object, end: object, all_keys: bool) -> KeyRange:
    """Validate the arguments of `delete_range`.

    The result has the longest prefix that all keys in the range share. The user needs permission
    for that prefix.
    """
    lo, hi = _check_bound(start, "start"), None if end is None else _check_bound(end, "end")
    if lo <= b"\0" and hi is None and all_keys is not True:
        raise InvalidArgument(
            "a range without bounds matches every key; pass all_keys=True to confirm"
        )
    return KeyRange(select(b"", lo, hi).scope, lo, hi)


def _check_bound(value: object, what: str) -> bytes:
    found = to_bytes(value, what)
    if len(found) > KEY_BYTES_MAX:
        raise InvalidArgument(f"{what} must be at most {KEY_BYTES_MAX} bytes, not {len(found)}")
    return found


class RangeDeleteEngine(Operations):
    """The request engine for range deletes.

    It has its own frames, so an older node that rejects them does not affect other operations. It
    overrides only how such a rejection is retried and reported.
    """

    def _on_rejected(self, gid: GroupId, pending: Pending, result: Result) -> None:
        if isinstance(pending, StepPending):
            code = result.code if isinstance(result, Answer) else None
            pending.is_too_early = code is Code.TOO_EARLY or code is Code.BAD_COMMAND
            if pending.is_too_early:  # The level may be about to rise.
                self._park(pending)
                return
        super()._on_rejected(gid, pending, result)

    def _on_invalid(self, pending: Pending, message: str) -> None:
        if isinstance(pending, StepPending) and not pending.maybe_applied:
            self._fail(pending, Unavailable(f"{_NOT_ENABLED} ({message})"))
        else:
            super()._on_invalid(pending, message)

    def _describe_failure(self, pending: Pending) -> str:
        if isinstance(pending, StepPending) and pending.is_too_early:
            return _NOT_ENABLED
        return super()._describe_failure(pending)


class RangeDelete:
    """One range delete. See `Clerk.delete_prefix`."""

    def __init__(
        self,
        engine: RangeDeleteEngine,
        keys: KeyRange,
        progress: Callable[[int], object] | None,
        session: ReadSession | None,
        timeout: float | None,
    ) -> None:
        if progress is not None and not callable(progress):
            raise InvalidArgument(f"progress must be a function, not {type(progress).__name__}")
        self._deleted = 0
        self._engine, self._keys, self._progress = engine, keys, progress
        self._session, self._timeout = session, timeout
        self._loop = asyncio.get_running_loop()
        self._step_slots = asyncio.Semaphore(CONCURRENT_STEPS)
        self._next_start = 0.0  # The loop time at which the next full step may start.
        self._failure: Exception | None = None

    async def run(self) -> int:
        """Delete the keys in every shard, and return their number.

        After a failure, no more steps start, and the error is raised when those in flight have been
        counted. An unknown outcome takes precedence, because it makes the count a lower bound.
        """
        if self._keys.is_empty:
            return 0
        try:
            pinned = pinned_shard(await self._engine.routing(self._timeout), self._keys.prefix)
            config = self._engine.config
            assert config is not None, "the routing is set with the first configuration"
            shards = map(ShardId, range(len(config.shards))) if pinned is None else iter([pinned])
            await asyncio.gather(*[self._delete_shards(shards) for _ in range(CONCURRENT_SHARDS)])
            if self._failure is not None:
                raise self._failure
        except ShardKVError as error:
            error.deleted = self._deleted
            raise
        return self._deleted

    async def _delete_shards(self, shards: Iterator[ShardId]) -> None:
        for shard in shards:
            resume = await self._step(shard, self._keys.start, FIRST_STEP_KEYS)
            while resume is not None:
                async with self._step_slots:
                    now, interval = self._loop.time(), STEP_KEYS / KEYS_PER_SECOND
                    # A delay of up to one interval is made up for, so that jitter costs no time.
                    begins = max(now - interval, self._next_start)
                    self._next_start = begins + interval
                    await asyncio.sleep(max(0.0, begins - now))
                    resume = await self._step(shard, resume, STEP_KEYS)

    async def _step(self, shard: ShardId, start: bytes, keys_max: int) -> bytes | None:
        """Run one step. Return the start of the next, or None at the end or after any failure."""
        if self._failure is not None:
            return None
        prefix, _, end = self._keys
        pending = StepPending(self._loop.create_future(), shard, prefix, start, end, keys_max)
        pending.read_session = self._session
        try:
            result: StepResult = await self._engine.run(pending, self._timeout)
            self._deleted += result.deleted
            if result.deleted and self._progress is not None:
                self._progress(self._deleted)
        except Exception as error:
            self._fail(error)
            return None
        return result.resume

    def _fail(self, error: Exception) -> None:
        if self._failure is None or isinstance(error, OutcomeUnknown):
            self._failure = error


async def delete_and_report(
    clerk: KeyStore, key: bytes, session: ReadSession | None, timeout: float | None
) -> bool:
    """Delete a key, and return whether it existed at that moment.

    Every attempt is conditional and deduplicated, so the one that succeeds proves the answer.
    """
    retry_policy = clerk.retry_policy(timeout)
    expected = 0
    for _ in retry_policy.attempts():
        for _ in range(2):  # The first rejection reveals the version.
            try:
                await clerk.delete(
                    key, if_version=expected, session=session, timeout=retry_policy.remaining
                )
            except VersionMismatch as mismatch:
                expected = mismatch.version
            else:
                return expected != 0
        try:  # Another client is writing the key, so accept any version.
            await clerk.txn(
                [Version(key)], [Delete(key)], session=session, timeout=retry_policy.remaining
            )
        except CheckFailed:
            expected = 0
        else:
            return True
    raise Unavailable(
        "timed out deleting a key that kept being created and deleted; retry with a longer timeout"
    )
