"""The source side of a shard transfer: when to freeze, and backpressure on writers.

The destination requests the freeze once it has reached the change rows. The source's leader grants
it when less than `FREEZE_BYTES` remains, so the time for which no group serves the shard does not
depend on the shard's size.

If the backlog does not shrink, the leader rate-limits the bytes written to the shard, and halves
the rate repeatedly. Writes wait before admission, never in the state machine. After
`STALLED_ROUNDS_MAX` rounds without progress, the leader freezes the shard regardless of the
backlog, so the transfer always finishes (L4).

This state exists only in the leader's memory. A new leader starts over, which costs only additional
rounds.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from raft.errors import RaftError
from raft.host.replica import Replica
from raft.host.rsm import ReplicatedStateMachine
from raft.ports import SizeEstimator
from shardctrler.types import ShardId
from shardkv.common.limits import (
    CHANGE_ROWS_MAX,
    CHUNK_BYTES_MAX,
    FREEZE_BYTES,
    HOLD_SECONDS,
    PACED_CHANGES_MAX,
    ROUNDS_UNTIL_SLOWER,
    SLOWED_BYTES_PER_SECOND,
    STALLED_ROUNDS_MAX,
    WRITE_OVERHEAD_BYTES,
)
from shardkv.common.types import Answer, Code, TransferId
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Freeze, cursor_counter
from shardkv.protocol.migration import PullReply, PullRequest

log = logging.getLogger("shardkv.giving")


def may_pause(cursor: bytes, *, is_frozen: bool, changes: int) -> bool:
    """Return whether a transfer at `cursor` waits for the move budget (`move_budget.py`).

    Only the initial scan of a shard that is still served does. A frozen shard is unavailable, and
    the change rows must be copied faster than clients write them. The scan also stops pausing long
    before its change log would force a restart, so pacing does not affect termination (L4).

    Args:
        changes: The length of the transfer's change log.
    """
    return cursor_counter(cursor) is None and not is_frozen and changes <= PACED_CHANGES_MAX


class TransferProgress:
    """Tracks whether a transfer is catching up with the writes to its shard.

    A round makes progress if at most half as many change rows were written as were transferred. At
    that ratio, any backlog takes at most twice as long as it would without writes. A large shard
    may therefore take many rounds without being throttled.

    The transfer still finishes (L4). The number of rounds with progress is bounded by the number of
    change rows. The number without progress is bounded by `STALLED_ROUNDS_MAX` between two resets
    of that counter, and the backlog is smaller at each reset. It is reset when the backlog has
    halved, or has shrunk over as many rounds with progress, because some rounds are slow on any
    disk, and halving a backlog of large values takes hundreds.

    `throttle_level` counts the throttling steps. Each further step halves the permitted write rate.
    """

    def __init__(self) -> None:
        self.throttle_level = 0
        self._last: tuple[int, int] | None = None
        self._stalled_rounds = 0  # consecutive rounds without progress
        self._stalled_rounds_total = 0  # rounds without progress since the last reset
        self._backlog_at_reset = 0
        self._good_rounds = 0  # rounds with progress since the last reset
        self._paid_until = 0.0  # loop time in seconds

    def record_round(self, counter: int, total: int) -> None:
        """Record a round in which the destination requests change row `counter` out of `total`."""
        last, self._last = self._last, (counter, total)
        left = total - counter
        is_good = last is None or 2 * (total - last[1]) <= counter - last[0] > 0
        if is_good:
            self._good_rounds += 1
        is_shrinking = self._good_rounds >= STALLED_ROUNDS_MAX and left < self._backlog_at_reset
        if last is None or 2 * left <= self._backlog_at_reset or is_shrinking:
            self._backlog_at_reset, self._stalled_rounds_total, self._good_rounds = left, 0, 0
        if is_good:
            self._stalled_rounds = 0
            return
        self._stalled_rounds += 1
        self._stalled_rounds_total += 1
        if self._stalled_rounds >= ROUNDS_UNTIL_SLOWER:
            self._stalled_rounds = 0
            self.throttle_level += 1

    @property
    def has_failed(self) -> bool:
        """Whether throttling has failed, so that the shard must be frozen with its backlog."""
        return self._stalled_rounds_total >= STALLED_ROUNDS_MAX

    def charge(self, size: int, restarts: int, now: float) -> float:
        """Charge `size` bytes to the rate limit, and return the delay, at most `HOLD_SECONDS`."""
        level = self.throttle_level + restarts
        if not level:
            return 0.0
        rate = SLOWED_BYTES_PER_SECOND / 2 ** (level - 1)
        self._paid_until = max(self._paid_until, now) + size / rate
        return min(self._paid_until - now, HOLD_SECONDS)


class TransferSource:
    """Serves the transfers of a group's outgoing shards from this replica.

    Args:
        feed: Provides new configurations and the addresses of the group's members.
        wake_driver: Called when the leader has work to do, because a shard was frozen or has too
            many change rows.
    """

    def __init__(
        self,
        replica: Replica,
        rsm: ReplicatedStateMachine,
        machine: StoreMachine,
        feed: ConfigFeed,
        wake_driver: Callable[[], None],
        record_time: Callable[[ShardId], Awaitable[None]],
    ) -> None:
        self.throttled = 0
        """The number of client frames delayed because a transfer was not catching up."""
        self._replica = replica
        self.rsm = rsm
        self.machine = machine
        self._feed = feed
        self._wake_driver = wake_driver
        self._record_time = record_time
        self._progress: dict[tuple[ShardId, TransferId], TransferProgress] = {}
        self._loop = asyncio.get_running_loop()

    def is_paced(self, request: PullRequest) -> bool:
        """Return whether the response to a pull should yield to this node's clients."""
        machine, shard = self.machine, request.shard
        return shard < machine.nshards and may_pause(
            request.cursor,
            is_frozen=machine.record(shard).phase is not Phase.MOVING,
            changes=machine.change_count(shard),
        )

    async def pull(self, request: PullRequest) -> PullReply:
        """Return the next chunk of a transfer from the applied state, or a rejection."""
        machine = self.machine
        if request.shard >= machine.nshards:
            return PullReply(code=Code.BAD_COMMAND)
        if request.number > machine.config_number:
            self._feed.refresh()  # this group must apply that configuration first
        if request.freeze and self.rsm.is_leader:
            await self._maybe_freeze(request)
        if self.rsm.stop_reason is not None:
            # The replica may have stopped in the middle of the entry that froze the shard. The
            # shard would then appear frozen although some of its rows were never stored.
            return PullReply(code=Code.BAD_COMMAND)
        rows = self._replica.store.reader
        pulled = machine.pull(rows, request)
        if machine.change_count(request.shard) > CHANGE_ROWS_MAX:
            self._wake_driver()
        member = self._replica.leader
        leader = "" if member is None else self._feed.address(machine.gid, member.node)
        if isinstance(pulled, Answer):
            return PullReply(code=pulled.code, leader=leader)
        chunk, end, left = pulled
        size = 0
        if isinstance(rows, SizeEstimator):
            size = rows.size(*machine.row_range(request.shard))
        return PullReply(chunk, end=end, changes_left=left, shard_bytes=size, leader=leader)

    async def _maybe_freeze(self, request: PullRequest) -> None:
        """Freeze the shard if the backlog is small or throttling has failed."""
        machine = self.machine
        shard = request.shard
        transfer_id = request.transfer_id
        record = machine.record(shard)
        counter = cursor_counter(request.cursor)
        wanted = (Phase.MOVING, request.number, transfer_id)
        if counter is None or (record.phase, record.number, record.transfer_id) != wanted:
            return
        progress = self._progress_of(shard, transfer_id)
        progress.record_round(counter, machine.change_count(shard))
        # Once writers are throttled, accept any backlog that fits in one chunk. The freeze still
        # takes one RPC and one commit, and waiting longer would only slow the writers.
        backlog_max = CHUNK_BYTES_MAX if progress.throttle_level else FREEZE_BYTES
        # Measuring the backlog reads it. The response reads it again, because it may change.
        bounded = request._replace(bytes_max=backlog_max)
        backlog = machine.pull(self._replica.store.reader, bounded)
        if isinstance(backlog, Answer) or (backlog.changes_left and not progress.has_failed):
            return
        try:
            await self._record_time(shard)  # The destination continues from the recorded time.
            await self.rsm.submit(encode(Freeze(shard, request.number, transfer_id)))
        except RaftError as error:  # the destination retries with the current leader
            log.debug("group %d: failed to freeze shard %d: %s", machine.gid, shard, error)
        self._wake_driver()

    def _progress_of(self, shard: ShardId, transfer_id: TransferId) -> TransferProgress:
        progress = self._progress.get((shard, transfer_id))
        if progress is None:
            for other in [key for key in self._progress if key[0] == shard]:
                del self._progress[other]
            progress = self._progress[shard, transfer_id] = TransferProgress()
        return progress

    async def throttle(self, writes: Iterable[tuple[ShardId, int]]) -> None:
        """Delay writes to shards whose transfers are not catching up; see `delay`."""
        delay = self.delay(writes)
        if delay:
            self.throttled += 1
            await asyncio.sleep(delay)

    def delay(self, writes: Iterable[tuple[ShardId, int]]) -> float:
        """Return the throttling delay for these writes, in seconds.

        Args:
            writes: The shard and size in bytes of each write.
        """
        longest, now = 0.0, self._loop.time()
        for shard, size in writes:
            record = self.machine.record(shard)
            if record.phase is Phase.MOVING:
                progress = self._progress_of(shard, record.transfer_id)
                cost = size + WRITE_OVERHEAD_BYTES
                longest = max(longest, progress.charge(cost, record.restarts, now))
        return longest
