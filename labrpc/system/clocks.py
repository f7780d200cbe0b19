"""The system's monotonic clocks."""

import sys
import time
from collections.abc import Callable
from functools import partial


def unfrozen_monotonic() -> Callable[[], float]:
    """Return a function that reads the clock of `time.monotonic`, even while a test freezes time.

    freezegun replaces `time.monotonic` and the references to it in modules. It neither changes
    `clock_gettime` nor looks into a `partial`.
    """
    if sys.platform == "win32":
        # Time may be frozen already, and Windows has no second way to read this clock.
        read = getattr(sys.modules.get("freezegun.api"), "real_monotonic", time.monotonic)
        clock = partial(read)
    elif sys.platform == "darwin":
        clock = partial(time.clock_gettime, time.CLOCK_UPTIME_RAW)
    else:
        clock = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
    return clock


def monotonic_with_suspend() -> float:
    """Return monotonic seconds, including the time during which the machine was suspended.

    Only Linux needs a special clock. The monotonic clock of Windows and `CLOCK_MONOTONIC` of macOS
    both advance during a suspend.
    """
    if sys.platform == "win32":
        seconds = unfrozen_monotonic()()
    else:
        seconds = time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    return seconds
