"""A client-side read cache that is invalidated by a watch.

Guarantees, and why they hold:

- **No value is older than `max_age`.** Each value was read linearizably, and its age counts from
  the start of that read. This depends only on the clock, so a disconnected watch cannot violate it.
- **Every change invalidates the entry.** A watch skips intermediate states, and may report nothing
  about a key that was created and deleted again. A value is therefore cached only if the watch
  knows the key at exactly that version. Any later state differs from the known one and is reported.
- **Reads of a key are monotonic.** Each key has at most one read in flight, and watch events only
  remove values.
- **The cache reads its own writes.** A write removes the cached value and invalidates any read in
  flight.
- **Errors are not cached.** When the watch fails, the cache drops all values. The next read starts
  a new watch, and raises the error only if it still applies.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, TypeVar

from shardkv.client.blocking import BlockingWrapper, LoopCaller, blocking
from shardkv.client.engine.arguments import key_of, octets, seconds_of
from shardkv.client.watches import CHANGES_AT_ONCE, Watch
from shardkv.errors import Closed, InvalidArgument, ShardKVError, Unavailable
from shardkv.limits import MIB
from shardkv.types import Keep, Row, Version
from shardkv.util.text import shown

if TYPE_CHECKING:
    from shardkv.client.stores import RecipeStore

log = logging.getLogger("shardkv.cache")

Default = TypeVar("Default")

ENTRY_BYTES: Final = 300
"""Python's memory overhead per cached entry, in addition to the bytes of its key and value."""


@dataclass(slots=True)
class _Entry:
    row: Row
    until: float
    size: int
    is_used: bool = False


@dataclass(slots=True)
class _Read:
    """A read in flight. Once it is spoiled, its result is neither cached nor shared further."""

    until: float
    ended: asyncio.Event
    row: Row | None = None
    is_invalidated: bool = False


