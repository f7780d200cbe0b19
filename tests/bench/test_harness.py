"""Tests that the benchmark harness runs on real clusters and counts no failure as a success."""

import contextlib
import json
import shutil
import sys
from pathlib import Path
from typing import Final

import pytest

from bench import cluster, cpu_quota, elections, network, report
from bench.__main__ import main
from bench.builds import Build
from bench.clients import ROWS
from bench.generators.grpc_calls import grpc
from bench.generators.wrk import http
from bench.stores import Etcd, Network, Shardkv, make_certificates
from tests.support.platforms import needs_linux
from tests.support.ports import free_base_port

pytestmark = [pytest.mark.retryable, pytest.mark.timing]

BUILD_VENV: Final = Path(sys.prefix)
TCP_LISTEN: Final = "0A"


def listening_ports(pid: int) -> set[int]:
    """Return the TCP ports on which a process listens."""
    sockets = set()
    with contextlib.suppress(FileNotFoundError):  # The process has exited.
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # The descriptor has been closed.
                sockets.add(str(descriptor.readlink()))
    tables = (table for table in map(Path, ("/proc/net/tcp", "/proc/net/tcp6")) if table.exists())
    rows = (line.split() for table in tables for line in table.read_text().splitlines()[1:])
    return {
        int(row[1].rpartition(":")[2], 16)
        for row in rows
        if row[3] == TCP_LISTEN and f"socket:[{row[9]}]" in sockets
    }


def needs(*programs: str) -> pytest.MarkDecorator:
    missing = [program for program in programs if shutil.which(program) is None]
    return pytest.mark.skipif(bool(missing), reason=f"not installed: {missing}")


