"""Lists the open file descriptors of the test process."""

import os
from contextlib import suppress


def open_descriptors() -> set[tuple[str, str]]:
    """Return the number and target of each open descriptor.

    Compare these sets rather than counts, because the garbage collector or another thread may close
    a descriptor of an earlier test at any time.
    """
    found = set()
    for number in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # It was closed after the listing.
            found.add((number, os.readlink(f"/proc/self/fd/{number}")))
    return found
