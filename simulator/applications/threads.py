"""Threads, thread pools and event loops of the application, under the seed's scheduler."""

import asyncio
import copy
import queue
import threading
from collections.abc import Callable, Sized
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from simulator.applications.processes import STOPS_MAX, Process, SimulatedThread, Stopped, Task

BUSY_TURNS_MAX: Final = 100
"""After this many iterations without a wait, an event loop lets `BUSY_SECONDS` pass."""
BUSY_SECONDS: Final = 1e-4
_submit: Final = ThreadPoolExecutor.submit
_shutdown: Final = ThreadPoolExecutor.shutdown
_join: Final = threading.Thread.join


def start(process: Process, thread: threading.Thread) -> None:
    if thread.ident is not None:
        raise RuntimeError("threads can only be started once")
    SimulatedThread(process.owner_of_threads(), thread)


def join(process: Process, thread: threading.Thread, timeout: float | None = None) -> None:
    simulated = process.world.threads.get(id(thread))
    if simulated is None or thread is threading.current_thread():
        _join(thread, timeout)
    elif not simulated.ended.is_set():
        process.wait_for(simulated.ended, timeout)


def join_all(process: Process) -> None:
    """Wait for the thread pools and the threads that are not daemons, as Python does at exit."""
    for pool in process.owned(ThreadPoolExecutor):
        _shutdown(pool)
    for other in list(process.world.threads.values()):
        thread = other.thread
        is_awaited = other.process is process and not thread.daemon and thread.is_alive()
        if is_awaited and thread is not threading.current_thread():
            join(process, thread)
            return join_all(process)  # It may have started another.
    return None


def submit(process: Process, pool: ThreadPoolExecutor, /, *arguments: Any, **kwargs: Any) -> object:
    return _submit(_own_pool(process, pool), *arguments, **kwargs)


def shutdown(process: Process, pool: ThreadPoolExecutor, /, *arguments: Any, **kwargs: Any) -> None:
    _shutdown(_own_pool(process, pool), *arguments, **kwargs)


def _own_pool(process: Process, pool: ThreadPoolExecutor) -> ThreadPoolExecutor:
    """Return the process's copy of a pool. A global pool's own workers may be real threads."""

    def make() -> ThreadPoolExecutor:
        own = copy.copy(pool)
        vars(own).update(_work_queue=queue.SimpleQueue(), _idle_semaphore=threading.Semaphore(0))
        vars(own).update(_threads=set(), _shutdown_lock=threading.Lock())
        return own

    return process.owner_of_threads().own(pool, make)


class _Future(asyncio.Future[Any]):
    number = 0

    def __hash__(self) -> int:
        return self.number


class ThreadLoop(asyncio.BaseEventLoop):
    """An event loop of the application. It waits for the scheduler instead of a selector."""

    _ready: Sized  # The base class's callbacks.

    def __init__(self, process: Process) -> None:
        super().__init__()
        self._process, self._world, self._selector = process, process.world, self
        self._woken = asyncio.Event()
        self._tasks_created = self._busy_turns = self._stops = 0
        self.set_task_factory(self._make_task)
        self.set_exception_handler(self._fail)

    def time(self) -> float:
        return self._world.loop.time()

    def select(self, timeout: float | None) -> None:
        world = self._world
        self._busy_turns += 1
        is_paused = world.loop.is_paused(self._process.name) and not world.is_over
        if timeout == 0 and self._busy_turns < BUSY_TURNS_MAX and not is_paused:
            return
        self._busy_turns, self._woken = 0, asyncio.Event()
        try:
            self._process.wait_for(self._woken, BUSY_SECONDS if timeout == 0 else timeout)
        except Stopped:  # Unwind the tasks now. The garbage collector might do so after the test.
            self._stops += 1
            if self._stops > STOPS_MAX // 2:
                raise
            if timeout == 0 or not self._ready:  # A task that has not started cannot clean up.
                for task in asyncio.all_tasks(self):
                    task.cancel()

    def call_soon(self, *call: Any, **options: Any) -> asyncio.Handle:  # type: ignore[override]
        self._woken.set()  # Processes may share an `asyncio.Queue` or `asyncio.Event`.
        return super().call_soon(*call, **options)

    def _write_to_self(self) -> None:
        self._woken.set()

    def _process_events(self, events: None) -> None:
        """Do nothing, because `select` reports no events."""

    def add_signal_handler(self, *_: object) -> None:
        """Do nothing, because no signal is delivered."""

    def remove_signal_handler(self, *_: object) -> bool:
        return True

    def create_future(self) -> "asyncio.Future[Any]":
        future = _Future(loop=self)
        future.number = next(self._world.numbers)
        return future

    def _make_task(self, loop: object, work: Any, **options: Any) -> "asyncio.Task[Any]":
        self._tasks_created += 1
        return Task(work, loop=self, **options)

    def _fail(self, loop: object, context: dict[str, Any]) -> None:
        self._world.report(context["message"], context.get("exception"))


def run_inline(process: Process, loop: Any, _: object, job: Callable[..., Any], *args: Any) -> Any:
    """Implement `run_in_executor` on the simulator's loop, where a client reads or writes files."""
    done = loop.create_future()
    done.set_result(job(*args))
    return done
