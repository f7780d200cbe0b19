"""Decides whose compaction debt slows down the writes of a group.

Every replica stores every write, so a leader paces by its followers' debt as well as its own
(`shardkv/node/debt_reports.py`). Invariants:

1. **The debt of the leader and of the healthiest quorum counts in full.**
2. **One sick follower cannot stop writers.** Its debt counts only up to a limit, which falls to 0
   if the follower does not recover although writes are slow.
3. **A node that does not report has no debt,** for example because it is down.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Final

from labrpc.admission.pacing import PacingQueue
from labrpc.calls import BULK, Caller
from raft.core.membership import members
from raft.core.quorum import VoterConfig
from raft.core.raft import Raft
from shardkv.protocol.commands import DeleteRange, IndexStep
from shardkv.protocol.kv import Operation, Proposal
from shardkv.protocol.monitoring import DebtReport

REPORT_SECONDS: Final = 2.0
"""For how long a report is valid."""
FOLLOWER_DEBT_MAX: Final = 0.85
"""The limit for bulk work, and for a follower that leads other groups: about 0.4 MB/s."""
ORDINARY_DEBT_MAX: Final = 0.65
"""The limit for other writes: about 3 MB/s."""
PATIENCE_MS: Final = 90_000
"""While a follower's debt is severe, both limits fall to 0 over this time."""
PACING_SECONDS: Final = 5.0
"""For how long after it last delayed a write a node reports that it is pacing."""
ROW_BYTES: Final = 64
"""What a row or a tombstone adds to a table, apart from the bytes of its command."""
_NO_REPORT: Final = DebtReport()


def stored_bytes(operations: Sequence[Operation]) -> int:
    """Estimate the bytes that the operations add to each replica's tables."""
    size = 0
    for operation in operations:
        if isinstance(operation, Proposal):
            command = operation.command
            rows = command.keys_max if isinstance(command, DeleteRange | IndexStep) else 1
            size += len(operation.data) + rows * ROW_BYTES
    return size


class WritePacer:
    """Paces the writes of all groups on a node.

    A `core` argument is the leader of the group that replicates the write, or None if only this
    node stores it.

    Attributes:
        is_active: Whether any node may have debt. If not, callers can skip the pacer.
    """

    def __init__(self) -> None:
        self.is_active = False
        self.queue: Final = PacingQueue()
        self._clock = asyncio.get_running_loop().time
        self._own = _NO_REPORT
        self._peers: dict[str, tuple[DebtReport, float]] = {}  # with the time of arrival
        self._reason = _NO_REPORT
        self._delayed_at = -inf

    @property
    def reason(self) -> DebtReport:
        """The debt for which a write was recently delayed, or an empty report."""
        return self._reason if self._clock() - self._delayed_at < PACING_SECONDS else _NO_REPORT

    def record_own(self, report: DebtReport) -> None:
        self._own = report
        self._expire_reports()

    def record_peer(self, report: DebtReport) -> None:
        self._peers[report.node] = report, self._clock()
        self._expire_reports()

    def try_admit(self, size: int, caller: Caller, core: Raft | None) -> bool:
        """Return whether a write of `size` bytes may start now."""
        debt, report = self._limiting_debt(core, caller.priority)
        if self.queue.try_admit(size, caller, debt):
            return True
        self._reason, self._delayed_at = report, self._clock()
        return False

    def wait(
        self, size: int, caller: Caller, core: Raft | None, seconds_max: float
    ) -> "asyncio.Future[bool]":
        """See `PacingQueue.wait`."""
        return self.queue.wait(size, caller, partial(self.debt, core, caller.priority), seconds_max)

    def debt(self, core: Raft | None, priority: int) -> float:
        """Return the debt by which a write is paced."""
        return self._limiting_debt(core, priority)[0]

    def _limiting_debt(self, core: Raft | None, priority: int) -> tuple[float, DebtReport]:
        self._expire_reports()
        worst = self._own.percent / 100, self._own
        if core is None or not self._peers:
            return worst
        reports = {
            id: self._peers[member.node][0]
            for id, member in members(core.membership).items()
            if member.node in self._peers
        }
        voters, now = VoterConfig.of(core.membership), self._clock()
        headroom = voters.quorum_acked(
            lambda id: 100 - reports.get(id, _NO_REPORT).percent if core.is_active(id, now) else 0
        )
        for report in reports.values():
            limit = FOLLOWER_DEBT_MAX if priority == BULK or report.leads else ORDINARY_DEBT_MAX
            limit = max(limit * (1 - report.severe_ms / PATIENCE_MS), 1 - headroom / 100)
            worst = max(worst, (min(report.percent / 100, limit), report))
        return worst

    def _expire_reports(self) -> None:
        oldest = self._clock() - REPORT_SECONDS
        for node, (report, arrived_at) in list(self._peers.items()):
            if not report.percent or arrived_at < oldest:
                del self._peers[node]
        self.is_active = bool(self._own.percent or self._peers)
