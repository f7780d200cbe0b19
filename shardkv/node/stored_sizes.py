"""Cheap estimates of the disk space that each shard of a replica uses.

No row is read. The disk estimates the size of a shard copy's key range, which holds everything that
moves with the shard: values, file chunks, sessions, TTLs and prepared transactions. On LevelDB, the
estimate has two known errors:

- Writes count only after a flush. A node holds up to 40 MiB of unflushed writes, or 100 MiB if its
  disk cannot keep up, and flushes when its groups become idle (`raft/host/log_trimming.py`).
- Deleted and overwritten rows count until they are compacted.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from raft.ports import Reader, SizeEstimator
from shardctrler.types import ShardId
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.store_machine import StoreMachine

REFRESH_SECONDS: Final = 5.0
"""The age at which an estimate is renewed."""
QUERY_SECONDS_MAX: Final = 0.005
"""A query stops renewing estimates after this long. LevelDB visits the metadata of every table for
each estimate, so a large database needs several queries to renew them all.
"""


class _ShardRange(NamedTuple):
    """A shard's rows. An estimate does not outlast a transfer, or a shard's absence."""

    start: bytes
    end: bytes
    phase: Phase


class _Estimate(NamedTuple):
    size: int
    made_at: float  # loop time in seconds


class StoredSizes:
    """The estimated size of each shard of one replica. Only queries cause work.

    Args:
        rows: The replica's rows. If their disk cannot estimate sizes, every shard has size 0.
        clock: Returns monotonic time in seconds, to limit the duration of a query.
    """

    def __init__(self, machine: StoreMachine, rows: Reader, clock: Callable[[], float]) -> None:
        self._machine = machine
        self._rows = rows if isinstance(rows, SizeEstimator) else None
        self._clock = clock
        self._estimates: dict[_ShardRange, _Estimate] = {}

    def latest(self) -> dict[int, int]:
        """Return the bytes of each owned, incoming and outgoing shard.

        A shard that no query has had time for yet is given the mean size of the others.
        """
        machine = self._machine
        ranges = {
            shard: _ShardRange(*machine.row_range(ShardId(shard)), record.phase)
            for shard, record in enumerate(machine.status.records)
            if record.phase is not Phase.ABSENT
        }
        if self._rows is None or not ranges:
            return dict.fromkeys(ranges, 0)
        self._renew(self._rows, list(ranges.values()))
        sizes = {span: estimate.size for span, estimate in self._estimates.items()}
        mean = sum(sizes.values()) // len(sizes)
        return {shard: sizes.get(span, mean) for shard, span in ranges.items()}

    def _renew(self, rows: SizeEstimator, ranges: list[_ShardRange]) -> None:
        """Renew the missing and expired estimates, oldest first, and drop those of other ranges."""
        now = asyncio.get_running_loop().time()
        deadline = self._clock() + QUERY_SECONDS_MAX
        known = {span: self._estimates[span] for span in ranges if span in self._estimates}
        ages = {span: now - known[span].made_at if span in known else inf for span in ranges}
        expired = [span for span in ranges if ages[span] >= REFRESH_SECONDS]
        for span in sorted(expired, key=ages.__getitem__, reverse=True):
            known[span] = _Estimate(rows.size(span.start, span.end), now)
            if self._clock() >= deadline:
                break
        self._estimates = known
