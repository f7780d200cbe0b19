"""Tests the overload benchmark's loads against model servers, in virtual time."""

import asyncio
import math

import pytest

from bench.overload.experiment import summarize
from bench.overload.load import Attempt, OpenLoop, Phase, Tally, closed_loop, recovery_seconds
from labrpc.sim.loop import run


def offer(attempt: Attempt, *phases: Phase, tries: int = 3) -> list[Tally]:
    async def main() -> list[Tally]:
        return await OpenLoop(attempt, timeout=0.5, tries=tries).run(phases)

    return run(main())


def answering(seconds: float, error: str | None = None) -> Attempt:
    return lambda _number, _timeout: asyncio.sleep(seconds, error)


class QueueingServer:
    """Serves 20 requests a second in order, even those whose callers have given up."""

    def __init__(self, delay_max: float = math.inf) -> None:
        self._delay_max = delay_max
        self._free_at = 0.0

    async def __call__(self, number: int, timeout: float) -> str | None:
        now = asyncio.get_running_loop().time()
        delay = max(0.0, self._free_at - now) + 1 / 20
        if delay > self._delay_max:
            return "rejected"
        self._free_at = now + delay
        await asyncio.sleep(min(delay, timeout))
        return None if delay < timeout else "timeout"


def test_requests_arrive_although_none_is_answered() -> None:
    (tally,) = offer(answering(0.5, "timeout"), Phase(16, 2))

    assert tally.arrivals == [4] * 8
    assert (tally.attempts, tally.errors, tally.completed) == (96, {"timeout": 96}, 0)


def test_a_late_success_is_neither_useful_nor_retried() -> None:
    (tally,) = offer(answering(0.6), Phase(16, 1))

    assert (tally.attempts, tally.errors, sum(tally.successes)) == (16, {"late": 16}, 0)


def test_throughput_belongs_to_the_phase_in_which_the_response_arrives() -> None:
    first, second = offer(answering(0.4), Phase(16, 1), Phase(4, 1))

    assert (sum(first.successes), sum(second.successes)) == (16, 4)
    assert (first.completed, second.completed) == (10, 6 + 3)


def test_a_stalled_generator_reports_only_what_it_offered(monkeypatch: pytest.MonkeyPatch) -> None:
    sleep, stalls = asyncio.sleep, iter([1.0])
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: sleep(seconds + next(stalls, 0)))

    (tally,) = offer(lambda _number, _timeout: sleep(0), Phase(16, 2))

    assert tally.lag_seconds == pytest.approx(1.0)
    assert summarize(tally, tally, capacity=4, seconds=2)["offered"] == pytest.approx(2, abs=0.2)


@pytest.mark.parametrize(("delay_max", "useful", "recovery"), [(math.inf, 0.15, None), (0.2, 1, 0)])
def test_a_collapse_is_distinguished_from_load_shedding(
    delay_max: float, useful: float, recovery: float | None
) -> None:
    spike, after = offer(QueueingServer(delay_max), Phase(80, 4), Phase(10, 3))

    figures = summarize(spike, spike, capacity=20, seconds=4)
    assert (figures["offered"], figures["useful"]) == pytest.approx((4, useful), abs=0.05)
    assert recovery_seconds(after) == pytest.approx(recovery, abs=0.25)


@pytest.mark.parametrize(
    ("successes", "seconds"),
    [
        ([99] * 8, 0.0),
        ([98] * 8, None),
        ([0, 50] + [100] * 6, 0.5),
        ([100] * 5 + [0] + [100] * 4, 1.5),
        ([100] * 7 + [0], None),
    ],
)
def test_a_recovery_must_last(successes: list[int], seconds: float | None) -> None:
    assert recovery_seconds(Tally([100] * len(successes), successes)) == seconds


def test_a_phase_without_arrivals_is_no_recovery() -> None:
    assert recovery_seconds(Tally([0] * 8, [0] * 8)) is None


def test_the_closed_loop_finds_the_service_rate() -> None:
    assert run(closed_loop(QueueingServer(), 4, 2, timeout=0.5)) == (pytest.approx(20), {})


def test_batched_responses_do_not_distort_the_capacity() -> None:
    assert run(closed_loop(answering(0.4), 8, 1, timeout=0.5)) == (pytest.approx(20), {})


@pytest.mark.parametrize(("seconds", "error"), [(0.6, None), (0.1, "rejected")])
def test_failures_do_not_count_toward_the_capacity(seconds: float, error: str | None) -> None:
    rate, errors = run(closed_loop(answering(seconds, error), 4, 2, timeout=0.5))

    assert (rate, list(errors)) == (0, [error or "late"])
