"""Waits for locks, conditions and queues, which pass control to the seed's scheduler."""

import asyncio
import queue
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any, Final

from simulator.applications import calls
from simulator.applications.processes import Process

SLEEP_SECONDS_MIN: Final = 0.001
POLL_SECONDS_MAX: Final = 0.5
_get: Final = queue.SimpleQueue.get
_put: Final = queue.SimpleQueue.put


def sleep(process: Process, seconds: float) -> None:
    async def step() -> None:
        await process.before_step()
        await asyncio.sleep(max(seconds, SLEEP_SECONDS_MIN))

    process.where = calls.caller(sys._getframe(2)) or process.where
    process.wait(step)


def wait(process: Process, condition: Any, timeout: float | None = None) -> bool:
    """Implement `Condition.wait`, on which `Event`, `Queue`, `Semaphore` and `Future` are built."""
    if timeout is not None and timeout <= 0:  # A thread pool does this with a global lock held.
        return False
    notified = asyncio.Event()
    waiter = SimpleNamespace(release=notified.set)
    process.where = calls.caller(sys._getframe(3)) or process.where
    condition._waiters.append(waiter)
    state = condition._release_save()
    try:
        return process.wait_for(notified, timeout and timeout + SLEEP_SECONDS_MIN)
    finally:
        if waiter in condition._waiters:
            condition._waiters.remove(waiter)
        with condition._lock:  # This waits in simulated time, which the next line does not.
            pass
        condition._acquire_restore(state)


def acquire(
    real: Callable[..., bool],
    process: Process,
    lock: Any,
    blocking: bool = True,
    timeout: float = -1,
) -> bool:
    """Implement `acquire` for `Lock` and `RLock`. It polls, because C code may release them."""
    if process.is_on_loop:
        return real(lock, blocking, timeout)
    holders, waited = process.world.lock_holders, 0.0
    while not real(lock, False):
        if not blocking or 0 <= timeout <= waited:
            return False
        if holders.get(lock, process).has_crashed:
            advice = "create the lock in the process's function, so that a restart gets a new one"
            process.escape("a threading.Lock that a crashed process holds", advice)
        process.where = calls.caller(sys._getframe(3)) or process.where
        pause = min(SLEEP_SECONDS_MIN + waited / 10, POLL_SECONDS_MAX)
        process.wait(partial(asyncio.sleep, pause))
        waited += pause
    holders[lock] = process
    return True


def get(process: Process, items: Any, block: bool = True, timeout: float | None = None) -> object:
    """Implement `SimpleQueue.get`. It also polls, in case the writer has stored the real `put`."""
    clock, events = process.world.loop.time, process.world.queue_events
    deadline = clock() + (inf if timeout is None else timeout) if block else 0
    while items.empty() and (left := deadline - clock()) > 0:
        event = events.setdefault(items, asyncio.Event())
        process.wait_for(event, min(left + SLEEP_SECONDS_MIN, POLL_SECONDS_MAX * 10))
    return _get(items, False)


def put(process: Process, items: Any, /, *arguments: Any, **kwargs: Any) -> None:
    _put(items, *arguments, **kwargs)
    with suppress(KeyError):  # No thread is waiting.
        process.world.queue_events.pop(items).set()
