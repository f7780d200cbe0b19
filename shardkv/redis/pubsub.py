"""Pub/sub subscriptions. Messages go through the store, because gateways cannot reach each other.

`PUBLISH` is a write (`pubsub_messages.py`), so it takes part in transactions and scripts. A gateway
watches the keys of the channels that its clients subscribe to, using each client's own credentials.
A subscription is confirmed only after that watch has started, so every message published from then
on is delivered.

Many clients do not wait for that confirmation, so a subscription also *catches up*: it receives the
messages that were stamped after its command was read, and that its watch has already passed.
Invariant: the subscriber is added and those messages are selected in one step, so each message is
either caught up or delivered by the watch, never both.

Each *topic* (a channel or a pattern) receives messages from exactly one watch, its *source*.
Several topics can share a source, and no topic receives a message twice. If sources overlap, the
first one that sees a message delivers it for all of them, so that a client with several matching
topics gets all copies of one message before the next, as in Redis.

**A subscriber that may have lost a message is disconnected.** A watch that falls behind does not
report the messages that have expired meanwhile. Each source therefore lists its messages so often
that every one is in a listing, and fails if a listing is late or a listed message never arrives.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from os.path import commonprefix
from typing import Any, Final

from raft.host.background import cancel_and_wait
from shardkv.common.limits import MIB
from shardkv.errors import Closed, Overloaded, PermissionDenied, ShardKVError, Unavailable
from shardkv.redis.data.matching import compile_glob
from shardkv.redis.data.pubsub_messages import (
    MESSAGE_SECONDS,
    channel_of,
    channel_prefix,
    decode_message,
    message_key_prefix,
    published_at,
)
from shardkv.redis.data.pubsub_registrations import Topic
from shardkv.redis.data.replies import Encoded, ErrorReply, Push, Reply, encode
from shardkv.redis.errors import error_reply_for
from shardkv.redis.keyspace_commands import literal_prefix
from shardkv.redis.outages import RETRY_SECONDS
from shardkv.redis.store_client import StoreClient, Watch, internals_of
from shardkv.redis.subscriber_counts import LocalCounts, Registrar

UNSENT_BYTES_MAX: Final = 32 * MIB
"""A subscriber is disconnected when it has more than this much unread output."""
TOPICS_MAX: Final = 100_000
TOPICS_BYTES_MAX: Final = 32 * MIB
PATTERNS_MAX: Final = 1_000
"""Maximum number of patterns per user and gateway. Each message is matched against all of them."""
NARROW_SOURCES_MAX: Final = 64
"""Beyond this many watches, a new watch is widened to a prefix shared with other watches."""
SHARED_PREFIX_WATCHES: Final = 16
"""The number of existing watches whose prefixes a widened watch must cover.

Applications that wait for results often use one channel per result.
"""
SOURCES_MAX: Final = 256
"""Maximum number of watches. Each is a pending call on a node, and a connection allows 1,024."""
SKEW_SECONDS_MAX: Final = 0.1
"""A message whose stamp is further in the future may be old, so it is not caught up."""
AUDIT_SECONDS: Final = 5.0
"""The pause between two listings of a source's messages."""
LOST: Final = "the subscription may have missed messages; subscribe again"
CAUGHT_UP_AT_ONCE: Final = 32
CONFIRMED_AT_ONCE: Final = 256
"""Maximum number of pipelined subscription changes that wait for their registrations together."""
NO_REPLY: Final = Encoded(b"", b"")
SUBSCRIPTIONS: Final[Mapping[str, int]] = {
    "psubscribe": -2,
    "pubsub": -2,
    "punsubscribe": -1,
    "subscribe": -2,
    "unsubscribe": -1,
}
"""The subscription commands, each with its arity as in `table.py`."""


def check_subscribed(name: str) -> None:
    """Reject a command whose reply a RESP2 subscriber could mistake for a message."""
    if name == "pubsub" or name not in (*SUBSCRIPTIONS, "ping", "quit", "reset"):
        raise ErrorReply(
            f"ERR Can't execute '{name[:128]}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT /"
            " RESET are allowed in this context"
        )


class TimedRequest(list[bytes]):
    """A `SUBSCRIBE` or `PSUBSCRIBE` request, and when it was read in seconds since the epoch."""

    read_at = 0.0


