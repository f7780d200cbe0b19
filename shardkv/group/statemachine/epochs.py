"""Epochs: number ranges that prevent the reuse of versions and IDs after data loss.

A group that was recovered after losing its newest log entries does not know which versions, session
IDs and transfer IDs it issued last. It even reuses log indexes, from which transfer IDs are
derived.

Each configuration therefore owns a disjoint *span* of numbers. After a recovery, new numbers come
from the span of the configuration that names the recovered group. They are higher than every number
issued earlier, because no span is ever exhausted. A group that was never recovered counts from 1,
below the span of every configuration.

A copy of a whole store has no configuration that records its loss. Versions are therefore also
raised to the time of day (`version_floor`), which is far above the spans of most clusters.
"""

from typing import Final

from raft.types import Index
from shardctrler.types import ConfigNumber
from shardkv.common.types import TransferId

CONFIG_SPAN: Final = 2**40
"""The size of each configuration's span.

It exceeds any log index and any number that a shard issues, even with `SESSIONS_SKIPPED` added.
About 8 million configurations fit below 2^63.
"""
EPOCH_SIZE: Final = CONFIG_SPAN // 2
"""The number of versions in an epoch.

This is more than one shard ever issues: at 20,000 puts per second, an epoch lasts for most of a
year. A span holds two epochs. The second is used when a backup is restored, because the original
cluster may have kept running and been recovered under a configuration with the same number.
"""
CLOCK_MICROSECONDS_MIN: Final = 1600 * CONFIG_SPAN
"""A time in 2025. A wall clock that shows an earlier one has not been set."""


def version_floor(time: int, start: int) -> int:
    """Return the number above which a shard issues versions.

    An epoch that starts beyond today's clocks has the time added, so that its versions rise too.

    Args:
        time: The time to which the versions were last raised, in microseconds, or 0.
        start: The start of the shard's epoch.
    """
    return max(start, time + max(start - CLOCK_MICROSECONDS_MIN, 0))


def epoch_start(config: ConfigNumber) -> int:
    """Return the start of a configuration's span, which is above every number issued before it."""
    return config * CONFIG_SPAN


def follows_loss(start: int) -> bool:
    """Return whether a shard's epoch began with a loss of writes, and not with a restore."""
    return start > 0 and start % CONFIG_SPAN == 0


def config_of_version(version: int) -> ConfigNumber:
    """Return the configuration whose span contains `version`, or 0 if there is none."""
    return ConfigNumber(version // CONFIG_SPAN)


def renewed_transfer_id(config: ConfigNumber, index: Index) -> TransferId:
    """Return the transfer ID of a transfer that the entry at `index` restarts after a recovery."""
    return TransferId(epoch_start(config) + index)


def is_renewed(transfer_id: TransferId) -> bool:
    """Return whether `renewed_transfer_id` issued this ID. All others are log indexes."""
    return transfer_id >= CONFIG_SPAN
