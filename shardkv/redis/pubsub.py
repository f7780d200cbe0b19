"""Pub/sub subscriptions. Messages go through the store, because gateways cannot reach each other.

`PUBLISH` is a write (`pubsub_messages.py`), so it takes part in transactions and scripts. A gateway
watches the keys of the channels that its clients subscribe to, using each client's own credentials.
A subscription is confirmed only after that watch has started, so every message published from then
on is delivered.

Each *topic* (a channel or a pattern) receives messages from exactly one watch, its *source*.
Several topics can share a source, and no topic receives a message twice.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from os.path import commonprefix
from typing import Any, Final, NamedTuple

from raft.host.background import cancel_and_wait
from shardkv.client.clerk import Clerk
from shardkv.errors import Closed, NotAllowed, ShardKVError
from shardkv.limits import MIB
from shardkv.redis.data.matching import matcher
from shardkv.redis.data.pubsub_messages import channel_of, message_key_prefix, prefix_of, text_of
from shardkv.redis.data.replies import Encoded, ErrorReply, Push, Reply, encode
from shardkv.redis.errors import error_reply_for
from shardkv.redis.keyspace_commands import literal_prefix

UNSENT_BYTES_MAX: Final = 32 * MIB
"""A subscriber is disconnected when it has more than this much unread output."""
TOPICS_MAX: Final = 100_000
TOPICS_BYTES_MAX: Final = 32 * MIB
PATTERNS_MAX: Final = 1_000
"""Maximum number of patterns per user and gateway. Each message is matched against all of them."""
NARROW_SOURCES_MAX: Final = 64
"""Beyond this many watches, a new watch is widened to a prefix shared with other watches."""
ALIKE: Final = 16
"""The number of existing watches whose prefixes a widened watch must cover.

Applications that wait for results often use one channel per result.
"""
SOURCES_MAX: Final = 256
"""Maximum number of watches. Each is a pending call on a node, and a connection allows 1,024."""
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


class Topic(NamedTuple):
    name: bytes
    is_pattern: bool

    @property
    def prefix(self) -> bytes:
        """The key prefix of all the topic's messages."""
        return (
            message_key_prefix(literal_prefix(self.name))
            if self.is_pattern
            else prefix_of(self.name)
        )


class SubscriberCounts:
    """The number of subscribers to each topic on this gateway, across all users."""

    def __init__(self) -> None:
        self._channels: Counter[bytes] = Counter()
        self._patterns: Counter[bytes] = Counter()
        # There can be more patterns than `matcher` caches.
        self._matchers: dict[bytes, re.Pattern[bytes]] = {}

    def add(self, topic: Topic, count: int) -> None:
        counts = self._patterns if topic.is_pattern else self._channels
        counts[topic.name] += count
        if topic.is_pattern and topic.name not in self._matchers:
            self._matchers[topic.name] = matcher(topic.name)
        if not counts[topic.name]:
            del counts[topic.name]
            if topic.is_pattern:
                del self._matchers[topic.name]

    def matches(self, pattern: bytes, channel: bytes) -> bool:
        """Return whether a channel matches a pattern, which must have a subscriber."""
        return self._matchers[pattern].fullmatch(channel) is not None

    def of(self, channel: bytes) -> int:
        """Return the number of subscriptions that receive a message on this channel."""
        return self._channels[channel] + sum(
            [count for name, count in self._patterns.items() if self.matches(name, channel)]
        )


