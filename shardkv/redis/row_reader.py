"""Reads the rows that a run of commands needs, from the store or from the gateway's cache."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from math import inf
from typing import Final

from shardkv.common.limits import MIB
from shardkv.errors import TooStale
from shardkv.protocol.kv import TtlRow
from shardkv.protocol.redis_segments import is_immutable
from shardkv.redis.data.pubsub_messages import MESSAGES, channel_of
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import ABSENT, LISTINGS, ReadRow
from shardkv.redis.data.values import Segment
from shardkv.redis.store_client import (
    PointReads,
    RetryPolicy,
    StoreClient,
    for_each_key,
    internals_of,
)
from shardkv.redis.transaction import KeyState, Positions, extra_seconds
from shardkv.redis.value_cache import ValueCache

READ_AT_ONCE: Final = 128
ROWS_BYTES_MAX: Final = 64 * MIB
"""Maximum total size of the values that one run reads."""
ROUNDING_SECONDS: Final = 0.005
"""Covers the rounding of the gateway's and the leader's clocks, which may count milliseconds."""


class RowReader:
    """Reads rows on behalf of one user.

    Attributes:
        count_subscribers: Returns the number of subscribers of a channel.
        list_keys: Loads the rows for `Rows.query_keyspace`.
    """

    def __init__(self, kv: StoreClient, cache: ValueCache) -> None:
        self._kv = kv
        self._cache = cache
        self.point_reads = PointReads(internals_of(kv).engine)
        self.count_subscribers: Callable[[bytes], Awaitable[int]] = _no_subscribers
        self.list_keys: Callable[[bytes], Awaitable[ReadRow]] = _no_listing

    async def read(
        self, names: Iterable[bytes], seen: dict[bytes, ReadRow], retry_policy: RetryPolicy
    ) -> None:
        """Read the current rows of these keys into `seen`, up to `READ_AT_ONCE` concurrently.

        A decoded value in `seen` or in the cache is reused if its version is still current.

        Raises:
            ErrorReply: The rows in `seen` exceed `ROWS_BYTES_MAX`.
        """
        todo = list(names)
        retry_policy.allow_extra(extra_seconds(len(seen) + len(todo)))
        size = sum([len(row.data or b"") for row in seen.values()]) if todo else 0
        for at in range(0, len(todo), READ_AT_ONCE):
            some = todo[at : at + READ_AT_ONCE]
            # The timeout is for outages. A large read is limited by its size instead.
            with retry_policy.uncounted() if len(todo) > READ_AT_ONCE else nullcontext():
                found = await self._read_rows(some, seen, retry_policy)
            for name, row in zip(some, found, strict=True):
                if isinstance(row, BaseException):
                    raise row
                size += len(row.data or b"") - (len(seen[name].data or b"") if name in seen else 0)
                seen[name] = row
            if size > ROWS_BYTES_MAX:
                raise ErrorReply(f"ERR transaction too large: it reads {size} bytes of values")

    async def read_snapshot(self, names: Sequence[bytes]) -> dict[bytes, ReadRow]:
        """Read these keys at one instant, without a lock or write. Return no rows on failure."""
        found = await self.point_reads.snapshot(names)
        return {name: self._to_row(name, row) for name, row in found.items()}

    def _to_row(self, name: bytes, found: TtlRow) -> ReadRow:
        """Convert a row of `PointReads`, and take its decoded value from the cache."""
        data, version, ttl_ms = found
        self._cache.large.update(name, data)
        entry = self._cache.pop(name)
        if data is None:
            return ABSENT
        if entry is not None and entry.row.version == version:
            return entry.row._replace(ttl_ms=ttl_ms)
        return ReadRow(data, version, ttl_ms)

    async def validate(
        self,
        cached: Mapping[bytes, ReadRow],
        seen: dict[bytes, ReadRow],
        retry_policy: RetryPolicy,
        missing: Iterable[bytes] = (),
    ) -> bool:
        """Read cached rows again, and return whether a run on them had the current values.

        Args:
            missing: More keys to read in the same request.
        """
        await self.read([*cached, *missing], seen, retry_policy)
        is_current = all(row.version == seen[name].version for name, row in cached.items())
        if not is_current:
            drop_segments(seen)
        return is_current

    async def read_states(self, names: Sequence[bytes]) -> dict[bytes, KeyState]:
        """Return the states of these keys, once the store has removed those that have expired.

        Reading a row removes them too. A version check does not, so a key that is checked without
        being read needs this call first.
        """
        found, failure = await for_each_key(self._read_state, names)
        if failure is not None:
            raise failure
        return found

    async def _read_state(self, name: bytes) -> KeyState:
        time = asyncio.get_running_loop().time
        sent = time()
        found = await internals_of(self._kv).get_ttl(name)
        left = inf if found.left_ms is None else found.left_ms / 1000
        return KeyState(found.version, sent + left, time() + left + ROUNDING_SECONDS)

    async def unchanged_until(self, since: Positions) -> Positions:
        """Call `PointReads.unchanged_until` for each key."""
        found, failure = await for_each_key(
            lambda name: self.point_reads.unchanged_until(name, since[name]), [*since]
        )
        if failure is not None:
            raise failure
        return found

    async def _read_rows(
        self, names: Sequence[bytes], seen: Mapping[bytes, ReadRow], retry_policy: RetryPolicy
    ) -> Sequence[ReadRow | BaseException]:
        if len(names) == 1:  # This needs no task.
            return [await self._read_row(names[0], seen.get(names[0]), retry_policy, False)]
        # Reads of the same kind share a request, so a head and its segments all use a plain read.
        is_mixed = len(set(map(is_immutable, names))) > 1
        new = [] if is_mixed else [name for name in names if self._needs_value(name, seen)]
        found = await self.point_reads.read(new) if len(new) > 1 else {}
        rows: dict[bytes, ReadRow | BaseException]
        rows = {name: self._to_row(name, row) for name, row in found.items()}
        rest = [name for name in names if name not in rows]
        reads = [self._read_row(name, seen.get(name), retry_policy, is_mixed) for name in rest]
        rows.update(zip(rest, await asyncio.gather(*reads, return_exceptions=True), strict=True))
        return [rows[name] for name in names]

    def _needs_value(self, name: bytes, seen: Mapping[bytes, ReadRow]) -> bool:
        """Return whether this is an ordinary key of which no earlier value is known."""
        if name.startswith((MESSAGES, LISTINGS)) or is_immutable(name):
            return False
        return name not in seen and self._cache.get(name) is None

    async def _read_row(
        self, name: bytes, known: ReadRow | None, retry_policy: RetryPolicy, is_plain: bool
    ) -> ReadRow:
        """Return a key's current row.

        Args:
            known: An earlier row of the key, which the caller has taken from the cache.
            is_plain: Whether to read the value from the leader even if a cheaper read would do.
        """
        if name.startswith(MESSAGES):  # See `Rows.publish`.
            return ReadRow(b"%d" % await self.count_subscribers(channel_of(name)), None, None)
        if name.startswith(LISTINGS):
            return await self.list_keys(name)
        if is_immutable(name):
            cached = self._cache.segment(name)
            return cached or await self._read_segment(name, retry_policy, is_plain)
        if known is None or known.value is None:
            entry = self._cache.pop(name)
            known = None if entry is None else entry.row
        if known is not None and not is_plain:
            ttl = await internals_of(self._kv).get_ttl(name, timeout=retry_policy.remaining)
            if ttl.version == known.version:
                return known._replace(ttl_ms=ttl.left_ms)
        row = await internals_of(self._kv).read_with_ttl(name, retry_policy.remaining)
        self._cache.large.update(name, row.value)
        ttl_ms = None if row.remaining is None else round(row.remaining * 1000)
        if known is not None and known.version == row.version:
            return known._replace(ttl_ms=ttl_ms)
        return ReadRow(row.value, row.version, ttl_ms)

    async def _read_segment(
        self, name: bytes, retry_policy: RetryPolicy, is_plain: bool
    ) -> ReadRow:
        """Read a segment, and decode it once for all the runs that will use it.

        A segment never changes, so any replica that has it may serve it. Only the leader can say
        that it does not exist.
        """
        data, version = None, 0
        if not is_plain:
            with suppress(TooStale):
                data, version = await internals_of(self._kv).read_stale_row(
                    name, retry_policy.remaining
                )
        if data is None:
            client = internals_of(self._kv)  # This read can share a frame with that of the head.
            data, version, _ = await client.read_with_ttl(name, retry_policy.remaining)
        row = ReadRow(data, version, None, Segment(data))
        if data is not None:
            self._cache.put(name, row)
        return row


def drop_segments(seen: dict[bytes, ReadRow]) -> None:
    """Remove the segments of outdated heads, which must not count toward `ROWS_BYTES_MAX`."""
    for name in list(filter(is_immutable, seen)):
        del seen[name]


async def _no_subscribers(channel: bytes) -> int:
    return 0


async def _no_listing(name: bytes) -> ReadRow:
    raise ErrorReply("ERR listing keys is not supported in this context")
