"""Tests for the event loop that shields socket tests from stalls of the process."""

import asyncio
import time

from tests.support.steady_loop import run_steadily


def test_a_stall_does_not_expire_a_timeout() -> None:
    async def main() -> None:
        async with asyncio.timeout(0.2):
            time.sleep(0.25)  # noqa: ASYNC251 - the stall
            await asyncio.sleep(0.001)

    run_steadily(main())


def test_a_timer_fires_and_is_never_early() -> None:
    began = time.monotonic()
    run_steadily(asyncio.sleep(0.05))
    assert time.monotonic() - began > 0.049
