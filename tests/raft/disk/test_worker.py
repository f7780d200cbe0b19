"""Tests for how a database's worker thread reports the outcome of its jobs."""

import asyncio
import gc

import pytest

from raft.disk.worker import resolve_future
from raft.errors import StorageFailed

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("error", "warnings"), [(StorageFailed("full"), 0), (ZeroDivisionError("a bug"), 1)]
)
def test_only_unreported_job_errors_produce_a_warning(error: Exception, warnings: int) -> None:
    """An error that the store has already reported must not add an asyncio traceback."""

    async def main() -> list[str]:
        loop = asyncio.get_running_loop()
        events: list[str] = []
        loop.set_exception_handler(lambda _, context: events.append(context["message"]))
        resolve_future(loop.create_future(), error)
        gc.collect()
        return events

    assert len(asyncio.run(main())) == warnings
