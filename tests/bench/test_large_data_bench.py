"""Tests that the large-data benchmark runs on real processes, and notices what goes wrong."""

import base64
import json
import os
import shutil
import signal
import sys
from pathlib import Path

import pytest

from bench import cluster, report
from bench.builds import BenchmarkError, Build
from bench.large_data.__main__ import main, parse
from bench.large_data.dataset import Dataset
from bench.large_data.deployment import deployed
from bench.large_data.experiment import STEPS, STEPS_WITH_WRITES, Experiment
from tests.support.platforms import needs_linux
from tests.support.ports import free_base_port

pytestmark = [pytest.mark.long, pytest.mark.retryable, pytest.mark.timing, needs_linux("/proc")]

SMALL = [
    "--megabytes", "2", "--passes", "1", "--write-rate", "0.05", "--down-seconds", "0.1",
    "--idle-seconds", "0.1", "--step-seconds", "90",
]  # fmt: skip


@pytest.fixture(autouse=True)
def own_ports(monkeypatch):
    monkeypatch.setattr(cluster, "BASE_PORT", free_base_port(10))


@pytest.mark.timeout(300)
def test_every_step_runs_on_a_cluster_and_an_election_is_noticed():
    options = parse([*SMALL, "--tls"])
    with deployed("shardkv", 4000, Build.of(Path(sys.prefix)), options) as deployment:
        steps = dict(Experiment(deployment, options).run(STEPS["shardkv"]))

        assert {name: step["error"] for name, step in steps.items() if "error" in step} == {}
        assert steps["load"]["stored_bytes"] == steps["overwrite 1"]["stored_bytes"] == 2_000_000
        assert (steps["delete"]["bytes"], steps["read"]["bytes"]) == (500_000, 1_500_000)
        assert (steps["expire"]["bytes"], steps["restore"]["bytes"]) == (200_000, 1_500_000)
        assert all(
            steps[name]["stored_bytes"] and steps[name]["calls"] for name in STEPS_WITH_WRITES
        )
        assert len(steps["read"]["node_cpu_seconds"]) == 4

        before = deployment.events()["elections"]
        follower = next(
            state["node"]
            for state in deployment.nodes.states().values()
            for group in state["groups"]
            if group["gid"] == 1 and group["role"] == "follower"
        )
        deployment.nodes.command("ctl", "transfer", "1", follower, seconds=60)
        assert deployment.events()["elections"] > before


def test_a_failed_step_is_recorded_and_the_later_steps_still_run(tmp_path, monkeypatch):
    def fail(_):
        raise BenchmarkError("injected")

    monkeypatch.setattr(Experiment, "_delete", fail)
    out, published = tmp_path / "results.json", report.published()

    assert main([*SMALL, "--systems", "embedded", "--method", "put", "--out", str(out)]) == 1

    found = json.loads(out.read_text())
    steps = found["runs"][0]["steps"]
    assert [name for name, step in steps.items() if "error" in step] == ["delete"]
    assert steps["read"]["bytes"] == 2_000_000
    assert "delete: injected" in report.sizing_page({**published, "large-data": found})
    assert report.published() == published


def test_an_interrupt_ends_the_run_and_keeps_the_finished_steps(tmp_path, monkeypatch):
    def interrupt(experiment):
        os.kill(experiment._deployment.loader.pid, signal.SIGTERM)
        raise KeyboardInterrupt

    monkeypatch.setattr(Experiment, "_delete", interrupt)
    out = tmp_path / "results.json"

    with pytest.raises(KeyboardInterrupt):
        main([*SMALL, "--systems", "embedded", "--steps", "delete", "read", "--out", str(out)])

    assert list(json.loads(out.read_text())["runs"][0]["steps"]) == ["load"]


@pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed")
@pytest.mark.parametrize(
    ("value_bytes", "method"), [(4000, "put_many"), (50_000, "put_many"), (50_000, "put")]
)
def test_etcd_stores_every_value(value_bytes, method):
    options = parse([*SMALL, "--method", method])
    with deployed("etcd", value_bytes, Build.of(Path(sys.prefix)), options) as deployment:
        steps = dict(Experiment(deployment, options).run(STEPS["etcd"]))
        first, end = (base64.b64encode(key).decode() for key in (b"doc/", b"doc0"))
        rows = deployment.etcd._json(0, "/v3/kv/range", {"key": first, "range_end": end})["kvs"]

    assert not any("error" in step or step["failed_calls"] for step in steps.values())
    dataset = Dataset(2_000_000 // value_bytes, value_bytes)
    dataset.begin_write(range(dataset.keys))
    stored = {base64.b64decode(row["key"]): base64.b64decode(row["value"]) for row in rows}
    assert stored == dataset.begin_write(range(dataset.keys))
