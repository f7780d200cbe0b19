"""Waits for locks, conditions and queues, which pass control to the seed's scheduler."""

import asyncio
import queue
import sys
from _thread import LockType, allocate_lock
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from types import BuiltinMethodType, SimpleNamespace
from typing import Any, Final

from simulator.applications import calls
from simulator.applications.processes import Process

SLEEP_SECONDS_MIN: Final = 0.001
POLL_SECONDS_MAX: Final = 0.5
PIPE_POLL_SECONDS: Final = 0.1
_acquire: Final = LockType.acquire
_get: Final = queue.SimpleQueue.get
_put: Final = queue.SimpleQueue.put


def checked_timeout(seconds: float) -> float:
    """Convert a timeout to a float, or raise what CPython raises for its type or size."""
    _acquire(allocate_lock(), True, seconds)
    return float(seconds)


def sleep(process: Process, seconds: float, /) -> None:
    if seconds < 0:
        raise ValueError("sleep length must be non-negative")
    seconds = checked_timeout(seconds)

    async def step() -> None:
        await process.before_step()
        await asyncio.sleep(max(seconds, SLEEP_SECONDS_MIN))

    process.where = calls.caller(sys._getframe(2)) or process.where
    process.wait(step)


def wait(process: Process, condition: Any, timeout: float | None = None) -> bool:
    """Implement `Condition.wait`, on which `Event`, `Queue`, `Semaphore` and `Future` are built."""
    if not condition._is_owned():
        raise RuntimeError("cannot wait on un-acquired lock")
    if timeout is not None:
        if not timeout > 0:  # A thread pool does this with a global lock held.
            return False
        timeout = checked_timeout(timeout)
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


class ConditionAcquire:
    """Replaces `Condition.acquire`. An older condition has stored the real method of its lock."""

    def __get__(self, condition: Any, owner: type | None = None) -> object:
        if condition is None:
            return self
        stored = vars(condition)["acquire"]
        return condition._lock.acquire if isinstance(stored, BuiltinMethodType) else stored

    def __set__(self, condition: object, method: object) -> None:
        vars(condition)["acquire"] = method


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
    _acquire(allocate_lock(), blocking, timeout)  # It validates the arguments.
    holders, waited = process.world.lock_holders, 0.0
    while not real(lock, False):
        if not blocking or 0 <= timeout <= waited:
            return False
        if holders.get(lock, process).has_crashed:
            advice = "create the lock in the process's function, so that a restart gets a new one"
            process.escape("a threading.Lock that a crashed process holds", advice)
        process.where = calls.caller(sys._getframe(3)) or process.where
        pause = min(SLEEP_SECONDS_MIN + waited / 10, POLL_SECONDS_MAX)
        if timeout > 0:
            pause = min(pause, float(timeout) - waited + SLEEP_SECONDS_MIN)
        process.wait(partial(asyncio.sleep, pause))
        waited += pause
    holders[lock] = process
    return True


def get(process: Process, items: Any, block: bool = True, timeout: float | None = None) -> object:
    """Implement `SimpleQueue.get`. It also polls, in case the writer has stored the real `put`."""
    if block and timeout is not None:
        if timeout < 0:
            raise ValueError("'timeout' must be a non-negative number")
        timeout = checked_timeout(timeout)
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


def put_nowait(process: Process, items: Any, /, item: object) -> None:
    put(process, items, item)


def poll_pipes(real: Callable[..., object], process: Process, pipes: object, **_: object) -> object:
    """Implement the wait of the thread that manages a `multiprocessing.pool.ThreadPool`."""
    while not (ready := real(pipes, 0)):
        process.wait(partial(asyncio.sleep, PIPE_POLL_SECONDS))
    return ready
