"""Simulate a process that is short of CPU time."""

import asyncio


async def stretch_iterations(process: str, iteration_seconds: float, seconds: float) -> None:
    """Let a simulated process run only one event loop iteration per `iteration_seconds`."""
    loop = asyncio.get_running_loop()
    for _ in range(round(seconds / iteration_seconds)):
        loop.pause(process)
        await asyncio.sleep(iteration_seconds)
        loop.resume(process)
        await asyncio.sleep(0)  # The callbacks that were held back run before this task.
