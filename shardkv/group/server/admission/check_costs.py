"""What the range checks of a command cost every replica to apply, as estimated by the leader.

A check of a few bytes may read thousands of rows and megabytes of values, so the limits on the size
of entries do not bound the time that they take. The leader therefore counts checks toward the size
of their entry, and limits those that it has proposed but not yet applied. No result depends on it.

A check stops at the first key beyond those that it declares, so a false count does not make it
cheaper than it is. Only the internal rows that a check skips are not included in the estimate.
"""

from typing import Final

from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.group.statemachine.range_checks import BYTES_MAX
from shardkv.protocol.commands import (
    ClientRequest,
    Commit,
    IndexStep,
    Prepare,
    RangeState,
    parts_of,
)

SEEK_ROWS: Final = 3
"""Finding a range in one shard takes as long as checking this many rows."""
ROW_WEIGHT: Final = 16
"""What a checked row counts toward the size of its entry, in bytes. An entry checks 4,096 rows."""
VALUE_WEIGHT: Final = 512
"""The same for a value, whose size is unknown. At worst, an entry reads 128 of the largest."""
INDEXED_ROW_WEIGHT: Final = 128
"""The same for a record that a step of an index's build examines."""
STEP_WEIGHT: Final = 16 * 1024
"""The same for the step itself. However few keys it may examine, one may have the largest value."""
VALUES_MAX: Final = BYTES_MAX // VALUE_BYTES_MAX
"""This many of the largest values exhaust what one command may read."""


def checked_rows(command: ClientRequest) -> tuple[int, int]:
    """Return the seeks that a command's checks need, and the keys that its ranges declare."""
    if not isinstance(command, Commit | Prepare) or not command.ticket:
        return 0, 0
    seeks = keys = 0
    for _, checks, _ in parts_of(command):
        seeks += len(checks)
        for _, _, state in checks:
            if isinstance(state, RangeState):
                keys += state.keys
    return seeks, keys


def weight_of(command: ClientRequest) -> int:
    """Return what a command's checks count toward the size of its entry, in bytes."""
    if isinstance(command, IndexStep):
        return STEP_WEIGHT + INDEXED_ROW_WEIGHT * command.keys_max
    seeks, keys = checked_rows(command)
    if not seeks:
        return 0
    return ROW_WEIGHT * (SEEK_ROWS * seeks + keys) + VALUE_WEIGHT * min(keys + 1, VALUES_MAX)
