"""Tests for the admission queue and its limit, in virtual time."""

import asyncio
from functools import wraps
from math import inf
from random import Random

import pytest

from labrpc.admission.control import SHEDDING_SECONDS, AdmissionControl
from labrpc.admission.light_sources import TOTAL_SHARE, LightSources
from labrpc.admission.limit import (
    CALM_SECONDS,
    COST_MAX,
    COST_MIN,
    FOR_FRAMES,
    TARGET_SECONDS,
    ConcurrencyLimit,
)
from labrpc.admission.queue import AdmissionQueue
from labrpc.calls import BULK, CONTROL, Caller
from labrpc.sim.loop import run


def in_virtual_time(test):
    @wraps(test)
    def wrapper(*arguments, **options):
        run(test(*arguments, **options))

    return wrapper


def now():
    return asyncio.get_running_loop().time()


class FullQueue:
    """A queue that one request fills, and that then runs one request at a time."""

    def __init__(self, **options):
        self.control = AdmissionControl()
        self.queue = self.control.new_queue(**options)
        self.blocker = self.queue.try_admit(COST_MAX, Caller())
        self.started = []
        self.rejected = {}
        self.tasks = {}

    async def add(self, *names, **caller):
        """Queue requests whose source is the first letter of their name."""
        for name in names:
            self.tasks[name] = asyncio.create_task(self._request(name, Caller(name[0], **caller)))
        await asyncio.sleep(0)

    async def _request(self, name, caller):
        ticket = self.queue.try_admit(COST_MAX, caller) or await self.queue.wait(COST_MAX, caller)
        if ticket is None:
            self.rejected[name] = now()
            return
        self.started.append(name)
        await asyncio.sleep(0.01)
        self.queue.release(ticket)

    async def finish(self):
        self.queue.discard(self.blocker)
        await asyncio.wait(self.tasks.values())
        assert self.control.queued == 0
        return " ".join(self.started)


@in_virtual_time
async def test_sources_take_turns_and_each_keeps_its_order():
    full = FullQueue()
    await full.add("a1", "a2", "a3", "b1", "b2")

    assert await full.finish() == "a1 b1 a2 b2 a3"


@in_virtual_time
async def test_a_light_source_overtakes_those_that_have_been_served():
    full = FullQueue()
    await full.add("a1", "a2", "b1", "b2")
    finishing = asyncio.create_task(full.finish())
    await asyncio.sleep(0.015)
    await full.add("light")

    assert await finishing == "a1 b1 light a2 b2"


@in_virtual_time
async def test_control_requests_never_wait_and_bulk_requests_yield():
    full = FullQueue()
    await full.add("b1", "b2", priority=BULK)
    await full.add("n1", "n2", "n3", "n4", "n5")
    await full.add("control", priority=CONTROL)

    assert full.started == ["control"]
    assert await full.finish() == "control b1 n1 n2 n3 n4 b2 n5"


@in_virtual_time
async def test_an_expired_request_is_rejected_even_by_an_idle_queue():
    queue, caller = AdmissionControl().new_queue(), Caller(deadline=now())

    assert queue.try_admit(1, caller) is None
    assert await queue.wait(1, caller) is None


@in_virtual_time
async def test_requests_are_rejected_early_only_after_one_has_missed_its_deadline():
    full, start = FullQueue(), now()
    full.queue.limit.latency = 0.2
    await full.add("first", deadline=start + 0.5)
    await asyncio.sleep(0.6)
    await full.add("second", deadline=start + 1.1)
    await asyncio.sleep(0.6)

    assert full.rejected == pytest.approx({"first": start + 0.5, "second": start + 0.85})
    assert full.control.is_shedding
    await asyncio.sleep(SHEDDING_SECONDS)
    assert not full.control.is_shedding


@in_virtual_time
async def test_the_newest_requests_start_first_while_callers_are_leaving():
    full = FullQueue()
    await full.add("a1", "a2", "a3", "a4")
    full.tasks["a1"].cancel()
    await asyncio.sleep(0)

    assert await full.finish() == "a4 a3 a2"


