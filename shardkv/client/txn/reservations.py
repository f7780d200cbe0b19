"""The client's side of reservations, which keep a transaction on a busy range from starving.

`group/server/reservations.py` has the rule. A transaction function runs without a reservation
first. After a conflict, it reserves each range in every group before it lists it, and keeps the
reservations until it has committed or given up.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, Protocol

from shardctrler.types import NO_GROUP, ShardId
from shardkv.client.engine.operations import Operations
from shardkv.client.txn.transactions import Transactions
from shardkv.common.limits import RESERVED_RANGES_MAX
from shardkv.common.types import DEFERRED, Answer
from shardkv.errors import Closed, OutcomeUnknown, ShardKVError, Unavailable
from shardkv.protocol.answer_errors import error_of
from shardkv.protocol.commands import Reserve, ReservedRange

PAUSE_SECONDS_MIN: Final = 0.002
PAUSE_SECONDS_MAX: Final = 0.05
PAUSE_SHARE: Final = 0.1
"""While an older request has the range, a pause is this share of the wait so far, within bounds.

The range stays idle until the oldest waiter asks again. Doubling its pause would soon make that the
longest part of every turn.
"""
RELEASE_SECONDS: Final = 1.0
"""How long a release is retried. If it is lost, the reservation lapses."""


class ReservingClient(Protocol):
    """The members of `ClientInternals` that reservations need."""

    engine: Operations

    def transactions(self) -> Transactions: ...
    async def range_shards(self, prefix: bytes, timeout: float) -> Sequence[ShardId]: ...


class RangeReservations:
    """The ticket and the reservations of one transaction function, across its attempts.

    Args:
        clock: Returns the loop time in seconds.
        deadline: Returns the caller's deadline on that clock.

    Attributes:
        is_reserving: Whether a listing must be preceded by `reserve`.
    """

    def __init__(
        self, client: ReservingClient, clock: Callable[[], float], deadline: Callable[[], float]
    ) -> None:
        self._client = client
        self._clock = clock
        self._deadline = deadline
        self.is_reserving = False
        self._has_conflicted = False
        self._is_exclusive = False
        self._lease_ms = 0
        self._started = clock()
        self._ranges: dict[ReservedRange, None] = {}
        self._shards: dict[ShardId, None] = {}
        """All shards of the ranges. Each request picks one per group again, because shards move."""
        self.ticket = client.engine.shared.new_ticket()

    def on_conflict(self, has_written: bool) -> None:
        """Prepare for another attempt.

        Args:
            has_written: Whether the failed one wrote keys. Such transactions take turns, because
                each would make the others run again.
        """
        self.is_reserving = self._has_conflicted = True
        self._is_exclusive = self._is_exclusive or has_written
        self._lease_ms = int(2000 * (self._clock() - self._started))
        self._ranges.clear()

    async def reserve(self, bounds: ReservedRange) -> None:
        """Wait until the range is reserved in every group, and their earlier writes are applied.

        Raises:
            Unavailable: The deadline has passed.
        """
        shards = await self._client.range_shards(bounds.prefix, self._seconds)
        if not self._has_conflicted and len(self._one_per_group(shards)) == 1:
            return  # One command checks the range without locking it, so it will probably pass.
        is_first = not self._ranges
        if len(self._ranges) < RESERVED_RANGES_MAX:
            self._ranges[bounds] = None
        self._shards.update(dict.fromkeys(shards))
        waiting_since = self._clock()
        while not await self._try_reserve():
            if self._clock() >= self._deadline():
                raise Unavailable(
                    "timed out waiting behind older requests on the same range: nothing was done"
                )
            pause = PAUSE_SHARE * (self._clock() - waiting_since)
            await asyncio.sleep(min(max(PAUSE_SECONDS_MIN, pause), PAUSE_SECONDS_MAX))
        if is_first:  # The wait says nothing about how long an attempt takes.
            self._started = self._clock()

    async def _try_reserve(self) -> bool:
        """Ask every group, which also renews the reservations that were already granted."""
        details = self.ticket, self._lease_ms, self._is_exclusive, tuple(self._ranges)
        commands = [Reserve(shard, *details) for shard in self._one_per_group(self._shards)]
        sending = self._client.transactions().send_reservations(commands, self._seconds)
        try:
            await asyncio.wait([sending])
        finally:
            sending.cancel()  # This has an effect only if the caller was cancelled.
        if sending.cancelled():
            raise Unavailable("the client was closed: nothing was done")
        replies = sending.result()
        for command, reply in zip(commands, replies, strict=True):
            error = reply
            if isinstance(reply, Answer) and reply != DEFERRED:
                error = error_of(reply, shard=command.shard, group=NO_GROUP)
            if isinstance(error, OutcomeUnknown):  # A reservation changes no data.
                raise Unavailable(f"{error.cause or error}: nothing was done")
            if isinstance(error, ShardKVError):
                raise error
        return DEFERRED not in replies

    def release(self) -> None:
        """End the reservations, without waiting for the groups."""
        shards = self._one_per_group(self._shards)
        commands = [Reserve(shard, self.ticket) for shard in shards]
        self._shards.clear()
        if commands:
            with suppress(Closed):  # The reservations lapse instead.
                self._client.transactions().send_reservations(commands, RELEASE_SECONDS)

    def _one_per_group(self, shards: Iterable[ShardId]) -> Sequence[ShardId]:
        """Return one of these shards for each group that is now believed to serve any of them."""
        owners = self._client.engine.locate([*shards])
        return [*{gid: shard for shard, gid in owners.items()}.values()]

    @property
    def _seconds(self) -> float:
        return max(PAUSE_SECONDS_MAX, self._deadline() - self._clock())
