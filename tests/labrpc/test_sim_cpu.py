"""Tests for simulated processes with a finite CPU."""

import asyncio
from collections.abc import Iterator

import pytest

from labrpc.sim.loop import Unhandled, VirtualLoop, process_context


class World:
    """The processes `a` and `b` with finite CPUs, and the times at which their callbacks start."""

    def __init__(self) -> None:
        self.loop = VirtualLoop()
        self.cpu = self.loop.limit_cpu("a")
        self.loop.limit_cpu("b")
        self.started: list[tuple[str, float]] = []

    def work(self, name: str, seconds: float = 0.0) -> None:
        self.started.append((name, round(self.loop.true_time(), 6)))
        self.loop.spend(seconds)

    def send(self, process: str, delay: float, *call: object) -> asyncio.TimerHandle:
        return self.loop.call_later(delay, *call, context=process_context(process))

    def run(self) -> list[tuple[str, float]]:
        self.loop.run_main(asyncio.sleep(100))
        return self.started


@pytest.fixture
def world() -> Iterator[World]:
    made = World()
    yield made
    made.loop.close()


def test_work_delays_only_its_own_process(world: World) -> None:
    world.send("a", 1, world.work, "first", 5)
    world.send("a", 2, world.work, "second", 1)
    world.send("a", 3, world.work, "third")
    world.send("b", 4, world.work, "other", 9)
    world.send("a", 20, world.work, "later")

    assert world.run() == [("first", 1), ("other", 4), ("second", 6), ("third", 7), ("later", 20)]
    assert world.cpu.busy_seconds == 6


def test_work_is_free_without_a_finite_cpu(world: World) -> None:
    world.send("c", 1, world.work, "first", 5)
    world.send("c", 2, lambda: world.work(f"clock {world.loop.time():g}"))

    assert world.run() == [("first", 1), ("clock 2", 2)]


def test_a_message_leaves_after_the_work_that_precedes_it(world: World) -> None:
    def handle() -> None:
        world.send("b", 1, world.work, "before")
        world.loop.spend(5)
        world.send("b", 1, world.work, f"sent at {world.loop.time():g}")

    world.send("a", 0, handle)

    assert world.run() == [("before", 1), ("sent at 5", 6)]


def test_an_iteration_runs_callbacks_then_messages_then_timers(world: World) -> None:
    def first() -> None:
        world.loop.call_later(1, world.work, "timer")
        world.work("first", 5)

    def second() -> None:
        world.work("second")
        world.loop.call_soon(world.work, "callback", 2)

    world.send("a", 0, first)
    world.send("a", 0, second)
    world.send("a", 2, world.work, "message")
    world.send("a", 6, world.work, "next iteration")

    order = [name for name, _ in world.run()]
    assert order == ["first", "second", "callback", "message", "timer", "next iteration"]


def test_a_timer_can_be_canceled_while_it_waits_for_the_cpu(world: World) -> None:
    timer = process_context("a").run(world.loop.call_later, 1, world.work, "timeout")
    world.send("a", 0, world.work, "busy", 5)
    world.send("a", 2, timer.cancel)

    assert world.run() == [("busy", 0)]


@pytest.mark.parametrize("process", ["a", "unlimited"])
def test_a_timer_never_fires_before_its_deadline(world: World, process: str) -> None:
    times: list[float] = []
    for deadline in (0.3, 0.1 + 0.2):  # closer together than the loop's resolution
        world.send(process, deadline, lambda: times.append(world.loop.time()))

    world.run()

    assert times[1] >= 0.1 + 0.2


def test_a_pause_suspends_the_callbacks_that_wait_for_the_cpu(world: World) -> None:
    world.send("a", 0, world.work, "busy", 5)
    world.send("a", 1, world.work, "waiting")
    world.loop.call_later(2, world.loop.pause, "a")
    world.loop.call_later(9, world.loop.resume, "a")

    assert world.run() == [("busy", 0), ("waiting", 9)]


def test_a_fast_clock_does_not_make_the_cpu_faster(world: World) -> None:
    world.loop.skew({"a": 2.0})
    world.send("a", 0, world.work, "busy", 4)
    world.send("a", 1, world.work, "waiting")

    assert world.run() == [("busy", 0), ("waiting", 4)]


def test_an_exception_in_a_callback_fails_the_run(world: World) -> None:
    world.send("a", 0, int, "x")

    with pytest.raises(Unhandled, match="ValueError"):
        world.run()
