"""Wait for nodes that an operator has named and that may still be starting."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final

from shardkv.cluster.admin.operator import ProgressReporter, UnknownNode

POLL_SECONDS: Final = 0.2


async def wait_until_known(
    fetch_known: Callable[[], Awaitable[Collection[str]]],
    nodes: Sequence[str],
    *,
    seconds: float,
    progress: Callable[[str], None],
) -> None:
    """Poll `fetch_known` until it returns all of `nodes`.

    A node registers a moment after its process starts, so a script that starts one and names it in
    the next line cannot be told from a misspelled name, except by waiting.

    Args:
        seconds: How long to wait.

    Raises:
        UnknownNode: A node was still unknown after that time.
    """
    reporter = ProgressReporter(progress)
    deadline = asyncio.get_running_loop().time() + seconds
    while nodes:
        known = await fetch_known()
        missing = next((node for node in nodes if node not in known), None)
        if missing is None:
            return
        error = UnknownNode(missing, sorted(known))
        if asyncio.get_running_loop().time() + POLL_SECONDS >= deadline:
            raise error
        reporter.report_wait(f"{error}; it may still be starting")
        await asyncio.sleep(POLL_SECONDS)
