"""Storage format of pub/sub messages.

Each message is a key with a short TTL, `00 ff pub{CHANNEL}STAMP`, whose value is a format byte
followed by the payload. The hash tag in braces puts all messages of a channel into one shard, whose
leader delivers changes oldest first. Stamps increase with time, so listing the keys, as a watch
does after a leader election, gives the same order. The cluster authorizes access to such a key as
if it were the channel's name.
"""

import re
from random import Random
from typing import Final

from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.protocol.internal_keys import PUBSUB_PREFIX
from shardkv.redis.data.replies import ErrorReply

MESSAGES: Final = PUBSUB_PREFIX
MESSAGE_SECONDS: Final = 30.0
"""TTL of a message, and so the longest disconnection after which subscribers miss nothing.

A watch can wait 17 seconds for a leader whose machine has stopped responding.
"""
CHANNEL_BYTES_MAX: Final = KEY_BYTES_MAX - 64
_FORMAT: Final = b"\x01"
_STAMP: Final = re.compile(rb"\}([0-9a-f]{14})[0-9a-f]{16}")


def message_key_prefix(text: bytes) -> bytes:
    """Return the key prefix for all channels whose names start with `text`."""
    if len(text) > CHANNEL_BYTES_MAX:
        raise ErrorReply(f"ERR channel name is limited to {CHANNEL_BYTES_MAX} bytes")
    # Empty braces are not a hash tag, so insert a zero byte before a leading `}`. A leading zero
    # byte is escaped the same way.
    escape = b"\0" if text[:1] in (b"}", b"\0") else b""
    return MESSAGES + escape + text


def channel_prefix(channel: bytes) -> bytes:
    """Return the key prefix of this channel's messages."""
    return (message_key_prefix(channel) if channel else MESSAGES + b"\0") + b"}"


def channel_of(key: bytes) -> bytes:
    """Return the channel of a message key, or of a prefix from `channel_prefix`."""
    return key[len(MESSAGES) : key.rfind(b"}")].removeprefix(b"\0")


def published_at(key: bytes) -> float | None:
    """Return a message's time in seconds since the epoch, or None for any other key."""
    stamp = _STAMP.fullmatch(key[-31:])
    return None if stamp is None else int(stamp[1], 16) / 1_000_000


def encode_message(text: bytes) -> bytes:
    return _FORMAT + text


def decode_message(value: bytes | None) -> bytes | None:
    """Return the published payload, or None if the key was deleted or is not a message."""
    return value[1:] if value is not None and value.startswith(_FORMAT) else None


class MessageIdGenerator:
    """Generates increasing key suffixes (stamps) that are unique across gateways."""

    def __init__(self, rng: Random) -> None:
        self._own = rng.getrandbits(64)
        self._last = 0

    def next(self, now: float) -> bytes:
        """Return the next stamp, given the current time in seconds since the epoch."""
        self._last = max(self._last + 1, int(now * 1_000_000))
        return b"%014x%016x" % (self._last, self._own)
