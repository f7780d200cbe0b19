"""Tests for `/metrics`, and that the dashboard and alerts use only exported metrics."""

import asyncio
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from raft.histogram import BOUNDS_US, Histogram
from shardctrler.types import Directory, GroupMember, GroupRecord, View, first_config
from shardkv.diagnosis.readiness import local_findings
from shardkv.errors import LockTimeout
from shardkv.group.server.request_metrics import RequestMetrics
from shardkv.http.metrics import _node_metrics, buckets_of
from shardkv.protocol.admin import percentile_ms
from shardkv.protocol.command_codec import NEWEST_FORMAT
from tests.support.http import World, series, with_world
from tests.support.node_reports import node
from tests.support.platforms import needs_linux

ROOT = Path(__file__).parents[3]
NAME = re.compile(r"\b((?:shardkv|process)_[a-z0-9_]+)\b(?:\{([^}]*)\})?")
LABEL = re.compile(r"(\w+)\s*(?:=~|!~|!=|=)")
GROUPED = re.compile(r"(?:by|on)\s*\(([^)]*)\)")
ADDED = {"job", "instance", "le"}
"""Labels that Prometheus adds, or that histograms have."""


def used(directory: Path) -> dict[str, list[tuple[dict[str, str], float]]]:
    """Return a node's metrics after a small workload."""

    async def scenario(world: World) -> dict[str, list[tuple[dict[str, str], float]]]:
        http = world.http
        for number in range(8):
            await http.put(f"/kv/k{number}", "v")
            await http.get(f"/kv/k{number}")
        await http.get("/kv/none")
        await http.act("move", shard=0, gid=1)
        await http.act("move", shard=0, gid=2)
        await asyncio.sleep(3)
        answer = await http.get("/metrics")
        assert answer.headers["content-type"].startswith("text/plain; version=0.0.4")
        return series(answer.body)

    return with_world(directory, scenario, fronts=3)


def test_a_node_that_lost_its_replicas_is_not_ready() -> None:
    """The metric must agree with `/readyz`, because the alert serves operators who do not poll
    it."""
    status = node("n1")._replace(config_number=1)

    async def ready(*owed: int) -> float:
        records = dict.fromkeys(owed, GroupRecord(b"u" * 16, 1, (GroupMember("n1", ""),)))
        view = View(first_config(1), Directory(1, records))
        families = {
            family.name: family for family in _node_metrics(status, local_findings(status, view))
        }
        return float(families["shardkv_ready"].samples[0].value)

    assert (asyncio.run(ready()), asyncio.run(ready(1))) == (1.0, 0.0)


def test_held_locks_and_waiters_are_counted(tmp_path: Path) -> None:
    """Each lock is counted by its group's leader, and the count drops soon after its release."""

    async def counted(world: World) -> tuple[float, float]:
        found = [series((await front.http.get("/metrics")).body) for front in world.fronts]
        names = ("shardkv_locks_held", "shardkv_locks_waiting")
        held, waiting = (sum(n for one in found for _, n in one.get(name, [])) for name in names)
        return held, waiting

    async def scenario(world: World) -> None:
        clerk = world.fronts[0].clerk
        assert clerk is not None
        await clerk.put("{no}lock/1", "a key that ends, and no claim", ttl=60)
        async with clerk.lock("one"), clerk.lock("two"):
            late = [asyncio.ensure_future(clerk.lock("one", wait=2).acquire()) for _ in range(3)]
            await asyncio.sleep(1)
            assert await counted(world) == (2, 3)
            ends = await asyncio.gather(*late, return_exceptions=True)
            assert [type(end) for end in ends] == [LockTimeout] * 3
        assert await counted(world) == (0, 0)

    with_world(tmp_path, scenario, fronts=3)


