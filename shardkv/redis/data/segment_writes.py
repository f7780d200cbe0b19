"""The writes that store large collections and remove their obsolete segments.

Every write to a home makes the executor collect garbage under it (`segment_gc.py`). A commit
therefore rewrites the home when it drops segments whose numbers it has not read.
"""

from collections.abc import Iterable
from functools import cached_property
from random import Random

from shardkv.common.transactions import TxnWrite
from shardkv.common.types import Append, Delete, Keep, Put
from shardkv.protocol.redis_segments import new_home, segment_key
from shardkv.redis.data.structures import Value
from shardkv.redis.data.tree_flush import flush
from shardkv.redis.data.values import encode_head


class SegmentWrites:
    """Collects the writes to segments and homes for one commit.

    Args:
        nonce: A number that no other commit uses, from which the new keys are derived.
    """

    def __init__(self, nonce: int) -> None:
        self.writes: list[TxnWrite] = []
        self._nonce = nonce
        self._stored_homes: set[bytes] = set()

    @cached_property
    def _rng(self) -> Random:
        return Random(self._nonce)

    def store(
        self,
        name: bytes,
        before: bytes | None,
        value: Value,
        version: int | None,
        ttl: float | Keep | None,
    ) -> TxnWrite:
        """Flush a large value, and return the write of its head. See `string_write`.

        Raises:
            RowNotLoaded: The flush needs a segment that has not been read.
            ErrorReply: An element is too long.
        """
        self._stored_homes.add(value.home)
        if value.owner == name and value.data is before and not value.effects:
            return Append(name, b"", version, ttl)  # Only the TTL or the version changes.
        value.effects.append(("FLUSH",))  # The value stops matching its stored bytes.
        if not value.home:
            value.move_to_segments(new_home(name, self._rng), name)
            self.writes.append(Put(value.home, name, 0))
        elif value.owner != name or any(tree.has_garbage for tree in value.trees):
            value.owner = name
            self.writes.append(Put(value.home, name))

        def add_segment(data: bytes) -> int:
            number = self._rng.getrandbits(63)
            self.writes.append(Put(segment_key(value.home, number), data))
            return number

        for tree in value.trees:
            flush(tree, add_segment)
            self._delete(value.home, tree.dropped)
        return Put(name, encode_head(value), version, ttl)

    def discard(self, values: Iterable[Value]) -> None:
        """Delete the segments of the values that were overwritten or deleted.

        Call this after the last `store`, which tells those apart from modified and renamed values.
        """
        for value in values:
            if value.home not in self._stored_homes:
                self.writes.append(Delete(value.home))
                for tree in value.trees:
                    numbers = [child.number for child in tree.children if child.number is not None]
                    self._delete(value.home, [*tree.dropped, *numbers])

    def _delete(self, home: bytes, numbers: Iterable[int]) -> None:
        self.writes += [Delete(segment_key(home, number)) for number in numbers]
