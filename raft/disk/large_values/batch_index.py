"""Estimates the dead space of batch files, and chooses the files to rewrite.

A table of all values would grow with the data, and looking up the old row would slow every write.
The index instead watches a few *sampled* keys of each file. When a write replaces such a key, its
share of the file counts as dead. The estimate is thus always current, and costs an idle node
nothing. It only decides what is worth examining: `rewriter.py` checks every value.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from math import ceil
from random import Random
from typing import Final

from raft.disk.large_values.batch_format import Catalog
from raft.disk.large_values.references import Reference
from raft.disk.leveldb_options import MIB

SAMPLE_BYTES: Final = 256 * 1024
SAMPLES_MIN: Final = 8
"""A file has one sample per `SAMPLE_BYTES`, but at least this many."""
DEAD_SHARE_MIN: Final = 1 / 3
"""A file is rewritten if this much of it is dead, so at most two bytes are written to free one."""
URGENT_DEAD_SHARE: Final = 1 / 2
URGENT_DEAD_BYTES: Final = 64 * MIB
"""If the dead space of all files exceeds both limits, rewrites take turns with other writes."""
SMALL_FILE_BYTES: Final = MIB
SMALL_FILES_MAX: Final = 256
"""More small files than this are merged. A slow writer would otherwise add thousands per day."""


@dataclass(slots=True, eq=False)
class BatchFile:
    """What is kept in memory for one file."""

    catalog: Reference
    size: int
    """The total size of the values."""
    dead_bytes: int = 0
    """The estimated size of the values that were overwritten or deleted."""
    dead_bytes_seen: int = 0
    """The value of `dead_bytes` at the last call of `BatchIndex.settled`."""
    is_damaged: bool = False
    """Whether a rewrite could not read it. It is then kept until `integrity/` has verified it."""

    @property
    def number(self) -> int:
        return self.catalog.file


class BatchIndex:
    """The batch files that have an index row. Only the writer thread may call the methods."""

    def __init__(self) -> None:
        self.files: dict[int, BatchFile] = {}
        self.samples: dict[bytes, tuple[BatchFile, int]] = {}
        """The file of each sampled live value, and the number of bytes that it stands for."""
        self.size = 0
        self.dead_bytes = 0
        self._empty: dict[int, BatchFile] = {}  # the files whose samples are all dead
        self._small: dict[int, BatchFile] = {}

    def add(self, location: Reference, samples: Counter[bytes], live: Iterable[bytes]) -> None:
        """Add a file, of whose `samples` the keys in `live` still refer to it."""
        file = BatchFile(location, samples.total())
        self.files[file.number] = file
        self.size += file.size
        if file.size < SMALL_FILE_BYTES:
            self._small[file.number] = file
        dead_bytes = file.size
        for key in live:
            self.samples[key] = file, samples[key]
            dead_bytes -= samples[key]
        self._count_dead(file, dead_bytes)

    def discard(self, key: bytes) -> None:
        """Record that a key is being overwritten or deleted."""
        if key in self.samples:
            self._count_dead(*self.samples.pop(key))

    def _count_dead(self, file: BatchFile, size: int) -> None:
        file.dead_bytes += size
        self.dead_bytes += size
        if file.dead_bytes == file.size:
            self._empty[file.number] = file

    def revive(self, file: BatchFile, key: bytes, size: int) -> None:
        """If a file has no live sample, let the live value of `key` stand for `size` bytes."""
        if self._empty.pop(file.number, None) is not None:
            self.samples[key] = file, size
            self._count_dead(file, -size)

    def remove(self, file: BatchFile) -> None:
        """Remove a file, all of whose keys have been discarded."""
        del self.files[file.number], self._empty[file.number]
        self._small.pop(file.number, None)
        self.size -= file.size
        self.dead_bytes -= file.size

    def has_urgent_work(self, *, merge: bool) -> bool:
        """Return whether `urgent` may find a file. Any thread may call this."""
        return bool(self._empty) or self._is_mostly_dead() or (merge and self._is_fragmented())

    def _is_mostly_dead(self) -> bool:
        return self.dead_bytes > max(URGENT_DEAD_BYTES, self.size * URGENT_DEAD_SHARE)

    def _is_fragmented(self) -> bool:
        return len(self._small) > SMALL_FILES_MAX

    def empty(self) -> list[BatchFile]:
        """Return the files whose samples are all dead."""
        return _undamaged(self._empty.values())

    def urgent(self, *, merge: bool) -> list[BatchFile]:
        """Return the files that should not wait for the periodic check.

        Args:
            merge: Whether small files live long enough to be worth merging.
        """
        chosen = self.empty()
        if not chosen and self._is_mostly_dead():
            chosen = self.deadest(URGENT_DEAD_SHARE)
        if not chosen and merge:
            small = _undamaged(self._small.values())
            chosen = small if len(small) > SMALL_FILES_MAX else []
        return chosen

    def settled(self) -> list[BatchFile]:
        """Return the files that are worth rewriting and have lost no sample since the last call.

        A file that is still being overwritten will soon be cheaper to rewrite, or entirely dead.
        """
        candidates = self.deadest(DEAD_SHARE_MIN)
        chosen = [file for file in candidates if file.dead_bytes == file.dead_bytes_seen]
        for file in candidates:
            file.dead_bytes_seen = file.dead_bytes
        return chosen

    def deadest(self, share_min: float) -> list[BatchFile]:
        """Return the files of which at least this share is dead, the highest share first."""
        chosen = (file for file in self.files.values() if file.dead_bytes >= file.size * share_min)
        return sorted(_undamaged(chosen), key=lambda file: -file.dead_bytes / file.size)


def _undamaged(files: Iterable[BatchFile]) -> list[BatchFile]:
    return [file for file in files if not file.is_damaged]


def draw_samples(number: int, catalog: Catalog) -> Counter[bytes]:
    """Return the sampled keys of a file, each with the number of bytes that it stands for.

    The values are cut into equal parts, and one byte of each part is drawn at random. Evenly spaced
    samples could all fall on the first keys of a shard, and miss a deleted prefix.
    """
    rng = Random(number)
    start, end = catalog.offsets[0], catalog.offsets[-1]
    stride = min(SAMPLE_BYTES, ceil((end - start) / SAMPLES_MIN))
    samples: Counter[bytes] = Counter()
    for offset in range(start, end, stride):
        length = min(stride, end - offset)
        samples[catalog.key_at(offset + rng.randrange(length))] += length
    return samples
