"""Tests for the time slices of steps whose cost is known only afterward."""

import asyncio
from contextvars import ContextVar
from functools import partial

import pytest

from labrpc.admission.control import AdmissionControl
from labrpc.admission.time_slice import SLICE_SECONDS, WAIT_SECONDS_MAX, Shed
from labrpc.calls import BULK, CONTROL, Caller
from labrpc.sim.loop import run


class Worker:
    """Runs steps that advance a clock. The source of a step is its name."""

    def __init__(self):
        self.now = 0.0
        self.control = AdmissionControl(lambda: self.now)
        self.trace = ""

    def _step(self, name, slices):
        self.now += slices * SLICE_SECONDS
        self.trace += name
        return name

    def submit(self, name, slices, count=1, **caller):
        step = partial(self._step, name, slices)
        scanning = self.control.scanning
        return [
            asyncio.create_task(scanning.run(step, Caller(name, **caller))) for _ in range(count)
        ]


def with_worker(scenario):
    async def main():
        await scenario(Worker())

    def test():
        run(main())

    test.__name__ = scenario.__name__
    return test


@with_worker
async def test_other_callbacks_run_between_the_slices_of_a_burst(worker):
    async def heartbeat():
        while worker.trace.count("x") < 9:
            worker.trace += " "
            await asyncio.sleep(0)

    await asyncio.gather(asyncio.create_task(heartbeat()), *worker.submit("x", 0.4, 9))

    assert worker.trace.split() == ["xxx"] * 3


@with_worker
async def test_sources_get_equal_time_whatever_their_steps_cost(worker):
    await asyncio.gather(*worker.submit("H", 1.01, 4), *worker.submit("l", 0.3, 10))

    assert worker.trace == "HHllllHlllHlll"


@with_worker
async def test_bulk_work_gets_a_quarter_of_a_share(worker):
    await asyncio.gather(*worker.submit("B", 1.01, 4, priority=BULK), *worker.submit("n", 1, 9))

    assert worker.trace == "BBnnnnnBnnnnB"


@with_worker
async def test_a_control_step_does_not_wait(worker):
    await asyncio.gather(*worker.submit("x", 1.01, 3), *worker.submit("C", 1, priority=CONTROL))

    assert worker.trace == "xCxx"


@with_worker
async def test_a_backlog_is_shed_instead_of_outlasting_its_clients(worker):
    tasks = worker.submit("x", 1.01, 1000)
    await asyncio.sleep(0)
    assert (worker.control.queued, worker.control.is_shedding) == (999, False)

    outcomes = await asyncio.gather(*tasks, return_exceptions=True)

    assert WAIT_SECONDS_MAX <= worker.now <= WAIT_SECONDS_MAX + 3 * SLICE_SECONDS
    assert sum(isinstance(each, Shed) for each in outcomes) == 1000 - len(worker.trace)
    assert (worker.control.queued, worker.control.is_shedding) == (0, True)


@with_worker
async def test_a_step_is_not_run_after_its_deadline_or_its_cancellation(worker):
    first = worker.submit("a", 1.01)
    (late,) = worker.submit("b", 1, deadline=asyncio.get_running_loop().time())
    (canceled,) = worker.submit("c", 1)
    last = worker.submit("d", 1)
    await asyncio.sleep(0)
    canceled.cancel()

    assert await asyncio.gather(*first, *last) == ["a", "d"]
    assert worker.trace == "ad"
    with pytest.raises(Shed):
        await late


@with_worker
async def test_the_error_of_a_waiting_step_reaches_only_its_caller(worker):
    first = worker.submit("a", 1.01)
    failing = asyncio.create_task(worker.control.scanning.run(lambda: 1 / 0, Caller()))

    assert await asyncio.gather(*first, *worker.submit("b", 1)) == ["a", "b"]
    with pytest.raises(ZeroDivisionError):
        await failing


@with_worker
async def test_a_step_that_waited_runs_in_its_callers_context(worker):
    name = ContextVar("name", default="another caller")
    await worker.control.scanning.run(partial(worker._step, "a", 2), Caller("a"))
    name.set("b")

    assert await worker.control.scanning.run(name.get, Caller("b")) == "b"
