"""The background event loop thread behind the blocking client.

All cluster clients of a process share one loop, which is never closed. gRPC keeps a reference to
every loop that it was used on while any client is open, and may still call into a loop after its
client is closed.

The garbage collector runs a program's finalizers on any thread, including the loop's thread and the
storage threads that the loop waits for. Those threads never wait for the loop or take a store's
lock: they schedule a `Cleanup` or a close, and their other calls are refused.
"""

import asyncio
import contextlib
import logging
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from functools import partial
from math import inf
from types import ModuleType
from typing import Any, Final, cast
from weakref import WeakSet

from labrpc import clock
from labrpc.grpc import green_threads
from labrpc.system.support import SIGNALS_INTERRUPT_LOCKS
from labrpc.system.threads import StorageThread
from raft.host.background import cancel_and_wait, consume_exception, start_background_task
from shardkv.client import simulation_hooks
from shardkv.client.blocking import Cleanup
from shardkv.client.scope_inheritance import caller_scopes
from shardkv.errors import Closed, Forked, InvalidArgument
from shardkv.util import forks

log = logging.getLogger("shardkv.operations")


CLOSE_SECONDS: Final = 10.0
"""How long `close` waits for the loop's thread to exit."""
SIGNAL_CHECK_SECONDS: Final = 0.1
"""How often a caller of an embedded store wakes up to run signal handlers. Its loop often preempts
it between releasing the GIL and going to sleep, and a signal that arrives then does not wake it.
On Windows, no signal does, so the callers of a cluster client wake up too.
"""
_JOB_WAIT_SECONDS: Final = -1 if SIGNALS_INTERRUPT_LOCKS else SIGNAL_CHECK_SECONDS
DROP_SECONDS: Final = 2.0
"""How long a finalizer waits for an embedded store to close. It may have interrupted code that
holds a lock that closing needs, such as that of a logging handler.
"""
_POLL_SECONDS: Final = 0.001
CHAIN_SECONDS: Final = 0.0005
OWN_THREAD_MESSAGE: Final = (
    "cannot wait for the store on one of its own threads, where the garbage collector may run "
    "`__del__` methods and end generators: nothing was done. Make this call outside of a finalizer "
    "or callback, or pass it to another thread"
)
UWSGI_ADVICE: Final = "start uWSGI with --enable-threads, or set `enable-threads = true`"

Tasks = WeakSet["asyncio.Task[Any]"]
_store_tasks: ContextVar[Tasks | None] = ContextVar("shardkv_tasks", default=None)
"""The set that tracks the tasks created by a store's calls, and their descendants."""


class LoopResult[T]:
    """A future-like result of work submitted to the loop, for the thread that waits for it.

    A signal handler may run during the wait and submit more work, so the waiting thread must never
    hold a lock that the loop's thread needs. Only the loop therefore accesses the task until it is
    done.
    """

    def __init__(
        self, work: Callable[[], Awaitable[T]], loop: asyncio.AbstractEventLoop, tasks: Tasks
    ) -> None:
        """Submit the work. Raise `RuntimeError` if the loop is closed."""
        self._loop = loop
        self._work = work
        self._tasks = tasks
        self._task: asyncio.Future[T] | None = None
        self._is_done = False
        self._awaited = _acquired_lock()
        loop.call_soon_threadsafe(self._start)

    def _start(self) -> None:
        """Start the work on the loop's thread, in a task unless it returns a future.

        A coroutine created by the caller would never be awaited if Ctrl-C arrived before it was
        submitted.
        """
        _store_tasks.set(self._tasks)
        try:
            work = self._work()
            if asyncio.iscoroutine(work):
                self._task = self._loop.create_task(work, eager_start=True)
            else:
                self._task = asyncio.ensure_future(work)
        except Exception as error:  # Raised in the calling thread.
            self._task = self._loop.create_future()
            self._task.set_exception(error)
        self._task.add_done_callback(self._on_done)

    def _on_done(self, task: "asyncio.Future[T]") -> None:
        consume_exception(task)  # The caller may have left.
        self._is_done = True
        self._awaited.release()

    def wait(self, seconds: float = -1) -> bool:
        """Wait for at most `seconds`, unless that is negative. Return whether the work is done."""
        if not self._is_done:
            self._awaited.acquire(timeout=seconds)
        return self._is_done

    def result(self, seconds: float = -1) -> T:
        """Return the work's result, or raise its exception. Call this only once.

        Raises:
            Closed: The work was cancelled.
            TimeoutError: The work did not finish within `seconds`.
        """
        if not self.wait(seconds):
            raise TimeoutError
        assert self._task is not None
        if self._task.cancelled():
            raise Closed()
        try:
            return self._task.result()
        finally:  # The task's exception would form a cycle that keeps the caller's store open.
            self._task = None

    def cancel(self) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed, so nothing is running.
            self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()


