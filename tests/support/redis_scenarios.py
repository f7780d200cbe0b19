"""Helpers for scenarios that run Redis commands and scripts in the test's process."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any


def in_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @wraps(test)
    def run(*args: Any, **more: Any) -> None:
        asyncio.run(test(*args, **more))

    return run


async def no_rows(names: object) -> Any:
    raise AssertionError(f"unexpected request for {names}")
