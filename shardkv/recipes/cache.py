"""A client-side read cache that is invalidated by a watch.

Guarantees, and why they hold:

- **No value is older than `max_age`.** Each value was read linearizably, and its age counts from
  the start of that read. This depends only on the clock, so a disconnected watch cannot violate it.
- **Every change invalidates the entry.** A watch skips intermediate states, and may report nothing
  about a key that was created and deleted again. A value is therefore cached only if the watch
  knows the key at exactly that version. Any later state differs from the known one and is reported.
- **Reads of a key are monotonic.** Each key has at most one read in flight, and watch events only
  remove values.
- **The cache reads its client's writes.** Before a write returns or fails, the client invalidates
  the key's entry, whether that is cached or still being read.
- **A transaction or a lock bypasses the cache,** because its reads must be current. Such a read
  invalidates the entry too, which may be older than its result.
- **Errors are not cached.** When the watch fails, the cache drops all values. The next read starts
  a new watch, and raises the error only if it still applies.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Generator
from dataclasses import dataclass
from datetime import timedelta
from math import inf
from typing import TYPE_CHECKING, Any, Final

from raft.host.background import wait_for_event
from shardkv.client.engine.arguments import check_seconds, encode_key, to_bytes
from shardkv.client.scope import Outside, current_scopes, fences_of, process_scopes
from shardkv.client.txn.joined import is_in_transaction
from shardkv.client.watches import CHANGES_PER_FETCH, Watch
from shardkv.common.limits import MIB
from shardkv.common.types import Keep, KeyVersion, Row
from shardkv.errors import Closed, InvalidArgument, ShardKVError, Unavailable
from shardkv.protocol.internal_keys import form_of
from shardkv.util.text import shown

if TYPE_CHECKING:
    from shardkv.client.stores import RecipeStore

log = logging.getLogger("shardkv.cache")


ENTRY_BYTES: Final = 300
"""Python's memory overhead per cached entry, in addition to the bytes of its key and value."""


@dataclass(slots=True)
class _Entry:
    """A read, which has no row while it is in flight. It serves the calls made by `until`."""

    until: float
    row: Row | None = None
    size: int = 0
    is_used: bool = False