@pytest.fixture
def ports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reserve ports for one cluster at a time."""
    monkeypatch.setattr(cluster, "BASE_PORT", free_base_port(3))


def test_missing_programs_are_named_with_their_packages(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))

    assert main(["--rows", "http32"]) == 2
    assert "apt-get install etcd-server wrk\n" in capsys.readouterr().err


def test_a_wrong_etcd_path_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--rows", "p8", "--etcd", str(tmp_path / "etcd")]) == 2
    assert "is not an executable; check --etcd" in capsys.readouterr().err


@pytest.mark.long
@needs_linux("/proc")
def test_the_quota_row_is_skipped_without_cgroups(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(cpu_quota, "CGROUPS", tmp_path / "absent")

    assert main(["--rows", "p16-quota", "--no-etcd", "--out", str(tmp_path)]) == 0

    found = json.loads((tmp_path / "clients.json").read_text())
    assert (found["rows"], list(found["skipped"])) == ([], ["p16-quota"])
    assert "skipping p16-quota: " in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.usefixtures("ports")
@pytest.mark.parametrize("store", [Shardkv, pytest.param(Etcd, marks=needs("etcd"))])
def test_no_write_is_faster_than_a_delayed_round_trip(store: type[Shardkv | Etcd]) -> None:
    network = Network(peer_delay_seconds=0.025)
    with store.started(Build.of(BUILD_VENV), network=network) as running:
        with grpc(running, connections=1) as generate:
            figures = generate("put", 1).figures
        if isinstance(running, Shardkv):
            logs = [(running.running.directory(n) / "node.log").read_text() for n in range(3)]
            assert not any("falling back to gRPC" in log for log in logs)

    assert figures.errors == 0 and figures.p50_ms >= 50


@pytest.mark.long
@pytest.mark.usefixtures("ports")
def test_without_direct_connections_a_node_has_only_its_fixed_ports() -> None:
    with Shardkv.started(Build.of(BUILD_VENV), network=ROWS["p32-indirect"].network) as running:
        first = running.grpc_port(0)

        assert listening_ports(running.pids()["n1"]) == {first, first + 1, first + 2}


def test_a_directory_that_is_not_a_virtualenv_is_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--rows", "p8", "--no-etcd", "--venv", str(tmp_path)]) == 2
    assert "is not a virtualenv" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.usefixtures("ports")
def test_a_short_run_writes_results_without_publishing_them(tmp_path: Path) -> None:
    published = report.published()
    arguments = "--no-etcd --rows t16 pipelined failover --rounds 1 --seconds 1 --kills 1 --out"

    status = main([*arguments.split(), str(tmp_path)])

    rows = json.loads((tmp_path / "clients.json").read_text())["rows"]
    rounds = [one for row in rows for one in row["stores"]["shardkv"]]
    trials = json.loads((tmp_path / "failover.json").read_text())["stores"]["shardkv"]
    assert status == 0 or any(one["leader_changed"] for one in rounds)  # As on a busy machine.
    assert [(row["row"], row["operation"]) for row in rows] == [
        ("t16", "put"), ("t16", "get"), ("pipelined", "put"), ("pipelined", "get"),
    ]  # fmt: skip
    assert all(one["operations"] and not one["errors"] for one in rounds)
    assert all(set(one["cpu_us"]) == {"n1", "n2", "n3", "client"} for one in rounds)
    assert [trial["fault"] for trial in trials] == ["kill", "hang", "power loss"]
    assert all(trial["seconds"] > 0 for trial in trials)
    assert report.published() == published


@pytest.mark.long
@pytest.mark.usefixtures("ports")
@pytest.mark.parametrize("store", [Shardkv, pytest.param(Etcd, marks=needs("etcd"))])
@pytest.mark.parametrize("row", ["grpc32", pytest.param("http32", marks=needs("wrk"))])
def test_a_get_counts_only_if_it_returns_the_value(store: type[Shardkv | Etcd], row: str) -> None:
    with store.started(Build.of(BUILD_VENV)) as running, ROWS[row].generator(running) as generate:
        empty = generate("get", 1).figures
        running.fill()
        filled = generate("get", 1).figures

    assert (empty.operations, filled.errors) == (0, 0)
    assert empty.errors > 0 and filled.operations > 0


@pytest.mark.long
@pytest.mark.usefixtures("ports")
def test_a_blocking_get_of_a_missing_key_is_an_error() -> None:
    with (
        Shardkv.started(Build.of(BUILD_VENV)) as running,
        ROWS["t16"].generator(running) as generate,
    ):
        figures = generate("get", 1).figures

    assert figures.operations == 0 and figures.errors > 0


@pytest.mark.long
@pytest.mark.usefixtures("ports")
@pytest.mark.parametrize("store", [Shardkv, pytest.param(Etcd, marks=needs("etcd"))])
def test_a_rejected_grpc_put_is_an_error(
    store: type[Shardkv | Etcd], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bench.generators.grpc_calls.records", lambda: [("", "no key")])

    with store.started(Build.of(BUILD_VENV)) as running, grpc(running, connections=2) as generate:
        figures = generate("put", 1).figures

    assert figures.operations == 0 and figures.errors > 0


@pytest.mark.long
@pytest.mark.usefixtures("ports")
@needs("wrk", "openssl")
@pytest.mark.parametrize("store", [Shardkv, pytest.param(Etcd, marks=needs("etcd"))])
def test_the_protected_clusters_user_may_write_only_its_prefix(
    store: type[Shardkv | Etcd], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with store.started(Build.of(BUILD_VENV), make_certificates(tmp_path)) as running:
        with http(running, connections=2) as generate:
            inside = generate("put", 1).figures
        monkeypatch.setattr("bench.generators.wrk.records", lambda: [("other/1", "value")])
        with http(running, connections=2) as generate:
            outside = generate("put", 1).figures

    assert (inside.errors, outside.operations) == (0, 0)
    assert inside.operations > 0 and outside.errors > 0


@pytest.mark.long
@pytest.mark.usefixtures("ports")
@pytest.mark.skipif(not network.is_supported(), reason=f"needs {network.REQUIREMENTS}")
def test_the_election_scenarios_run_in_different_networks_one_after_the_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(elections, "BUSY_PROCESSES_PER_CORE", 0)
    monkeypatch.setattr(elections, "SETTLE_SECONDS", 0)
    monkeypatch.setattr(elections, "PAUSE_INTERVAL_SECONDS", 1)

    assert elections.main(["--seconds", "3", "--out", str(tmp_path / "found")]) == 0

    found = json.loads((tmp_path / "found.json").read_text())["scenarios"]
    assert {name: each["writes"] > 0 for name, each in found.items()} == dict.fromkeys(
        elections.SCENARIOS, True
    )
