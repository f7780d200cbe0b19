"""Subscriber counts across gateways, for `PUBLISH` and `PUBSUB`.

A gateway counts its own subscribers in memory. For the other gateways, it stores *registrations*
(`pubsub_registrations.py`) with a TTL, which it renews until it stops.

Invariant: a command counts every subscription change that was acknowledged before it started.
Registrations are read linearizably, and a result is reused only for a short time after its read
*started*. A change is acknowledged only when that same time has passed since it was stored. A busy
publisher therefore needs few reads, and no clocks are compared.
"""

import asyncio
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from random import Random
from typing import Final

from raft.host.background import (
    cancel_and_wait,
    consume_exception,
    start_background_task,
    wait_shielded,
)
from shardkv.access.permissions import ALL, KeyPermissions
from shardkv.common.types import KeyVersion
from shardkv.errors import PermissionDenied, ShardKVError
from shardkv.protocol.access import Identity
from shardkv.redis.data import pubsub_registrations as stored
from shardkv.redis.data.matching import compile_glob
from shardkv.redis.data.pubsub_messages import CHANNEL_BYTES_MAX, channel_prefix, message_key_prefix
from shardkv.redis.data.pubsub_registrations import Topic
from shardkv.redis.data.replies import REPLY_BYTES_MAX, ErrorReply, Reply
from shardkv.redis.keyspace_commands import literal_prefix
from shardkv.redis.store_client import StoreClient, for_each_key

log = logging.getLogger("shardkv.redis")
REGISTRATION_SECONDS: Final = 30.0
"""TTL of a registration, and so how long the subscribers of a dead gateway are still counted."""
RENEW_SECONDS: Final = 10.0
CHANNEL_REUSE_SECONDS: Final = 0.01
PATTERN_REUSE_SECONDS: Final = 0.1
"""Patterns are listed from every group and rarely change, so the result is reused for longer."""
TIMEOUT_SECONDS: Final = 1.0
"""How long a command waits for registrations that it can do without, and the retry interval."""


class TopicCounts:
    """The number of subscribers to each topic."""

    def __init__(self) -> None:
        self.channels: Counter[bytes] = Counter()
        self.patterns: Counter[bytes] = Counter()
        # There can be more patterns than `compile_glob` caches.
        self._matchers: dict[bytes, re.Pattern[bytes]] = {}

    def add(self, topic: Topic, count: int) -> None:
        if topic.is_pattern and topic.name not in self._matchers:
            self._matchers[topic.name] = compile_glob(topic.name)
        counts = self.patterns if topic.is_pattern else self.channels
        counts[topic.name] += count
        if not counts[topic.name]:
            del counts[topic.name]
            if topic.is_pattern:
                del self._matchers[topic.name]

    def matches(self, pattern: bytes, channel: bytes) -> bool:
        """Return whether a channel matches a pattern, which must have a subscriber."""
        return self._matchers[pattern].fullmatch(channel) is not None

    def count_receivers(self, channel: bytes) -> int:
        """Return the number of subscriptions that receive a message on this channel."""
        return self.channels[channel] + sum(
            [count for name, count in self.patterns.items() if self.matches(name, channel)]
        )


class LocalCounts(TopicCounts):
    """The subscribers on this gateway, across all users."""

    def __init__(self, rng: Random) -> None:
        super().__init__()
        self._rng = rng
        self._owners = 0

    @cached_property
    def id(self) -> bytes:
        """The prefix of all owners on this gateway."""
        return b"%016x" % self._rng.getrandbits(64)

    def new_owner(self) -> bytes:
        self._owners += 1
        return b"%b%x" % (self.id, self._owners)