class Cache:
    """A client-side read cache for the keys under a prefix, returned by `Store.cache`.

    Start it with `async with` or by awaiting it. It is closed at the end of the block, by `aclose`,
    or when its store is closed.

    Attributes:
        hits: The number of reads that were served from memory.
        misses: The number of reads that were not served from memory.
    """

    def __init__(
        self, store: "RecipeStore", prefix: bytes | str, mib: float, max_age: float
    ) -> None:
        if isinstance(mib, bool) or not isinstance(mib, int | float) or not mib > 0:
            raise InvalidArgument(f"mib must be a positive number, not {mib!r:.40}")
        self._max_age = check_seconds(max_age, "max_age")
        if not self._max_age > 0:
            raise InvalidArgument(f"max_age must be greater than 0 seconds, not {max_age!r:.40}")
        self._store = store
        self._prefix = to_bytes(prefix, "prefix")
        self._watch = self._new_watch()
        self._free_bytes = mib * MIB
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        self._reads: dict[bytes, tuple[_Entry, asyncio.Event]] = {}
        self._watch_task: asyncio.Task[None] | None = None
        self._start_lock = asyncio.Lock()
        self._is_watching = False  # Whether the watch has started and has not ended.
        self._is_closed = False
        self.hits = self.misses = 0

    async def get[Default](
        self,
        key: bytes | str,
        default: Default = None,  # type: ignore[assignment]  # defaults to None
        *,
        timeout: float | None = None,
    ) -> bytes | Default:
        """Return the value of a key, or `default` if the key does not exist.

        The result reflects every write of this client. It also reflects every other write
        acknowledged at least `max_age` seconds before the call, and usually all but the last few
        milliseconds. In a transaction or under a lock, the key is read from the store. A cache miss
        can raise the same errors as `Store.get`.

        Raises:
            InvalidArgument: The key does not start with the cache's prefix.
            Closed: The cache is closed.
            PermissionDenied: The user may not currently watch the prefix.
        """
        name = self.name_of(key)
        value = (self.cached(name) or await self.read(name, timeout)).value
        return default if value is None else value

    async def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | timedelta | Keep | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        """Write a key under the cache's prefix as `Store.put` does."""
        return await self._store.put(self.name_of(key), value, ttl=ttl, timeout=timeout)

    async def delete(self, key: bytes | str, *, timeout: float | None = None) -> None:
        """Delete a key under the cache's prefix as `Store.delete` does."""
        await self._store.delete(self.name_of(key), timeout=timeout)

    def __await__(self) -> Generator[Any, Any, "Cache"]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> "Cache":
        await self._start()
        return self

    def _new_watch(self) -> Watch:
        with Outside():
            return self._store.watch(self._prefix)

    async def _start(self) -> None:
        """Start the watch unless it is running."""
        async with self._start_lock:
            if self._is_closed:
                raise Closed()
            if self._is_watching:
                return
            if self._watch_task is not None:  # The previous watch has failed.
                self._watch, self._watch_task = self._new_watch(), None
            await self._watch
            self._store._internals.caches |= {self}
            self._is_watching = True
            self._watch_task = asyncio.create_task(self._apply_changes(self._watch))

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Stop the watch and drop all cached values. Further calls have no effect."""
        self._is_closed = True
        self._store._internals.caches -= {self}
        await self._watch.aclose()
        if self._watch_task is not None:
            await self._watch_task

    # Internal methods for `blocking_cache.Cache`

    def name_of(self, key: bytes | str) -> bytes:
        name = encode_key(key)
        if not name.startswith(self._prefix):
            raise InvalidArgument(
                f"key '{shown(name)}' is outside this cache's prefix '{shown(self._prefix)}'"
            )
        return name

    def cached(self, name: bytes) -> Row | None:
        """Return the cached row, if it may be used. Thread-safe, because it modifies no dict."""
        if (current_scopes() or process_scopes) and self._is_bypassed():
            return None
        entry = self._entries.get(name)
        if entry is None or entry.until < self._store._internals.clock():
            return None
        entry.is_used = True
        self.hits += 1
        return entry.row

    async def read(self, name: bytes, timeout: float | None) -> Row:
        """Read a key from the store. Concurrent callers for the same key share one read."""
        self.misses += 1
        if self._is_bypassed():
            row = await self._store.get_row(name, timeout=timeout)
            self._invalidate(name)
            return row
        retry_policy = self._store._internals.retry_policy(timeout)
        called = self._store._internals.clock()
        for _ in retry_policy.attempts():
            if not self._is_watching:
                try:
                    async with asyncio.timeout(retry_policy.remaining):
                        await self._start()
                except TimeoutError:
                    break
            if name not in self._reads:
                return await self._reload(name, retry_policy.remaining)
            entry, done = self._reads[name]
            is_good = called <= entry.until
            await wait_for_event(done, retry_policy.remaining)
            if is_good and entry.row is not None:  # Otherwise this caller does its own read.
                return entry.row
        raise Unavailable("request timed out")

    def _is_bypassed(self) -> bool:
        client = self._store._internals
        return is_in_transaction(client) or bool(fences_of(client))

    async def _reload(self, name: bytes, seconds: float) -> Row:
        self._evict(name)
        entry, done = _Entry(self._store._internals.clock() + self._max_age), asyncio.Event()
        self._reads[name] = entry, done
        try:
            row = entry.row = await self._store.get_row(name, timeout=seconds)
            # The watch does not report internal rows, so nothing would invalidate such an entry.
            if form_of(name) is not None:
                return row
            if self._is_watching and self._watch.knows(name, row.version):
                entry.size = ENTRY_BYTES + len(name) + len(row.value or b"")
                self._insert(name, entry)
            return row
        finally:
            del self._reads[name]
            done.set()

    def _insert(self, name: bytes, entry: _Entry) -> None:
        """Cache an entry, evicting others with the second-chance algorithm if necessary."""
        self._entries[name] = entry
        self._free_bytes -= entry.size
        passes = len(self._entries)  # Bounded, because other threads keep marking entries as used.
        while self._free_bytes < 0 and self._entries:
            key, oldest = next(iter(self._entries.items()))
            if oldest.is_used and passes:
                oldest.is_used, passes = False, passes - 1
                self._entries.move_to_end(key)
            else:
                self._evict(key)

    def _evict(self, name: bytes) -> None:
        entry = self._entries.pop(name, None)
        if entry is not None:
            self._free_bytes += entry.size

    def _invalidate(self, name: bytes) -> None:
        """Let no later call use the key's entry. Thread-safe, because it modifies no dict.

        `_reload` adds an entry to `_entries` before it removes it from `_reads`, so another thread
        cannot miss it by looking in this order.
        """
        read = self._reads.get(name)
        entry = self._entries.get(name) if read is None else read[0]
        if entry is not None:
            entry.until = -inf

    def _invalidate_all(self, is_selected: Callable[[bytes], bool]) -> None:
        for name in filter(is_selected, (*self._reads, *self._entries)):
            self._invalidate(name)

    async def _apply_changes(self, watch: Watch) -> None:
        try:
            while True:
                for key, _, version in await watch.next_batch(CHANGES_PER_FETCH):
                    entry = self._entries.get(key)
                    if entry is not None and entry.row is not None and entry.row.version != version:
                        self._evict(key)
        except ShardKVError as error:
            if watch.failure is None:  # The cache or its store was closed.
                self._is_closed = True
            else:
                log.warning(
                    "cleared the cache of prefix '%s' because its watch failed: %s",
                    shown(self._prefix),
                    error,
                )
        finally:
            self._is_watching = False
            for name in list(self._entries):
                self._evict(name)
        await watch.aclose()
