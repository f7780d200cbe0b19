"""Read barriers: wait until the local state includes every previously acknowledged write.

A read first waits for a ReadIndex round (`raft/core/reads.py`) to return its read index, and then
for that index to be applied locally. All reads that are waiting when a round starts share it. Only
one round is in flight at a time, and later reads wait for the next.

The same requests measure the replica's staleness (`staleness.py`).
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raft.core.ready import ReadState
from raft.errors import NotLeader, Unavailable
from raft.host.quiescence import QuiescentRaft
from raft.host.staleness import Staleness
from raft.types import Index, Member, Role

TIMER_SLACK_SECONDS: Final = 0.01  # timers can fire early by the clock's resolution

Reads = list["asyncio.Future[None]"]


class ReadBarriers:
    """The pending read barriers of one running replica.

    Args:
        boot: The node's boot number, which makes read contexts unique across restarts.
        wake: Schedules a turn for the replica.
        leader: Returns the leader known to the replica.
    """

    __slots__ = (
        "_context_counter",
        "_context_prefix",
        "_core",
        "_expire_at",
        "_leader",
        "_loop",
        "_timer",
        "_wake",
        "in_flight",
        "ready",
        "staleness",
        "waiting",
    )  # fmt: skip

    def __init__(
        self,
        core: QuiescentRaft,
        boot: int,
        wake: Callable[[], None],
        leader: Callable[[], Member | None],
    ) -> None:
        self._core = core
        self._wake = wake
        self._leader = leader
        self._loop = asyncio.get_running_loop()
        self._context_prefix = boot.to_bytes(8, "big")
        self._context_counter = 0
        self._expire_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.waiting: Reads = []
        """Reads waiting for the next round."""
        self.in_flight: dict[bytes, Reads] = {}
        """Reads in the current round, by read context."""
        self.ready: list[tuple[Index, Reads]] = []
        """Confirmed reads waiting for their read index to be applied."""
        self.staleness = Staleness()

    def maybe_start_round(self) -> None:
        """Start the next round if reads are waiting and no round is in flight."""
        if self.in_flight and not self._maybe_expire_round():
            return
        if not self.waiting:
            return
        context = self.new_context()
        self.in_flight[context] = self.waiting
        self.waiting = []
        self.staleness.record_request(context, self._loop.time())
        self._core.read_index(context)
        if self._core.role is not Role.LEADER:
            # A partitioned non-voter has no election timer, so nothing else would wake it.
            seconds = self._core.config.election_seconds_max
            self._expire_at = self._loop.time() + seconds
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(self._expire_at + TIMER_SLACK_SECONDS, self._wake)

    def new_context(self) -> bytes:
        """Return a read context that this replica has never used, even before a restart."""
        self._context_counter += 1
        return self._context_prefix + self._context_counter.to_bytes(8, "big")

    def refresh_staleness(self, now: float) -> None:
        """Piggyback a read index request on heartbeats, to support bounded-staleness reads."""
        if self._core.config.checks_quorum and self._core.role is not Role.LEADER:
            context = self.new_context()
            self.staleness.record_request(context, now, piggybacked=True)
            self._core.read_index(context, piggybacked=True)

    def _maybe_expire_round(self) -> bool:
        """Fail a follower's round if it has timed out, and return whether it did.

        A leader's own rounds need no timeout, because they fail when it steps down.
        """
        if self._core.role is Role.LEADER or self._loop.time() < self._expire_at:
            return False
        lost, self.in_flight = self.in_flight, {}
        for futures in lost.values():
            for future in futures:
                if not future.done():
                    future.set_exception(Unavailable("the leader did not confirm the read in time"))
        return True

    def handle_read_state(self, read: ReadState, applied: Index) -> None:
        """Handle the result of a round. Index 0 is a rejection."""
        self.staleness.record_result(read, applied)
        futures = self.in_flight.pop(read.context, None)
        if futures is None:
            return
        if read.index == 0:
            for future in futures:
                if not future.done():
                    future.set_exception(NotLeader(self._leader()))
        else:
            self.ready.append((read.index, futures))
            self.release_up_to(applied)
        if self.waiting:
            self._wake()

    def release_up_to(self, applied: Index) -> None:
        """Release the reads whose read index is at most `applied`."""
        self.staleness.on_applied(applied)
        waiting: list[tuple[Index, Reads]] = []
        for index, futures in self.ready:
            if index > applied:
                if not all(future.done() for future in futures):  # otherwise all were canceled
                    waiting.append((index, futures))
                continue
            for future in futures:
                if not future.done():
                    future.set_result(None)
        self.ready = waiting

    def stop(self, error: Exception) -> None:
        """Fail all pending reads with `error`."""
        if self._timer is not None:
            self._timer.cancel()
        rounds = [self.waiting, *self.in_flight.values(), *(futures for _, futures in self.ready)]
        self.waiting = []
        self.in_flight = {}
        self.ready = []
        for futures in rounds:
            for future in futures:
                if not future.done():
                    future.set_exception(error)