class Registrar:
    """Stores and renews the registrations of one user's subscribers.

    One task does all writes, so those of a key never overtake each other.
    """

    def __init__(self, kv: StoreClient, local: LocalCounts) -> None:
        self._kv = kv
        self._local = local
        self._owner = local.new_owner()
        self._counts: Counter[bytes] = Counter()
        self._versions: dict[bytes, KeyVersion] = {}
        self._dirty: dict[bytes, None] = {}
        self._reuse_seconds = 0.0  # The longest reuse time of any dirty key.
        self._wake = asyncio.Event()
        self._stored = asyncio.Event()  # Set when no gateway can miss the changes in `_dirty`.
        self._latest: asyncio.Event | None = None  # The `_stored` of the most recent change.
        self._task = start_background_task(
            self._run(), "other gateways no longer count this gateway's subscribers"
        )

    def add(self, topic: Topic, count: int) -> None:
        """Change a topic's number of subscribers by `count`."""
        self._local.add(topic, count)
        key = stored.registration_prefix(topic) + self._owner
        self._counts[key] += count
        if not self._counts[key]:
            del self._counts[key]
        self._dirty[key] = None
        reuse = PATTERN_REUSE_SECONDS if topic.is_pattern else CHANNEL_REUSE_SECONDS
        self._reuse_seconds = max(self._reuse_seconds, reuse)
        self._latest = self._stored
        self._wake.set()

    async def wait_stored(self) -> None:
        """Wait until all gateways count the changes so far, or storing them has failed once."""
        if self._latest is not None:
            await self._latest.wait()

    async def close(self) -> None:
        """Delete the registrations. Those that cannot be deleted in time expire."""
        await cancel_and_wait(self._task)
        self._stored.set()
        self._counts.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await for_each_key(self._write, [*{**self._versions, **self._dirty}])

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        renew_at = loop.time() + RENEW_SECONDS
        while True:
            retry_at = loop.time() + TIMEOUT_SECONDS if self._dirty else renew_at
            try:
                async with asyncio.timeout_at(now := min(retry_at, renew_at)):
                    await self._wake.wait()
                now = loop.time()
            except TimeoutError:  # A timer may fire slightly early, so its time counts as reached.
                now = max(now, loop.time())
            self._wake.clear()
            if now >= renew_at:
                renew_at = loop.time() + RENEW_SECONDS
                try:
                    self._dirty |= dict.fromkeys(await self._renew())
                except ShardKVError as error:
                    log.warning("failed to renew subscriber counts, and will retry: %s", error)
                    renew_at = loop.time() + TIMEOUT_SECONDS
            done, self._stored = self._stored, asyncio.Event()
            reuse, self._reuse_seconds = self._reuse_seconds, 0.0
            try:
                await self._write_dirty()
            finally:
                loop.call_later(reuse, done.set)

    async def _renew(self) -> Sequence[bytes]:
        """Renew all registrations, and return the keys of those that have expired."""
        return await self._kv.renew(self._versions) if self._versions else ()

    async def _write_dirty(self) -> None:
        keys, self._dirty = [*self._dirty], {}
        written, error = await for_each_key(self._write, keys)
        if error is not None:
            if not isinstance(error, ShardKVError):
                raise error
            log.warning("failed to store subscriber counts, and will retry: %s", error)
            self._dirty |= {key: None for key in keys if key not in written}

    async def _write(self, key: bytes) -> None:
        self._versions.pop(key, None)
        # A user without write permission may subscribe, but only this gateway counts it.
        with suppress(PermissionDenied):
            if count := self._counts[key]:
                value = stored.encode_count(count)
                self._versions[key] = await self._kv.put(key, value, ttl=REGISTRATION_SECONDS)
            else:
                await self._kv.delete(key)


