"""A lock that the processes started by `shardkv up` hold until they have all exited.

The children of an `up` that was killed outlive it briefly. One that is still starting or already
exiting may hold a port without holding its directory's lock, or take either at any moment. The
children therefore inherit a locked descriptor, which the OS releases when the last one has exited.
"""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from labrpc.system.locks import try_lock, wait_for_shared_lock

FILE: Final = "children.lock"
POLL_SECONDS: Final = 0.02
QUIET_SECONDS: Final = 1.0


def acquire(data: Path) -> int:
    """Return a locked descriptor for the children to inherit. Close it, but never unlock it."""
    handle = os.open(data / FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    wait_for_shared_lock(handle)
    return handle


def wait_for_release(data: Path, seconds: float, warn: Callable[[str], None]) -> None:
    """Wait up to `seconds` for the children of an earlier `up` in this directory to exit."""
    try:
        handle = os.open(data / FILE, os.O_RDWR | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    began, has_warned = time.monotonic(), False
    try:
        while not try_lock(handle) and (waited := time.monotonic() - began) < seconds:
            if waited > QUIET_SECONDS and not has_warned:
                has_warned = True
                warn("waiting for the nodes of an earlier `shardkv up` to stop")
            time.sleep(POLL_SECONDS)
    finally:
        os.close(handle)
