"""Guards the MANIFEST, which lists a database's tables, and CURRENT, which names the MANIFEST.

LevelDB rewrites both only when it opens a database, and then appends to the MANIFEST through
one descriptor. A repair writes a new file and makes that descriptor refer to it.
"""

import os
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final
from zlib import crc32

from labrpc.system.descriptors import writer_of
from labrpc.system.locks import take_lock, try_lock
from raft.disk.file_formats.log_format import (
    VerifiedPrefix,
    are_valid_fragments,
    has_trailing_garbage,
    write_offset,
)
from raft.disk.integrity.damage import (
    MISSING,
    MODIFIED,
    Damage,
    check_access,
    restore,
    restoring,
    stat_or_none,
    unlinked_cause,
)
from raft.file_checks import fingerprint

CACHED_BYTES_MAX: Final = 4 * 1024 * 1024
"""This much of a MANIFEST is kept in memory, so that even a truncation can be repaired."""
HANDOVER_POLLS: Final = 2000
HANDOVER_POLL_SECONDS: Final = 0.001


class Manifest:
    """The MANIFEST and CURRENT of a database that has just been opened."""

    def __init__(self, directory: Path) -> None:
        self._current = directory / "CURRENT"
        self._name = self._current.read_bytes()
        self._current_seen = fingerprint(self._current.stat())
        self._path = directory / self._name.decode().strip()
        self._writer = writer_of(self._path)
        self._reader = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        self._opened = os.fstat(self._reader)
        content = b""
        if self._writer is not None:
            content = os.pread(self._reader, write_offset(self._writer), 0)
        self._verified = VerifiedPrefix(content)
        self._cached = bytearray(content[:CACHED_BYTES_MAX])
        self._unplaced = b""  # see `_rewrite`

    def close(self) -> None:
        os.close(self._reader)

    def looks_intact(self) -> bool:
        """Check only the status of both files. This may raise `OSError`."""
        length, found = self._verified.length, self._path.stat()
        return (
            found.st_ino == self._opened.st_ino
            and found.st_size >= length
            and fingerprint(self._current.stat()) == self._current_seen
        )

    def inspect(self, thorough: bool) -> Iterator[Damage]:
        """Check both files. Only a thorough check reads old records again."""
        cause = unlinked_cause(self._path, self._opened)
        if cause or not self._is_content_intact(thorough):
            repair = None if self._writer is None else partial(self._rewrite, self._writer)
            yield Damage(self._path, cause or MODIFIED, repair)
        yield from check_access(self._path)
        found = stat_or_none(self._current)
        if denied := check_access(self._current):
            yield from denied
        elif found is None or self._current.read_bytes() != self._name:
            cause = MISSING if found is None else MODIFIED
            yield Damage(self._current, cause, partial(restore, self._current, self._name))
            return
        if found is not None:
            self._current_seen = fingerprint(found)

    def _is_content_intact(self, thorough: bool) -> bool:
        if self._writer is None:
            return os.fstat(self._reader).st_size >= self._opened.st_size
        if self._unplaced:
            return False
        new = self._verified.extend(self._reader, write_offset(self._writer))
        if new is None:
            return False
        self._cached += new[: CACHED_BYTES_MAX - len(self._cached)]
        if thorough and not self._verified.is_unchanged(self._reader):
            return False
        return not has_trailing_garbage(self._reader, self._writer)

    def _rewrite(self, writer: int) -> None:
        """Give LevelDB a new file with every record that it has written.

        Invariant: LevelDB has written the verified prefix, then `_unplaced`, then the rest of the
        open file. `_unplaced` is what a compaction appended to the previous file while that was
        being copied. The copy is repeated until there is nothing of that kind.
        """
        self._hand_over(writer)
        while self._unplaced:
            self._path.unlink()
            self._hand_over(writer)

    def _hand_over(self, writer: int) -> None:
        end = write_offset(writer)
        cached = len(self._cached)
        length = self._verified.length
        prefix = bytes(self._cached) + os.pread(self._reader, length - cached, cached)
        rest = os.pread(self._reader, end - length, length)
        is_complete = crc32(prefix) == self._verified.checksum and length + len(rest) == end
        if not is_complete or not are_valid_fragments(self._unplaced + rest, length):
            raise OSError("some of its records are lost")
        content = prefix + self._unplaced + rest
        with restoring(self._path, content) as new, self._path.open("rb") as reader:
            take_lock(writer)
            os.dup2(new, writer, inheritable=False)
            self._wait_for_last_write()
            late = os.pread(self._reader, max(0, os.fstat(self._reader).st_size - end), end)
            self._unplaced = late if are_valid_fragments(late, len(content)) else b""
            os.dup2(reader.fileno(), self._reader, inheritable=False)
            self._opened = os.fstat(new)
            self._verified = VerifiedPrefix(content)
            self._cached = bytearray(content[:CACHED_BYTES_MAX])

    def _wait_for_last_write(self) -> None:
        """Wait for the lock on the old file, which is released once no system call uses it.

        The wait is limited, because a forked child may hold the file too.
        """
        for _ in range(HANDOVER_POLLS):
            if try_lock(self._reader, shared=True):
                return
            time.sleep(HANDOVER_POLL_SECONDS)