class SubscriberCounts:
    """Counts the subscribers on all gateways, as far as one user may see them.

    Args:
        identity: Returns the user's current permissions.
    """

    def __init__(
        self, kv: StoreClient, local: LocalCounts, identity: Callable[[], Identity]
    ) -> None:
        self._kv = kv
        self._local = local
        self._identity = identity
        self._loop = asyncio.get_running_loop()
        # Reads that may be reused, with the time until which they may, oldest first.
        self._channels: dict[bytes, tuple[float, asyncio.Task[int]]] = {}
        self._patterns: tuple[float, asyncio.Task[TopicCounts]] | None = None
        self._last_patterns = TopicCounts()
        self._tasks: set[asyncio.Task[object]] = set()

    async def count_receivers(self, channel: bytes) -> int:
        """Return the number of subscriptions that receive a message on this channel."""
        direct, patterns = self._read_channel(channel), self._read_patterns()
        count = await wait_shielded(direct)
        matching = await wait_shielded(patterns)
        return self._local.count_receivers(channel) + count + matching.count_receivers(channel)

    async def pubsub(self, args: Sequence[bytes]) -> Reply:
        """Handle the `PUBSUB` command."""
        word, rest = args[0].upper(), args[1:]
        if word == b"CHANNELS" and len(rest) < 2:
            return [*await self._active_channels(rest[0] if rest else b"*")]
        if word == b"NUMSUB":
            counts, error = await for_each_key(self._count_subscribers, rest)
            if error is not None:
                raise error
            return [each for name in rest for each in (name, counts[name])]
        if word == b"NUMPAT" and not rest:
            may_list = self._permissions.may_list
            own = [
                name
                for name in self._local.patterns
                if may_list(message_key_prefix(literal_prefix(name)))
            ]
            return len({*own, *(await self._list_patterns(None)).patterns})
        raise ErrorReply(
            "ERR PUBSUB supports only CHANNELS [pattern], NUMSUB [channel ...] and NUMPAT"
        )

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)

    @property
    def _permissions(self) -> KeyPermissions:
        identity = self._identity()
        reads = (ALL,) if identity.is_operator else (*identity.reads, *identity.writes)
        return KeyPermissions(identity.name, reads, ())

    def _readable_prefixes(self, start: bytes) -> list[bytes]:
        """Return disjoint prefixes of the names that start with `start` and the user may read."""
        found: list[bytes] = []
        for prefix in sorted(self._permissions.reads):
            if start.startswith(prefix):
                return [start]
            is_new = not (found and prefix.startswith(found[-1]))
            if is_new and prefix.startswith(start) and len(prefix) <= CHANNEL_BYTES_MAX:
                found.append(prefix)
        return found

    async def _count_subscribers(self, channel: bytes) -> int:
        if len(channel) > CHANNEL_BYTES_MAX or not self._permissions.may_list(
            channel_prefix(channel)
        ):
            return 0
        return await wait_shielded(self._read_channel(channel)) + self._local.channels[channel]

    async def _active_channels(self, pattern: bytes) -> Iterable[bytes]:
        matches = compile_glob(pattern).fullmatch
        may_list = self._permissions.may_list
        found = {
            name: None
            for name in self._local.channels
            if matches(name) and may_list(channel_prefix(name))
        }
        size = 0
        for prefix in self._readable_prefixes(literal_prefix(pattern)):
            with suppress(PermissionDenied):
                async for row in self._kv.list(message_key_prefix(prefix)):
                    named = stored.decode_key(row.key)
                    if named is None or named[1].startswith(self._local.id):
                        continue
                    name, is_pattern = named[0]
                    if not is_pattern and name not in found and matches(name):
                        found[name] = None
                        size += len(name) + 16
                    if size > REPLY_BYTES_MAX:
                        raise ErrorReply("ERR too many channels to list; use a narrower pattern")
        return found

    def _read_channel(self, channel: bytes) -> "asyncio.Task[int]":
        """Return a recent enough read of the channel's subscribers on other gateways."""
        now, reads = self._loop.time(), self._channels
        while reads and reads[oldest := next(iter(reads))][0] <= now:
            del reads[oldest]
        if channel not in reads:
            task = self._loop.create_task(self._list_channel(channel))
            reads[channel] = now + CHANNEL_REUSE_SECONDS, task
            self._track_task(task)
        return reads[channel][1]

    def _read_patterns(self) -> "asyncio.Task[TopicCounts]":
        """Return a recent enough read of the patterns on other gateways."""
        now = self._loop.time()
        if self._patterns is None or self._patterns[0] <= now:
            task = self._loop.create_task(self._refresh_patterns())
            self._patterns = now + PATTERN_REUSE_SECONDS, task
            self._track_task(task)
        return self._patterns[1]

    def _track_task(self, task: "asyncio.Task[object]") -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # The commands that waited for the read may all have been canceled.
        task.add_done_callback(consume_exception)

    async def _list_channel(self, channel: bytes) -> int:
        topic = Topic(channel, False)
        found = await self._list(stored.registration_prefix(topic), None)
        return sum([each.subscribers for each in found if each.topic == topic])

    async def _refresh_patterns(self) -> TopicCounts:
        """List the patterns. One unavailable group must not stop messages on the other groups."""
        try:
            self._last_patterns = await self._list_patterns(TIMEOUT_SECONDS)
        except ShardKVError as error:
            log.debug("counting the last known pattern subscribers: %s", error)
            task = asyncio.current_task()
            assert task is not None, "a coroutine runs in a task"
            self._patterns = self._loop.time() + TIMEOUT_SECONDS, task
        return self._last_patterns

    async def _list_patterns(self, seconds: float | None) -> TopicCounts:
        counts = TopicCounts()
        for prefix in self._readable_prefixes(b""):
            for each in await self._list(stored.PATTERNS + prefix, seconds):
                if each.topic.is_pattern:
                    with suppress(ErrorReply):  # No gateway registers an invalid pattern.
                        counts.add(each.topic, each.subscribers)
        return counts

    async def _list(self, prefix: bytes, seconds: float | None) -> list[stored.Registration]:
        """Return the other gateways' registrations, or none if the user may not read them."""
        found = []
        with suppress(PermissionDenied):
            async for row in self._kv.list(prefix, values=True, timeout=seconds):
                each = stored.decode(row.key, row.value)
                if each is not None and not each.owner.startswith(self._local.id):
                    found.append(each)
        return found
