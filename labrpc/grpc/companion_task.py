"""Await work that needs a companion task, and cancel that task afterward."""

import asyncio
from collections.abc import Awaitable


async def run_then_cancel[T](task: "asyncio.Task[object]", work: Awaitable[T]) -> T:
    """Await `work`, then cancel `task` and wait for it to finish."""
    try:
        return await work
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