@in_virtual_time
async def test_a_request_that_is_canceled_as_it_starts_returns_its_ticket():
    full = FullQueue()
    await full.add("a1", "a2")
    full.queue.discard(full.blocker)
    full.tasks["a1"].cancel()

    assert await full.finish() == "a2"


@in_virtual_time
async def test_a_full_queue_still_accepts_another_source():
    full = FullQueue(wait_seconds_max=TARGET_SECONDS)
    await full.add("a1", "a2", "b1")

    assert await full.finish() == "a1 b1"
    assert list(full.rejected) == ["a2"]


@in_virtual_time
async def test_a_stuck_request_stops_blocking_the_others():
    full = FullQueue()
    full.queue.limit.is_engaged = True
    await full.add("a1")
    await asyncio.sleep(1)

    assert full.started == ["a1"]


@pytest.mark.parametrize("seed", range(5))
@in_virtual_time
async def test_random_requests_all_end_and_none_starts_after_its_deadline(seed):
    rng, queue = Random(seed), AdmissionQueue(lambda: True, wait_seconds_max=1)
    outcomes = []

    async def request():
        await asyncio.sleep(rng.random())
        caller = Caller(rng.randrange(4), now() + rng.choice([0.05, 0.5, inf]), rng.randint(1, 2))
        cost = rng.randint(1, 40)
        async with asyncio.timeout(rng.choice([0.1, None, None])):
            ticket = queue.try_admit(cost, caller) or await queue.wait(cost, caller)
        outcomes.append(ticket is not None)
        if ticket is not None:
            assert now() < caller.deadline
            await asyncio.sleep(rng.uniform(0, 0.4))
            queue.release(ticket)

    ends = await asyncio.gather(*[request() for _ in range(150)], return_exceptions=True)

    assert {type(end) for end in ends} == {type(None), TimeoutError}
    assert set(outcomes) == {True, False}
    assert (queue.queued, queue._queued_cost, queue._running_cost) == (0, 0, 0)
    assert not queue._waiting.flows


class Server:
    """A model in which a batch takes `fixed` seconds plus its cost divided by `rate`."""

    def __init__(self, *, is_lagging):
        self.is_lagging = is_lagging
        self.limit = ConcurrencyLimit(lambda: self.is_lagging, FOR_FRAMES)
        self.time = 0.0

    def serve(self, seconds, *, demand, rate, fixed=0.0, timeout=inf):
        """Serve batches for a while, and return the cost of the last one."""
        until = self.time + seconds
        while self.time < until:
            cost = int(min(demand, self.limit.cost))
            latency = fixed + cost / rate
            self.time += latency
            if cost < demand:
                self.limit.reached_at = self.time
            self.limit.record(cost, self.time - latency, self.time, 0, latency > timeout)
        return cost


@pytest.mark.parametrize("rate", [2_000, 5_000, 30_000])
@pytest.mark.parametrize(("is_lagging", "timeout"), [(True, inf), (False, 0.2)])
def test_the_limit_follows_the_capacity_and_is_lifted_afterward(rate, is_lagging, timeout):
    server = Server(is_lagging=is_lagging)

    for current in (rate, rate / 2, rate):
        cost = server.serve(90, demand=rate / 4, rate=current, timeout=timeout)
        assert cost == pytest.approx(current * TARGET_SECONDS, rel=0.1)

    server.serve(CALM_SECONDS + 1, demand=1, rate=rate, fixed=0.02)
    assert server.limit.cost == COST_MAX


def test_a_dip_in_throughput_does_not_shrink_the_batches():
    server = Server(is_lagging=True)
    usual = server.serve(5, demand=4000, rate=5000, fixed=0.02)

    assert server.serve(3, demand=4000, rate=5000, fixed=TARGET_SECONDS) > 0.7 * usual


