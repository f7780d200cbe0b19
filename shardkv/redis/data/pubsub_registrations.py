"""Storage format of registrations, through which gateways share their subscriber counts.

A registration says how many subscribers one *owner* (a user on a gateway) has for a topic:

=======  ==================================
channel  `00 ff pub{CHANNEL}~OWNER`
pattern  `00 ff pub{ 00 PATTERN}*OWNER`
value    `02`, followed by the decimal count
=======  ==================================

The keys are in the range of messages (`pubsub_messages.py`), so the cluster authorizes them as the
channel or pattern, and keyspace commands omit them. The format byte differs from that of a message,
so no gateway delivers them. A channel's registrations are in the shard of its messages. The zero
byte, which authorization ignores, lets a gateway list the patterns without listing all channels.
"""

from typing import Final, NamedTuple

from shardkv.redis.data.pubsub_messages import MESSAGES, channel_of, channel_prefix

PATTERNS: Final = MESSAGES + b"\0"
_OF_CHANNEL: Final = b"~"
_OF_PATTERN: Final = b"*"
_FORMAT: Final = b"\x02"


class Topic(NamedTuple):
    """A channel or a pattern."""

    name: bytes
    is_pattern: bool


class Registration(NamedTuple):
    """The number of subscribers that one owner has for a topic."""

    topic: Topic
    owner: bytes
    subscribers: int


def registration_prefix(topic: Topic) -> bytes:
    """Return the key prefix of a topic's registrations, which the owner follows."""
    if topic.is_pattern:
        return PATTERNS + topic.name + b"}" + _OF_PATTERN
    return channel_prefix(topic.name) + _OF_CHANNEL


def encode_count(subscribers: int) -> bytes:
    return _FORMAT + b"%d" % subscribers


def decode_key(key: bytes) -> tuple[Topic, bytes] | None:
    """Return the topic and the owner, or None if this is not the key of a registration."""
    suffix = key.rpartition(b"}")[2]
    if suffix[:1] not in (_OF_CHANNEL, _OF_PATTERN):
        return None
    return Topic(channel_of(key), suffix[:1] == _OF_PATTERN), suffix[1:]


def decode(key: bytes, value: bytes | None) -> Registration | None:
    """Return the registration in a row, or None if the row holds something else."""
    named = decode_key(key)
    if named is None or value is None or not value.startswith(_FORMAT):
        return None
    count = value[1:]
    return Registration(*named, int(count)) if count.isdigit() and len(count) < 10 else None
