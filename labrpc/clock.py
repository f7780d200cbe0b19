"""A monotonic clock that keeps running when an application's tests freeze time.

freezegun replaces `time.monotonic`, including the references to it that modules have imported. An
event loop that uses it never fires a timer, so no leader is elected and no call times out.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from labrpc.system.clocks import unfrozen_monotonic

monotonic: Final[Callable[[], float]] = unfrozen_monotonic()

_PROBE_SECONDS: Final = 0.02
"""Longer than a tick of any system's monotonic clock."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop as asyncio does, but with a clock that cannot be frozen."""
    loop = asyncio.new_event_loop()
    if isinstance(loop, asyncio.BaseEventLoop):  # uvloop has a clock of its own
        loop.time = monotonic  # type: ignore[method-assign]
    return loop


def is_frozen(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop takes its time from a `time.monotonic` that has been stopped."""
    if getattr(loop.time, "__func__", None) is not asyncio.BaseEventLoop.time:
        return False
    before = loop.time()
    if loop.time() == before:
        time.sleep(_PROBE_SECONDS)
    return loop.time() == before
