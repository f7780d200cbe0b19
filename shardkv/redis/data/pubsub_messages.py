"""How messages of channels lie in the store (pure).

Each is a key of its own that soon ends: `00 ff pub{CHANNEL}STAMP`, with a byte for the format
before its text. The braces put all of a channel into one shard, whose leader tells the oldest
change first. Stamps rise with the time, so a list, as a watch makes after an election, has the
same order. The cluster judges such a key as it would the channel's name.
"""

from random import Random
from typing import Final

from shardkv.limits import KEY_BYTES_MAX
from shardkv.redis.data.replies import ErrorReply

MESSAGES: Final = b"\0\xffpub{"
MESSAGE_SECONDS: Final = 30.0
"""So long a gateway may be out of touch before its subscribers miss something. A watch may wait
17 seconds for a leader whose machine has gone silent."""
CHANNEL_BYTES_MAX: Final = KEY_BYTES_MAX - 64
_FORMAT: Final = b"\x01"


def message_key_prefix(text: bytes) -> bytes:
    """What keys begin with whose channels begin with this text."""
    if len(text) > CHANNEL_BYTES_MAX:
        raise ErrorReply(f"ERR channel name is limited to {CHANNEL_BYTES_MAX} bytes")
    # Empty braces would be no tag. A zero byte keeps them apart, and is itself kept apart so.
    return MESSAGES + b"\0" * (text[:1] in (b"}", b"\0")) + text


def prefix_of(channel: bytes) -> bytes:
    """What the keys of this channel begin with."""
    return (message_key_prefix(channel) if channel else MESSAGES + b"\0") + b"}"


def channel_of(key: bytes) -> bytes:
    """Of a message's key, or of what `prefix_of` gave."""
    return key[len(MESSAGES) : key.rfind(b"}")].removeprefix(b"\0")


def stored(text: bytes) -> bytes:
    return _FORMAT + text


def text_of(value: bytes | None) -> bytes | None:
    """What was published; None: the key is gone, or is no message."""
    return value[1:] if value is not None and value.startswith(_FORMAT) else None


class MessageIdGenerator:
    """Ends of keys that rise, and that no other gateway gives."""

    def __init__(self, rng: Random) -> None:
        self._own = rng.getrandbits(64)
        self._last = 0

    def next(self, now: float) -> bytes:
        """Args:
        now: Seconds since 1970.
        """
        self._last = max(self._last + 1, int(now * 1_000_000))
        return b"%014x%016x" % (self._last, self._own)