class Subscriber:
    """The subscriptions of one connection.

    Args:
        push: Sends a push message to the client.
        end: Sends a final reply and closes the connection.
    """

    def __init__(self, push: Callable[[Reply], None], end: Callable[[Reply], None]) -> None:
        self.push, self.end = push, end
        self.topics: dict[Topic, Channels] = {}

    async def answer(self, channels: "Channels", name: str, args: Sequence[bytes]) -> Reply:
        """Run one of the commands in `SUBSCRIPTIONS` and return its reply."""
        if name == "pubsub":
            return channels.described(args)
        topics = [Topic(arg, name.startswith("p")) for arg in args]
        word = name.encode()
        told: list[Push] = []
        if "un" not in name:
            new = [topic for topic in dict.fromkeys(topics) if topic not in self.topics]
            sources = await channels.watched(new)
            for topic in topics:
                if topic not in self.topics:
                    channels.add(self, topic, sources[topic])
                told.append(Push([word, topic.name, len(self.topics)]))
        else:
            for topic in topics or [t for t in self.topics if t.is_pattern == (name[0] == "p")]:
                if topic in self.topics:
                    self.topics[topic].remove(self, topic)
                told.append(Push([word, topic.name, len(self.topics)]))
        return _encoded(told or [Push([word, None, len(self.topics)])])

    def leave(self) -> None:
        """Remove all subscriptions without notifying the client."""
        for topic, channels in [*self.topics.items()]:
            channels.remove(self, topic)