@pytest.mark.long
@needs_linux("the process metrics")
def test_requests_and_operations_are_counted(tmp_path: Path) -> None:
    found = used(tmp_path)

    requests = {(s["kind"], s["status"]): n for s, n in found["shardkv_http_requests_total"]}
    assert (requests["put", "200"], requests["get", "200"], requests["get", "404"]) == (8, 8, 1)
    counts = {s["kind"]: n for s, n in found["shardkv_http_request_seconds_count"]}
    assert counts["get"] == 9
    assert found["shardkv_ready"] == [({}, 1.0)]
    assert [s["group"] for s, _ in found["shardkv_raft_term"]] == ["0", "1", "2"]
    assert all(n >= 1 for _, n in found["shardkv_raft_commit_index"])
    assert found["shardkv_config_number"][0][1] >= 2
    won = {s["group"]: n for s, n in found["shardkv_raft_elections_won_total"]}
    assert sum(won.values()) >= 1 and set(won) == {"0", "1", "2"}
    moved = found["shardkv_migration_received_bytes_total"][0][1]
    moved += found["shardkv_migration_sent_bytes_total"][0][1]
    assert moved > 0, "shard 0 migrated between the two groups"
    assert found["shardkv_move_budget_spent_seconds_total"][0][1] > 0
    assert len(found["shardkv_move_budget_paused_seconds_total"]) == 1
    reads = {(s["group"], s["result"]): n for s, n in found["shardkv_raft_log_reads_total"]}
    assert reads["1", "hit"] > 0 and reads["1", "miss"] == 0
    assert {s["group"] for s, _ in found["shardkv_proposals_waiting"]} == {"1", "2"}
    assert found["shardkv_tasks"][0][1] > 1
    frames = {s["outcome"]: n for s, n in found["shardkv_peer_frames_total"]}
    assert frames == {"sent": 2, "dropped": 1, "received": 2, "failed": 1}
    assert found["shardkv_disk_full"] == [({}, 0.0)]
    assert found["shardkv_shards_differing"] == [({}, 0.0)]
    assert found["process_resident_memory_bytes"][0][1] > 1e6
    operations = {s["kind"]: n for s, n in found["shardkv_operations_total"]}
    frames = {s["kind"]: n for s, n in found["shardkv_operation_seconds_count"]}
    assert sum(operations.values()) == sum(frames.values())


