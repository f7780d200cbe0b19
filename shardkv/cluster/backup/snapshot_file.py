"""Random access to the rows in one file of a backup, without loading it into a database.

The file's chunks are sorted, so the first key of each is enough to find any row.
"""

import os
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from contextlib import ExitStack
from functools import lru_cache
from pathlib import Path
from typing import Final, Self

from raft.checksum import crc32
from raft.disk.state_snapshots import chunk_fields
from raft.errors import BadChunk
from shardctrler.types import CONTROLLER
from shardkv.cluster.backup import files
from shardkv.cluster.backup.create import ConsistentCut, settle_cut
from shardkv.cluster.backup.manifest import GroupFile
from shardkv.cluster.backup.rows import BackupDamaged

CACHED_CHUNKS: Final = 16


class SnapshotFile:
    """A `raft.ports.Reader` of a group's rows. Creating it reads and verifies the whole file.

    Raises:
        BackupDamaged: The file is missing or damaged. Later reads also raise this if it changes.
    """

    def __init__(self, directory: Path, group: GroupFile) -> None:
        self._name = group.name
        self._first_keys: list[bytes] = []
        self._chunks: list[tuple[int, int, int]] = []  # offset, size, checksum
        end = len(files.HEADER)
        for chunk in files.read_chunks(directory, group):
            offset = end + files.LENGTH.size
            end = offset + len(chunk)
            if fields := self._decode(chunk):
                self._first_keys.append(fields[0])
                self._chunks.append((offset, len(chunk), crc32(chunk)))
        self._file = files.open_regular_file(directory / group.name)
        self._rows = lru_cache(CACHED_CHUNKS)(self._read_rows)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def get(self, key: bytes) -> bytes | None:
        return next((value for _, value in self.range(key, key + b"\0")), None)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        first = max(bisect_right(self._first_keys, lo) - 1, 0)
        step = -1 if reverse else 1
        for number in range(first, bisect_left(self._first_keys, hi))[::step]:
            keys, values = self._rows(number)
            within = slice(bisect_left(keys, lo), bisect_left(keys, hi))
            yield from zip(keys[within][::step], values[within][::step], strict=True)

    def _read_rows(self, number: int) -> tuple[list[bytes], list[bytes]]:
        offset, size, checksum = self._chunks[number]
        chunk = os.pread(self._file.fileno(), size, offset)
        if crc32(chunk) != checksum:
            raise BackupDamaged(f"{self._name}: the file changed while it was being read")
        fields = self._decode(chunk)
        return fields[::2], fields[1::2]

    def _decode(self, chunk: bytes) -> list[bytes]:
        try:
            return chunk_fields(chunk)
        except BadChunk as error:
            raise BackupDamaged(f"{self._name}: {error}") from error


def settle_files(writer: files.BackupWriter, cut: ConsistentCut) -> ConsistentCut:
    """Apply `settle_cut` to the files that a writer has received."""
    with ExitStack() as stack:
        rows = {
            gid: stack.enter_context(SnapshotFile(writer.staging, writer.group_file(gid, group)))
            for gid, group in cut.groups.items()
            if gid != CONTROLLER
        }
        return settle_cut(cut, rows, writer)
