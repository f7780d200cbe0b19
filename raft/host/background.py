"""Work that goes on beside everything else, and that nobody awaits."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

Work = Coroutine[Any, Any, None]

PAUSE_SECONDS: Final = 1.0
PAUSE_SECONDS_MAX: Final = 60.0


def start_background_task(work: Work, without_it: str) -> "asyncio.Task[None]":
    """Start it in a task of its own; whoever does keeps the task, and cancels it at the end.

    A task that fails keeps its exception for whoever looks at it, and nobody ever looks at these:
    a node would go on without a word, and without what the chore did. So the loop is told at once,
    as of any exception that nobody caught: it is logged, and a simulated run fails by it.

    Args:
        without_it: What does not happen any more if it fails, for people.
    """
    task = asyncio.get_running_loop().create_task(work)
    task.add_done_callback(partial(_tell, without_it))
    return task


def start_supervised_task(begin: Callable[[], Work], without_it: str) -> "asyncio.Task[None]":
    """The same for what goes on for as long as the node runs: it is begun anew after a failure, and
    a while. One look that goes wrong must not be the last one: a log that is never cut again fills
    the disk days later."""
    work = _kept_up(begin, without_it)
    with contextlib.suppress(AttributeError):  # a compiled one keeps its name
        setattr(work, "__qualname__", begin.__qualname__)  # noqa: B010  (no coroutine's type has it)
    return start_background_task(work, without_it)


async def cancel_and_wait(*tasks: "asyncio.Task[Any] | None") -> None:
    """Cancel them, and return when they are over. None: one that never began."""
    begun = [task for task in tasks if task is not None]
    for task in begun:
        task.cancel()
    await asyncio.gather(*begun, return_exceptions=True)


async def _kept_up(begin: Callable[[], Work], without_it: str) -> None:
    pause = PAUSE_SECONDS
    while (error := await _failure(begin())) is not None:
        message = f"{without_it}; retrying in {pause:g} s"
        # Without the task: Python 3.12 would enter its context, in which this runs already.
        asyncio.get_running_loop().call_exception_handler({"message": message, "exception": error})
        await asyncio.sleep(pause)
        pause = min(2 * pause, PAUSE_SECONDS_MAX)


async def _failure(work: Work) -> Exception | None:
    """How it ended: nobody may wait inside an `except` (tests/test_compiled.py)."""
    try:
        await work
    except Exception as error:
        return error
    return None


def _tell(without_it: str, task: "asyncio.Task[None]") -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        task.get_loop().call_exception_handler(
            {"message": without_it, "exception": error, "task": task}
        )
