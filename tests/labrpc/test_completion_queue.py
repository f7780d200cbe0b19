"""The event loop's cost of polling gRPC's completion queues."""

import asyncio
import resource
from pathlib import Path

from labrpc.grpc.server.completion_queue import CompletionQueue
from tests.support.platforms import needs_linux

POLLS = 1000


@needs_linux("timer slack")
def test_polling_an_empty_queue_beside_another_does_not_sleep() -> None:
    async def count_sleeps() -> int:
        polled, other = CompletionQueue(), CompletionQueue()
        try:
            before = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
            for _ in range(POLLS):
                polled.core.poll(0)
            return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw - before
        finally:
            await polled.close()
            await other.close()

    Path("/proc/self/timerslack_ns").write_text("50000")  # An earlier test may have removed it.

    assert asyncio.run(count_sleeps()) < POLLS // 2