def test_a_dip_that_makes_every_round_too_slow_does_not_collapse_the_limit():
    server = Server(is_lagging=True)
    usual = server.serve(5, demand=4000, rate=5000, fixed=0.02)

    assert server.serve(3, demand=4000, rate=5000, fixed=0.35) > usual / 3


def test_the_limit_follows_a_lasting_loss_of_capacity():
    server = Server(is_lagging=True)
    server.serve(5, demand=4000, rate=5000)

    assert server.serve(20, demand=4000, rate=500, timeout=0.5) <= 500 * 0.25


def test_a_request_whose_cost_was_overestimated_does_not_raise_the_limit():
    server = Server(is_lagging=True)
    usual = server.serve(30, demand=125, rate=500)
    assert server.limit.is_engaged
    server.limit.record(20 * usual, server.time, server.time + 0.12, 0, is_late=False)

    assert server.limit.cost < 1.2 * usual


def test_a_slow_disk_does_not_limit_patient_callers():
    server = Server(is_lagging=False)
    server.serve(20, demand=2000, rate=50_000, fixed=0.8)

    assert not server.limit.is_engaged


def test_latency_that_the_limit_cannot_reduce_becomes_the_baseline():
    server = Server(is_lagging=False)

    assert server.serve(20, demand=2000, rate=50_000, fixed=0.3, timeout=0.1) == 2000


def test_a_baseline_from_a_slow_period_is_not_kept_while_requests_are_late():
    server = Server(is_lagging=False)
    server.serve(5, demand=1, rate=1000, fixed=1.0)
    assert server.limit.acceptable_latency > 2
    server.is_lagging = True

    assert server.serve(30, demand=4000, rate=1000, timeout=0.5) <= 500


def test_one_slow_round_does_not_apply_the_limit():
    server = Server(is_lagging=True)
    for fixed in (0.01, 1.0, 0.01, 1.0):
        server.serve(0.5, demand=100, rate=50_000, fixed=fixed)

    assert not server.limit.is_engaged


@pytest.mark.parametrize("is_lagging", [True, False])
@in_virtual_time
async def test_a_flood_is_limited_before_any_request_finishes_if_the_loop_lags(is_lagging):
    queue = AdmissionQueue(lambda: is_lagging)
    queue.try_admit(4 * COST_MIN, Caller())
    await asyncio.sleep(2 * TARGET_SECONDS)

    assert (queue.try_admit(1, Caller()) is None) is is_lagging


@in_virtual_time
async def test_only_a_light_source_skips_a_full_queue():
    server, queue = Server(is_lagging=True), AdmissionQueue(lambda: True)
    server.serve(5, demand=4000, rate=5000)
    queue.limit = server.limit
    assert queue.try_admit(4000, Caller("busy"))

    assert queue.try_admit(2, Caller("busy")) is None
    assert queue.try_admit(2, Caller()) is None
    assert queue.try_admit(2, Caller("light")).is_light
    assert queue.try_admit(2, Caller("light", deadline=now())) is None
    assert queue.try_admit(2, Caller("light", priority=BULK)) is None


def test_a_busy_source_is_not_light_until_it_has_paused():
    sources = LightSources()

    assert not sources.record("busy", 500, 1000, now=0.0)
    assert not sources.record("busy", 1, 1000, now=1.5)
    assert sources.record("busy", 1, 1000, now=3.0)


def test_a_source_that_barely_counts_as_light_does_not_use_up_the_share():
    sources = LightSources()

    assert sum(sources.record("throttled", 10, 1000, now=0.0) for _ in range(10)) == 7
    assert sources.record("light", 2, 1000, now=0.5)


def test_new_connections_together_get_only_the_share_of_light_sources():
    sources = LightSources()

    granted = sum(sources.record(n, 1, 1000, now=0.0) for n in range(400))

    assert 0.9 * TOTAL_SHARE * 1000 < granted <= TOTAL_SHARE * 1000
