"""Tests that failures of background tasks are reported."""

import asyncio

import pytest

from labrpc.sim.loop import Unhandled, VirtualLoop, run
from raft.host.background import (
    BACKOFF_SECONDS,
    cancel_and_wait,
    start_background_task,
    start_supervised_task,
)


async def fails() -> None:
    await asyncio.sleep(1.0)
    raise ValueError("why")


async def never_ends() -> None:
    await asyncio.get_running_loop().create_future()


def test_failed_background_task_is_reported_immediately() -> None:
    async def main() -> list[tuple[str, object]]:
        events: list[tuple[str, object]] = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(
            lambda _, context: events.append((context["message"], context["exception"]))
        )
        chore = start_background_task(fails(), "nothing is swept")
        await asyncio.sleep(2.0)
        assert chore.done()
        return events

    ((message, error),) = run(main())
    assert message == "nothing is swept"
    assert isinstance(error, ValueError)


def test_failed_background_task_fails_the_simulation() -> None:
    async def main() -> None:
        start_background_task(fails(), "nothing is swept")
        await asyncio.sleep(2.0)

    with pytest.raises(Unhandled, match="nothing is swept"):
        run(main())


def test_cancelled_background_task_is_not_reported() -> None:
    async def main() -> None:
        chore = start_background_task(never_ends(), "nothing is swept")
        await asyncio.sleep(2.0)
        chore.cancel()
        await asyncio.sleep(1.0)
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop) and not loop.failures

    run(main())


def test_long_running_task_restarts_with_backoff() -> None:
    begun: list[float] = []
    events: list[str] = []

    async def main() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, what: events.append(what["message"]))

        async def fails_twice() -> None:
            begun.append(loop.time())
            if len(begun) < 3:
                raise ValueError("one look too many")
            await never_ends()

        chore = start_supervised_task(fails_twice, "nothing is swept")
        await asyncio.sleep(10 * BACKOFF_SECONDS)
        chore.cancel()
        await asyncio.gather(chore, return_exceptions=True)
        assert chore.cancelled()

    run(main())

    assert begun == [0.0, BACKOFF_SECONDS, 3 * BACKOFF_SECONDS]
    assert events == [
        "nothing is swept; retrying in 1 s",
        "nothing is swept; retrying in 2 s",
    ]


def test_cancel_and_wait_waits_for_task_cleanup() -> None:
    """This includes a task that must clean up first, and one that has already failed."""

    async def main() -> list[str]:
        over: list[str] = []

        async def puts_away() -> None:
            try:
                await never_ends()
            finally:
                await asyncio.sleep(3.0)
                over.append("put away")

        tasks = [asyncio.ensure_future(work()) for work in (puts_away, fails)]
        await asyncio.sleep(2.0)
        await cancel_and_wait(*tasks, None)
        assert [task.cancelled() for task in tasks] == [True, False]
        return over

    assert run(main()) == ["put away"]
