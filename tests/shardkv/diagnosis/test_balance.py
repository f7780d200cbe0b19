"""Tests for the balance report in `ctl plan`, `status`, `/cluster` and `/metrics`."""

import asyncio
import io
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
from rich.console import Console

from shardctrler.client import ControllerClient
from shardctrler.setting_types import NodeState
from shardkv.cli.explain import plan_lines
from shardkv.cli.status import StatusView
from shardkv.cluster.healing.cluster_view import ClusterView, GroupView, GrowthView, NodeView
from shardkv.cluster.healing.summaries import balance_report
from shardkv.diagnosis.health import Observation
from shardkv.diagnosis.survey import Survey
from shardkv.protocol.admin import BalanceReport, HealthReport, Peak, PlanSummary
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.healing_cluster import controller, run_scenario
from tests.support.http import SimFront, series
from tests.support.planner_views import POLICY, cluster, group, node

PEAKS = (Peak("shards", "n1", 1000), Peak("load", "n2", 1523))
PEAKS_LINE = "balance: shards 1.00x, load 1.52x on n2"
STEP = "move shard 3 to group 2: n2 has 1.52 times the mean load"
HOT = "n2 has 1.52 times the mean load, but moving shards cannot help"


def health(step: str = "", *why: str) -> HealthReport:
    announced = tuple(line for line in why if line.startswith("in "))
    summary = PlanSummary(announced, rebalancing=(*filter(None, [step]), *announced))
    return HealthReport(1, 1, 0, 0, (), step, why, (), summary)


def balance(*notes: str) -> BalanceReport:
    return BalanceReport("active", PEAKS, notes)


def status(report: HealthReport, found: BalanceReport | None) -> StatusView:
    at = datetime(2026, 1, 15, tzinfo=UTC)
    observed = Observation(Survey({}, {}, None, ()), report=report._replace(balance=found))
    return StatusView(observed, at=at)


def rendered(view: StatusView) -> list[str]:
    out = io.StringIO()
    Console(file=out, width=160).print(view.render())
    return out.getvalue().splitlines()


@pytest.mark.parametrize(
    ("report", "note", "text"),
    [
        (health(STEP), f"next step: {STEP}", STEP),
        (health("", f"in 8 s it will {STEP}"), f"in 8 s it will {STEP}", STEP),
        (health("replace a replica"), f"next step: {STEP}", STEP),
        (health("", HOT), HOT, HOT),
        (health(), "shards are migrating", "shards are migrating"),
    ],
    ids=["due", "announced", "after a repair", "blocked", "migrating"],
)
def test_a_step_or_note_is_printed_once(report: HealthReport, note: str, text: str) -> None:
    for lines in (
        plan_lines(report._replace(balance=balance(note))),
        rendered(status(report, balance(note))),
    ):
        assert sum(line.startswith(PEAKS_LINE) for line in lines) == 1
        assert "\n".join(lines).count(text) == 1


def test_status_adds_one_line_and_reports_no_problem() -> None:
    view, plain = status(health(), balance(HOT, "another note")), status(health(), None)

    assert [line for line in rendered(view) if line not in rendered(plain)] == [
        f"{PEAKS_LINE}; {HOT}; 1 more in `shardkv ctl plan`"
    ]
    assert view.findings == []
    assert view.as_json() == plain.as_json() | {
        "activity": {"state": "active", "repairs": [], "rebalancing": []},
        "balance": {
            "enabled": True,
            "peaks": {
                "shards": {"node": "n1", "ratio": 1.0},
                "load": {"node": "n2", "ratio": 1.523},
            },
            "notes": [HOT, "another note"],
        },
    }


def test_nothing_is_shown_without_a_report() -> None:
    assert plan_lines(health()) == ["next: nothing"]
    assert not any("balance" in line for line in rendered(status(health(), None)))
    assert status(health(), None).as_json()["balance"] is None


THREE = tuple(node(f"n{at}", 0.0, (1, at)) for at in (1, 2, 3))
NEW = node("n4", is_new=True)


def growing(*parts: NodeView | GroupView, shards: int = 64, seconds: float = 20.0) -> ClusterView:
    growth = GrowthView(3, shards, frozenset({1}), frozenset({1}))
    return replace(cluster(*parts), growth=growth, stable_seconds=seconds, owners=(1,) * shards)


@pytest.mark.parametrize(
    ("view", "state"),
    [
        (cluster(*THREE, group()), "disabled"),
        (growing(*THREE, group()), "idle"),
        (growing(*THREE, NEW, group()), "active"),
        (growing(*THREE, NEW, group(), seconds=5.0), "active"),
        (growing(*THREE, group(is_migrating=True)), "active"),
        (growing(*THREE, NEW, group(settled=False)), "waiting"),
        (growing(*THREE[:2], THREE[2]._replace(state=NodeState.DRAINING), NEW, group()), "waiting"),
        (growing(*THREE, NEW, group(), shards=1), "blocked"),
    ],
)
def test_the_state_summarizes_the_notes(view: ClusterView, state: str) -> None:
    assert balance_report(view, POLICY).state == state


@asynccontextmanager
async def http_on(simulated: SimCluster, directory: Path) -> AsyncIterator[list[SimFront]]:
    await asyncio.sleep(2)  # The healer polls once per second.
    fronts = [SimFront(each, directory) for each in simulated.nodes.values()]
    try:
        yield fronts
    finally:
        for front in fronts:
            await front.close()


def test_every_node_serves_the_report_and_only_the_leader_exports_it(tmp_path: Path) -> None:
    async def scenario(simulated: SimCluster, _: AsyncStore, __: ControllerClient) -> None:
        async with http_on(simulated, tmp_path) as fronts:
            for front in fronts:
                found = json.loads((await front.http.get("/cluster")).body)["balance"]
                metrics = series((await front.http.get("/metrics")).body)

                peak = found["peaks"]["shards"]
                assert (found["enabled"], peak["ratio"]) == (False, 1.333)
                assert "shardkv ctl growth auto" in found["notes"][0]
                if front.node is controller(simulated):
                    labels = {"kind": "shards", "peak_node": peak["node"]}
                    assert metrics["shardkv_balance_peak_ratio"] == [(labels, 1.333)]
                    states = metrics["shardkv_rebalancing_state"]
                    assert [labels["state"] for labels, value in states if value] == ["disabled"]
                else:
                    assert not any("balanc" in name for name in metrics)

    run_scenario(scenario, "balance", nodes=4, groups=1, replicas=3, nshards=4)
