"""Running a lab test in real time, with the same code but slower and not reproducibly.

As on the virtual loop, an unhandled exception fails the run.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any

from labrpc.sim.loop import add_failure_notes, describe_failure


def run_in_real_time(main: Coroutine[Any, Any, None]) -> None:
    """Run `main` on a new event loop.

    Raises:
        RuntimeError: A task or a callback raised an unhandled exception.
    """
    unseen: list[dict[str, Any]] = []

    async def watched() -> None:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None

        def note(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
            unseen.append(context)
            task.cancel()

        loop.set_exception_handler(note)
        await main

    try:
        asyncio.run(watched())
    except asyncio.CancelledError:
        if not unseen:
            raise
    except Exception as error:
        add_failure_notes(error, [(one["message"], one.get("exception")) for one in unseen])
        raise
    if unseen:
        cause = unseen[0].get("exception")
        raise RuntimeError(describe_failure(unseen[0]["message"], cause)) from cause
