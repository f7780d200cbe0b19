"""Tests for the load that a node measures and reports."""

import time

import pytest

from shardkv.healing.load_meter import (
    WINDOW_SECONDS,
    LoadMeter,
    SaturationGauge,
    ThreadTimes,
    current_thread_times,
    machine_id,
    throttled_seconds,
)
from shardkv.protocol.admin import GroupUtilization, Utilization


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


@pytest.mark.parametrize("waiting", [0.0, 0.75])
def test_a_node_at_its_cpu_quota_is_saturated_but_not_waiting_for_a_core(waiting: float) -> None:
    times = iter([ThreadTimes(0.0), ThreadTimes(0.25, waiting, throttled=0.75)])
    meter = LoadMeter(lambda: next(times), dict, "machine")
    meter.measure(0.0)

    assert meter.measure(1.0)[:2] == (1000, 0)


@pytest.mark.parametrize(
    ("groups", "directory", "stat"),
    [
        ("0::/pod/node", "pod/node", "usage_usec 9\nthrottled_usec 2000000"),
        ("2:memory:/a\n1:cpu,cpuacct:/node\n0::/", "cpu/node", "throttled_time 2000000000"),
        ("1:cpu:/hidden/by/the/container", "cpu", "throttled_time 2000000000"),
    ],
)
def test_throttled_time_is_read_from_either_cgroup_version(tmp_path, groups, directory, stat):
    own = tmp_path / "own"
    own.write_text(groups)
    (tmp_path / directory).mkdir(parents=True)
    assert throttled_seconds(own, tmp_path) == 0

    (tmp_path / directory / "cpu.stat").write_text(stat)

    assert throttled_seconds(own, tmp_path) == pytest.approx(2)


@pytest.mark.parametrize(
    ("spent", "is_saturated"),
    [
        (ThreadTimes(0.9), True),
        (ThreadTimes(0.25, waiting=0.7, throttled=0.7), True),
        (ThreadTimes(0.25, waiting=0.7, throttled=0.45), True),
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
