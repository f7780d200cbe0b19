"""Small programs that must have the same outcome with and without `shardkv_sim`.

No outcome may depend on scheduling or on the speed of the machine. A wait of `LONG` seconds never
runs to its end.
"""

import asyncio
import atexit
import inspect
import math
import os
import queue
import random
import sched
import signal
import threading
import time
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime
from decimal import Decimal
from functools import partial
from multiprocessing.pool import ThreadPool
from signal import SIGALRM, SIGTERM, raise_signal
from signal import signal as set_handler

SHORT, LONG = 0.002, 100
BAD_TIMEOUTS = (-2, -0.5, 0, SHORT, math.nan, math.inf, 1e30, "1", Decimal("0.001"), [])
CONDITIONS = (threading.Condition(), threading.Condition(threading.Lock()))
VARIABLE = ContextVar("variable", default="unset")
CLOSED_LOOP = asyncio.new_event_loop()
CLOSED_LOOP.close()
PROGRAMS = {}


def program(function):
    is_async = inspect.iscoroutinefunction(function)
    PROGRAMS[function.__name__] = (lambda: asyncio.run(function())) if is_async else function
    return function


def outcome(function, *arguments, **kwargs):
    """Return the function's result, or the class of its exception."""
    try:
        return function(*arguments, **kwargs)
    except (Exception, KeyboardInterrupt) as error:
        return type(error)


@contextmanager
def running(function, *arguments):
    thread = threading.Thread(target=function, args=arguments)
    thread.start()
    try:
        yield thread
    finally:
        thread.join()


def in_thread(function, *arguments):
    results = []
    with running(lambda: results.append(outcome(function, *arguments))):
        return results


def with_each_timeout(wait):
    return {repr(timeout): outcome(wait, timeout) for timeout in BAD_TIMEOUTS}


# Time and randomness


@program
def sleep_arguments():
    others = [outcome(time.sleep, -1), outcome(time.sleep, None), outcome(time.sleep, seconds=0)]
    return with_each_timeout(time.sleep), others


@program
def clock_arguments():
    return [
        outcome(time.time, 1),
        outcome(time.clock_gettime, 12345),
        outcome(time.clock_gettime_ns, "monotonic"),
        outcome(time.gmtime, 0),
        outcome(time.gmtime, at=0),
        outcome(time.asctime, None),
        outcome(time.strftime, "%Y", ()),
        outcome(time.strftime, "%Y", None),
        outcome(time.strftime, "%Y", time.gmtime(0)),
        outcome(datetime.now, "UTC"),
    ]


@program
def random_arguments():
    sizes = [outcome(os.urandom, size) for size in (-1, 0, 1.5, "1", None)]
    return sizes, outcome(os.urandom, size=0), outcome(random.Random, []), random.Random(1).random()


@program
def scheduler():
    events, order, now = sched.scheduler(), [], time.monotonic()
    for number in (2, 1, 3):
        events.enterabs(now + number * SHORT, 0, order.append, [number])
    events.run()
    return order


# Locks, conditions and queues


@program
def free_lock_arguments():
    return [
        with_each_timeout(lambda timeout: threading.Lock().acquire(timeout=timeout)),
        with_each_timeout(lambda timeout: threading.RLock().acquire(timeout=timeout)),
        outcome(threading.Lock().acquire, False, 1),
        outcome(threading.Lock().acquire, timeout=None),
        outcome(threading.Lock().acquire, None),
        outcome(threading.Lock().release),
    ]


@program
def held_lock_timeouts():
    lock = threading.Lock()
    with lock:
        return with_each_timeout(partial(lock.acquire, True))


@program
def reentrant_lock():
    lock = threading.RLock()
    with lock, lock:
        return in_thread(lock.acquire, True, SHORT), in_thread(lock.release)


@program
def event_timeouts():
    return with_each_timeout(threading.Event().wait)


@program
def condition_without_its_lock():
    return [
        [outcome(one.wait, 0), outcome(one.wait, SHORT), outcome(one.notify), repr(one)[-4:]]
        for one in (threading.Condition(), threading.Condition(threading.Lock()))
    ]


@program
def contended_global_conditions():
    def notify(condition):
        condition.acquire()
        condition.notify()
        time.sleep(SHORT)
        condition.release()

    results = []
    for condition in CONDITIONS:
        condition.acquire()
        with running(notify, condition):
            try:
                time.sleep(SHORT)
                results.append(condition.wait(LONG))
            finally:
                condition.release()
    return results


