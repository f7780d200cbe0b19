"""Tests for the load that a node measures and reports."""

import time

import pytest

from labrpc.system.cpu_quotas import QuotaUsage
from labrpc.system.resources import machine_id
from shardkv.cluster.healing.leader_placement import LedGroup, LoopLoad, next_leader_transfers
from shardkv.cluster.healing.load_meter import (
    WINDOW_SECONDS,
    LoadMeter,
    SaturationGauge,
    ThreadTimes,
    current_thread_times,
)
from shardkv.protocol.heartbeats import GroupUtilization, Utilization


class Thread:
    """A thread with scripted CPU times and request counts per group."""

    def __init__(self) -> None:
        self.now, self.spent, self.asked = 100.0, ThreadTimes(7.0, 3.0), {1: 50, 2: 50}
        self.effort = LoadMeter(lambda: self.spent, lambda: dict(self.asked), "m")

    def goes_on(
        self,
        seconds: float,
        computing: float,
        waiting: float = 0.0,
        asked: dict[int, int] | None = None,
    ) -> Utilization:
        self.now += seconds
        self.spent = ThreadTimes(self.spent.computing + computing, self.spent.waiting + waiting)
        for gid, count in (asked or {}).items():
            self.asked[gid] = self.asked.get(gid, 0) + count
        return self.effort.measure(self.now)


def test_busy_share_uses_a_sliding_window() -> None:
    thread = Thread()

    assert thread.goes_on(1.0, 1.0) == Utilization(0, 0, "m", ()), "there is no earlier sample yet"
    assert thread.goes_on(1.0, 0.5, 0.25).busy == 750
    assert thread.goes_on(1.0, 0.0).busy == 375
    for _ in range(round(WINDOW_SECONDS)):
        found = thread.goes_on(1.0, 0.1)
    assert (found.busy, found.waited) == (100, 0)


def test_samples_older_than_the_window_are_discarded() -> None:
    thread = Thread()
    thread.goes_on(1.0, 0.0)

    thread.goes_on(10 * WINDOW_SECONDS, 10 * WINDOW_SECONDS)

    assert thread.goes_on(1.0, 0.2).busy == 200


def test_cpu_time_is_split_among_groups_by_request_count() -> None:
    thread = Thread()
    thread.goes_on(1.0, 0.0)

    found = thread.goes_on(1.0, 0.8, asked={1: 300, 3: 100})

    assert found.groups == (GroupUtilization(1, 600), GroupUtilization(3, 200)), (
        "group 2 had no requests"
    )


def test_reset_group_counter_reports_no_load() -> None:
    thread = Thread()
    thread.goes_on(1.0, 0.0)
    thread.asked[1] = 10

    assert thread.goes_on(1.0, 0.5).groups == ()


def test_current_thread_times_measures_cpu_time() -> None:
    before = current_thread_times()
    ends = time.thread_time() + 0.02
    while time.thread_time() < ends:
        pass

    after = current_thread_times()

    assert 0.01 < after.computing - before.computing < 1.0
    assert after.waiting >= before.waiting
    assert machine_id() == machine_id()


def own(computing: float, waiting: float, throttled: float, process: float = 0.25) -> ThreadTimes:
    """Return one second of a node that has a quarter of a core to itself."""
    return ThreadTimes(computing, waiting, QuotaUsage(throttled, 0.0, 0.25), process)


def sharing(computing: float, waiting: float, throttled: float) -> ThreadTimes:
    """Return one second of a node that shares its quota."""
    return ThreadTimes(computing, waiting, QuotaUsage(throttled, throttled), computing)


def utilization(spent: ThreadTimes) -> Utilization:
    times = iter([ThreadTimes(0.0), spent])
    meter = LoadMeter(lambda: next(times), dict, "machine")
    meter.measure(0.0)
    return meter.measure(1.0)


@pytest.mark.parametrize(
    ("spent", "busy", "waited"),
    [
        pytest.param(own(0.25, 0.75, 0.75), 1000, 0, id="at its quota"),
        pytest.param(own(0.15, 0.3, 1.2), 1000, 0, id="other threads use the rest"),
        pytest.param(own(0.2, 0.0, 0.0, process=0.2), 800, 0, id="near its quota"),
        pytest.param(ThreadTimes(0.25, 0.75, QuotaUsage(0.75)), 1000, 0, id="invisible quota"),
        pytest.param(sharing(0.23, 0.77, 1.21), 1000, 770, id="busy and sharing"),
        pytest.param(sharing(0.01, 0.69, 1.22), 32, 32, id="idle, woken while throttled"),
        pytest.param(sharing(0.0, 0.02, 1.19), 0, 0, id="idle and asleep"),
        pytest.param(sharing(0.0, 1.1, 1.19), 1000, 1000, id="never allowed to run"),
    ],
)
def test_utilization_under_a_cpu_quota(spent: ThreadTimes, busy: int, waited: int) -> None:
    assert utilization(spent)[:2] == (busy, waited)


@pytest.mark.parametrize(
    ("leader", "follower", "moves"),
    [
        (own(0.25, 0.75, 0.75), own(0.01, 0.0, 0.0, process=0.01), True),
        (sharing(0.23, 0.77, 1.21), sharing(0.01, 0.69, 1.22), False),
    ],
)
def test_a_leader_at_its_quota_is_relieved_unless_the_quota_is_shared(
    leader: ThreadTimes, follower: ThreadTimes, moves: bool
) -> None:
    reports = {"a": utilization(leader), "b": utilization(follower)}
    loops = {n: LoopLoad(u.busy / 1000, u.waited / 1000, u.machine) for n, u in reports.items()}
    groups = [LedGroup(gid, "a", frozenset(loops), {"b": 2}, work=0.5) for gid in (1, 2)]

    assert (next_leader_transfers(groups, loops) is not None) is moves


@pytest.mark.parametrize(
    ("spent", "is_saturated"),
    [
        (ThreadTimes(0.9), True),
        (own(0.25, waiting=0.7, throttled=0.7), True),
        (own(0.25, waiting=0.7, throttled=0.45), True),
        (sharing(0.23, waiting=0.77, throttled=1.21), False),
        (sharing(0.01, waiting=0.02, throttled=1.19), False),
        (sharing(0.9, waiting=0.0, throttled=0.0), True),
        (ThreadTimes(0.76, waiting=0.24), False),
        (ThreadTimes(0.45, waiting=0.5), False),
        (ThreadTimes(0.5), False),
    ],
)
def test_loop_is_saturated_by_its_core_or_quota_but_not_by_contention(
    spent: ThreadTimes, is_saturated: bool
) -> None:
    now, times = 0.0, ThreadTimes(0.0)
    gauge = SaturationGauge(lambda: times, lambda: now)
    assert not gauge.is_saturated()
    now, times = 1.0, spent
    assert gauge.is_saturated() is is_saturated
    now = 2.0
    assert not gauge.is_saturated()
