"""Background tasks whose failures are reported even though no caller awaits them."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

Work = Coroutine[Any, Any, None]

BACKOFF_SECONDS: Final = 1.0
BACKOFF_SECONDS_MAX: Final = 60.0


def start_background_task(work: Work, on_failure: str) -> "asyncio.Task[None]":
    """Run `work` in a new task. The caller must keep the task and cancel it at shutdown.

    A failed task only stores its exception, so the node would silently continue without it. The
    exception is therefore passed to the event loop's exception handler immediately, which logs it
    and fails a simulated run.

    Args:
        on_failure: The message to report on failure. It should say what no longer happens.
    """
    task = asyncio.get_running_loop().create_task(work)
    task.add_done_callback(partial(_report_failure, on_failure))
    return task


def start_supervised_task(factory: Callable[[], Work], on_failure: str) -> "asyncio.Task[None]":
    """Start a long-running background task that restarts with backoff after a failure.

    A single error must not end a periodic job. For example, a log that is never compacted again
    would fill the disk days later.
    """
    work = _supervise(factory, on_failure)
    # Name the coroutine after its job. A `partial` has no name.
    name = getattr(factory, "__qualname__", _supervise.__qualname__)
    work.__qualname__ = name  # type: ignore[attr-defined]  # `Coroutine` does not declare it
    return start_background_task(work, on_failure)


async def cancel_and_wait(*tasks: "asyncio.Task[Any] | None") -> None:
    """Cancel the tasks and wait for them to finish. None values are ignored."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


def consume_exception(future: "asyncio.Future[Any]") -> None:
    """Retrieve a future's exception, so that asyncio does not warn if it is never awaited."""
    if not future.cancelled():
        future.exception()


async def wait_shielded[T](work: "asyncio.Future[T]") -> T:
    """Return the result of `work`, which continues if the caller is canceled.

    Its owner must then handle a failure. `asyncio.shield` would log that failure as an error, even
    if the owner expects it.
    """
    if not work.done():
        await asyncio.wait([work])
    return work.result()


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait at most `seconds` for an event, and return whether it is set."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()


async def _supervise(factory: Callable[[], Work], on_failure: str) -> None:
    pause = BACKOFF_SECONDS
    while True:
        work = factory()
        try:
            await work
            return
        except Exception as error:
            message = f"{on_failure}; retrying in {pause:g} s"
            # Omit the task. asyncio would try to enter its context, which is already active.
            context = {"message": message, "exception": error}
            asyncio.get_running_loop().call_exception_handler(context)
        await asyncio.sleep(pause)
        pause = min(2 * pause, BACKOFF_SECONDS_MAX)


def _report_failure(on_failure: str, task: "asyncio.Task[None]") -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        task.get_loop().call_exception_handler(
            {"message": on_failure, "exception": error, "task": task}
        )
