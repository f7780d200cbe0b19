"""Values kept in the program's memory, and dropped as a watch tells that they changed.

What holds, and why:

- **No value is older than `max_age`.** Each was read linearizably, and counts its age from when
  that read began. This rests on the clock alone: a watch that is cut off cannot break it.
- **A change is heard of.** A watch skips states: of a key that came and went it may tell nothing.
  So a value is kept only if the watch knows the key at that very version. Whatever becomes of the
  key then differs from what the watch knows, and is told.
- **No key goes back.** A key has one read at a time, and what a watch tells only drops a value.
- **Its own writes are seen.** A write drops the value, and spoils the read that is under way.
- **An error is not remembered.** When the watch fails, the cache drops all values. The next read
  starts a new watch, and raises the error only if it still applies.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeVar

from shardkv.client.blocking import BlockingWrapper, LoopCaller, blocking
from shardkv.client.engine.arguments import key_of, octets, seconds_of
from shardkv.client.watches import CHANGES_AT_ONCE, Watch
from shardkv.errors import Closed, InvalidArgument, ShardKVError, Unavailable
from shardkv.limits import MIB
from shardkv.types import Keep, Row, Version
from shardkv.util.text import shown

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk

log = logging.getLogger("shardkv.cache")

Default = TypeVar("Default")

ENTRY_BYTES: Final = 300
"""What Python takes for a kept value, besides its bytes and those of its key."""


@dataclass(slots=True)
class _Entry:
    row: Row
    until: float
    size: int
    is_used: bool = False


@dataclass(slots=True)
class _Read:
    """It is under way. Once it is spoiled its answer is not kept, and no further caller gets it."""

    until: float
    ended: asyncio.Event
    row: Row | None = None
    is_spoiled: bool = False


class Cache:
    """The keys of a prefix, read from memory where they were read before.

    `await kv.cache("config/")` returns when it has begun. It ends with `async with`, with `aclose`,
    and with its store.

    Attributes:
        hits, misses: How many reads were answered from memory, and how many were not.
    """

    def __init__(self, clerk: "Clerk", prefix: bytes | str, mib: float, max_age: float) -> None:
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
        default: Default = None,  # type: ignore[assignment]  # None where none is given
        *,
        timeout: float | None = None,
    ) -> bytes | Default:
        """The key's value; `default` where it is absent. Everything that was acknowledged `max_age`
        seconds before the call is in the answer; as a rule, all but the last milliseconds.

        Raises:
            InvalidArgument: The key does not begin with the prefix.
            Closed: The cache has ended.
            NotAllowed: The user may not watch the prefix at the moment.
            And what `kv.get` raises.
        """
        name = self.name_of(key)
        value = (self.kept(name) or await self.read(name, timeout)).value
        return default if value is None else value

    async def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | Keep | None = None,
        timeout: float | None = None,
    ) -> Version:
        """As `kv.put`; the next `get` of this cache shows it."""
        name = self.name_of(key)
        try:
            return await self._clerk.put(name, value, ttl=ttl, timeout=timeout)
        finally:
            self._written(name)

    async def delete(self, key: bytes | str, *, timeout: float | None = None) -> None:
        """As `kv.delete`; the next `get` of this cache shows it."""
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
        """End it. To call it again does nothing."""
        self._is_closed = True
        await self._watch.aclose()
        if self._following is not None:
            await self._following

    # What `BlockingCache` asks besides

    def name_of(self, key: bytes | str) -> bytes:
        name = key_of(key)
        if not name.startswith(self._prefix):
            raise InvalidArgument(
                f"key '{shown(name)}' is outside this cache's prefix '{shown(self._prefix)}'"
            )
        return name

    def kept(self, name: bytes) -> Row | None:
        """What is in memory and young enough. Any thread may ask: it changes no table."""
        entry = self._entries.get(name)
        if entry is None or entry.until < self._clerk.clock():
            return None
        entry.is_used = True
        self.hits += 1
        return entry.row

    async def read(self, name: bytes, timeout: float | None) -> Row:
        """From the store. Callers that want one key at once share a read."""
        self.misses += 1
        trials, called = self._clerk.trials(timeout), self._clerk.clock()
        while trials.left > 0:
            if not self._is_live:
                try:
                    async with asyncio.timeout(trials.left):
                        await self._start()
                except TimeoutError:
                    break
            read = self._reads.get(name)
            if read is None:
                return await self._reload(name, trials.left)
            is_good = not read.is_spoiled and called <= read.until
            with suppress(TimeoutError):
                async with asyncio.timeout(trials.left):
                    await read.ended.wait()
            if is_good and read.row is not None:  # else it failed, and this caller reads by itself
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
        if not read.is_spoiled and self._is_live and self._watch.knows(name, row.version):
            self._keep(name, _Entry(row, until, ENTRY_BYTES + len(name) + len(row.value or b"")))
        return row

    def _keep(self, name: bytes, entry: _Entry) -> None:
        """Room is made by the oldest; one that was used since its last turn gets another."""
        self._entries[name] = entry
        self._room -= entry.size
        chances = len(self._entries)  # other threads go on using them meanwhile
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
            self._reads[name].is_spoiled = True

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
    """The keys of a prefix, read from memory where they were read before. Any number of threads may
    share it, and a forked process begins its own. It ends with `with`, `close`, and its store."""

    def __init__(
        self, store: "BlockingWrapper[Clerk]", prefix: bytes | str, mib: float, max_age: float
    ) -> None:
        self._store = store
        self._arguments = prefix, mib, max_age
        self._caches: dict[Clerk, Cache] = {}  # a parent's is never ended here: it has no loop
        self._ask(self._own.__aenter__)

    def get(
        self,
        key: bytes | str,
        default: Default = None,  # type: ignore[assignment]  # None where none is given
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
        """How many reads were answered from memory."""
        return self._own.hits

    @property
    def misses(self) -> int:
        """How many were not."""
        return self._own.misses

    def close(self) -> None:
        """End it. To call it again does nothing."""
        with suppress(Closed):  # the store has ended it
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

    async def _make(self, clerk: "Clerk") -> Cache:
        if clerk not in self._caches:  # two threads may have asked for it
            self._caches[clerk] = Cache(clerk, *self._arguments)
        return self._caches[clerk]
