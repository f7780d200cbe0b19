"""Keepalives, which tell the participants' leaders that a transaction's client is still working.

A leader aborts a prepared transaction after a few seconds without a `Prepare` for it
(`server/abandoned_transactions.py`). That is too short if the client is still sending data to other
shards over a slow link. The client therefore sends each participating group a `Prepare` whose
checks contradict each other.

- **W9.** A keepalive never prepares or locks anything. Its checks cannot pass in any state, so it
  is harmless if it is lost, duplicated or delayed past the end of the transaction. Only liveness
  depends on it.
- **W10.** Keepalives stop when the transaction ID is released, when the current step has used up
  its time, and when the caller times out or cancels. A dead or stuck client cannot keep keys
  locked.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from labrpc.calls import CONTROL
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client.engine.operation import Pending
from shardkv.client.txn.coordinator import KeepAlive
from shardkv.client.txn.transaction import PreparePending
from shardkv.protocol.commands import Check, CheckKind, Participant, RangeState

KEEPALIVE_SECONDS: Final = 0.5
"""The interval between keepalives. A leader waits at least four times as long."""
SEND_SECONDS: Final = 2.0
"""How long one keepalive is retried."""


class KeepAliveEngine(Protocol):
    """The methods of `ControlOperations` that keepalives need."""

    def locate(self, shards: Sequence[ShardId]) -> Mapping[ShardId, GroupId]: ...

    def start(self, pending: Pending, seconds: float) -> None: ...


def keepalive_part(part: Participant) -> Participant:
    """Return a part for the same shard whose checks can never hold (W9)."""
    key = part.checks[0].key if part.checks else part.writes[0].key
    if part.checks and part.checks[0].kind is CheckKind.RANGE:  # No range from "" to "" has a key.
        impossible = Check(CheckKind.RANGE, key, RangeState(b"", b"", 1, b""))
        return Participant(part.shard, (impossible,), ())
    return Participant(
        part.shard, (Check(CheckKind.VERSION, key, 0), Check(CheckKind.VERSION, key, None)), ()
    )


class KeepAliveTimer:
    """Sends the keepalives of one transaction ID. A transaction that ends quickly sends none.

    Args:
        engine: Returns the engine that sends them.
        step: The first step. Later ones are passed to `extend`.
        result: The future that the transaction's caller awaits.
    """

    def __init__(
        self, engine: Callable[[], KeepAliveEngine], step: KeepAlive, result: "asyncio.Future[Any]"
    ) -> None:
        self._result = result
        self._engine = engine
        self._loop = asyncio.get_running_loop()
        self._step = step
        self._until = self._loop.time() + step.seconds
        self._timer = self._loop.call_later(KEEPALIVE_SECONDS, self._tick)

    def extend(self, step: KeepAlive) -> None:
        """Continue with the participants and the time limit of a later step."""
        self._step, self._until = step, self._loop.time() + step.seconds

    def cancel(self) -> None:
        self._timer.cancel()

    def _tick(self) -> None:
        self._timer = self._loop.call_later(KEEPALIVE_SECONDS, self._tick)
        if self._loop.time() >= self._until or self._result.done():  # W10
            return
        engine = self._engine()
        (id_, floor, ticket, _), parts, _, are_pieces = self._step
        groups = engine.locate([part.shard for part in parts])
        # One keepalive covers all of a group's shards.
        for part in {groups[part.shard]: part for part in reversed(parts)}.values():
            future = self._loop.create_future()
            impossible = keepalive_part(part)
            prepare = PreparePending(future, id_, floor, impossible, None, are_pieces, ticket)
            prepare.priority = CONTROL
            engine.start(prepare, SEND_SECONDS)
