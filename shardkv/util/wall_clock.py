"""The wall clock. It dates files, and the deadlines of keys in an export."""

import time


def wall_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000
