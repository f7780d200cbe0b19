"""Applies the group commit policy (`group_commit.py`) to all groups that a node leads.

Entries that are proposed in the same event loop iteration share one fsync on every node and one
frame per peer. If each group ran the policy on its own, their rounds would drift apart, and clients
that spread their writes over three groups would pay for three rounds. The groups therefore hold
their commands together and propose them together, as one *round*.

A group waits for another group's entry only while the node is *busy*. A lone client, whose
transaction sends requests to several groups, is not delayed. Neither are the others delayed by a
group that is slow or has no quorum, because its entries do not count as part of a round.
"""

import asyncio
from typing import Final, Protocol

from raft.host.group_commit import CONCURRENCY_MIN, GroupCommit
from raft.host.sender import TIMER_SLACK_SECONDS

BUSY_REQUESTS_MIN: Final = 6
"""The node is busy if a round completed and queued this many requests in total."""


class Group(Protocol):
    def flush(self) -> None:
        """Propose the queued commands."""
        ...


class Batcher:
    """Decides when the groups that share it propose their queued commands."""

    def __init__(self, concurrency_min: int = CONCURRENCY_MIN) -> None:
        self._loop = asyncio.get_running_loop()
        self._policy = GroupCommit(concurrency_min)
        self._waiting: dict[Group, None] = {}  # an ordered set of the groups with queued requests
        self._queued = 0
        self._round: set[Group] = set()  # the groups whose entries of this round are in flight
        self._answered = 0
        self._is_busy = False
        self._release_scheduled = False
        self._timer: asyncio.TimerHandle | None = None

    def add(self, group: Group, in_flight: int) -> bool:
        """Count a request that a group has queued, and return whether it is being held.

        Args:
            in_flight: The number of requests in the group's in-flight entries.
        """
        self._waiting[group] = None
        self._queued += 1
        if self._release_scheduled:
            return False
        is_light = not in_flight or in_flight + self._queued < self._policy.concurrency_min
        can_propose = is_light and not (self._is_busy and self._round)
        if can_propose and self._queued >= self._policy.expected:
            self.release_soon()
        elif self._timer is None:
            self._release_when_due()
        return not self._release_scheduled

    def resume(self, group: Group) -> None:
        """Start a round with a group that was paused, and therefore ignored earlier rounds."""
        self._waiting[group] = None
        self.release_soon()

    def on_proposed(self, group: Group, now: float, is_fast: bool) -> None:
        """Record an entry. Other groups wait for it only if its group has been fast lately."""
        self._policy.on_proposed(now)
        if is_fast:
            self._round.add(group)

    def on_applied(self, group: Group, now: float, answered: int) -> None:
        """Record that a group applied its last in-flight entry, which held `answered` requests."""
        self._round.discard(group)
        self._answered += answered
        is_busy = self._answered + self._queued >= BUSY_REQUESTS_MIN
        if self._round and (is_busy or self._is_busy):
            self._is_busy = True
            return
        self._is_busy = is_busy
        self._policy.on_applied(now, self._answered if is_busy else answered, self._queued)
        if not self._policy.expected:
            self.release_soon()  # before the replies, so that the followers work meanwhile
            return
        if self._timer is not None:
            self._timer.cancel()  # the deadline may now be earlier
        self._release_when_due()

    def _release_when_due(self) -> None:
        """Release the held requests if their deadline has arrived, or set a timer for it.

        A release does not cancel the timer, which then finds a later deadline or no requests.
        """
        self._timer = None
        if not self._waiting:
            return
        deadline = self._policy.deadline
        if deadline - self._loop.time() > TIMER_SLACK_SECONDS / 2:
            self._timer = self._loop.call_at(deadline, self._release_when_due)
        else:
            self.release_soon()

    def release_soon(self) -> None:
        """Start a round at the end of this event loop iteration, if any request is queued."""
        if self._waiting and not self._release_scheduled:
            self._release_scheduled = True
            self._loop.call_soon(self.release)

    def release(self) -> None:
        """Start a round: let every group propose what it has queued."""
        waiting, self._waiting = self._waiting, {}
        self._policy.on_batch_closed(self._queued)
        self._release_scheduled = False
        self._queued = self._answered = 0
        self._round.clear()
        for group in waiting:
            group.flush()
