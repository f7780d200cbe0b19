"""Numbers that a group cannot have given before, even if it has forgotten which it gave.

A group that lost its newest entries and was recovered does not know which versions, session numbers
and copy ids it gave last. Log indexes, from which copy ids are made, are even given a second time.
So every configuration has a span of numbers of its own. What a recovery makes anew is numbered from
the span of the configuration that names the recovered group: above everything that was given
before, because no span is ever used up. A group that was never recovered counts from 1, below the
span of any configuration.
"""

from typing import Final

from raft.types import Index
from shardctrler.types import ConfigNumber
from shardkv.types import CopyId

SPAN: Final = 2**40
"""How many numbers each configuration has. More than any log index, and more than a shard ever
gives, even with `SESSIONS_SKIPPED` on top. There is room for 8 million configurations below 2^63.
"""
EPOCH: Final = SPAN // 2
"""How many versions an epoch has. More than one shard ever gives: at 20,000 puts a second they last
for most of a year. A span has room for two epochs. The second one is for the configuration with
which a backup is put back: the cluster that was backed up may have gone on, and have been recovered
by a configuration of the same number."""


def epoch_start(config: ConfigNumber) -> int:
    """Where this configuration's span begins: what was given before is below, the span above."""
    return config * SPAN


def config_of(version: int) -> ConfigNumber:
    """The configuration in whose span a version lies; 0 if it lies in none."""
    return ConfigNumber(version // SPAN)


def renewed_copy(config: ConfigNumber, index: Index) -> CopyId:
    """The id of a copy that the entry at `index` begins anew after a recovery."""
    return CopyId(epoch_start(config) + index)


def is_renewed(copy_id: CopyId) -> bool:
    """Whether a copy was begun anew after a recovery: ids of other copies are log indexes."""
    return copy_id >= SPAN