class _Job:
    """One operation in an `Inbox`."""

    __slots__ = ("begin", "error", "future", "waiter")

    def __init__(self, begin: "Callable[[], asyncio.Future[Any]]") -> None:
        self.begin = begin
        self.future: asyncio.Future[Any] | None = None
        self.error: Exception | None = None
        self.waiter = _acquired_lock()

    def wake(self, future: "asyncio.Future[Any]") -> None:
        consume_exception(future)  # The caller may have left.
        self.waiter.release()


class _WakeUp:
    is_consumed = False


class Inbox:
    """Submits operations to the clients' loop without a task for each. Create it on that loop.

    Threads that arrive together share one wake-up of the loop. Invariant: while `_wake_up` is not
    over, a drain is scheduled and has not started. A wake-up is therefore published only after it
    was scheduled, so that a signal handler that raises or calls `run` can never strand a job.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._process = os.getpid()
        self._thread = threading.get_ident()
        self._jobs: deque[_Job] = deque()
        self._wake_up = _WakeUp()
        self._wake_up.is_consumed = True

    def run[T](self, begin: "Callable[[], asyncio.Future[T]]", abandon: Callable[[], None]) -> T:
        """Call `begin` on the loop, and return or raise the result of its future.

        Args:
            abandon: Called on the loop, after `begin`, if this thread is interrupted.
        """
        if os.getpid() != self._process:
            raise Forked(forks.FORKED_MESSAGE)
        if sys.is_finalizing():
            raise Closed("the interpreter is shutting down")
        if threading.get_ident() == self._thread:
            raise InvalidArgument(OWN_THREAD_MESSAGE)
        job = _Job(begin)
        try:
            self._jobs.append(job)
            if self._wake_up.is_consumed:
                wake_up = _WakeUp()
                self._loop.call_soon_threadsafe(self._drain, wake_up)
                self._wake_up = wake_up
            while not job.waiter.acquire(timeout=_JOB_WAIT_SECONDS):
                pass
        except BaseException:
            self._loop.call_soon_threadsafe(self._abandon, abandon)
            raise
        if job.error is not None:
            raise job.error
        assert job.future is not None, "the job must have started"
        result: T = job.future.result()
        return result

    def _drain(self, wake_up: _WakeUp) -> None:
        wake_up.is_consumed = True
        while self._jobs:
            job = self._jobs.popleft()
            try:
                job.future = job.begin()
            except Exception as error:  # Raised in the calling thread.
                job.error = error
                job.waiter.release()
            else:
                job.future.add_done_callback(job.wake)

    def _abandon(self, abandon: Callable[[], None]) -> None:
        self._drain(_WakeUp())
        abandon()


class SocketlessLoop(asyncio.BaseEventLoop):
    """An event loop that waits on a lock instead of a selector, for an embedded store.

    A put takes a dozen callbacks, each of which schedules the next. A selector would make a system
    call, and give up the GIL, before each of them. This loop runs them in the same order, but looks
    at its timers only when no callback is ready, or after `CHAIN_SECONDS`.
    """

    time = staticmethod(clock.monotonic)
    _ready: deque[asyncio.Handle]
    _stopping: bool

    def __init__(self) -> None:
        super().__init__()
        self._selector = self
        self._no_wake_up = threading.Lock()  # Released while a wake-up is pending.

    def _run_once(self) -> None:
        super()._run_once()  # type: ignore[misc]
        ready, until = self._ready, self.time() + CHAIN_SECONDS
        while ready and not self._stopping and self.time() < until:
            if not (handle := ready.popleft())._cancelled:
                handle._run()

    def select(self, timeout: float | None) -> None:
        self._no_wake_up.acquire(timeout=-1 if timeout is None else timeout)

    def _write_to_self(self) -> None:
        with contextlib.suppress(RuntimeError):  # A wake-up is already pending.
            self._no_wake_up.release()

    def _process_events(self, events: None) -> None:
        """Do nothing, because `select` reports no events."""


class LoopThread(threading.Thread):
    """A thread that creates, runs and closes an event loop.

    Ctrl-C can interrupt the main thread at any point, but no other thread. A loop created by the
    main thread could be left half initialized, or never be run.
    """

    loop: asyncio.AbstractEventLoop

    def __init__(self, new_loop: Callable[[], asyncio.AbstractEventLoop] | None = None) -> None:
        super().__init__(name="shardkv", daemon=True)
        self._new_loop = new_loop or clock.new_event_loop
        # Guards the next two fields and the decisions based on them.
        self._startup_lock = threading.Lock()
        self._is_wanted = True
        self._has_loop = False
        self._created = _acquired_lock()  # Released when the loop exists or could not be created.
        self._failure: Exception | None = None

    def start_loop(self) -> None:
        """Start the thread and wait for its loop. Raise the error if it cannot be created."""
        if "uwsgi" in sys.modules:  # The server puts it there before it loads an application.
            _check_uwsgi(sys.modules["uwsgi"])
        if green_threads.is_monkey_patched():
            green_threads.start_thread(self.run)
        else:
            self.start()
        self._created.acquire()
        if self._failure is not None:
            raise self._failure

    def run(self) -> None:
        try:
            is_green = green_threads.is_monkey_patched()
            loop = green_threads.NativeThreadLoop() if is_green else self._new_loop()
        except Exception as error:  # For example, the process is out of file descriptors.
            self._failure = error
            self._created.release()
            return
        try:
            with self._startup_lock:
                if not self._is_wanted:
                    return
                self.loop, self._has_loop = loop, True
            self._created.release()
            asyncio.set_event_loop(loop)
            loop.run_forever()
        finally:
            for store in unreleased_stores():
                store.on_thread_exit(self)
            loop.close()

    def needs_stop(self) -> bool:
        """Return whether a loop exists and must be stopped. If not, none will be started."""
        with self._startup_lock:
            self._is_wanted = False
            return self._has_loop

    def stop_loop(self, seconds: float) -> None:
        """Stop the loop, and wait up to `seconds` for the thread to close it."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        if self.ident is not None:
            self.join(seconds)


