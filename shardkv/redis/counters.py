"""The fast path of `INCR` and its relatives.

The store's `Add` accepts leading zeros and `-0`, which Redis rejects. An addition is therefore sent
directly only if the value is known to be a sum:

- If this gateway wrote the key's last known version, the addition is conditional on that version.
  Concurrent additions expect consecutive versions.
- While an addition to a validated value is in flight, further ones are sent unconditionally.

Otherwise, the value is read and validated first. That read is not a condition of the addition, so
gateways that share a counter never conflict.
"""

from collections import Counter
from typing import Final, NamedTuple
from zlib import crc32

from shardkv.client.clerk import Clerk
from shardkv.errors import NotANumber, ShardKVError, VersionMismatch
from shardkv.redis.commands.strings import integer
from shardkv.redis.data.replies import ErrorReply
from shardkv.transactions import Add
from shardkv.types import KEEP

KNOWN_MAX: Final = 16_384
"""Maximum number of counters that are remembered. The least recently used one is dropped."""


class _LastSum(NamedTuple):
    version: int
    is_shared: bool
    """Whether another writer changed the key between this gateway's last two additions."""


class Counters:
    """Adds to integers on behalf of one user."""

    def __init__(self, kv: Clerk) -> None:
        self._kv = kv
        # Keyed by checksum to bound the memory. A collision only yields a version that is wrong.
        self._known: dict[int, _LastSum] = {}
        self._adding: Counter[bytes] = Counter()

    async def add(self, name: bytes, number: int) -> int:
        """Add to a key's value, and return the sum.

        Raises:
            NotANumber: Redis would not accept the value, or the sum overflows.
        """
        trials, slot = self._kv.trials(None), crc32(name)
        last = self._known.get(slot)
        is_shared = last is not None and last.is_shared
        if name not in self._adding:
            if last is not None and not is_shared:
                self._known[slot] = _LastSum(last.version + 1, False)
                try:
                    return await self._send(name, number, last.version, False, trials.left)
                except ShardKVError as error:
                    self._known.pop(slot, None)
                    if not isinstance(error, VersionMismatch):
                        raise
            row = await self._kv.get_row(name, timeout=trials.left)
            if row.value is not None:
                try:
                    integer(row.value)
                except ErrorReply:
                    raise NotANumber from None
            is_shared = last is not None and last.version != row.version
        self._adding[name] += 1
        try:
            return await self._send(name, number, None, is_shared, trials.left)
        finally:
            self._adding[name] -= 1
            if not self._adding[name]:
                del self._adding[name]

    async def _send(
        self, name: bytes, number: int, if_version: int | None, is_shared: bool, seconds: float
    ) -> int:
        done = await self._kv.txn((), [Add(name, number, if_version, KEEP)], timeout=seconds)
        (version,), (total,) = done
        assert total is not None, "the result of an addition includes the sum"
        expected = self._known.pop(crc32(name), None)
        if if_version is not None and expected is not None:
            version = max(version, expected.version)  # Later additions are in flight.
        self._known[crc32(name)] = _LastSum(version, is_shared)
        if len(self._known) > KNOWN_MAX:
            del self._known[next(iter(self._known))]
        return total