def time_subscriptions(requests: list[list[bytes]], clock: Callable[[], float]) -> None:
    """Replace the requests that subscribe with `TimedRequest`s, since they may be queued."""
    for at, words in enumerate(requests):
        if len(words[0]) > 8 and words[0].lower() in (b"subscribe", b"psubscribe"):
            timed = requests[at] = TimedRequest(words)
            timed.read_at = clock()


def _changes_subscriptions(words: Sequence[bytes]) -> bool:
    name = words[0].decode("utf-8", "replace").lower() if words else ""
    return name != "pubsub" and name in SUBSCRIPTIONS and len(words) >= -SUBSCRIPTIONS[name]


def _key_prefix(topic: Topic) -> bytes:
    """Return the key prefix of all the topic's messages."""
    if topic.is_pattern:
        return message_key_prefix(literal_prefix(topic.name))
    return channel_prefix(topic.name)


class Subscriber:
    """The subscriptions of one connection.

    Confirmations are push messages, as in Redis, so `CLIENT REPLY` does not suppress them. They are
    held until other gateways count the change, and the messages that follow are held behind them.

    Args:
        push: Sends a push message to the client.
        end: Sends a final reply and closes the connection.
        clock: Returns seconds since the epoch.
    """

    def __init__(
        self,
        push: Callable[[Reply], None],
        end: Callable[[Reply], None],
        clock: Callable[[], float],
    ) -> None:
        self._send = push
        self.end = end
        self._clock = clock
        self.topics: dict[Topic, Channels] = {}
        self._held: list[Encoded] | None = None
        self._held_bytes = self._unconfirmed = 0
        self._floor = -math.inf
        self._left_at: dict[Topic, float] = {}  # When topics were unsubscribed, oldest first.

    def barrier(self) -> None:
        """Keep queued subscriptions from starting before now, when an earlier command finished."""
        self._floor = self._clock()

    def push(self, message: Encoded) -> None:
        if self._held is None:
            self._send(message)
            return
        self._held.append(message)
        self._held_bytes += len(message.resp2)
        if self._held_bytes > UNSENT_BYTES_MAX:
            self._on_overflow()

    async def handle_command(
        self, channels: "Channels", words: Sequence[bytes], queued: Sequence[Sequence[bytes]]
    ) -> Reply:
        """Subscribe or unsubscribe.

        Args:
            queued: The connection's queue of later requests.
        """
        word = words[0].lower()
        topics = [Topic(arg, word.startswith(b"p")) for arg in words[1:]]
        try:
            if b"un" in word:
                self._unsubscribe(word, topics, may_resubscribe=bool(queued))
            else:
                read_at = words.read_at if isinstance(words, TimedRequest) else self._clock()
                await self._subscribe(channels, word, topics, max(read_at, self._floor))
        except ErrorReply, ShardKVError:
            await self._confirm(channels)
            raise
        self._unconfirmed += 1
        has_more = bool(queued) and _changes_subscriptions(queued[0])
        if not has_more or self._unconfirmed >= CONFIRMED_AT_ONCE:
            await self._confirm(channels)
        return NO_REPLY

    def unsubscribe_all(self) -> None:
        """Remove all subscriptions without notifying the client."""
        for topic, channels in [*self.topics.items()]:
            channels.remove(self, topic)
        self.barrier()

    def _held_messages(self) -> list[Encoded]:
        if self._held is None:
            self._held = []
        return self._held

    def _on_overflow(self) -> None:
        self._held_messages().clear()
        self._held_bytes = 0
        self.unsubscribe_all()
        self.end(ErrorReply("ERR too many messages arrived while subscribing; subscribe again"))

    async def _confirm(self, channels: "Channels") -> None:
        if self._held is None:
            return
        await channels.registrar.wait_stored()
        held, self._held = self._held, None
        self._held_bytes = self._unconfirmed = 0
        for message in held:
            self._send(message)

    def _unsubscribe(self, word: bytes, topics: Sequence[Topic], may_resubscribe: bool) -> None:
        replies = []
        for topic in topics or [t for t in self.topics if t.is_pattern == word.startswith(b"p")]:
            if topic in self.topics:
                self.topics[topic].remove(self, topic)
                if may_resubscribe:  # A queued SUBSCRIBE must not repeat what was delivered.
                    self._left_at.pop(topic, None)
                    self._left_at[topic] = self._clock()
            replies.append(Push([word, topic.name, len(self.topics)]))
        if not may_resubscribe or len(self._left_at) > TOPICS_MAX:
            self._left_at.clear()
            self.barrier()
        self._held_messages().append(
            _encode_pushes(replies or [Push([word, None, len(self.topics)])])
        )

    async def _subscribe(
        self, channels: "Channels", word: bytes, topics: Sequence[Topic], since: float
    ) -> None:
        while self._left_at and self._left_at[oldest := next(iter(self._left_at))] < since:
            del self._left_at[oldest]
        new = [topic for topic in dict.fromkeys(topics) if topic not in self.topics]
        sources = await channels.start_watches(new)
        replies = []
        for topic in topics:
            if topic not in self.topics:
                channels.add(self, topic, sources[topic])
            replies.append(Push([word, topic.name, len(self.topics)]))
        missed = channels.missed_messages({topic: self._left_at.get(topic, since) for topic in new})
        held = self._held_messages()
        at = len(held)
        try:
            replies += await channels.fetch(missed)
        except ErrorReply, ShardKVError:
            # Messages for the new topics are already held, so the command cannot simply fail.
            held.clear()
            self.unsubscribe_all()
            self.end(ErrorReply(f"ERR {LOST}"))
            raise
        held.insert(at, _encode_pushes(replies))


