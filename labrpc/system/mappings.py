"""Read a file that this process has mapped into memory, even if it has been deleted."""

import mmap
import os
import sys
from pathlib import Path


def read_mapped_file(path: Path, status: os.stat_result | None, size: int) -> bytes | None:
    """Return the contents of a fully mapped file, or None if there is none. Only Linux can do this.

    Args:
        path: The name that the file had.
        status: Its earlier status, if known. Without it, a renamed file is not found.

    Raises:
        OSError: The memory cannot be read, for example because the file was truncated.
    """
    found = _find_mappings(path, status, size) if sys.platform == "linux" else []
    if len({inode for _, inode in found}) != 1:
        return None
    with Path("/proc/self/mem").open("rb", buffering=0) as memory:
        memory.seek(found[0][0])
        content = memory.read(size)
    is_still_mapped = found[0] in _find_mappings(path, status, size)
    return content if is_still_mapped and len(content) == size else None


def _find_mappings(path: Path, status: os.stat_result | None, size: int) -> list[tuple[int, int]]:
    """Return the address and inode number of each mapping of the file."""
    deleted_name = os.fsencode(path.resolve()) + b" (deleted)"
    found = []
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, mode, offset, _, inode, *name = line.split(maxsplit=5)
        start, end = (int(address, 16) for address in addresses.split(b"-"))
        is_whole = int(offset, 16) == 0 and 0 <= end - start - size < mmap.PAGESIZE
        is_same = name == [deleted_name] if status is None else int(inode) == status.st_ino
        if mode == b"r--s" and is_whole and is_same:
            found.append((start, int(inode)))
    return found
