"""The client's wall clock. It only sets the modification time of files, which nothing relies on."""

import time


def wall_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000
