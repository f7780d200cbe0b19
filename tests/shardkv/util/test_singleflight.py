"""Tests that identical concurrent calls share one execution, even if some callers cancel."""

import asyncio

import pytest

from labrpc.sim.loop import run
from shardkv.util.singleflight import SingleFlight


class Calls:
    """Each call takes one second and returns its sequence number."""

    def __init__(self, *, failing: bool = False) -> None:
        self.begun = 0
        self._failing = failing

    async def make(self) -> int:
        self.begun += 1
        number = self.begun
        await asyncio.sleep(1)
        if self._failing:
            raise ConnectionError(f"call {number}")
        return number


def test_concurrent_calls_share_one_execution() -> None:
    async def main() -> None:
        alike: SingleFlight[str, int] = SingleFlight()
        calls = Calls()

        answers = await asyncio.gather(*[alike.call("a", calls.make) for _ in range(5)])
        later = await alike.call("a", calls.make)

        assert (answers, later, calls.begun) == ([1] * 5, 2, 2)

    run(main(), seed=1)


def test_different_keys_execute_separately() -> None:
    async def main() -> None:
        alike: SingleFlight[str, int] = SingleFlight()
        calls = Calls()

        assert await asyncio.gather(*[alike.call(key, calls.make) for key in "aba"]) == [1, 2, 1]

    run(main(), seed=1)


def test_waiter_takes_over_when_caller_is_cancelled() -> None:
    async def main() -> None:
        alike: SingleFlight[str, int] = SingleFlight()
        calls = Calls()
        first, second, third, fourth = (
            asyncio.ensure_future(alike.call("a", calls.make)) for _ in range(4)
        )
        await asyncio.sleep(0.5)
        second.cancel()  # it only waited
        first.cancel()

        assert await asyncio.gather(third, fourth) == [2, 2]
        assert calls.begun == 2

    run(main(), seed=1)


def test_failure_propagates_to_all_waiters() -> None:
    async def main() -> None:
        alike: SingleFlight[str, int] = SingleFlight()
        calls = Calls(failing=True)

        answers = await asyncio.gather(
            *[alike.call("a", calls.make) for _ in range(3)], return_exceptions=True
        )

        assert list(map(str, answers)) == ["call 1"] * 3
        with pytest.raises(ConnectionError, match="call 2"):
            await alike.call("a", calls.make)

    run(main(), seed=1)