def _check_uwsgi(uwsgi: ModuleType) -> None:
    """Raise `InvalidArgument` if starting a thread would make the host's workers hang.

    Without `enable-threads`, which is off by default before version 2.0.27, uWSGI keeps the GIL
    while it runs its own code. A worker that is forked while a thread waits for the GIL then tries
    to hand it to that thread, which it does not have. A thread that starts after the fork is safe,
    but runs only during requests.
    """
    if getattr(uwsgi, "has_threads", True):
        return
    will_fork = uwsgi.worker_id() == 0 and (uwsgi.masterpid() != 0 or uwsgi.numproc > 1)
    if will_fork:
        raise InvalidArgument(
            "cannot open a store before uWSGI forks its workers, because threads are disabled and "
            f"the workers would hang; {UWSGI_ADVICE}"
        )
    log.warning(
        "uWSGI has threads disabled, so locks, leases and watches are not maintained between "
        "requests; %s",
        UWSGI_ADVICE,
    )


def _acquired_lock() -> "threading.Lock | green_threads.OneShotEvent":
    """Return an acquired lock, for the loop's thread to release."""
    if green_threads.is_monkey_patched():
        return green_threads.OneShotEvent()
    lock = threading.Lock()
    lock.acquire()
    return lock


_shared: dict[int, LoopThread] = {}
_unreleased: "set[RunningStore[Any]]" = set()
_creation_locks: dict[int, threading.RLock] = {}


def process_init_lock() -> threading.RLock:
    """Return the lock that guards per-process initialization.

    Each process has its own, because a lock that another thread held during a fork would never be
    released in the child.
    """
    return _creation_locks.setdefault(os.getpid(), threading.RLock())


def shared_loop_thread() -> LoopThread:
    """Return the loop thread that all cluster clients of this process share."""
    with process_init_lock():
        if (thread := _shared.get(os.getpid())) is None:
            thread = LoopThread()
            try:
                thread.start_loop()
                thread.loop.set_task_factory(_tracking_task_factory)
            except BaseException:
                if thread.needs_stop():
                    thread.stop_loop(CLOSE_SECONDS)
                raise
            _shared[os.getpid()] = thread
        return thread


