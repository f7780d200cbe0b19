"""The event loop and the garbage collector of a server process."""

import asyncio
import gc
from collections.abc import Callable
from typing import Final

GC_THRESHOLDS: Final = (20_000, 10, 10)
"""The garbage collector's thresholds.

A node allocates hundreds of tuples per frame but creates few reference cycles. With Python's
default of 700, collection took a fifteenth of an idle node's time.
"""


def tune_garbage_collector() -> None:
    """Make garbage collection cheaper for a server process that has finished starting."""
    gc.collect()
    gc.freeze()  # Exclude long-lived objects from future collections.
    gc.set_threshold(*GC_THRESHOLDS)


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return uvloop's factory if installed, since it about doubles message throughput."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop
    return uvloop.new_event_loop
