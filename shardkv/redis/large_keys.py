"""The keys at which a gateway has last seen a large collection.

`DEL` and `SET` do not read a key, so they cannot tell that they orphan its segments. For these
keys, they read the head first and delete the segments too. This is only a hint: a stale entry costs
one read, and a missing one leaves the segments to the periodic sweep (`segment_gc.py`).
"""

from collections import OrderedDict
from typing import Final
from zlib import crc32

from shardkv.redis.data.values import is_segmented

KEYS_MAX: Final = 8_192
"""Maximum number of keys that are remembered. The least recently seen one is dropped."""


class LargeKeys:
    """A bounded set of store keys."""

    def __init__(self) -> None:
        self._checksums: OrderedDict[int, None] = OrderedDict()

    def __contains__(self, name: bytes) -> bool:
        return bool(self._checksums) and crc32(name) in self._checksums

    def update(self, name: bytes, data: bytes | None) -> None:
        """Record the value that a key has now, or None if it does not exist."""
        if self._checksums:
            self._checksums.pop(crc32(name), None)
        if is_segmented(data):
            self._checksums[crc32(name)] = None
            if len(self._checksums) > KEYS_MAX:
                self._checksums.popitem(last=False)
