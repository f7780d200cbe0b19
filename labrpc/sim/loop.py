"""A deterministic asyncio event loop in virtual time, which jumps to the next timer when idle.

Callbacks run in the order in which they were scheduled, and timers in the order of their deadlines.
There are no sockets, signals, threads or executors, so the seed and the code determine a run
exactly.

Anything that would hang in real time raises an error instead: `Deadlock` if all tasks are blocked
and no timer is pending, and `Stalled` if callbacks keep scheduling callbacks while the clock stands
still. An unhandled exception fails the run.

    result = run(main(), seed=4711)
"""

import asyncio
import gc
import heapq
from asyncio import base_events
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextvars import Context, ContextVar, copy_context
from heapq import heappush
from sysconfig import get_path
from traceback import extract_tb
from typing import Any, Final, NoReturn

from labrpc.sim.chance import Seed
from labrpc.sim.cpu import Cpu
from labrpc.sim.disk import DiskFailed

TURNS_WITHOUT_TIME_MAX: Final = 1_000_000
NAMED_TASKS_MAX: Final = 50
NAMED_FAILURES_MAX: Final = 3
CANCELLED_TIMERS_MAX: Final = 1000
"""Number of canceled timers above which they are purged from the heap."""
GC_THRESHOLDS: Final = (50_000, 20, 100)
"""Python's garbage collection thresholds during a run.

Nearly all objects in a run are long-lived, and scanning them repeatedly would take a fifth of its
time.
"""
PROCESS: Final[ContextVar[str]] = ContextVar("process", default="")
"""The simulated process that a callback belongs to. Callbacks that it schedules inherit this."""
LIBRARIES: Final = (get_path("stdlib"), get_path("purelib"), get_path("platlib"))
RESOLUTION_SECONDS: Final = 1e-9
"""Timers that are this close together fire in one iteration, as in asyncio's own loops."""


class SimulationError(Exception):
    """The simulation itself failed, as opposed to the system under test."""


class Deadlock(SimulationError):
    """All tasks are blocked, and no timer is pending that could wake one."""


class Stalled(SimulationError):
    """The loop ran too many iterations without the clock advancing, which indicates a busy loop."""


class Unhandled(SimulationError):
    """A task or callback raised an exception that nothing handled."""


class _Handle(asyncio.Handle):
    """A handle that is cheaper to create, because it skips the loop's debug mode check.

    `call` is the callback followed by its arguments.
    """

    __slots__ = ("call",)
    _repr = _source_traceback = None  # used only in debug mode, so not set per handle

    def __init__(self, call: tuple[Any, ...], context: Context) -> None:
        self.call = call
        self._context = context
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True
        self.call = ()

    def __repr__(self) -> str:
        return _describe_call(self.call)


class _Timer(asyncio.TimerHandle):
    """The timer equivalent of `_Handle`. It stays on the heap until the loop removes it."""

    __slots__ = ("call",)
    _repr = _source_traceback = None

    def __init__(self, when: float, call: tuple[Any, ...], loop: Any, context: Context) -> None:
        self.call = call
        self._context = context
        self._cancelled = False
        self._when = when
        self._scheduled = True
        self._loop = loop

    def cancel(self) -> None:
        if self._scheduled and not self._cancelled:
            self._loop._timer_cancelled_count += 1
        self._cancelled = True
        self.call = ()

    def __repr__(self) -> str:
        return _describe_call(self.call)


class _Message(_Timer):
    """A timer that one process set for another, which is how the network delivers a message."""

    __slots__ = ()


def _describe_call(call: tuple[Any, ...]) -> str:
    return f"{call[0]!r} with {call[1:]!r:.200}" if call else "a canceled callback"