class _Source:
    """One watch, and the topics that receive messages from it."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.channels: dict[bytes, dict[Subscriber, None]] = {}
        self.patterns: dict[bytes, dict[Subscriber, None]] = {}
        self.expected = 0  # The number of subscriptions being set up.
        self.begun = asyncio.Event()  # Set when the watch has started or failed.
        self.failure: ShardKVError | None = None
        self.task: asyncio.Task[None] | None = None

    def of(self, topic: Topic) -> dict[bytes, dict[Subscriber, None]]:
        return self.patterns if topic.is_pattern else self.channels

    def tell(self, channel: bytes, text: bytes, audience: SubscriberCounts) -> None:
        told = [(Push([b"message", channel, text]), [*self.channels.get(channel, ())])]
        told += [
            (Push([b"pmessage", pattern, channel, text]), [*subscribers])
            for pattern, subscribers in self.patterns.items()
            if audience.matches(pattern, channel)
        ]
        for message, subscribers in told:
            data = _encoded([message]) if subscribers else None
            for subscriber in subscribers:
                subscriber.push(data)


class Channels:
    """The subscriptions of one user's clients, and the watches that feed them."""

    def __init__(self, kv: Clerk, audience: SubscriberCounts) -> None:
        self._kv, self._audience = kv, audience
        self._sources: dict[bytes, _Source] = {}
        self._topics: dict[Topic, _Source] = {}
        self._bytes = self._patterns = 0
        self._tasks: set[asyncio.Task[Any]] = set()

    async def watched(self, topics: Sequence[Topic]) -> dict[Topic, _Source]:
        """Return a started watch for each topic. The caller must subscribe before its next await.

        Raises:
            ErrorReply, ShardKVError: Not all watches could be started.
        """
        self._check_room(topics)
        sources: dict[Topic, _Source] = {}
        held: list[_Source] = []
        try:
            for may_widen in (True, False):
                for topic in topics:
                    if topic not in sources:
                        sources[topic] = self._source(topic, may_widen)
                        sources[topic].expected += 1
                        held.append(sources[topic])
                for source in held:
                    await source.begun.wait()
                # If a widened watch exceeds the user's permissions, retry once with the narrowest
                # prefix.
                for topic, source in [*sources.items()]:
                    if may_widen and isinstance(source.failure, NotAllowed):
                        del sources[topic]
            for source in sources.values():
                if source.failure is not None:
                    raise source.failure
            return sources
        finally:
            for source in held:
                source.expected -= 1
            asyncio.get_running_loop().call_soon(self._end_unused, held)

    def add(self, subscriber: Subscriber, topic: Topic, source: _Source) -> None:
        if topic not in self._topics:
            self._topics[topic] = source
            self._bytes += len(topic.name)
            self._patterns += topic.is_pattern
        self._topics[topic].of(topic).setdefault(topic.name, {})[subscriber] = None
        subscriber.topics[topic] = self
        self._audience.add(topic, 1)

    def remove(self, subscriber: Subscriber, topic: Topic) -> None:
        source = self._topics[topic]
        subscribers = source.of(topic)[topic.name]
        del subscribers[subscriber], subscriber.topics[topic]
        self._audience.add(topic, -1)
        if not subscribers:
            del source.of(topic)[topic.name], self._topics[topic]
            self._bytes -= len(topic.name)
            self._patterns -= topic.is_pattern
            self._end_unused([source])

    def described(self, args: Sequence[bytes]) -> Reply:
        """Handle the `PUBSUB` command."""
        word, rest = args[0].upper(), args[1:]
        if word == b"CHANNELS" and len(rest) < 2:
            matches = matcher(rest[0] if rest else b"*").fullmatch
            return [name for name, is_pattern in self._topics if not is_pattern and matches(name)]
        if word == b"NUMSUB":
            return [each for name in rest for each in (name, self._count(Topic(name, False)))]
        if word == b"NUMPAT" and not rest:
            return self._patterns
        raise ErrorReply(
            "ERR PUBSUB supports only CHANNELS [pattern], NUMSUB [channel ...] and NUMPAT"
        )

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)

    def _count(self, topic: Topic) -> int:
        source = self._topics.get(topic)
        return 0 if source is None else len(source.of(topic)[topic.name])

    def _check_room(self, topics: Sequence[Topic]) -> None:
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
                matcher(topic.name)  # Validate the pattern now, or it would fail on every message.

    def _source(self, topic: Topic, may_widen: bool) -> _Source:
        """Return a watch that covers all messages of this topic. It may not have started yet."""
        if topic in self._topics:
            return self._topics[topic]
        prefix = topic.prefix
        for source in self._sources.values():
            # A wider watch that has not started yet may still be rejected.
            is_sure = may_widen or source.begun.is_set() or source.prefix == prefix
            if is_sure and prefix.startswith(source.prefix):
                return source
        if len(self._sources) >= SOURCES_MAX:
            raise ErrorReply(
                "ERR too many subscriptions: on each gateway, a user is limited to "
                f"{SOURCES_MAX} distinct channel prefixes"
            )
        if may_widen and len(self._sources) >= NARROW_SOURCES_MAX:
            shared = [commonprefix([prefix, k]) for k in self._sources]  # noqa: RUF071  (bytes)
            prefix = prefix[: sorted(map(len, shared))[-ALIKE]]
        source = self._sources[prefix] = _Source(prefix)
        task = source.task = asyncio.ensure_future(self._follow(source))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return source

    def _end_unused(self, sources: Iterable[_Source]) -> None:
        for source in sources:
            is_used = source.channels or source.patterns or source.expected
            if not is_used and self._sources.get(source.prefix) is source:
                del self._sources[source.prefix]
                assert source.task is not None, "a source gets its task when it is created"
                source.task.cancel()

    async def _follow(self, source: _Source) -> None:
        try:
            async with self._kv.watch(source.prefix) as watch:
                source.begun.set()
                async for key, value, _ in watch:
                    if (text := text_of(value)) is not None:
                        source.tell(channel_of(key), text, self._audience)
            raise Closed()
        except ShardKVError as error:
            source.failure = error
        source.begun.set()
        if self._sources.get(source.prefix) is source:
            del self._sources[source.prefix]
        # The protocol cannot report that one subscription has failed, so close the connection and
        # let the client reconnect.
        heard = (*source.channels.values(), *source.patterns.values())
        for subscriber in dict.fromkeys([each for some in heard for each in some]):
            subscriber.leave()
            subscriber.end(error_reply_for(source.failure))


def _encoded(pushes: Sequence[Push]) -> Encoded:
    two, three = (b"".join([encode(each, protocol) for each in pushes]) for protocol in (2, 3))
    return Encoded(two, three)
