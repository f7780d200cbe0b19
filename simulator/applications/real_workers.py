"""Waits for a thread from before the test when simulated code gives it a job through a `Queue`.

Such a thread runs in real time. Without the wait, the test's simulated timeouts would race with it,
and it could still be working after the test, when its calls reach the real cluster again.
"""

import queue
import sys
import threading
import time
from _thread import LockType
from traceback import walk_stack
from typing import Any, Final

from simulator.applications.processes import Process, on_thread

WAIT_SECONDS_MAX: Final = 5.0
"""The limit for all waits of one seed, in real time. It is below the watchdog's limit."""
POLL_SECONDS: Final = 0.0002
_put: Final = queue.Queue.put
_GET_CODE: Final = queue.Queue.get.__code__


def put(process: Process, jobs: Any, /, *arguments: Any, **kwargs: Any) -> None:
    """Implement `Queue.put`."""
    idle = _count_real_waiters(jobs)
    workers = _real_consumers(process, jobs) if idle else []
    _put(jobs, *arguments, **kwargs)
    if not workers:
        return
    world = process.world
    with on_thread(None):
        began = time.monotonic() - world.real_wait_seconds
        while (
            _count_real_waiters(jobs) < idle
            and all(worker.is_alive() for worker in workers)
            and world.real_wait_seconds < WAIT_SECONDS_MAX
        ):
            time.sleep(POLL_SECONDS)
            world.real_wait_seconds = time.monotonic() - began


def _count_real_waiters(jobs: Any) -> int:
    return sum(isinstance(waiter, LockType) for waiter in jobs.not_empty._waiters.copy())


def _real_consumers(process: Process, jobs: object) -> list[threading.Thread]:
    waiting = {
        ident
        for ident, top in sys._current_frames().items()
        for frame, _ in walk_stack(top)
        if frame.f_code is _GET_CODE and frame.f_locals.get("self") is jobs
    }
    simulated = process.world.threads
    return [
        one for one in threading.enumerate() if one.ident in waiting and id(one) not in simulated
    ]
