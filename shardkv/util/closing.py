"""Run cleanup to completion even if the caller is canceled."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from raft.host.background import wait_shielded


async def run_shielded(work: Coroutine[Any, Any, None]) -> None:
    """Run `work` to completion, deferring any `CancelledError` until it has finished."""
    task = asyncio.get_running_loop().create_task(work)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await wait_shielded(task)
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled
    task.result()
