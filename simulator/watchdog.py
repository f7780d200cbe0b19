"""Turns a simulation that would never end into a failure with a stack.

The virtual loop detects only a run without timers and one whose clock stands still
(`labrpc/sim/loop.py`). A cluster always has heartbeat timers, which leaves two more ways to hang:

- *In virtual time.* A task waits or retries forever while the clock advances. A timer ends the run
  at a limit, and reports where every task is waiting.
- *In real time.* A callback loops or blocks, and never returns to the loop. A periodic signal
  notices that no callback has started for too long, and interrupts it. This needs the run to be on
  the main thread, and cannot interrupt native code that ignores signals.
"""

import asyncio
import signal
import traceback
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import Any, Final

from labrpc.sim.chance import Seed
from labrpc.sim.loop import SimulationError, VirtualLoop, run
from shardkv.util.text import plural

CALLBACK_SECONDS_MAX: Final = 120.0
"""Real seconds for one callback. The slowest ones check a whole history."""
CHECK_SECONDS: Final = 0.25
"""The limit is counted in intervals of this length, so a suspended process uses up only one."""


class RunHung(SimulationError):
    """A run exceeded its limit in virtual or real time."""


class _Interrupt(KeyboardInterrupt):
    """Unlike other exceptions, this one propagates through tasks and the event loop."""


def run_with_watchdog[T](
    main: Coroutine[Any, Any, T], *, virtual_seconds: float, seed: Seed | None = None
) -> T:
    """Run `main` like `labrpc.sim.loop.run`, but raise `RunHung` instead of running forever."""
    loops: list[VirtualLoop] = []
    reports: list[str] = []

    def give_up() -> None:
        reports.append(f"still running after {virtual_seconds:g} virtual seconds:\n{task_stacks()}")
        raise _Interrupt

    async def limited() -> T:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        loops.append(loop)
        timer = loop.call_at(virtual_seconds, give_up)
        result = await main
        timer.cancel()  # After an error, it still limits the cancellation of the other tasks.
        return result

    def progress() -> int:
        # After a report, the tasks are being canceled, and one that ignores this is still hung.
        return loops[0].events if loops and not reports else -1

    def interrupt(frame: FrameType | None) -> None:
        stack = "".join(traceback.format_stack(frame))
        reports.append(f"a callback ran for {CALLBACK_SECONDS_MAX:g} real seconds:\n{stack}")
        raise _Interrupt

    try:
        with _watching(progress, interrupt):
            result = run(limited(), seed=seed)
    except _Interrupt, Exception:
        if not reports:
            raise
    if reports:
        hung = RunHung(f"the run hangs: {reports[0]}")
        if seed is not None:
            hung.add_note(f"seed: {seed}")
        raise hung
    return result


@contextmanager
def _watching(
    progress: Callable[[], int], interrupt: Callable[[FrameType | None], None]
) -> Iterator[None]:
    """Call `interrupt` whenever `progress` has stayed the same for too long.

    An alarm that was already set, such as a test's timeout, is suspended in the meantime.
    """
    last, unchanged = progress(), 0.0

    def check(_: int, frame: FrameType | None) -> None:
        nonlocal last, unchanged
        previous, last = last, progress()
        unchanged = unchanged + CHECK_SECONDS if last == previous else 0
        if unchanged >= CALLBACK_SECONDS_MAX:
            unchanged = 0
            interrupt(frame)

    with ExitStack() as stack:
        with suppress(ValueError):  # Only the main thread can handle signals.
            handler = signal.signal(signal.SIGALRM, check)
            alarm = signal.setitimer(signal.ITIMER_REAL, CHECK_SECONDS, CHECK_SECONDS)
            stack.callback(signal.setitimer, signal.ITIMER_REAL, *alarm)
            stack.callback(signal.signal, signal.SIGALRM, handler)
            stack.callback(signal.setitimer, signal.ITIMER_REAL, 0)
        yield


def task_stacks() -> str:
    """Describe where the running loop's tasks are waiting. Equal stacks are listed once."""
    stacks = Counter("".join(_frames(task.get_coro())) for task in asyncio.all_tasks())
    ordered = sorted(stacks.items(), key=lambda pair: (pair[1], pair[0]))
    return "".join(f"  {count} {plural('task', count)} in:\n{stack}" for stack, count in ordered)


def _frames(awaited: Any) -> Iterator[str]:
    """Follow a chain of coroutines. `Task.get_stack` returns only the outermost one."""
    while frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None):
        yield f"    {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_qualname}\n"
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)
