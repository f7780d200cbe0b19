"""Lists the open file descriptors of the test process."""

import os
import stat
from contextlib import suppress

from labrpc.system import descriptors


def open_descriptors() -> set[tuple[int, str, int]]:
    """Return the number, mode and inode of each open descriptor.

    Compare these sets rather than counts, because the garbage collector or another thread may close
    a descriptor of an earlier test at any time.
    """
    found = set()
    for number in descriptors.open_descriptors():
        with suppress(OSError):  # It was closed after the listing.
            status = os.fstat(number)
            found.add((number, stat.filemode(status.st_mode), status.st_ino))
    return found
