"""Tests for the load that a node measures and reports."""

import time

from shardkv.healing.load_meter import (
    WINDOW_SECONDS,
    LoadMeter,
    ThreadTimes,
    current_thread_times,
    machine_id,
)
from shardkv.protocol.admin import GroupWork, Work


class Thread:
    """One that computes as told, with what its groups were asked for."""

    def __init__(self) -> None:
        self.now, self.spent, self.asked = 100.0, ThreadTimes(7.0, 3.0), {1: 50, 2: 50}
        self.effort = LoadMeter(lambda: self.spent, lambda: dict(self.asked), "m")

    def goes_on(
        self,
        seconds: float,
        computing: float,
        waiting: float = 0.0,
        asked: dict[int, int] | None = None,
    ) -> Work:
        self.now += seconds
        self.spent = ThreadTimes(self.spent.computing + computing, self.spent.waiting + waiting)
        for gid, count in (asked or {}).items():
            self.asked[gid] = self.asked.get(gid, 0) + count
        return self.effort.now(self.now)


def test_a_share_is_that_of_the_last_seconds() -> None:
    thread = Thread()

    assert thread.goes_on(1.0, 1.0) == Work(0, 0, "m", ()), "nothing to compare with yet"
    assert thread.goes_on(1.0, 0.5, 0.25).busy == 750
    assert thread.goes_on(1.0, 0.0).busy == 375
    for _ in range(round(WINDOW_SECONDS)):
        found = thread.goes_on(1.0, 0.1)
    assert (found.busy, found.waited) == (100, 0)


def test_time_in_which_nobody_asked_is_not_lately() -> None:
    thread = Thread()
    thread.goes_on(1.0, 0.0)

    thread.goes_on(10 * WINDOW_SECONDS, 10 * WINDOW_SECONDS)

    assert thread.goes_on(1.0, 0.2).busy == 200


def test_groups_share_the_time_by_what_they_were_asked_for() -> None:
    thread = Thread()
    thread.goes_on(1.0, 0.0)

    found = thread.goes_on(1.0, 0.8, asked={1: 300, 3: 100})

    assert found.groups == (GroupWork(1, 600), GroupWork(3, 200)), "group 2 did nothing"


def test_a_group_that_is_here_again_has_counted_anew() -> None:
    thread = Thread()
    thread.goes_on(1.0, 0.0)
    thread.asked[1] = 10

    assert thread.goes_on(1.0, 0.5).groups == ()


def test_this_thread_s_own_time_is_read() -> None:
    before = current_thread_times()
    ends = time.thread_time() + 0.02
    while time.thread_time() < ends:
        pass

    after = current_thread_times()

    assert 0.01 < after.computing - before.computing < 1.0
    assert after.waiting >= before.waiting
    assert machine_id() == machine_id()
