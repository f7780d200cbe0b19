"""Waits for work that needs another task beside it.

This module is never compiled. While a compiled coroutine waits within an `except` or a `finally`,
all other coroutines see the exception that it handles as their own (`sys.exc_info`), and chain new
ones to it.
"""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

T = TypeVar("T")


async def run_then_cancel(task: "asyncio.Task[object]", work: Awaitable[T]) -> T:
    """Wait for `work`; then cancel `task`, and wait until that has ended, too."""
    try:
        return await work
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
