"""Threads and event loops of the application, under the seed's scheduler."""

import asyncio
import inspect
import signal
import sys
import threading
from collections.abc import Callable, Sized
from typing import Any, Final

from simulator.applications import pools, waits
from simulator.applications.processes import STOPS_MAX, Process, SimulatedThread, Stopped, Task

BUSY_TURNS_MAX: Final = 100
"""After this many iterations without a wait, an event loop lets `BUSY_SECONDS` pass."""
BUSY_SECONDS: Final = 1e-4
_join: Final = threading.Thread.join


def start(process: Process, thread: threading.Thread) -> None:
    if not vars(thread).get("_initialized"):
        raise RuntimeError("thread.__init__() not called")
    if thread.ident is not None:
        raise RuntimeError("threads can only be started once")
    SimulatedThread(process.owner_of_threads(), thread)


def join(process: Process, thread: threading.Thread, timeout: float | None = None) -> None:
    simulated = process.world.threads.get(id(thread))
    if simulated is None or simulated.ended.is_set() or thread is threading.current_thread():
        _join(thread, timeout)
    else:
        if timeout is not None:
            timeout = waits.checked_timeout(max(timeout, 0))
        process.wait_for(simulated.ended, timeout)


def join_all(process: Process) -> None:
    """Wait for the thread pools and the threads that are not daemons, as Python does at exit."""
    pools.shut_down_all(process)
    for other in list(process.world.threads.values()):
        thread = other.thread
        is_awaited = other.process is process and not thread.daemon and thread.is_alive()
        if is_awaited and thread is not threading.current_thread():
            join(process, thread)
            return join_all(process)  # It may have started another.
    return None


def main_thread(real: Callable[[], threading.Thread], process: Process) -> threading.Thread:
    """Implement `threading.main_thread`, which programs check before they handle signals."""
    if sys._getframe(2).f_globals.get("__name__") == "asyncio.events":
        return real()  # `get_event_loop` would create a real loop for the process.
    return process.leader.main.thread


class _Future(asyncio.Future[Any]):
    _shardkv_sim_hash = 0

    def __hash__(self) -> int:
        return self._shardkv_sim_hash


class ThreadLoop(asyncio.BaseEventLoop):
    """An event loop of the application. It waits for the scheduler instead of a selector."""

    _ready: Sized  # The base class's callbacks.

    def __init__(self, process: Process) -> None:
        super().__init__()
        self._process, self._world, self._selector = process, process.world, self
        self._woken = asyncio.Event()
        self._tasks_created = self._busy_turns = self._stops = 0
        self._signals: set[int] = set()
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

    def add_signal_handler(self, sig: int, callback: Any, *args: object) -> None:
        if inspect.iscoroutine(callback) or inspect.iscoroutinefunction(callback):
            raise TypeError("coroutines cannot be used with add_signal_handler()")
        signal.getsignal(sig)  # It validates the number.
        if self.is_closed():
            raise RuntimeError("Event loop is closed")
        try:
            signal.signal(sig, lambda *_: self.call_soon_threadsafe(callback, *args))
        except (ValueError, OSError) as error:
            raise RuntimeError(f"cannot handle signal {sig}: {error}") from None
        self._signals.add(sig)

    def remove_signal_handler(self, sig: int) -> bool:
        if sig not in self._signals:
            return False
        self._signals.remove(sig)
        signal.signal(sig, signal.default_int_handler if sig == signal.SIGINT else signal.SIG_DFL)
        return True

    def close(self) -> None:
        super().close()
        if not self._world.is_over:  # After the run, this would change pytest's handlers.
            for number in sorted(self._signals):
                self.remove_signal_handler(number)

    def create_future(self) -> "asyncio.Future[Any]":
        future = _Future(loop=self)
        future._shardkv_sim_hash = next(self._world.numbers)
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
