"""Knobs: the size limits and timeouts of a simulated run, randomized by its seed.

Tiny limits trigger within seconds what takes weeks in production, such as log compaction, snapshots
and transfers of many chunks.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final

import raft.host.host
import shardkv.group.migration.driver
import shardkv.group.server.session_expiry
import shardkv.group.server.transfer_source
import shardkv.group.server.transfer_throttle
import shardkv.group.statemachine.execution
from raft.core.config import KIB, MIB, RaftConfig
from raft.host.host import CompactionConfig
from shardkv.common.limits import (
    CHANGE_ROWS_MAX,
    CHUNK_BYTES_MAX,
    FREEZE_BYTES,
    TRANSFERS_MAX,
    VALUE_BYTES_MAX,
)
from shardkv.group.server.session_expiry import SESSION_IDLE_SECONDS, SURVEY_SECONDS
from shardkv.group.statemachine.idempotency import AGE_STEP_SECONDS

RAFT_TIMINGS: Final = (
    (0.1, 0.5, 1.0), (0.05, 0.2, 0.5), (0.1, 0.4, 2.0), (0.5, 1.6, 2.0), (0.01, 0.04, 0.1)
)  # fmt: skip
"""Choices of (heartbeat interval, minimum election timeout, maximum election timeout)."""
TIMING_WEIGHTS: Final = (6, 6, 5, 2, 1)
SHORT_IDLE_SECONDS: Final = 4.0
SHORT_VALUE_BYTES: Final = 40
"""A value size limit that only the append lists reach within a run."""

SMALL_CHUNK_BYTES: Final = 200
"""A snapshot chunk size that is a small fraction of a group's state after a few seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Knobs:
    """The knobs of one run, in bytes and seconds. The defaults are the production values."""

    raft: RaftConfig = field(default_factory=RaftConfig)
    compaction: CompactionConfig = field(
        default_factory=lambda: CompactionConfig(log_entries_max=200, keep_entries=50)
    )
    chunk_bytes: int = CHUNK_BYTES_MAX
    housekeeping_seconds: float = 0.5
    transfers: int = TRANSFERS_MAX
    """The number of shards that a node pulls concurrently."""
    freeze_bytes: int = FREEZE_BYTES
    """A shard is frozen once less than this remains to be transferred."""
    change_rows_max: int = CHANGE_ROWS_MAX
    """A shard transfer restarts if it accumulates more change records than this."""
    session_idle_seconds: float = SESSION_IDLE_SECONDS
    """A session expires after being idle for this long."""
    value_bytes_max: int = VALUE_BYTES_MAX
    """An append that would exceed this value size is rejected."""

    @classmethod
    def draw(cls, rng: Random) -> "Knobs":
        """Return random knobs. One seed in four uses the defaults."""
        if rng.random() < 0.25:
            return cls()
        heartbeat, low, high = rng.choices(RAFT_TIMINGS, TIMING_WEIGHTS)[0]
        drawn = cls(
            raft=RaftConfig(
                heartbeat_seconds=heartbeat,
                election_seconds_min=low,
                election_seconds_max=high,
                append_bytes_max=rng.choice([1, 300, 4 * KIB, MIB]),
                inflight_messages_max=rng.choice([1, 4, 64]),
                cache_bytes_max=rng.choice([1000, 16 * MIB]),
                unapplied_bytes_max=rng.choice([1000, 16 * MIB]),
                snapshot_chunk_bytes_max=rng.choice([64, 2 * KIB, 256 * KIB]),
                snapshot_reply_seconds=rng.choice([0.5, 5.0]),
            ),
            compaction=CompactionConfig(
                log_entries_max=rng.choice([5, 20, 100, 1000]),
                keep_entries=rng.choice([0, 2, 50, 500]),
            ),
            chunk_bytes=rng.choice([64, 1000, CHUNK_BYTES_MAX]),
            housekeeping_seconds=rng.choice([0.1, 0.5]),
            transfers=rng.choice([1, TRANSFERS_MAX, 8]),
            session_idle_seconds=rng.choice([SHORT_IDLE_SECONDS, SESSION_IDLE_SECONDS]),
            freeze_bytes=rng.choice([1, 500, FREEZE_BYTES]),
            change_rows_max=rng.choice([2, 20, CHANGE_ROWS_MAX]),
            value_bytes_max=rng.choice([SHORT_VALUE_BYTES, *[VALUE_BYTES_MAX] * 3]),
        )
        # Drawn last, so that the seeds in the corpus keep their other knobs.
        windows = replace(
            drawn.raft,
            inflight_bytes_max=rng.choice([1, 1000, *[8 * MIB] * 2]),
            uncommitted_bytes_max=rng.choice([1, 1000, *[16 * MIB] * 2]),
            reads_waiting_max=rng.choice([1, 3, *[4096] * 2]),
        )
        return replace(drawn, raft=windows)

    def with_small_chunks(self) -> "Knobs":
        """Return these knobs with aggressive log compaction and multi-chunk snapshots."""
        piece = min(self.raft.snapshot_chunk_bytes_max, SMALL_CHUNK_BYTES)
        keep = min(self.compaction.keep_entries, 2)
        return replace(
            self,
            raft=replace(self.raft, snapshot_chunk_bytes_max=piece),
            compaction=replace(self.compaction, keep_entries=keep),
        )


@contextmanager
def applied_knobs(knobs: Knobs) -> Iterator[None]:
    """Patch the knobs that are module constants for the duration of a run."""
    places = (
        (vars(raft.host.host), "HOUSEKEEPING_SECONDS", knobs.housekeeping_seconds),
        (vars(shardkv.group.migration.driver), "CHUNK_BYTES_MAX", knobs.chunk_bytes),
        (vars(shardkv.group.migration.driver), "TRANSFERS_MAX", knobs.transfers),
        (vars(shardkv.group.server.transfer_throttle), "TRANSFERS_MAX", knobs.transfers),
        (vars(shardkv.group.migration.driver), "CHANGE_ROWS_MAX", knobs.change_rows_max),
        (vars(shardkv.group.server.transfer_source), "CHANGE_ROWS_MAX", knobs.change_rows_max),
        (vars(shardkv.group.server.transfer_source), "FREEZE_BYTES", knobs.freeze_bytes),
        (vars(shardkv.group.statemachine.execution), "VALUE_BYTES_MAX", knobs.value_bytes_max),
        (
            vars(shardkv.group.server.session_expiry),
            "SESSION_IDLE_SECONDS",
            knobs.session_idle_seconds,
        ),
        (
            vars(shardkv.group.server.session_expiry),
            "SURVEY_SECONDS",
            min(SURVEY_SECONDS, knobs.session_idle_seconds / 4),
        ),
        (
            vars(shardkv.group.server.session_expiry),
            "AGE_STEP_SECONDS",
            min(AGE_STEP_SECONDS, knobs.session_idle_seconds / 5),
        ),
    )
    before = [module[name] for module, name, _ in places]
    for module, name, value in places:
        module[name] = value
    try:
        yield
    finally:
        for (module, name, _), value in zip(places, before, strict=True):
            module[name] = value
