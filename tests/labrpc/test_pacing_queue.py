"""Tests of the invariants in `labrpc/admission/pacing.py`, in virtual time."""

import asyncio
from math import inf

from pytest import approx

from labrpc.admission.pacing import (
    HALF_DEBT_RATE,
    RATE_MIN,
    RETRY_SECONDS_MAX,
    SMALL_BYTES,
    PacingQueue,
    rate_at,
)
from labrpc.calls import BULK, Caller
from labrpc.sim.loop import run


async def write(queue: PacingQueue, size: int, caller: Caller, debt: float = 1.0) -> float:
    """Return how long a write waits, if it is retried every half second."""
    clock = asyncio.get_running_loop().time
    started = clock()
    while not queue.try_admit(size, caller, debt):
        if await queue.wait(size, caller, lambda: debt, 0.5):
            break
        assert clock() - started < 10, "the write starves"
    return clock() - started


def waits(*writes: tuple[int, Caller]) -> list[float]:
    async def main() -> list[float]:
        queue = PacingQueue()
        return await asyncio.gather(*[write(queue, *each) for each in writes])

    return run(main())


def test_the_rate_falls_with_the_debt_but_never_to_zero() -> None:
    rates = [rate_at(percent / 100) for percent in range(101)]
    assert rates == sorted(rates, reverse=True)
    assert (rates[0], rates[50], rates[100]) == (inf, HALF_DEBT_RATE, RATE_MIN)


def test_a_writer_below_the_rate_never_waits() -> None:
    async def main() -> None:
        queue = PacingQueue()
        for _ in range(20):
            assert await write(queue, HALF_DEBT_RATE // 25, Caller(), debt=0.5) == 0
            await asyncio.sleep(0.05)

    run(main())


def test_a_large_write_is_paid_for_over_several_attempts() -> None:
    assert waits((3 * RATE_MIN, Caller())) == approx([2.9], abs=0.05)


def test_a_write_does_not_wait_for_a_larger_one_of_another_source() -> None:
    found = waits((2 * RATE_MIN, Caller("heavy")), (RATE_MIN // 5, Caller("light")))
    assert found == approx([2.1, 0.4], abs=0.05)


def test_small_writes_overtake_the_large_ones_of_their_source() -> None:
    _, tiny, small = waits((RATE_MIN, Caller()), (200, Caller()), (4000, Caller()))
    assert tiny == 0 and small < 0.15


def test_bulk_work_yields_to_ordinary_writes() -> None:
    found = waits((RATE_MIN, Caller(priority=BULK)), (RATE_MIN, Caller()))
    assert found == approx([1.9, 1.25], abs=0.05)


def test_a_flood_of_small_writes_is_paced_too() -> None:
    assert max(waits(*[(RATE_MIN // 50, Caller(source)) for source in range(50)])) > 0.8


def test_writes_start_as_soon_as_the_debt_is_gone_unless_they_were_canceled() -> None:
    async def main() -> None:
        queue, debt = PacingQueue(), 1.0
        canceled, kept = [queue.wait(2**20, Caller(), lambda: debt, inf) for _ in range(2)]
        await asyncio.sleep(1)
        canceled.cancel()
        debt = 0.0
        assert await asyncio.wait_for(kept, 0.02)
        assert queue.waited_seconds == approx(1, abs=0.02)

    run(main())


def test_the_writes_of_one_source_each_pay_their_own_cost() -> None:
    async def main() -> None:
        queue, clock = PacingQueue(), asyncio.get_running_loop().time
        started = clock()
        writes = [queue.wait(RATE_MIN // 200, Caller(), lambda: 1.0, inf) for _ in range(200)]
        assert all(await asyncio.gather(*writes))
        assert clock() - started == approx(0.9, abs=0.03)

    run(main())


def test_only_small_ordinary_writes_or_those_without_debt_pass_a_waiting_write() -> None:
    async def main() -> None:
        queue = PacingQueue()
        queue.wait(RATE_MIN, Caller("waiting"), lambda: 1.0, inf)
        await asyncio.sleep(0.005)

        assert not queue.try_admit(SMALL_BYTES + 1, Caller(), debt=0.5)
        assert not queue.try_admit(SMALL_BYTES, Caller(priority=BULK), debt=0.5)
        assert queue.try_admit(SMALL_BYTES, Caller(), debt=0.5)
        assert queue.try_admit(2**20, Caller(priority=BULK), debt=0)

    run(main())


def test_a_write_that_has_paid_nothing_yet_stays_queued() -> None:
    async def main() -> None:
        queue = PacingQueue()
        assert not await queue.wait(RATE_MIN, Caller("first"), lambda: 1.0, 0)
        second = queue.wait(RATE_MIN, Caller("second"), lambda: 1.0, inf)
        assert await asyncio.wait_for(second, 1.1)

    run(main())


def test_a_payment_is_kept_only_for_a_prompt_retry() -> None:
    async def retry_after(seconds: float) -> float:
        queue = PacingQueue()
        assert not await queue.wait(RATE_MIN, Caller(), lambda: 1.0, 0.5)
        await asyncio.sleep(seconds)
        assert await queue.wait(1, Caller("other"), lambda: 1.0, inf)  # Flows expire in a tick.
        return await write(queue, RATE_MIN, Caller())

    assert run(retry_after(RETRY_SECONDS_MAX - 1)) == approx(0.3, abs=0.05)
    assert run(retry_after(RETRY_SECONDS_MAX + 1)) == approx(0.9, abs=0.05)