def _must_not_wait_for(thread: LoopThread | None) -> bool:
    """Return whether the calling thread could deadlock by waiting for a loop that has started."""
    current = threading.current_thread()
    if current is thread or isinstance(current, StorageThread) or green_threads.is_in_gevent_hub():
        return True
    # Under gevent and eventlet, the loop runs in a native thread that `threading` does not know.
    return thread is not None and asyncio._get_running_loop() is thread.loop


def check_can_open(*, is_client: bool) -> None:
    """Raise `InvalidArgument` if the calling thread must not wait for a store to open."""
    if _must_not_wait_for(_shared.get(os.getpid()) if is_client else None):
        raise InvalidArgument(OWN_THREAD_MESSAGE)


def unreleased_stores() -> "list[RunningStore[Any]]":
    """Return the stores of this process that are open or are still closing."""
    return [store for store in _unreleased.copy() if store.process == os.getpid()]


def _tracking_task_factory(
    loop: asyncio.AbstractEventLoop, work: Any, **kwargs: Any
) -> "asyncio.Task[Any]":
    """Create a task, and record which store it belongs to."""
    task = asyncio.Task(work, loop=loop, **kwargs)
    if (tasks := _store_tasks.get()) is not None:
        tasks.add(task)
    return task


class RunningStore[Client]:
    """A store that is open in one process and runs on a loop thread."""

    client: Client
    """The asyncio client."""

    def __init__(
        self,
        opening: Callable[[], AbstractAsyncContextManager[Client]],
        *,
        is_client: bool,
        is_embedded: bool = False,
        on_open: "Callable[[RunningStore[Client]], None]",
    ) -> None:
        """Open the store, and propagate any error.

        Args:
            opening: Returns the context manager of the asyncio client.
            is_client: Whether this is a cluster client, which uses the process's shared loop.
            is_embedded: Whether this is an embedded store, whose loop needs no sockets.
            on_open: Called last, while an interrupt would still close the store again.
        """
        check_can_open(is_client=is_client)
        self.process = os.getpid()
        # Reentrant because a signal handler may call or close the store.
        self._lock = threading.RLock()
        self.is_closed = False
        self._lifecycle_tasks: list[asyncio.Task[Any]] = []  # They open or close the store.
        self._first_closer = threading.Lock()  # Never waited for, and never released.
        self._cleanups: set[asyncio.Task[None]] = set()  # No caller waits for these.
        self._waiting_threads: set[int] = set()
        self._entered = False
        self._tasks: Tasks = WeakSet()
        self._is_client = is_client
        self._polls_for_signals = is_embedded or not SIGNALS_INTERRUPT_LOCKS
        if not is_client and green_threads.is_monkey_patched():
            raise InvalidArgument(
                "cannot open an embedded store in a process that gevent or eventlet has "
                "monkey-patched; start a cluster with `shardkv up` and use shardkv.connect"
            )
        new_loop = SocketlessLoop if is_embedded else None
        self._thread = shared_loop_thread() if is_client else LoopThread(new_loop)
        try:
            if not is_client:
                self._thread.start_loop()
            self._manager = self._wait_for(self._submit(_call, opening))
            self.client = self._wait_for(self._submit(self._open_store))
            _unreleased.add(self)
            on_open(self)
        except BaseException:
            self._mark_closed()
            self._shut_down()
            raise

    def run[**P, T](
        self, work: Callable[P, Awaitable[T]], /, *arguments: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run `work` on the loop and wait for it (see `blocking.LoopCaller`).

        Raises:
            Closed: The store is closed.
            Forked: The store was opened by another process.
            InvalidArgument: This is one of the store's own threads, and `work` is not a `Cleanup`.
        """
        if simulation_hooks.simulator is not None:
            simulation_hooks.simulator.check_call(is_client=self._is_client)
        if os.getpid() != self.process:
            raise Closed() if self.is_closed else Forked(forks.FORKED_MESSAGE)
        if sys.is_finalizing():
            raise Closed("the interpreter is shutting down")
        if _must_not_wait_for(self._thread):
            if not isinstance(work, Cleanup):
                raise Closed() if self.is_closed else InvalidArgument(OWN_THREAD_MESSAGE)
            self.schedule(work)
            return cast(T, None)
        caller_scopes()  # The loop runs the work in a copy of this context.
        return self._wait_for(self._submit_if_open(partial(work, *arguments, **kwargs)))

    def run_within[T](self, seconds: float, work: Callable[[], Awaitable[T]]) -> T:
        """Like `run`, but cancel the work and raise `TimeoutError` after `seconds`.

        This costs less than a timer on the loop. The caller must have checked `can_block`.
        """
        return self._wait_for(self._submit_if_open(work), clock.monotonic() + seconds)

    def _submit_if_open[T](self, work: Callable[[], Awaitable[T]]) -> LoopResult[T]:
        # Work submitted to a closed loop never runs, and its caller would wait forever. The check
        # for a closed store and the submission therefore happen under one lock.
        with self._lock:
            if self.is_closed:
                raise Closed()
            try:
                return LoopResult(work, self._thread.loop, self._tasks)
            except RuntimeError:
                if self.is_closed:  # A signal handler has just closed the store and its loop.
                    raise Closed() from None
                raise

    def can_block(self) -> bool:
        """Return whether the store is open, and this thread may wait for the real network."""
        return (
            self.is_usable()
            and simulation_hooks.simulator is None
            and not _must_not_wait_for(self._thread)
        )

    def yield_gil(self) -> None:
        """Let other threads run if one is in a call, which needs the GIL several times.

        Each time, a thread that never blocks would otherwise keep it for 5 ms.
        """
        if self._waiting_threads:
            time.sleep(0)

    def close(self) -> None:
        """Cancel pending operations and close the store. Further calls have no effect.

        This also does nothing during interpreter shutdown, when only the main thread is left but
        finalizers and generators still run. In a forked process, the parent's store stays open.
        """
        if os.getpid() != self.process:
            self.is_closed = True  # Only in this process.
            return
        if sys.is_finalizing():
            return
        if _must_not_wait_for(self._thread):
            self._close_soon()
            return
        with self._lock:
            if not self._mark_closed():
                return
        try:
            closing = self._submit(self._close_store)
            try:
                closing.result()
            except KeyboardInterrupt:  # A half-closed store could not be reopened.
                closing.wait(CLOSE_SECONDS)
                raise
        finally:
            self._shut_down()

    def _mark_closed(self) -> bool:
        """Refuse further calls. Return True to exactly one caller, which must close the store."""
        self.is_closed = True
        return self._first_closer.acquire(blocking=False)

    def on_thread_exit(self, thread: LoopThread) -> None:
        """Count the store as closed if its loop has ended first, and can run no call or cleanup.

        For example, a simulated test ends all threads that it has started.
        """
        if thread is self._thread:
            self._mark_closed()
            _unreleased.discard(self)

    @property
    def is_released(self) -> bool:
        """Whether closing has finished."""
        return self not in _unreleased

    def is_usable(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> bool:
        """Return whether the store is open in this process, which is not shutting down."""
        # The default argument outlives this module's globals during interpreter shutdown.
        return not is_finalizing() and not self.is_closed and os.getpid() == self.process

    def schedule(self, cleanup: Callable[[], Awaitable[object]]) -> None:
        """Start a cleanup without waiting, unless the store is closed. A failure is logged."""
        if self.is_usable():
            with contextlib.suppress(RuntimeError):  # Another thread has just closed the loop.
                self._thread.loop.call_soon_threadsafe(self._start_cleanup, cleanup)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Call a function on the loop of a cluster client after a delay. Any thread may ask."""
        loop = self._thread.loop
        loop.call_soon_threadsafe(loop.call_later, seconds, callback)

    def _start_cleanup(self, cleanup: Callable[[], Awaitable[object]]) -> None:
        async def run() -> None:
            await cleanup()

        if self._entered:
            _store_tasks.set(self._tasks)
            task = start_background_task(run(), "failed to release a garbage-collected object")
            self._cleanups.add(task)
            task.add_done_callback(self._cleanups.discard)

    async def _finish_cleanups(self) -> None:
        if self._cleanups:
            await asyncio.wait(self._cleanups, timeout=CLOSE_SECONDS)

    def wait_for_cleanups(self) -> None:
        """Wait for the scheduled cleanups, and for the end of closing if it has begun."""
        if _must_not_wait_for(self._thread) or simulation_hooks.simulator is not None:
            return
        with contextlib.suppress(Closed):  # Closing waits for the cleanups too.
            self.run(self._finish_cleanups)
        if self.is_closed:
            self._wait_until_released(2 * CLOSE_SECONDS)

    def close_dropped(self) -> None:
        """Close the store from a finalizer, on any thread. A forked process leaves it open.

        The program's own threads wait for an embedded store, because their next step may be to
        delete its directory or to pass it to another process.
        """
        if not self.is_usable():
            return
        self._close_soon()
        is_own_thread = isinstance(threading.current_thread(), LoopThread | StorageThread)
        if not self._is_client and not is_own_thread and simulation_hooks.simulator is None:
            self._wait_until_released(DROP_SECONDS)

    def _wait_until_released(self, seconds: float) -> None:
        deadline = clock.monotonic() + seconds
        while not self.is_released and clock.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)

    def _close_soon(self) -> None:
        if self._mark_closed():
            self._thread.loop.call_soon_threadsafe(self._start_closing)

    def _start_closing(self) -> None:
        _store_tasks.set(self._tasks)
        self._closing = start_background_task(self._close_on_loop(), "failed to close a store")
        if not self._is_client:
            self._closing.add_done_callback(lambda _: self._thread.loop.stop())

    async def _close_on_loop(self) -> None:
        # A thread that found the store open must submit its work before the loop stops.
        while not self._is_client and not self._is_lock_free():  # noqa: ASYNC110 - a thread's lock
            await asyncio.sleep(_POLL_SECONDS)
        try:
            await asyncio.create_task(self._close_store())
        finally:
            await self._cancel_remaining()
            _unreleased.discard(self)

    def _is_lock_free(self) -> bool:
        if is_free := self._lock.acquire(blocking=False):
            self._lock.release()
        return is_free

    def _submit[**P, T](
        self, work: Callable[P, Awaitable[T]], *arguments: P.args, **kwargs: P.kwargs
    ) -> LoopResult[T]:
        """Submit work to the loop. Raise `RuntimeError` if the loop is closed."""
        return LoopResult(partial(work, *arguments, **kwargs), self._thread.loop, self._tasks)

    # A half-open or half-closed store could not be reopened until the process exits. If the next
    # two methods are interrupted, they are therefore cancelled only once, and `_shut_down` waits
    # for them to finish.

    async def _open_store(self) -> Client:
        self._track_lifecycle_task()
        store = await self._manager.__aenter__()
        self._entered = True
        return store

    async def _close_store(self) -> None:
        self._track_lifecycle_task()
        await self._finish_cleanups()
        if self._entered:
            self._entered = False
            await self._manager.__aexit__(None, None, None)

    def _track_lifecycle_task(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._lifecycle_tasks.append(task)

    def _wait_for[T](self, result: LoopResult[T], deadline: float = inf) -> T:
        try:
            self._waiting_threads.add(threading.get_ident())
            while self._polls_for_signals or deadline < inf:
                if (remaining := deadline - clock.monotonic()) <= 0:
                    raise TimeoutError
                if result.wait(min(remaining, SIGNAL_CHECK_SECONDS)):
                    break
            return result.result()
        except BaseException:
            result.cancel()  # For example after Ctrl-C. Cancel the operation on the loop too.
            raise
        finally:
            self._waiting_threads.discard(threading.get_ident())

    async def _cancel_remaining(self) -> None:
        if unfinished := [task for task in self._lifecycle_tasks if not task.done()]:
            await asyncio.wait(unfinished, timeout=CLOSE_SECONDS)
        await self._close_store()  # The store may have opened just as its caller gave up.
        tasks = self._tasks if self._is_client else asyncio.all_tasks()
        await cancel_and_wait(*(task for task in tasks if task is not asyncio.current_task()))

    def _shut_down(self) -> None:
        """Cancel the store's remaining tasks, and stop the loop's thread unless it is shared."""
        if not self._is_client and not self._thread.needs_stop():
            return
        try:
            self._submit(self._cancel_remaining).result(2 * CLOSE_SECONDS)
        finally:
            _unreleased.discard(self)
            self._lifecycle_tasks.clear()  # A failed one refers to its caller's stack frames.
            if not self._is_client:
                self._thread.stop_loop(CLOSE_SECONDS)


async def _call[T](opening: Callable[[], T]) -> T:
    return opening()