class VirtualLoop(base_events.BaseEventLoop):
    """An event loop whose clock starts at 0.0 and advances only when nothing is runnable.

    `failures` holds the message and exception of each unhandled failure.
    """

    task_class: "Callable[..., asyncio.Task[Any]]" = asyncio.Task

    # Attributes of the base class
    _ready: "deque[Any]"
    _stopping: bool
    _timer_cancelled_count: int

    def __init__(self) -> None:
        super().__init__()
        self.failures: list[tuple[str, BaseException | None]] = []
        self._now = 0.0
        self._tasks_created = 0
        self.events = 0  # callbacks run so far
        self._timers_set = 0
        # Ordered by deadline, then by creation. Tuples are used because they are compared in C.
        self._timers: list[tuple[float, int, Any]] = []
        self._suspended: dict[str, list[asyncio.Handle]] = {}
        self._rates: dict[str, float] = {}
        self._cpus: dict[str, Cpu] = {}
        self._is_on_cpu = False  # whether the running callback's process has a finite CPU
        self._spent = 0.0  # the seconds that the running callback has spent so far
        self.set_task_factory(self._make_task)
        self.set_exception_handler(self._record_failure)

    def __deepcopy__(self, memo: object) -> "VirtualLoop":
        """Return this loop, so that copies of objects that hold it keep its clock."""
        return self

    def time(self) -> float:
        """Return the virtual seconds since the loop started, by the caller's clock (see `skew`)."""
        return self._now

    def true_time(self) -> float:
        """Return the virtual seconds since the loop started, without clock skew."""
        return self._now

    # Process pauses and clock skew

    def pause(self, process: str) -> None:
        """Suspend all callbacks of a process, as SIGSTOP does. Its clock keeps running."""
        self._suspended.setdefault(process, [])

    def resume(self, process: str) -> None:
        """Resume a process, and run its suspended callbacks in order."""
        self._ready.extend(self._suspended.pop(process, ()))

    def resume_all(self) -> None:
        for process in list(self._suspended):
            self.resume(process)

    def is_paused(self, process: str) -> bool:
        return process in self._suspended

    def skew(self, rates: Mapping[str, float]) -> None:
        """Set the clock rates of processes. A rate above 1 makes a clock run fast.

        Call this before those processes set their first timer. A run without skew has no overhead.
        """
        self._rates = dict(rates)
        self._use_process_clocks()

    def _use_process_clocks(self) -> None:
        self.time = self._skewed_time  # type: ignore[method-assign]
        self.call_at = self._skewed_call_at  # type: ignore[method-assign]
        self.call_later = self._skewed_call_later  # type: ignore[method-assign]

    def _skewed_time(self) -> float:
        return (self._now + self._spent) * self._rates.get(PROCESS.get(), 1.0)

    def _skewed_call_at(
        self, when: float, *call: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        rate = self._rates.get(PROCESS.get(), 1.0)
        # Never fire before `when` by the caller's clock, despite rounding errors.
        true_when = when if rate == 1.0 else when / rate + RESOLUTION_SECONDS
        if self._cpus and context is not None and context.get(PROCESS, "") != PROCESS.get():
            self._timers_set += 1
            message = _Message(true_when, call, self, context)
            heappush(self._timers, (true_when, self._timers_set, message))
            return message
        return VirtualLoop.call_at(self, true_when, *call, context=context)

    def _skewed_call_later(
        self, delay: float, *call: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self._skewed_call_at(self._skewed_time() + delay, *call, context=context)

    # Finite CPUs

    def limit_cpu(self, process: str) -> Cpu:
        """Give a process a finite CPU (`cpu.py`) unless it has one, and return that CPU."""
        if process not in self._cpus:
            self._cpus[process] = Cpu(process_context(process), self._run_on_cpu, self._call_after)
            self._use_process_clocks()
        return self._cpus[process]

    def spend(self, seconds: float) -> None:
        """Keep the calling process busy for `seconds`. Without a finite CPU, work is free."""
        if self._is_on_cpu:
            self._spent += seconds

    def _queue_for_cpu(self, handle: Any) -> bool:
        """Pass a handle to its process's CPU if there is one, and return whether it was passed."""
        if isinstance(handle, _Timer):
            # In any process, a timer that fires early by the resolution may set itself again, and
            # so keep the loop from ever becoming idle and advancing the clock.
            self._now = max(self._now, handle.when())
        cpu = self._cpus.get(handle._context.get(PROCESS, ""))
        if cpu is None or handle._context is cpu.context:
            return False
        cpu.enqueue(handle, is_message=type(handle) is _Message)
        return True

    def _run_on_cpu(self, handle: Any) -> float:
        """Run a callback, and return the seconds that it spent."""
        self._is_on_cpu = True
        try:
            handle._context.run(*handle.call)
        except SystemExit, KeyboardInterrupt:
            raise
        except BaseException as error:
            self._report_callback_error(handle, error)
        finally:
            spent = self._spent
            self._spent = 0.0
            self._is_on_cpu = False
        return spent

    def _call_after(self, seconds: float, callback: Callable[[], None], context: Context) -> None:
        if seconds:
            VirtualLoop.call_later(self, seconds, callback, context=context)
        else:
            self.call_soon(callback, context=context)

    # Methods that the base class requires

    def _run_once(self) -> None:
        """Run iterations until the loop is stopped.

        Each iteration runs the ready callbacks, and callbacks that they schedule run in the next
        one. When none is ready, the clock jumps to the next timer.
        """
        ready = self._ready
        pop = heapq.heappop
        suspended = self._suspended
        popleft, cpus = ready.popleft, self._cpus
        due = self._now + RESOLUTION_SECONDS
        turns_without_time = 0
        while True:
            if not ready and not self._stopping and self._advance_clock():
                due, turns_without_time = self._now + RESOLUTION_SECONDS, 0
            timers = self._timers
            turns_without_time += 1
            if turns_without_time > TURNS_WITHOUT_TIME_MAX:
                raise Stalled(
                    f"busy loop: {TURNS_WITHOUT_TIME_MAX} iterations at {self._now:.6f} s "
                    f"without the clock advancing:\n{self._describe_waiters()}"
                )
            while timers and timers[0][0] < due:
                timer = pop(timers)[2]
                timer._scheduled = False
                if timer._cancelled:
                    self._timer_cancelled_count -= 1
                else:
                    ready.append(timer)
            for _ in range(len(ready)):
                handle = popleft()
                if handle._cancelled or (suspended and self._suspend_if_paused(handle)):
                    continue
                if cpus and self._queue_for_cpu(handle):
                    continue
                self.events += 1
                try:  # as `Handle._run` does
                    handle._context.run(*handle.call)
                except SystemExit, KeyboardInterrupt:
                    raise
                except BaseException as error:
                    self._report_callback_error(handle, error)
            if self._stopping:
                return

    def _advance_clock(self) -> bool:
        """Advance the clock to the next timer. Return False if that timer is already due."""
        if self._timer_cancelled_count > CANCELLED_TIMERS_MAX:
            self._purge_cancelled()
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            self._timer_cancelled_count -= 1
            heapq.heappop(timers)[2]._scheduled = False
        if not timers:
            waits = self._describe_waiters()
            raise Deadlock(
                f"at {self._now:.6f} s all tasks are blocked and no timer is pending:\n{waits}"
            )
        if timers[0][0] <= self._now:
            return False
        self._now = timers[0][0]
        return True

    def _suspend_if_paused(self, handle: Any) -> bool:
        """Hold back a handle if its process is paused, and return whether it was held back."""
        held = self._suspended.get(handle._context.get(PROCESS, ""))
        if held is None:
            return False
        held.append(handle)
        return True

    def _report_callback_error(self, handle: Any, error: BaseException) -> None:
        message = f"Exception in callback {handle!r}"
        self.call_exception_handler({"message": message, "exception": error, "handle": handle})

    def _purge_cancelled(self) -> None:
        kept = []
        for item in self._timers:
            if item[2]._cancelled:
                item[2]._scheduled = False
            else:
                kept.append(item)
        heapq.heapify(kept)
        self._timers = kept
        self._timer_cancelled_count = 0

    def close(self) -> None:
        """Close the loop and discard its pending timers, as the base class does with its own."""
        if not self.is_closed():
            self.finalize_generators()
        super().close()
        self._timers.clear()

    def _write_to_self(self) -> None:
        """Do nothing. The base class uses this to wake its selector, but this loop never sleeps."""

    # `call` is the callback followed by its arguments. The tuple is stored without being copied.

    def call_at(  # type: ignore[override]
        self, when: float, *call: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback at `when`. Timers with equal deadlines fire in creation order."""
        self._timers_set += 1
        timer = _Timer(when, call, self, copy_context() if context is None else context)
        heappush(self._timers, (when, self._timers_set, timer))
        return timer

    def call_later(  # type: ignore[override]
        self, delay: float, *call: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback after `delay` virtual seconds."""
        when = self._now + delay
        self._timers_set += 1
        timer = _Timer(when, call, self, copy_context() if context is None else context)
        heappush(self._timers, (when, self._timers_set, timer))
        return timer

    def call_soon(  # type: ignore[override]
        self, *call: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback for the next iteration. Callbacks run in FIFO order."""
        handle = _Handle(call, copy_context() if context is None else context)
        self._ready.append(handle)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, *call: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback like `call_soon`. asyncio finalizes async generators through this.

        The base class queues its own kind of handle, which this loop cannot run.
        """
        if self.is_closed():
            raise RuntimeError("Event loop is closed")
        return self.call_soon(*call, context=context)

    # Operations that a simulation forbids

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> NoReturn:  # type: ignore[override]
        """Raise `SimulationError`, because thread timing would make the run nondeterministic."""
        raise SimulationError(f"threads are not allowed in a simulation: run_in_executor({func!r})")

    # Tasks and failures

    def create_task[T](  # type: ignore[override]
        self, work: Coroutine[Any, Any, T], *, name: object = None, context: Context | None = None
    ) -> "asyncio.Task[T]":
        """Create and name a task. In the base class, naming depends on the Python version."""
        factory: Any = self.get_task_factory()
        task: asyncio.Task[T] = factory(self, work, context=context)
        if name is not None:
            task.set_name(name)
        return task

    def _make_task[T](
        self,
        loop: asyncio.AbstractEventLoop,
        work: Coroutine[Any, Any, T],
        context: Context | None = None,
    ) -> "asyncio.Task[T]":
        self._tasks_created += 1  # asyncio's default names are numbered across a process's loops
        name = f"{self._tasks_created}:{getattr(work, '__qualname__', type(work).__name__)}"
        return self.task_class(work, loop=loop, name=name, context=context)

    def tasks(self) -> "list[asyncio.Task[Any]]":
        """Return the unfinished tasks in creation order."""
        return sorted(asyncio.tasks.all_tasks(self), key=_creation_order)

    def _record_failure(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, asyncio.CancelledError) or (
            isinstance(error, DiskFailed) and error.is_reported
        ):
            return  # a simulated process died during a callback, or from a disk failure
        self.failures.append((str(context["message"]), error))
        self.stop()

    def _describe_waiters(self) -> str:
        tasks = self.tasks()
        lines = [f"  {task.get_name()} {_task_location(task)}" for task in tasks[:NAMED_TASKS_MAX]]
        if len(tasks) > NAMED_TASKS_MAX:
            lines.append(f"  and {len(tasks) - NAMED_TASKS_MAX} more")
        return "\n".join(lines) or "  (no task is left)"

    # Running a simulation

    def run_main[T](self, main: Coroutine[Any, Any, T]) -> T:
        """Run until `main` finishes or a failure is unhandled, then cancel the remaining tasks."""
        task = self.create_task(main)
        try:
            self._run(task)
            return task.result()
        finally:
            self._cancel_remaining()

    def _run(self, task: "asyncio.Task[Any]") -> None:
        stop: Callable[[object], None] = lambda _: self.stop()  # noqa: E731
        task.add_done_callback(stop)
        self.run_forever()
        task.remove_done_callback(stop)
        if not task.done() or not task.exception():
            self.raise_failure()

    def raise_failure(self) -> None:
        """Raise `Unhandled` if anything failed without being handled."""
        if self.failures:
            message, cause = self.failures[0]
            more = f" (and {len(self.failures) - 1} more)" if len(self.failures) > 1 else ""
            raise Unhandled(
                f"at {self._now:.6f} s: {describe_failure(message, cause)}{more}"
            ) from cause

    def finalize_generators(self) -> None:
        """Finish closing the async generators that were abandoned at the very end of a run.

        asyncio closes each in a new task, and closing one can abandon the next. Discarding such a
        task before it starts emits a "never awaited" warning.
        """
        while not self.is_running() and (
            any(handle.call[:1] == (self.create_task,) for handle in self._ready)
            or any(_closes_generator(task) for task in asyncio.all_tasks(self))
        ):
            self._cancel_remaining()

    def _cancel_remaining(self) -> None:
        self.resume_all()  # otherwise paused tasks would never see the cancellation
        if rest := self.tasks():
            for task in rest:
                task.cancel()
            gathered = asyncio.gather(*rest, return_exceptions=True)
            gathered.add_done_callback(lambda _: self.stop())
            while not gathered.done():  # an unhandled failure also stops the loop
                self.run_forever()
            for task, outcome in zip(rest, gathered.result(), strict=True):
                if isinstance(outcome, Exception):
                    self.failures.append(
                        (f"{task.get_name()} failed while being canceled", outcome)
                    )
        self.call_soon(self.stop)
        self.run_forever()  # run the callbacks that the last tasks scheduled


def run[T](main: Coroutine[Any, Any, T], *, seed: Seed | None = None) -> T:
    """Run `main` on a new virtual loop and return its result.

    Args:
        main: The whole simulation. Tasks that it leaves behind are canceled.
        seed: Added as a note to any exception that this function raises.

    Raises:
        Deadlock: All tasks are blocked, and no timer is pending.
        Stalled: A busy loop keeps the clock from advancing.
        Unhandled: A task or callback raised an exception that nothing handled.
    """
    gc.freeze()  # so that the final collection scans only the objects from this run
    thresholds = gc.get_threshold()
    gc.set_threshold(*GC_THRESHOLDS)
    loop = VirtualLoop()
    try:
        result = loop.run_main(main)
        del main
        gc.collect()  # a task that failed in a reference cycle reports only when collected
        loop.finalize_generators()
        loop.raise_failure()
        return result
    except BaseException as error:
        add_failure_notes(error, loop.failures)
        if seed is not None:
            error.add_note(f"seed: {seed}")
        raise
    finally:
        loop.close()
        gc.collect()  # free what the timers referred to; the next run would freeze it
        gc.set_threshold(*thresholds)
        gc.unfreeze()


def _closes_generator(task: "asyncio.Task[Any]") -> bool:
    return type(task.get_coro()).__name__ == "async_generator_athrow"


def add_failure_notes(
    error: BaseException, failures: Sequence[tuple[str, BaseException | None]]
) -> None:
    """Attach a run's other failures to its error as notes, since one may be the root cause."""
    for message, cause in failures[:NAMED_FAILURES_MAX]:
        if cause is not None and cause is not error.__cause__:
            error.add_note(f"besides: {describe_failure(message, cause)}")


def describe_failure(message: str, cause: BaseException | None) -> str:
    """Describe an unhandled failure by its exception, its location and the loop's message."""
    return message if cause is None else f"{cause!r}{_error_location(cause)}: {message}"


def _error_location(error: BaseException) -> str:
    """Return where an exception was raised, skipping library frames if possible."""
    frames = extract_tb(error.__traceback__)
    own = [
        frame
        for frame in frames
        if frame.filename.endswith(".py") and not frame.filename.startswith(LIBRARIES)
    ]
    return "".join(f" in {at.filename}, line {at.lineno}" for at in (own or frames)[-1:])


def process_context(process: str) -> Context:
    """Return a context in which all callbacks and tasks belong to `process`."""
    context = copy_context()
    context.run(PROCESS.set, process)
    return context


def true_clock() -> Callable[[], float]:
    """Return the running loop's clock, without any simulated clock skew."""
    loop = asyncio.get_running_loop()
    return loop.true_time if isinstance(loop, VirtualLoop) else loop.time


def _creation_order(task: "asyncio.Task[Any]") -> int:
    number, _, _ = task.get_name().partition(":")
    return int(number) if number.isdigit() else 0


def _task_location(task: "asyncio.Task[Any]") -> str:
    stack = task.get_stack(limit=1)
    if not stack:
        return "(not started, or in native code)"
    frame = stack[-1]
    return f"at {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
