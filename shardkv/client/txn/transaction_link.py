"""Links that send one client's transactions to one group, in frames of their own.

A cross-group transaction takes three steps, and a step costs its group about the same whether it
arrives alone or with a hundred others. The link therefore keeps concurrent callers in step:

- One frame is in flight at a time, and operations that arrive meanwhile go in the next one.
- All transactions over the same two groups prepare in one and commit in the other
  (`TransactionPending.arranged`), so they never wait behind each other's other steps.
- A `Finish`, which unlocks keys, is delayed for a few event loop iterations, because its caller
  already has its result. If the caller immediately starts another transaction, that `Prepare`
  shares the frame. Otherwise the `Finish` is sent alone and delays nothing.
- A transaction that restarted after meeting a lock would fall between two large batches from then
  on, and double the number of frames. A small batch therefore waits for the next large one, for at
  most one round.

With 100 callers, this needs 2 frames per 100 transactions instead of 15.
"""

from collections.abc import Sequence
from typing import Any, Final

from labrpc.errors import Refused
from labrpc.transport import Address
from shardctrler.rejections import is_rejection
from shardkv.client.engine.leader_link import FRAME_OPERATIONS, LeaderLink, reveals_state
from shardkv.client.engine.link import FAILURE_MEMORY_SECONDS
from shardkv.client.engine.operation import Pending
from shardkv.client.txn.transaction import CommitPending, FinishPending, shards_of
from shardkv.limits import RETRY_SECONDS
from shardkv.protocol.kv import KV_2, TOO_EARLY, Reply

AT_ONCE: Final = 3
"""Number of frames sent concurrently if others may be waiting on them, as for a lock release."""


class TransactionLink(LeaderLink):
    """A leader link for commands that need a newer RPC method."""

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self.held_up = ""
        """Why the group rejects all such frames. Unlike `failure`, redirects do not change it."""
        self.takes = False
        """Whether the group has accepted such a frame."""
        self._held_up_at = 0.0

    @property
    def recently_held_up(self) -> str:
        """`held_up` if it is recent enough to explain a timeout, and "" otherwise."""
        return self.held_up if self._loop.time() - self._held_up_at < FAILURE_MEMORY_SECONDS else ""

    def _may_pipeline(self) -> bool:
        """Pipeline eagerly, so that operations which others wait for are not queued."""
        if self.method != KV_2 and self._frames < AT_ONCE:
            return True
        return super()._may_pipeline()

    def _on_results(self, to: Address, batch: list[Pending], reply: Reply) -> None:
        if any(map(reveals_state, reply.results)):
            # Otherwise the results may only be redirects, which a group sends at any feature level.
            self.held_up = ""
            self.takes = True
        super()._on_results(to, batch, reply)

    def _on_refused(self, to: Address, batch: list[Pending], refusal: Refused) -> None:
        # A rejected handshake has the same code, but calls for another member.
        if refusal.code == TOO_EARLY and not is_rejection(refusal):
            self.failure = refusal.message
        elif refusal.code == "UNIMPLEMENTED":
            self.failure = (
                f"{to} runs an older version that does not support this operation; upgrade the node"
            )
        else:
            super()._on_refused(to, batch, refusal)
            return
        self.held_up = self.failure
        self._held_up_at = self._loop.time()
        self._again(batch)
        # The leader sent this, so no other member would respond differently.
        if refusal.code == TOO_EARLY:
            self._wait(RETRY_SECONDS)
        else:
            self._next_member(to)

    def _marked(self, batch: Sequence[Pending]) -> int:
        return sum([len(shards_of(pending)) for pending in batch])

    def _note(self, batch: Sequence[Pending], reply: Reply) -> None:
        at = 0
        for pending, result in zip(batch, reply.results, strict=True):
            for shard in shards_of(pending):
                if pending.marks is not None and reveals_state(result):
                    pending.marks.note(shard, reply.epochs[at], reply.applied)
                at += 1


DEFER_ITERATIONS: Final = 3
"""Number of event loop iterations for which a `Finish` waits to be batched.

A caller that continues immediately has submitted its next operation by then.
"""

ROUND_SECONDS_MAX: Final = 0.05
FEW: Final = 4
"""A batch is small if the previous one was more than this many times as large."""
ROUND: Final = 2.5
"""Round trips from one `Prepare` of a caller to its next, with some margin."""


class ControlLink(TransactionLink):
    """The link for two-phase commit steps. It takes the same arguments as `TransactionLink`."""

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._deferred: list[Pending] = []  # `Finish` commands that wait for the next frame.
        self._background_frames = 0  # Frames in flight that contain only those.
        self._crowd = 0  # Number of operations in the last frame.
        self._round_seconds = 0.0  # Expected time between two large batches.

    def put(self, pending: Pending) -> None:
        if type(pending) is not FinishPending or pending.sent:
            super().put(pending)
            return
        if not self._deferred:
            self._loop.call_soon(self._flush_within, DEFER_ITERATIONS)
        self._deferred.append(pending)

    def _flush_within(self, turns: int) -> None:
        """Send the waiting `Finish` commands if no frame takes them within `turns` iterations."""
        if self._deferred:
            if turns:
                self._loop.call_soon(self._flush_within, turns - 1)
            else:
                self._gather()
                self._kick()

    def _gather(self) -> None:
        """Move the `Finish` commands to the front, because queued operations may need their
        keys.
        """
        self._queue.extendleft(reversed(self._deferred))
        self._deferred.clear()

    def take_back(self) -> list[Pending]:
        self._gather()
        return super().take_back()

    def _next_batch(self) -> list[Pending]:
        if self._deferred:
            self._gather()
        batch = super()._next_batch()
        self._background_frames += _is_background(batch)
        self._crowd = len(batch)
        return batch

    async def _exchange(self, to: Address, batch: list[Pending]) -> None:
        try:
            await super()._exchange(to, batch)
        finally:
            self._background_frames -= _is_background(batch)

    def _may_send(self) -> bool:
        """Delay a small batch until the next large one is due, unless it contains a `Commit`.

        A `Commit` is never delayed, because its transaction holds locks.
        """
        few = len(self._queue) < self._crowd // FEW
        if few and not [one for one in self._queue if type(one) is CommitPending]:
            return self._is_due(self._round_seconds) and super()._may_send()
        return super()._may_send()

    def _may_pipeline(self) -> bool:
        if self._frames == self._background_frames or len(self._queue) >= FRAME_OPERATIONS:
            return True
        return self._is_due(self._late_seconds)

    def _on_reply(self, to: Address, batch: list[Pending], reply: Reply, took: float) -> None:
        self._round_seconds = min(ROUND * took, ROUND_SECONDS_MAX)
        super()._on_reply(to, batch, reply, took)


def _is_background(batch: Sequence[Pending]) -> bool:
    """Return whether a batch contains only `Finish` commands, for which no caller waits."""
    if not batch or type(batch[-1]) is not FinishPending:
        return False
    return not [pending for pending in batch if type(pending) is not FinishPending]