def test_command_format_is_exported_per_group(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def formats() -> list[float]:
            found = series((await world.http.get("/metrics")).body)
            return sorted(n for _, n in found["shardkv_command_format"])

        await world.http.put("/kv/stays", "v")
        await asyncio.sleep(1)
        assert await formats() == [NEWEST_FORMAT] * 2

    with_world(tmp_path, scenario)


def expressions() -> Iterator[tuple[str, str]]:
    """Yield (name, PromQL) for each dashboard panel and alert rule."""
    dashboard = json.loads((ROOT / "deploy/grafana/shardkv.json").read_text())
    for panel in dashboard["panels"]:
        for target in panel["targets"]:
            yield panel["title"], target["expr"]
    rules: Any = YAML(typ="safe").load((ROOT / "deploy/prometheus/alerts.yaml").read_text())
    for group in rules["groups"]:
        for rule in group["rules"]:
            yield rule["alert"], rule["expr"]


@pytest.mark.long
@needs_linux("the process metrics")
def test_dashboard_and_alerts_use_only_exported_metrics(tmp_path: Path) -> None:
    """This covers every metric, and every label that is used for selection or grouping."""
    found = used(tmp_path)
    # Only a production node syncs its databases, so these metrics have no samples here.
    found |= {
        f"shardkv_fsync_{part}": [({"database": "log"}, 0.0)]
        for part in ("seconds_bucket", "seconds_count", "seconds_sum", "waiting")
    }
    # Exported only by a node with certificates.
    found["shardkv_tls_not_after_seconds"] = [({}, 0.0)]
    for name in ("shardkv_kept_age_seconds", "shardkv_kept_damaged"):  # see `test_siblings.py`
        found[name] = [({}, 0.0)]
    wrong = []
    named: dict[str, None] = {}
    for where, expression in expressions():
        metrics = NAME.findall(re.sub(r'"[^"]*"', '""', expression))
        assert metrics or expression.startswith("up{"), (where, expression)
        labels = ADDED.copy()
        for name, selected in metrics:
            named[name] = None
            if name not in found:
                wrong.append(f"{where}: no metric {name}")
                continue
            own = {label for sample, _ in found[name] for label in sample}
            labels |= own
            unknown = [s for s in LABEL.findall(selected) if s not in own | ADDED]
            wrong += [f"{where}: {name} has no label {label}" for label in unknown]
        for grouped in GROUPED.findall(expression):
            for label in re.split(r",\s*", grouped):
                if label not in labels:
                    wrong.append(f"{where}: nothing has the label {label}")

    assert wrong == []
    assert len(named) > 20


RULES = ROOT / "deploy/prometheus"


def promtool(*words: str, directory: Path = RULES) -> subprocess.CompletedProcess[str]:
    found = shutil.which("promtool")
    if found is None:
        pytest.skip("promtool is not installed; on Debian: apt-get install prometheus")
    return subprocess.run(
        [found, *words], cwd=directory, capture_output=True, text=True, check=False, timeout=60
    )


def test_promtool_accepts_the_alert_rules_and_their_tests_pass() -> None:
    checked = promtool("check", "rules", "alerts.yaml")
    assert checked.returncode == 0, checked
    tested = promtool("test", "rules", "alerts_test.yaml")
    assert tested.returncode == 0, tested.stdout


def test_the_dashboard_defines_its_variables_without_an_import_dialog() -> None:
    text = (ROOT / "deploy/grafana/shardkv.json").read_text()

    defined = {variable["name"] for variable in json.loads(text)["templating"]["list"]}

    assert set(re.findall(r"\$\{?([A-Za-z]\w*)", text)) == defined


@pytest.mark.long
def test_the_dashboard_counts_a_group_whose_nodes_are_all_down(tmp_path: Path) -> None:
    """Each node has one group. Node 2 stops after two minutes, and node 1 after four."""
    series = []
    for number, minutes in ((1, 3), (2, 1)):
        own = f'job="shardkv", instance="n{number}", group='
        for name, value in (
            (f'shardkv_raft_has_leader{{{own}"{number}"}}', 1),
            (f'shardkv_raft_leads{{{own}"{number}"}}', 1),
            (f'shardkv_shards{{{own}"{number}", phase="serving"}}', 32),
            *((f'shardkv_shards_assigned{{{own}"{gid}"}}', 32) for gid in (1, 2)),
        ):
            series.append({"series": name, "values": f"{value}x{minutes} stale"})
    expected = {"Groups without a leader": (0, 1, 2, None), "Shards not serving": (0, 32, None)}
    checks = [
        {
            "expr": dict(expressions())[title].replace("$job", "shardkv"),
            "eval_time": time,
            "exp_samples": [] if value is None else [{"labels": "{}", "value": value}],
        }
        for title, values in expected.items()
        for time, value in zip(("1m", "3m", "5m", "2d"), values, strict=False)
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    document = {"evaluation_interval": "1m", "tests": [test]}
    (tmp_path / "dashboard.json").write_text(json.dumps(document))

    result = promtool("test", "rules", "dashboard.json", directory=tmp_path)

    assert result.returncode == 0, result


@pytest.mark.long
def test_every_alert_is_tested_and_its_tests_can_fail(tmp_path: Path) -> None:
    """Each rule's comparison is inverted in turn, and one of its tests must then fail."""
    text = (RULES / "alerts.yaml").read_text()
    tests = (RULES / "alerts_test.yaml").read_text()
    rules: Any = YAML(typ="safe").load(text)
    alerts = [rule["alert"] for group in rules["groups"] for rule in group["rules"]]
    assert [name for name in alerts if f"alertname: {name}" not in tests] == []
    yaml = YAML(typ="safe")
    document = yaml.load(tests)
    for name in alerts:
        own_tests = [test for test in document["tests"] if name in str(test)]
        yaml.dump({**document, "tests": own_tests}, tmp_path / "alerts_test.yaml")
        before, _, rest = text.partition(f"- alert: {name}\n")
        body, mark, after = rest.partition("- alert: ")
        turned = re.sub(r"(==|>|<)(?= [0-9.e]+\n)", lambda found: TURNED[found[1]], body)
        assert turned != body, name
        broken = before + f"- alert: {name}\n" + turned + mark + after
        (tmp_path / "alerts.yaml").write_text(broken)
        result = promtool("test", "rules", "alerts_test.yaml", directory=tmp_path)
        assert result.returncode, name
        assert f"alertname: {name}" in result.stdout + result.stderr


TURNED = {"==": "!=", ">": "<", "<": ">"}


def test_metric_names_and_labels_are_extracted_from_expressions() -> None:
    """`test_dashboard_and_alerts_use_only_exported_metrics` relies on this extraction."""
    expression = 'sum by (kind) (rate(shardkv_nonsense_total{why="x", a!~"y"}[5m]))'

    name, selected = NAME.findall(re.sub(r'"[^"]*"', '""', expression))[0]

    assert (name, LABEL.findall(selected)) == ("shardkv_nonsense_total", ["why", "a"])


def test_a_histogram_counts_each_observation_in_its_bucket() -> None:
    histogram = Histogram()
    histogram.observe(0.00005)
    histogram.observe(0.000051, 3)
    histogram.observe(3600.0)

    buckets = dict(buckets_of(histogram))

    assert (buckets["5e-05"], buckets["0.0001"], buckets["10"], buckets["+Inf"]) == (1, 4, 4, 5)
    assert (sum(histogram.buckets), histogram.total_us) == (5, 50 + 153 + 3_600_000_000)


def test_request_metrics_separate_reads_from_writes() -> None:
    now = [1.0]
    meter = RequestMetrics(lambda: now[0])
    now[0] = 1.002
    meter.record_frame(3, 0, 1.0)
    meter.record_frame(1, 1, 1.001)
    meter.count_rejected("node_full", 7)

    assert meter.operations == [4, 1]
    assert (sum(meter.reads.buckets), sum(meter.writes.buckets)) == (3, 2)
    assert meter.rejected == {"node_full": 7}
    before, after = (0,) * (len(BOUNDS_US) + 1), tuple(meter.reads.buckets)
    assert percentile_ms(before, after, 0.5) in (2.0, 3.0)
    assert percentile_ms(after, after, 0.5) is None