@program
def semaphores_and_barriers():
    barrier = threading.Barrier(2)
    with running(barrier.wait):
        barrier.wait()
    return [
        outcome(barrier.wait, SHORT),
        outcome(threading.BoundedSemaphore().release),
        [threading.Semaphore(0).acquire(timeout=timeout) for timeout in (-1, 0, SHORT)],
    ]


@program
def simple_queue_arguments():
    items = queue.SimpleQueue()
    return [
        with_each_timeout(partial(items.get, True)),
        outcome(items.get, False, "ignored"),
        outcome(items.put_nowait, 1, True),
        items.put(item=2),
        outcome(items.get, timeout=-1),
        outcome(items.get_nowait),
    ]


@program
def bounded_queue():
    items = queue.Queue(1)
    with running(lambda: [items.put(number) for number in range(3)]):
        taken = [items.get(), items.get()]
    return taken, [outcome(items.put, 0, timeout=timeout) for timeout in (-1, SHORT, math.inf)]


# Threads and pools


@program
def thread_misuse():
    with running(int) as thread:
        daemon = outcome(setattr, thread, "daemon", True)
    return [
        (daemon, thread.daemon, thread.is_alive()),
        outcome(thread.start),
        outcome(thread.join, "1"),
        outcome(threading.Thread().join),
        outcome(threading.Thread.__new__(threading.Thread).start),
        in_thread(lambda: threading.current_thread().join()),
    ]


@program
def join_timeouts():
    done = threading.Event()
    with running(done.wait) as thread:
        results = [outcome(thread.join, timeout) for timeout in (-1, 0, SHORT, "1")]
        results.append(thread.is_alive())
        done.set()
    return results


@program
def subclasses_with_their_own_attributes():
    def check(base):
        one = type("Subclass", (base,), {"_number": "default"})()
        default, members = one._number, {one}
        one._number = "one"
        return default, one in members

    return check(threading.Thread), check(Future)


@program
def main_thread():
    def is_main():
        return threading.current_thread() is threading.main_thread()

    return is_main(), in_thread(is_main)


@program
def thread_state():
    local, token = threading.local(), VARIABLE.set("set")
    local.value = 1
    results = in_thread(getattr, local, "value"), in_thread(VARIABLE.get)
    VARIABLE.reset(token)
    return results


@program
def pool_after_shutdown():
    with ThreadPoolExecutor(1) as pool:
        results = [*pool.map(abs, [-1, -2])]
    return results, outcome(pool.submit, int), in_thread(pool.submit, int), pool._shutdown


@program
def pool_cancels_queued_work():
    started, done = threading.Event(), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        first, second = pool.submit(lambda: started.set() or done.wait()), pool.submit(int)
        started.wait()
        early = outcome(first.result, SHORT), len(futures.wait([first], SHORT).done)
        pool.shutdown(wait=False, cancel_futures=True)
        done.set()
    return early, first.result(), second.cancelled()


@program
def pool_errors():
    with ThreadPoolExecutor(1, initializer=lambda: 1 / 0) as pool:
        return outcome(pool.submit(int).result), outcome(pool.submit, int)


@program
def multiprocessing_thread_pool():
    with ThreadPool(2) as pool:
        results = pool.map(abs, [-1, -2])
    pool.join()
    return results, outcome(pool.apply, int)


@program
def atexit_arguments():
    def callback():
        raise AssertionError("it was unregistered")

    is_returned = atexit.register(callback) is callback
    return is_returned, atexit.unregister(callback), outcome(atexit.register, 1)


# Signals


@contextmanager
def handling(number, handler):
    previous = set_handler(number, handler)
    try:
        yield
    finally:
        set_handler(number, previous)


@contextmanager
def alarms(handler):
    """Handle SIGALRM, and restore the timer of pytest-timeout afterward."""
    previous = signal.setitimer(signal.ITIMER_REAL, 0)
    with handling(SIGALRM, handler):
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, *previous)


def time_out(number, frame):
    raise TimeoutError


@program
def signal_arguments():
    return [
        [outcome(signal.signal, number, print) for number in (0, 999, "TERM", signal.SIGKILL)],
        [outcome(signal.signal, SIGTERM, handler) for handler in (None, 5)],
        [outcome(raise_signal, number) for number in (0, 999, "TERM")],
        [outcome(signal.setitimer, signal.ITIMER_REAL, seconds) for seconds in (-1, "1")],
        outcome(signal.alarm, 0.5),
        outcome(signal.getsignal, 999),
        outcome(os.kill, os.getpid(), 0),
        in_thread(signal.signal, SIGTERM, print),
    ]


