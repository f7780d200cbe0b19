"""The limits that all transfers on one node share, whichever group they belong to."""

import asyncio
from collections.abc import Callable
from typing import Final

from labrpc.calls import BULK, Caller
from raft.core.raft import Raft
from raft.types import GroupId
from shardkv.common.limits import TRANSFER_BYTES_PER_SECOND, TRANSFERS_MAX
from shardkv.group.server.admission.write_pacing import WritePacer
from shardkv.group.server.move_budget import MoveBudget
from shardkv.util.rate_limit import RateLimit

IDLE_BATCH_CHUNKS: Final = 4
"""Number of chunks that an idle node proposes together, to share a log entry and its fsyncs."""
SLOW_CHUNK_SECONDS: Final = 0.05
"""The commit time per chunk above which chunks are proposed one at a time.

On a slow link or disk, a whole batch could delay heartbeats for as long as an election timeout.
"""
DEBT_WAIT_SECONDS_MAX: Final = 2.0
"""The longest wait for compaction. It is well below the timeout of a snapshot's chunk."""


class TransferThrottle:
    """Connects a node's `MoveBudget` to the event loop, and sizes and admits its transfers.

    The source and the destination of a transfer each protect their own clients, so neither needs to
    know the other's load or version. This class implements `raft.host.pacing.Pacer`.

    Args:
        client_operations: Returns the number of client operations that this node has served or
            replicated. Clients of other nodes depend on this node's log too.
        clock: Measures work within one event loop iteration. See `RequestMetrics`.
    """

    def __init__(self, client_operations: Callable[[], int], clock: Callable[[], float]) -> None:
        self.clock = clock
        self.budget: Final = MoveBudget()
        self.writes: Final = WritePacer()
        """Paces transfers and client writes together by compaction debt."""
        self.received: Final = RateLimit(TRANSFER_BYTES_PER_SECOND)
        """The limit on incoming shard data, which also applies to an idle node."""
        self.paused_seconds = 0.0
        """The total length of all pauses. Concurrent pauses count separately."""
        self._client_operations = client_operations
        self._loop = asyncio.get_running_loop()
        self._paused = 0  # the number of workers that are pausing now
        self._pulls: dict[GroupId, int] = {}
        self._commits_quickly = False

    # The budget

    @property
    def is_busy(self) -> bool:
        """Whether the node has recently handled client operations."""
        self._sample()
        return self.budget.load > 0

    @property
    def is_contended(self) -> bool:
        """Whether transfers and clients are competing for this node."""
        return self.budget.is_contended(self._loop.time())

    def charge(self, seconds: float, size: int) -> float:
        """Charge finished work to the budget. See `MoveBudget.charge`."""
        self._sample()
        return self.budget.charge(self._loop.time(), seconds, size)

    async def pause(self, seconds: float = 0.0, size: int = 0) -> None:
        """Charge finished work, and wait until it and all earlier work is paid off."""
        await self._sleep(self.charge(seconds, size))

    async def pause_scan(self, seconds: float) -> None:
        """Like `pause`, after a step of a scan that blocked the event loop for `seconds`."""
        self._sample()
        await self._sleep(self.budget.charge_scan(self._loop.time(), seconds))

    async def _sleep(self, pause: float) -> None:
        if pause:
            self.paused_seconds += pause
            self._paused += 1
            try:
                await asyncio.sleep(pause)
            finally:
                self._paused -= 1

    def reserve(self, size: int, core: Raft | None = None) -> "asyncio.Future[bool] | None":
        """See `raft.host.pacing.Pacer`."""
        caller = Caller(object(), priority=BULK)  # A chunk is not retried, so it keeps no credit.
        if not self.writes.is_active or self.writes.try_admit(size, caller, core):
            return None
        return self.writes.wait(size, caller, core, DEBT_WAIT_SECONDS_MAX)

    def _sample(self) -> None:
        now = self._loop.time()
        if self.budget.is_sample_due(now):
            self.budget.sample(now, self._client_operations())

    # The size of a step

    @property
    def chunk_bytes(self) -> int:
        """The size limit of a paced chunk. A client's request may have to wait for one chunk."""
        self._sample()
        return self.budget.chunk_bytes(self._paused)

    @property
    def batch_chunks(self) -> int:
        """The number of chunks that a transfer may propose together.

        All groups on a node share one WAL, so a client's write would wait for the whole batch.
        Batches are therefore used only while the node is idle, and while its chunks commit quickly.
        """
        return IDLE_BATCH_CHUNKS if self._commits_quickly and not self.is_busy else 1

    def record_commit(self, chunks: int, seconds: float) -> None:
        """Record that a batch of `chunks` chunks took `seconds` from proposal to commit."""
        self._commits_quickly = seconds <= chunks * SLOW_CHUNK_SECONDS

    # The number of incoming shards

    def record_pulls(self, gid: GroupId, count: int) -> None:
        """Record how many shards a group that is led here is pulling."""
        if count:
            self._pulls[gid] = count
        else:
            self._pulls.pop(gid, None)

    def may_start_pull(self, gid: GroupId) -> bool:
        """Return whether a group may start to pull another shard.

        Every group may pull one shard regardless of the others. No group therefore waits for the
        transfers of another, which might in turn depend on its own (L12). A busy node starts more
        only in proportion to its budget. They would only queue up for a small budget, whereas one
        transfer, which waits for each chunk to commit, cannot use a large one.
        """
        if gid not in self._pulls:
            return True
        share = self.budget.percent / 100 if self.is_busy else 1.0
        return sum(self._pulls.values()) < TRANSFERS_MAX * share
