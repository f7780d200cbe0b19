"""Lets the data database share the files of the log database.

Values reach the data database through the Raft log. It hard-links the file that the log database
wrote for a large entry, instead of writing the bytes again. The file system counts the links, so
each database can delete its own link independently.
"""

import contextlib
import os
from collections import deque
from pathlib import Path
from typing import Final, NamedTuple

from raft.disk.large_values.references import read_range

HEAD_BYTES: Final = 64
"""Number of leading bytes of a value that may differ from the log's file. They are stored in the
reference.
"""
END_BYTES: Final = 256
"""Maximum distance between the end of a linked value and the end of its file."""
PROBE_BYTES: Final = 32
LINK_FRACTION_MIN: Final = 4 / 5
"""Minimum fraction of a file that a value must occupy to be linked, because a link retains the
whole file. A batch or a shard transfer chunk puts many values into one file.
"""
COMPARISONS_MAX: Final = 4
"""Maximum number of files compared in full when several start and end like the value."""


class ValueFile(NamedTuple):
    """A file written by the log database."""

    file: Path
    size: int
    end: bytes
    """The file's last bytes."""


class RecentValueFiles:
    """The files that the log database wrote recently, which the data database may link."""

    def __init__(self) -> None:
        self._files: deque[ValueFile] = deque(maxlen=1024)  # two threads use it, atomically

    def add(self, written: ValueFile) -> None:
        """Record a file that has been synced."""
        self._files.append(written)

    def link(self, value: bytes, to: Path) -> int | None:
        """Hard-link `to` to a file that contains `value` without its first `HEAD_BYTES`.

        Returns:
            The offset of those bytes in the file, or None if no file matches or linking fails.
        """
        length, compared = len(value) - HEAD_BYTES, 0
        first, last = value[HEAD_BYTES : HEAD_BYTES + PROBE_BYTES], value[-PROBE_BYTES:]
        for file, size, end in reversed(tuple(self._files)):
            at = end.rfind(last)
            begin = size - len(end) + at + PROBE_BYTES - length
            if at < 0 or begin < 0 or length < size * LINK_FRACTION_MIN:
                continue
            with contextlib.suppress(OSError):  # the file was deleted
                if read_range(file, begin, len(first)) != first:
                    continue
                compared += 1
                found = read_range(file, begin, length)
                if len(found) == length and value.endswith(found):
                    return begin if _try_link(file, to) else None
            if compared == COMPARISONS_MAX:
                break
        return None


def describe_file(file: Path, value: bytes) -> ValueFile:
    return ValueFile(file, len(value), value[-END_BYTES:])


def _try_link(file: Path, to: Path) -> bool:
    """Create a hard link. Return False if that fails, as across disks or at the link limit."""
    try:
        os.link(file, to)
    except OSError:
        return False
    return True
