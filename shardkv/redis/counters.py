"""The fast path of `INCR` and its relatives.

The store's `Add` accepts leading zeros and `-0`, which Redis rejects. An addition therefore checks
that the key holds the exact text of the integer that the gateway expects. The gateway knows that
integer from a read or from its own earlier additions, so concurrent additions expect consecutive
sums and need not wait for each other.

Checks keep failing if several gateways increment one counter at the same time, or if additions are
often reordered. After repeated failures, a gateway therefore sends additions without a check for a
while. It still reads and validates the value first, unless an earlier addition is in flight.
"""

import asyncio
import math
from collections import Counter, OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from zlib import crc32

from shardkv.common.transactions import Add, TxnCheck, Value, Version
from shardkv.common.types import KEEP
from shardkv.errors import CheckFailed, NotANumber
from shardkv.redis.commands.arguments import parse_integer
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.store_client import StoreClient, internals_of, reject_file_head

KNOWN_MAX: Final = 16_384
"""Maximum number of counters that are remembered. The least recently used one is dropped."""
ATTEMPTS: Final = 3
"""A counter is contended once this many checks of one addition have failed."""
CONTENDED_SECONDS: Final = 5.0
"""How long additions to a contended counter are sent without a check."""


@dataclass(slots=True)
class _Expectation:
    value: int | None = None
    """The value after the additions in flight, or None if the key is not known to exist."""
    is_reliable: bool = False
    """Whether the last read confirmed the expectation, so that the next addition needs no read."""
    is_refuted: bool = False
    """Whether a check has failed since the last read."""
    generation: int = 0
    """Incremented by each read that sets `value`, so that older reads and failures are ignored."""
    contended_until: float = -math.inf


class Counters:
    """Adds to integers on behalf of one user."""

    def __init__(self, kv: StoreClient) -> None:
        self._kv = kv
        self._time = asyncio.get_running_loop().time
        # Keyed by checksum to bound the memory. A collision only makes a check fail.
        self._known: OrderedDict[int, _Expectation] = OrderedDict()
        self._adding: Counter[bytes] = Counter()

    async def add(self, name: bytes, number: int) -> int:
        """Add to a key's value, and return the sum.

        Raises:
            NotANumber: Redis would not accept the value, or the sum overflows.
        """
        retry_policy = internals_of(self._kv).retry_policy(None)
        expected = self._expectation(name)
        for _ in range(ATTEMPTS):
            if self._time() < expected.contended_until:
                break
            if expected.is_refuted or not (expected.is_reliable or name in self._adding):
                await self._refresh(name, expected, retry_policy.remaining)
            before, expected.value = expected.value, (expected.value or 0) + number
            check = Version(name, 0) if before is None else Value(name, b"%d" % before)
            generation = expected.generation
            with suppress(CheckFailed):
                return await self._send(name, number, [check], retry_policy.remaining)
            expected.is_refuted |= generation == expected.generation
        else:
            expected.contended_until = self._time() + CONTENDED_SECONDS
        expected.is_reliable = False
        if name not in self._adding:
            await self._read(name, retry_policy.remaining)
        return await self._send(name, number, (), retry_policy.remaining)

    def _expectation(self, name: bytes) -> _Expectation:
        expected = self._known.setdefault(slot := crc32(name), _Expectation())
        self._known.move_to_end(slot)
        if len(self._known) > KNOWN_MAX:
            self._known.popitem(last=False)
        return expected

    async def _refresh(self, name: bytes, expected: _Expectation, seconds: float) -> None:
        """Set the expectation from a read, unless a concurrent read has finished first."""
        generation = expected.generation
        found = await self._read(name, seconds)
        if generation == expected.generation:
            expected.is_reliable, expected.value = expected.value in (None, found), found
            expected.is_refuted = False
            expected.generation += 1

    async def _read(self, name: bytes, seconds: float) -> int | None:
        row = reject_file_head(name, await internals_of(self._kv).read_row(name, seconds))
        try:
            return None if row.value is None else parse_integer(row.value)
        except ErrorReply:
            raise NotANumber from None

    async def _send(
        self, name: bytes, number: int, checks: Sequence[TxnCheck], seconds: float
    ) -> int:
        self._adding[name] += 1
        try:
            done = await self._kv.txn(checks, [Add(name, number, None, KEEP)], timeout=seconds)
        finally:
            self._adding[name] -= 1
            if not self._adding[name]:
                del self._adding[name]
        (total,) = done.numbers
        assert total is not None, "the result of an addition includes the sum"
        return total