@program
def signal_handlers():
    received = queue.SimpleQueue()
    senders = (
        raise_signal,
        partial(os.kill, os.getpid()),
        partial(signal.pthread_kill, threading.get_ident()),
    )
    with handling(SIGTERM, lambda number, frame: received.put((number, type(frame)))):
        return [(send(SIGTERM), received.get(timeout=LONG)) for send in senders]


@program
def ignored_and_default_signals():
    with handling(SIGTERM, signal.SIG_IGN), handling(signal.SIGINT, signal.default_int_handler):
        results = [outcome(raise_signal, one) for one in (SIGTERM, signal.SIGCHLD, signal.SIGINT)]
        return results, signal.getsignal(SIGTERM), signal.signal(SIGTERM, print)


@program
def a_handler_runs_on_the_main_thread():
    threads = []
    with (
        handling(SIGTERM, lambda *_: threads.append(threading.get_ident())),
        running(os.kill, os.getpid(), SIGTERM),
    ):
        while not threads:
            time.sleep(SHORT)
    return threads == [threading.get_ident()]


@program
def an_alarm_interrupts_a_sleep():
    def sleep():
        signal.setitimer(signal.ITIMER_REAL, SHORT)
        for _ in range(LONG):
            time.sleep(1)

    with alarms(time_out):
        return outcome(sleep), signal.getitimer(signal.ITIMER_REAL), time.sleep(SHORT)


@program
def a_sleep_continues_after_handlers():
    ticks, began = [], time.monotonic()
    with alarms(lambda *_: ticks.append(1)):
        signal.setitimer(signal.ITIMER_REAL, SHORT, SHORT)
        time.sleep(10 * SHORT)
        elapsed = time.monotonic() - began
        while len(ticks) < 3:
            time.sleep(SHORT)
        signal.signal(SIGALRM, signal.SIG_IGN)
    return elapsed >= 10 * SHORT


@program
def a_cancelled_alarm():
    with alarms(time_out):
        return signal.alarm(LONG), 0 < signal.alarm(0) <= LONG, signal.alarm(0)


# asyncio


@program
async def asyncio_signal_handlers():
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    with handling(SIGTERM, signal.SIG_DFL):
        loop.add_signal_handler(SIGTERM, stop.set)
        loop.call_later(SHORT, raise_signal, SIGTERM)
        await stop.wait()
        return [
            [loop.remove_signal_handler(SIGTERM) for _ in range(2)],
            signal.getsignal(SIGTERM),
            [outcome(loop.add_signal_handler, one, print) for one in (999, "1", signal.SIGKILL)],
            outcome(loop.add_signal_handler, SIGTERM, stop.wait),
            in_thread(loop.add_signal_handler, SIGTERM, print),
        ]


@program
def closing_a_loop_removes_its_signal_handlers():
    with handling(SIGTERM, signal.SIG_DFL):
        loop = asyncio.new_event_loop()
        loop.add_signal_handler(SIGTERM, print)
        loop.close()
        return signal.getsignal(SIGTERM), outcome(loop.add_signal_handler, SIGTERM, print)


@program
async def asyncio_timeouts_and_errors():
    async def group():
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(asyncio.sleep(LONG), name="sleeper")
            tasks.create_task(asyncio.to_thread(int, "x"))

    works = asyncio.wait_for(asyncio.sleep(LONG), SHORT), asyncio.sleep(-1), asyncio.sleep("1")
    return [*map(type, await asyncio.gather(*works, group(), return_exceptions=True))]


@program
async def asyncio_as_completed():
    work, future = asyncio.sleep(0, "once"), asyncio.get_running_loop().create_future()
    future.set_result(None)
    results = [await one for one in asyncio.as_completed(fs=[work, work])]
    return results, outcome(lambda: [*asyncio.as_completed(future)])


@program
async def asyncio_calls_from_a_thread():
    def call():
        return asyncio.run_coroutine_threadsafe(asyncio.sleep(SHORT, "done"), loop).result()

    loop = asyncio.get_running_loop()
    return await asyncio.to_thread(call), outcome(loop.close), outcome(loop.run_forever)


@program
async def asyncio_tasks_and_futures_with_attributes():
    members = {asyncio.current_task(), asyncio.get_running_loop().create_future()}
    for one in members:
        one.number = one._number = "one"
    return [one in members for one in members]


@program
async def asyncio_task_that_blocks():
    task = asyncio.current_task()
    time.sleep(SHORT)  # noqa: ASYNC251
    return asyncio.current_task() is task


@program
def an_older_loop_that_is_closed():
    return outcome(CLOSED_LOOP.call_soon_threadsafe, print), outcome(CLOSED_LOOP.run_forever)
