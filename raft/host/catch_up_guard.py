"""Keeps a replica that catches up, by snapshot or from the log, from filling its node's disk.

It also keeps the replica's log from running far ahead of its state machine. The leader sees only
the log, and would promote the replica or hand over to it with gigabytes still to apply.

Invariant: the guard only delays or drops messages and discards incomplete snapshots, as a network
or a restart could, so it cannot affect Raft's safety. It never sees heartbeats, votes, or the
appends to a replica that has every committed entry, unless its disk is full and the leader's is
not. Client writes would then fill this disk to the last byte. If the other voters do not commit
what such a replica has dropped, the group needs it for deletes, and it accepts some more.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from raft.core.config import KIB, MIB
from raft.core.messages import AppendEntries
from raft.host.replica import Replica
from raft.host.snapshot_stream import SnapshotChunk
from raft.types import GroupId

log = logging.getLogger("raft.host")

UNCHECKED_BYTES: Final = 256 * KIB
"""A replica that lacks less than this always catches up, because it may be needed for deletes."""
UNFLUSHED_SHARE_MAX: Final = 1 / 8
"""The limit on unflushed data, as a share of the free space, which does not reflect it yet."""
SNAPSHOT_SPARE_BYTES: Final = 16 * MIB
"""Appends stop this much earlier, so that a snapshot fits after most of the data was deleted."""
REPORT_SECONDS: Final = 10.0
"""A shorter pause is not reported, because a compaction may be about to release space."""
NEEDED_SECONDS: Final = 0.5
"""Entries that are still uncommitted this long after they were dropped need this replica."""
RETRY_SECONDS_MIN: Final = 60.0
RETRY_SECONDS: Final = 3600.0
"""A discarded snapshot is retried even without more space, because deletes may have shrunk it. The
backoff doubles between these bounds.
"""
UNAPPLIED_BYTES_MAX: Final = 4 * MIB
"""Appends wait while more than this is committed but not applied."""
APPLY_POLL_SECONDS: Final = 0.005
APPLY_STALL_SECONDS: Final = 0.5
"""Appends stop waiting if nothing is applied for this long, because a quorum may need them."""


def catch_up_headroom(total_bytes: int, received_bytes: int) -> int:
    """Return the free space that a volume keeps to flush and compact what a replica received."""
    return min(64 * MIB, total_bytes // 6, 2 * received_bytes)


@dataclass(slots=True)
class _CatchUp:
    received: int = 0
    free_max: int = 0
    stopped_at: float = inf
    needed: int = 0  # the free space from which a discarded snapshot is worth another attempt
    backoff: float = RETRY_SECONDS_MIN / 2
    dropped_at: float = inf  # when an append of uncommitted entries was first dropped
    waiting: list[tuple[AppendEntries | SnapshotChunk, str]] = field(default_factory=list)
    """The messages that wait for a flush."""
    held: list[tuple[AppendEntries, str]] = field(default_factory=list)
    """The appends that wait for the state machine."""


class CatchUpGuard:
    """Admits the data for a node's lagging replicas.

    Args:
        flush: Writes the applied and staged rows to tables, and trims the logs.

    Attributes:
        read_usage: Returns the current free and total bytes of the volume.
        working_bytes: Returns the free space that the node's flushes and compactions need.
        lagging: The replicas that are catching up. The host removes those that have finished.
    """

    def __init__(self, flush: Callable[[], Awaitable[None]]) -> None:
        self.read_usage: Callable[[], tuple[int, int]] = lambda: (1 << 60, 1 << 60)
        self.working_bytes: Callable[[], int] = lambda: 0
        self.lagging: dict[Replica, _CatchUp] = {}
        self._flush = flush
        self._unflushed = 0
        self._clock = asyncio.get_running_loop().time

    @property
    def stopped(self) -> list[GroupId]:
        """The groups whose replicas cannot catch up."""
        since = self._clock() - REPORT_SECONDS
        return [r.gid for r, state in self.lagging.items() if state.stopped_at <= since]

    @property
    def warnings(self) -> list[str]:
        return [_warning(gid) for gid in self.stopped]

    def prune(self) -> None:
        """Forget the replicas that no longer follow a leader."""
        self.lagging = {r: s for r, s in self.lagging.items() if not (r.stop_reason or r.is_leader)}

    def admit(self, replica: Replica, message: AppendEntries | SnapshotChunk, sender: str) -> bool:
        """Return whether to deliver a message now. If not, it is dropped or delivered later."""
        state = self.lagging.setdefault(replica, _CatchUp())
        if isinstance(message, AppendEntries) and (
            state.held or replica.unapplied_bytes > UNAPPLIED_BYTES_MAX
        ):
            if not state.held:
                replica.spawn(self._deliver_after_apply(replica, state))
            state.held.append((message, sender))  # The leader's window limits their size.
            return False
        return self._admit_to_disk(replica, message, sender)

    def _admit_to_disk(
        self, replica: Replica, message: AppendEntries | SnapshotChunk, sender: str
    ) -> bool:
        state = self.lagging.setdefault(replica, _CatchUp())
        if isinstance(message, SnapshotChunk):
            size = len(message.data)
        else:
            size = sum([len(entry.data) for entry in message.entries])
        if state.received >= UNCHECKED_BYTES:
            free, total = self.read_usage()
            working = self.working_bytes()
            if isinstance(message, AppendEntries):
                working += min(working, SNAPSHOT_SPARE_BYTES)
            headroom = max(working, catch_up_headroom(total, state.received))
            if free <= headroom and _is_uncommitted(replica, message):
                state.dropped_at = min(state.dropped_at, now := self._clock())
                if now < state.dropped_at + NEEDED_SECONDS:
                    return False
                state.received, state.dropped_at = 0, inf
            elif not self._has_space(replica, state, free, headroom):
                return False  # Even a probe is dropped, or the leader would resend the entries.
            if state.waiting or self._unflushed > free * UNFLUSHED_SHARE_MAX:
                if not state.waiting:
                    replica.spawn(self._deliver_after_flush(replica, state))
                state.waiting.append((message, sender))
                return False
        state.received += size
        self._unflushed += size
        return True

    def _has_space(self, replica: Replica, state: _CatchUp, free: int, headroom: int) -> bool:
        now, receiver = self._clock(), replica.transfers.receiver
        state.free_max = max(state.free_max, free)
        if free > headroom and (free >= state.needed or now > state.stopped_at + state.backoff):
            state.stopped_at, state.needed = inf, 0
            return True
        if state.stopped_at == inf:
            state.stopped_at = now
            log.warning("%s", _warning(replica.gid))
            if receiver.is_incomplete:
                receiver.abort()
                state.backoff = min(2 * state.backoff, RETRY_SECONDS)
                state.needed = min(state.free_max, free + state.received) + headroom // 2
                state.received = UNCHECKED_BYTES  # The next attempt is checked from its start.
        return False

    async def _deliver_after_flush(self, replica: Replica, state: _CatchUp) -> None:
        await self._flush()
        waiting = state.waiting
        state.waiting = []
        self._unflushed = 0
        for message, sender in waiting:
            if self._admit_to_disk(replica, message, sender):
                replica.receive(message, sender)

    async def _deliver_after_apply(self, replica: Replica, state: _CatchUp) -> None:
        deadline = self._clock() + APPLY_STALL_SECONDS
        while replica.unapplied_bytes > UNAPPLIED_BYTES_MAX and self._clock() < deadline:
            applied = replica.applied
            await asyncio.sleep(APPLY_POLL_SECONDS)
            if replica.applied > applied:
                deadline = self._clock() + APPLY_STALL_SECONDS
        held, state.held = state.held, []
        for message, sender in held:
            if self._admit_to_disk(replica, message, sender):
                replica.receive(message, sender)


def _is_uncommitted(replica: Replica, message: AppendEntries | SnapshotChunk) -> bool:
    return isinstance(message, AppendEntries) and message.commit <= replica.core.log.last.index


def _warning(gid: GroupId) -> str:
    return (
        f"the replica of group {gid} has stopped catching up, because its data does not fit on the "
        "disk; free disk space or enlarge the disk"
    )