class Cache:
    """A client-side read cache for the keys under a prefix, returned by `Store.cache`.

    Start it with `async with` or by awaiting it. It is closed at the end of the block, by `aclose`,
    or when its store is closed.

    Attributes:
        hits: The number of reads that were served from memory.
        misses: The number of reads that were not served from memory.
    """

    def __init__(
        self, clerk: "RecipeStore", prefix: bytes | str, mib: float, max_age: float
    ) -> None:
        if isinstance(mib, bool) or not isinstance(mib, int | float) or not mib > 0:
            raise InvalidArgument(f"mib must be a positive number, not {mib!r:.40}")
        self._max_age = seconds_of(max_age, "max_age")
        if not self._max_age > 0:
            raise InvalidArgument(f"max_age must be greater than 0 seconds, not {max_age!r:.40}")
        self._clerk = clerk
        self._prefix = octets(prefix, "prefix")
        self._watch: Watch = clerk.watch(self._prefix)
        self._room = mib * MIB
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        self._reads: dict[bytes, _Read] = {}
        self._following: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()
        self._is_live = False  # Whether the watch has started and has not ended.
        self._is_closed = False
        self.hits = self.misses = 0

    async def get(
        self,
        key: bytes | str,
        default: Default = None,  # type: ignore[assignment]  # defaults to None
        *,
        timeout: float | None = None,
    ) -> bytes | Default:
        """Return the value of a key, or `default` if the key does not exist.

        The result reflects every write acknowledged at least `max_age` seconds before the call, and
        usually all but the last few milliseconds. A cache miss can raise the same errors as
        `Store.get`.

        Raises:
            InvalidArgument: The key does not start with the cache's prefix.
            Closed: The cache is closed.
            PermissionDenied: The user may not currently watch the prefix.
        """
        name = self.name_of(key)
        value = (self.kept(name) or await self.read(name, timeout)).value
        return default if value is None else value

    async def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | timedelta | Keep | None = None,
        timeout: float | None = None,
    ) -> Version:
        """Write a key as `Store.put` does. The next `get` on this cache reflects the write."""
        name = self.name_of(key)
        try:
            return await self._clerk.put(name, value, ttl=ttl, timeout=timeout)
        finally:
            self._written(name)

    async def delete(self, key: bytes | str, *, timeout: float | None = None) -> None:
        """Delete a key as `Store.delete` does. The next `get` on this cache reflects the delete."""
        name = self.name_of(key)
        try:
            await self._clerk.delete(name, timeout=timeout)
        finally:
            self._written(name)

    def __await__(self) -> Generator[Any, Any, "Cache"]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> "Cache":
        await self._start()
        return self

    async def _start(self) -> None:
        """Start the watch unless it is running."""
        async with self._starting:
            if self._is_closed:
                raise Closed()
            if self._is_live:
                return
            if self._following is not None:  # The previous watch has failed.
                self._watch, self._following = self._clerk.watch(self._prefix), None
            await self._watch
            self._is_live = True
            self._following = asyncio.create_task(self._follow(self._watch))

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Stop the watch and drop all cached values. Further calls have no effect."""
        self._is_closed = True
        await self._watch.aclose()
        if self._following is not None:
            await self._following

    # Internal methods for `BlockingCache`

    def name_of(self, key: bytes | str) -> bytes:
        name = key_of(key)
        if not name.startswith(self._prefix):
            raise InvalidArgument(
                f"key '{shown(name)}' is outside this cache's prefix '{shown(self._prefix)}'"
            )
        return name

    def kept(self, name: bytes) -> Row | None:
        """Return the cached row unless it has expired. Thread-safe, because it modifies no dict."""
        entry = self._entries.get(name)
        if entry is None or entry.until < self._clerk.clock():
            return None
        entry.is_used = True
        self.hits += 1
        return entry.row

    async def read(self, name: bytes, timeout: float | None) -> Row:
        """Read a key from the store. Concurrent callers for the same key share one read."""
        self.misses += 1
        retry_policy, called = self._clerk.retry_policy(timeout), self._clerk.clock()
        while retry_policy.left > 0:
            if not self._is_live:
                try:
                    async with asyncio.timeout(retry_policy.left):
                        await self._start()
                except TimeoutError:
                    break
            read = self._reads.get(name)
            if read is None:
                return await self._reload(name, retry_policy.left)
            is_good = not read.is_invalidated and called <= read.until
            with suppress(TimeoutError):
                async with asyncio.timeout(retry_policy.left):
                    await read.ended.wait()
            if is_good and read.row is not None:  # Otherwise this caller does its own read.
                return read.row
        raise Unavailable("request timed out")

    async def _reload(self, name: bytes, seconds: float) -> Row:
        self._drop(name)
        until = self._clerk.clock() + self._max_age
        read = self._reads[name] = _Read(until, asyncio.Event())
        try:
            row = read.row = await self._clerk.get_row(name, timeout=seconds)
        finally:
            del self._reads[name]
            read.ended.set()
        if not read.is_invalidated and self._is_live and self._watch.knows(name, row.version):
            self._keep(name, _Entry(row, until, ENTRY_BYTES + len(name) + len(row.value or b"")))
        return row

    def _keep(self, name: bytes, entry: _Entry) -> None:
        """Cache an entry, evicting others with the second-chance algorithm if necessary."""
        self._entries[name] = entry
        self._room -= entry.size
        chances = len(self._entries)  # Bounded, because other threads keep marking entries as used.
        while self._room < 0 and self._entries:
            key, oldest = next(iter(self._entries.items()))
            if oldest.is_used and chances:
                oldest.is_used, chances = False, chances - 1
                self._entries.move_to_end(key)
            else:
                self._drop(key)

    def _drop(self, name: bytes) -> None:
        entry = self._entries.pop(name, None)
        if entry is not None:
            self._room += entry.size

    def _written(self, name: bytes) -> None:
        self._drop(name)
        if name in self._reads:
            self._reads[name].is_invalidated = True

    async def _follow(self, watch: Watch) -> None:
        try:
            while changes := await watch.some(CHANGES_AT_ONCE):
                for key, _, version in changes:
                    entry = self._entries.get(key)
                    if entry is not None and entry.row.version != version:
                        self._drop(key)
        except ShardKVError as error:
            log.warning(
                "cleared the cache of prefix '%s' because its watch failed: %s",
                shown(self._prefix),
                error,
            )
        else:
            self._is_closed = True
        finally:
            self._is_live = False
            for name in list(self._entries):
                self._drop(name)
        await watch.aclose()


class BlockingCache:
    """A client-side read cache for the keys under a prefix, returned by `Store.cache`.

    It can be shared between threads, and a forked process starts its own copy. It is closed at the
    end of a `with` block, by `close`, or when its store is closed.
    """

    def __init__(
        self, store: "BlockingWrapper[RecipeStore]", prefix: bytes | str, mib: float, max_age: float
    ) -> None:
        self._store = store
        self._arguments = prefix, mib, max_age
        # A parent process's cache is never closed here, because its event loop is gone.
        self._caches: dict[RecipeStore, Cache] = {}
        self._ask(self._own.__aenter__)

    def get(
        self,
        key: bytes | str,
        default: Default = None,  # type: ignore[assignment]  # defaults to None
        *,
        timeout: float | None = None,
    ) -> bytes | Default:
        cache = self._own
        name = cache.name_of(key)
        value = (cache.kept(name) or self._ask(cache.read, name, timeout)).value
        return default if value is None else value

    get.__doc__ = Cache.get.__doc__
    put = blocking(Cache.put)
    delete = blocking(Cache.delete)

    @property
    def hits(self) -> int:
        """The number of reads that were served from memory."""
        return self._own.hits

    @property
    def misses(self) -> int:
        """The number of reads that were not served from memory."""
        return self._own.misses

    def close(self) -> None:
        """Stop the watch and drop all cached values. Further calls have no effect."""
        with suppress(Closed):  # Closing the store has already closed the cache.
            self._ask(self._own.aclose)

    def __enter__(self) -> "BlockingCache":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _ask(self) -> LoopCaller:
        return self._store._ask

    @property
    def _own(self) -> Cache:
        clerk = self._store._own
        return self._caches.get(clerk) or self._ask(self._make, clerk)

    async def _make(self, clerk: "RecipeStore") -> Cache:
        if clerk not in self._caches:  # Two threads may have requested it.
            self._caches[clerk] = Cache(clerk, *self._arguments)
        return self._caches[clerk]
