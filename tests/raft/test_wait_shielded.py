"""Tests for waiting on shared work."""

import asyncio

import pytest

from raft.host.background import wait_shielded


async def fail_when(released):
    await released.wait()
    raise LookupError("expected by the owner")


def test_a_canceled_waiter_leaves_the_work_and_its_failure_to_the_owner():
    async def main():
        logged, released = [], asyncio.Event()
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
        work = asyncio.create_task(fail_when(released))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await wait_shielded(work)
        assert not work.done()

        released.set()
        with pytest.raises(LookupError):
            await work
        await asyncio.sleep(0)
        assert logged == []

    asyncio.run(main())


def test_a_waiter_gets_the_result_the_failure_or_the_cancellation_of_the_work():
    async def main():
        loop = asyncio.get_running_loop()
        succeeding, failing, canceled = (loop.create_future() for _ in range(3))
        loop.call_soon(succeeding.set_result, 7)
        assert await wait_shielded(succeeding) == await wait_shielded(succeeding) == 7
        loop.call_soon(failing.set_exception, LookupError())
        with pytest.raises(LookupError):
            await wait_shielded(failing)
        loop.call_soon(canceled.cancel)
        with pytest.raises(asyncio.CancelledError):
            await wait_shielded(canceled)

    asyncio.run(main())