class _Source:
    """One watch, and the topics that receive messages from it."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.channels: dict[bytes, dict[Subscriber, None]] = {}
        self.patterns: dict[bytes, dict[Subscriber, None]] = {}
        # The retained messages that the watch has passed, and when it did, oldest first.
        self.passed: dict[bytes, float] = {}
        self.listed_at = math.inf  # The loop time at which the last complete listing began.
        self.awaited: set[bytes] = set()  # The listed messages that it has not passed.
        # The messages that an overlapping source had passed when the later of the two started.
        # Until this one has passed them too, a message from the other would overtake them.
        self.behind: set[bytes] = set()
        self.pending_subscriptions = 0  # The number of subscriptions being set up.
        self.started = asyncio.Event()  # Set when the watch has started or failed.
        self.failure: ShardKVError | None = None
        self.task: asyncio.Task[None] | None = None

    def subscribers_for(self, topic: Topic) -> dict[bytes, dict[Subscriber, None]]:
        return self.patterns if topic.is_pattern else self.channels

    def passed_since(self, since: float) -> list[tuple[bytes, float]]:
        """Return the key and time of each passed message that was published since then."""
        found = []
        for key, seen_at in reversed(self.passed.items()):
            if seen_at < since:
                break
            at = published_at(key)
            if at is not None and since <= at <= seen_at + SKEW_SECONDS_MAX:
                found.append((key, at))
        return found[::-1]

    def check_listed_recently(self) -> None:
        if asyncio.get_running_loop().time() - self.listed_at >= MESSAGE_SECONDS:
            raise Closed(LOST)


class Channels:
    """The subscriptions of one user's clients, and the watches that feed them."""

    def __init__(
        self, kv: StoreClient, local_counts: LocalCounts, clock: Callable[[], float]
    ) -> None:
        self._kv = kv
        self._local_counts = local_counts
        self._clock = clock
        self.registrar = Registrar(kv, local_counts)
        self._sources: dict[bytes, _Source] = {}
        self._topics: dict[Topic, _Source] = {}
        self._bytes = self._patterns = 0
        self._tasks: set[asyncio.Task[Any]] = set()

    async def start_watches(self, topics: Sequence[Topic]) -> dict[Topic, _Source]:
        """Return a started watch for each topic. The caller must subscribe before its next await.

        Raises:
            ErrorReply, ShardKVError: Not all watches could be started.
        """
        self._check_limits(topics)
        sources: dict[Topic, _Source] = {}
        held: list[_Source] = []
        try:
            for may_widen in (True, False):
                for topic in topics:
                    if topic not in sources:
                        sources[topic] = self._source_for(topic, may_widen)
                        sources[topic].pending_subscriptions += 1
                        held.append(sources[topic])
                for source in held:
                    await source.started.wait()
                # If a widened watch exceeds the user's permissions, retry once with the narrowest
                # prefix.
                for topic, source in [*sources.items()]:
                    if may_widen and isinstance(source.failure, PermissionDenied):
                        del sources[topic]
            for source in sources.values():
                if source.failure is not None:
                    raise source.failure
            return sources
        finally:
            for source in held:
                source.pending_subscriptions -= 1
            asyncio.get_running_loop().call_soon(self._stop_unused, held)

    def add(self, subscriber: Subscriber, topic: Topic, source: _Source) -> None:
        if topic not in self._topics:
            self._topics[topic] = source
            self._bytes += len(topic.name)
            if topic.is_pattern:
                self._patterns += 1
        self._topics[topic].subscribers_for(topic).setdefault(topic.name, {})[subscriber] = None
        subscriber.topics[topic] = self
        self.registrar.add(topic, 1)

    def remove(self, subscriber: Subscriber, topic: Topic) -> None:
        source = self._topics[topic]
        subscribers = source.subscribers_for(topic)[topic.name]
        del subscribers[subscriber], subscriber.topics[topic]
        self.registrar.add(topic, -1)
        if not subscribers:
            del source.subscribers_for(topic)[topic.name], self._topics[topic]
            self._bytes -= len(topic.name)
            if topic.is_pattern:
                self._patterns -= 1
            self._stop_unused([source])

    def missed_messages(self, since: Mapping[Topic, float]) -> list[tuple[Topic, bytes]]:
        """Return the keys of the messages since these times that the watches have passed."""
        oldest = min(since.values(), default=math.inf)
        recent: dict[_Source, list[tuple[bytes, float]]] = {}
        found = []
        for topic, start in since.items():
            source = self._topics[topic]
            if source not in recent:
                recent[source] = source.passed_since(oldest)
            for key, at in recent[source]:
                channel = channel_of(key)
                if at >= start and (
                    self._local_counts.matches(topic.name, channel)
                    if topic.is_pattern
                    else channel == topic.name
                ):
                    found.append((topic, key))
        return found

    async def fetch(self, missed: Sequence[tuple[Topic, bytes]]) -> list[Push]:
        """Read the messages that `missed_messages` returned."""
        found, size = [], 0
        for at in range(0, len(missed), CAUGHT_UP_AT_ONCE):
            some = missed[at : at + CAUGHT_UP_AT_ONCE]
            rows = await asyncio.gather(*[internals_of(self._kv).read_row(key) for _, key in some])
            for (topic, key), (value, _) in zip(some, rows, strict=True):
                if (text := decode_message(value)) is not None:
                    found.append(_message_push(topic, channel_of(key), text))
                    size += len(key) + len(text)
            if size > UNSENT_BYTES_MAX:
                raise ErrorReply("ERR too many messages arrived while subscribing")
        return found

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        await self.registrar.close()

    def _check_limits(self, topics: Sequence[Topic]) -> None:
        new = [topic for topic in topics if topic not in self._topics]
        if (
            len(self._topics) + len(new) > TOPICS_MAX
            or self._patterns + sum([topic.is_pattern for topic in new]) > PATTERNS_MAX
            or self._bytes + sum([len(topic.name) for topic in new]) > TOPICS_BYTES_MAX
        ):
            raise ErrorReply(
                "ERR too many subscriptions: on each gateway, a user is limited to "
                f"{TOPICS_MAX} subscriptions, {PATTERNS_MAX} patterns and {TOPICS_BYTES_MAX} "
                "bytes of names"
            )
        for topic in new:
            if topic.is_pattern:
                compile_glob(topic.name)  # Validate it now, or it would fail on every message.

    def _source_for(self, topic: Topic, may_widen: bool) -> _Source:
        """Return a watch that covers all messages of this topic. It may not have started yet."""
        if topic in self._topics:
            return self._topics[topic]
        prefix = _key_prefix(topic)
        for source in self._sources.values():
            # A wider watch that has not started yet may still be rejected.
            is_usable = may_widen or source.started.is_set() or source.prefix == prefix
            if is_usable and prefix.startswith(source.prefix):
                return source
        if len(self._sources) >= SOURCES_MAX:
            raise ErrorReply(
                "ERR too many subscriptions: on each gateway, a user is limited to "
                f"{SOURCES_MAX} distinct channel prefixes"
            )
        if may_widen and len(self._sources) >= NARROW_SOURCES_MAX:
            shared = [commonprefix([prefix, k]) for k in self._sources]  # noqa: RUF071  (bytes)
            prefix = prefix[: sorted(map(len, shared))[-SHARED_PREFIX_WATCHES]]
        source = self._sources[prefix] = _Source(prefix)
        task = source.task = asyncio.ensure_future(self._run_watch(source))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return source

    def _stop_unused(self, sources: Iterable[_Source]) -> None:
        for source in sources:
            is_used = source.channels or source.patterns or source.pending_subscriptions
            if not is_used and self._sources.get(source.prefix) is source:
                del self._sources[source.prefix]
                assert source.task is not None, "a source gets its task when it is created"
                source.task.cancel()

    async def _run_watch(self, source: _Source) -> None:
        try:
            async with self._kv.watch(source.prefix) as watch:
                # The watch does not report what it found at its start. This later listing includes
                # all of that, and possibly some messages that the watch will report.
                source.passed = dict.fromkeys(await self._list_messages(source), self._clock())
                for other in self._sources.values():
                    if other.started.is_set():
                        _note_lag(source, other)
                        _note_lag(other, source)
                source.started.set()
                work = self._follow(source, watch), self._audit(source)
                tasks = [asyncio.ensure_future(each) for each in work]
                try:
                    await asyncio.gather(*tasks)
                finally:
                    await cancel_and_wait(*tasks)
        except ShardKVError as error:
            source.failure = error
        assert source.failure is not None, "a watch ends only with an error"
        source.started.set()
        if self._sources.get(source.prefix) is source:
            del self._sources[source.prefix]
        # The protocol cannot report that one subscription has failed, so close the connection and
        # let the client reconnect.
        subscriber_sets = (*source.channels.values(), *source.patterns.values())
        for subscriber in dict.fromkeys([each for some in subscriber_sets for each in some]):
            subscriber.unsubscribe_all()
            subscriber.end(error_reply_for(source.failure))

    async def _follow(self, source: _Source, watch: Watch) -> None:
        async for key, value, _ in watch:
            source.check_listed_recently()
            if (text := decode_message(value)) is None:
                source.passed.pop(key, None)
            elif key not in source.passed:
                self._deliver(source, key, text)
        raise Closed()

    async def _list_messages(self, source: _Source) -> list[bytes]:
        started = asyncio.get_running_loop().time()
        keys = [row.key async for row in self._kv.list(source.prefix) if published_at(row.key)]
        source.check_listed_recently()
        source.listed_at = started
        return keys

    async def _audit(self, source: _Source) -> None:
        """Raise `Closed` as soon as the source may have missed a message."""
        pause = AUDIT_SECONDS
        while True:
            await asyncio.sleep(pause)
            passed = set(source.passed)  # These may expire while the listing is in flight.
            try:
                listed = set(await self._list_messages(source))
            except Unavailable, Overloaded:
                source.check_listed_recently()
                pause = RETRY_SECONDS
                continue
            if source.awaited - listed:
                raise Closed(LOST)
            source.behind &= listed
            source.awaited, pause = listed - passed - source.passed.keys(), AUDIT_SECONDS

    def _deliver(self, first: _Source, key: bytes, text: bytes) -> None:
        """Deliver a message that one source has seen, for every source that it is next for."""
        channel = channel_of(key)
        sources = [
            each
            for each in self._sources.values()
            if key.startswith(each.prefix)
            and (each is first or (each.started.is_set() and not each.behind))
            and key not in each.passed
        ]
        for each in sources:
            each.passed[key] = self._clock()
            each.awaited.discard(key)
            each.behind.discard(key)
        deliveries = [
            (Topic(channel, False), [*each.channels.get(channel, ())]) for each in sources
        ]
        deliveries += [
            (Topic(pattern, True), [*subscribers])
            for each in sources
            for pattern, subscribers in each.patterns.items()
            if self._local_counts.matches(pattern, channel)
        ]
        for topic, subscribers in deliveries:
            if subscribers:
                data = _encode_pushes([_message_push(topic, channel, text)])
                for subscriber in subscribers:
                    subscriber.push(data)


def _note_lag(source: _Source, other: _Source) -> None:
    if source.prefix.startswith(other.prefix) or other.prefix.startswith(source.prefix):
        ahead = [key for key in other.passed if key not in source.passed]
        source.behind.update([key for key in ahead if key.startswith(source.prefix)])


def _message_push(topic: Topic, channel: bytes, text: bytes) -> Push:
    kind = [b"pmessage", topic.name] if topic.is_pattern else [b"message"]
    return Push([*kind, channel, text])


def _encode_pushes(pushes: Sequence[Push]) -> Encoded:
    resp2, resp3 = (b"".join([encode(each, protocol) for each in pushes]) for protocol in (2, 3))
    return Encoded(resp2, resp3)
