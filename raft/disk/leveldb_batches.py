"""Builds LevelDB's write batches, and decides which values go into files instead."""

from collections.abc import Iterable, Sequence
from time import sleep
from typing import Final

from raft.disk.large_values.references import REFERENCE_PREFIX
from raft.disk.large_values.store import Delete, LargeValues, Put, RetiredFile
from raft.disk.preallocation import RECORD_BYTES
from raft.ports import Write

YIELD_ROWS: Final = 256
"""The writer thread yields to the event loop after this many rows that no client waits for."""


def fill_batch(
    put: Put,
    delete: Delete,
    rows: Iterable[Write],
    retired: Sequence[RetiredFile],
    large: LargeValues,
    yields: bool,
) -> tuple[int, int]:
    """Add rows to a batch, and sync the files to which it refers. A key's last row counts.

    Args:
        retired: The batch files whose live values are all among `rows`.
        yields: Whether to let other threads run from time to time.

    Returns:
        The approximate size of the batch in the WAL, and the part of it that deletes take.
    """
    own_files, samples = large.files_by_key, large.batch_files.samples
    inline_below = large.bulk_threshold if large.is_loading or retired else large.batch_threshold
    shared: dict[bytes, bytes] = {}
    size, deleted = RECORD_BYTES, 0
    for number, (key, value) in enumerate(rows, 1):
        size += len(key) + RECORD_BYTES
        if key in own_files or key in samples:
            large.discard(key, delete)
        shared.pop(key, None)
        if value is None:
            delete(key)
            deleted += len(key) + RECORD_BYTES
        elif value >= REFERENCE_PREFIX and value.startswith(REFERENCE_PREFIX):
            size += large.put(key, value, put)
        elif len(value) < inline_below:
            size += len(value)
            put(key, value)
        elif len(value) < large.threshold:
            shared[key] = value
        else:
            size += large.put(key, value, put)
        if yields and number % YIELD_ROWS == 0:
            sleep(0)
    if shared:
        size += large.put_together(shared, put)
    for file in retired:
        large.retire(file, delete)
    large.sync()
    return size, deleted
