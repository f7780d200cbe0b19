"""A traffic spike slows the cluster, and never takes it down (O1 to O9)."""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from labrpc.sim.loop import process_context
from shardkv.errors import Overloaded
from shardkv.store.async_store import AsyncStore
from simulator.observer import InvariantBroken
from simulator.spikes import run
from simulator.spikes.loads import LOADS
from simulator.spikes.report import Report
from simulator.spikes.run import SPIKE_SECONDS, SpikeRun, play

SHORT = [
    ("puts", 6, 1),
    ("large", 6, 1),
    ("burst", 10, 1),
    ("bulk", 2, 1),
    ("transaction-faults", 3, 1),
]
FULL = [
    pytest.param(name, SPIKE_SECONDS, seed, marks=pytest.mark.long)
    for seed in (1, 2)
    for name in LOADS
]


@pytest.mark.long
@pytest.mark.parametrize(("name", "seconds", "seed"), SHORT + FULL)
def test_cluster_meets_its_targets_during_a_spike(name: str, seconds: float, seed: int) -> None:
    print(f"replay: python -m simulator.spikes {name} --seconds {seconds:g} --seed {seed}")

    report = play(seed, LOADS[name], seconds)

    report.check()
    if report.load.has_faults:
        assert report.crashes and report.moves and report.goodput


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12, 36))
def test_a_burst_causes_no_election(seed: int) -> None:
    print(f"replay: python -m simulator.spikes burst --seed {seed}")

    report = play(seed, LOADS["burst"])

    assert (report.elections, report.failed_requests, report.lost) == (0, 0, [])


# The checks themselves


def missed(report: Report) -> list[str]:
    return [row.invariant for row in report.findings() if not row.holds]


@pytest.fixture
def short_phases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "CALM_SECONDS", 1)
    monkeypatch.setattr(run, "CAPACITY_SECONDS", 0.5)


@pytest.mark.long
@pytest.mark.usefixtures("short_phases")
def test_half_of_the_capacity_is_served_completely_and_reproducibly() -> None:
    report = play(1, LOADS["puts"], 1, factor=0.5)

    assert 300 < report.capacity < 450
    assert report.goodput == pytest.approx(0.5, abs=0.1)
    assert missed(report) == ["O1"]
    assert not report.errors
    assert play(1, LOADS["puts"], 1, factor=0.5) == report


@pytest.mark.long
@pytest.mark.usefixtures("short_phases")
def test_nodes_that_stay_busy_miss_the_targets(monkeypatch: pytest.MonkeyPatch) -> None:
    measure = SpikeRun._measure_capacity

    async def measure_and_stall(spike: SpikeRun) -> None:
        await measure(spike)
        loop = asyncio.get_running_loop()
        for node, seconds in (("n1", 10), ("n2", 7)):
            loop.call_soon(loop.spend, seconds, context=process_context(node))

    monkeypatch.setattr(SpikeRun, "_measure_capacity", measure_and_stall)

    report = play(1, replace(LOADS["large"], clients=50), 4, factor=1)

    assert missed(report) == ["O1", "O2", "O3", "O4", "O5", "O6", "O7"]


@pytest.mark.long
@pytest.mark.usefixtures("short_phases")
@pytest.mark.parametrize(("name", "method"), [("large", "put"), ("cross-group", "txn")])
def test_an_applied_write_that_is_reported_as_rejected_is_found(
    monkeypatch: pytest.MonkeyPatch, name: str, method: str
) -> None:
    original = getattr(AsyncStore, method)

    async def misreport(clerk: AsyncStore, *arguments: Any, **options: Any) -> object:
        result = await original(clerk, *arguments, **options)
        if options.get("timeout") == LOADS[name].timeout:
            raise Overloaded("not applied")
        return result

    monkeypatch.setattr(AsyncStore, method, misreport)

    with pytest.raises(InvariantBroken, match=r"C4: .* reported as failed"):
        play(1, replace(LOADS[name], tries=1), 0.1, factor=0.5)


@pytest.mark.parametrize(
    ("invariant", "name", "change"),
    [
        ("O1", "puts", {"goodput": 0.79}),
        ("O2", "puts", {"recovery_seconds": 4}),
        ("O3", "puts", {"elections": 1}),
        ("O4", "puts", {"failed_calls": Counter(status=1)}),
        ("O5", "puts", {"lost": ["busy lease"]}),
        ("O6", "puts", {"light_success": 0.98}),
        ("O7", "puts", {"backlog_seconds": 2.1}),
        ("O8", "burst", {"failed_requests": 1}),
        ("O9", "bulk", {"bulk_failures": ["import: Overloaded"]}),
    ],
)
def test_a_missed_target_names_its_invariant(
    invariant: str, name: str, change: dict[str, Any]
) -> None:
    report = Report(
        load=LOADS[name], goodput=0.8, recovery_seconds=3, light_success=0.99, backlog_seconds=2
    )
    report.check()

    with pytest.raises(InvariantBroken, match=f"^{invariant}:"):
        replace(report, **change).check()
