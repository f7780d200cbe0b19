"""Tests that the matrix runs on real stores, and that a wrong result fails it."""

import json
import shutil
from collections.abc import Mapping
from pathlib import Path

import pytest

from bench import cluster
from bench.matrix.__main__ import main
from bench.matrix.clients.sqlite import Sqlite
from bench.matrix.dataset import Dataset, Size
from bench.matrix.job import WrongResult
from bench.matrix.sides import PEERS, STORES
from bench.matrix.worker import Runner
from bench.peers import postgresql, redis
from tests.support.platforms import needs_linux
from tests.support.ports import free_base_port, free_base_port_with

TINY = ["--keys=1000", "--rounds=1", "--seconds=0.001"]


@pytest.mark.long
@pytest.mark.timeout(300)
@needs_linux("/proc")
@pytest.mark.parametrize(
    ("store", "programs"),
    [
        ("embedded", ["sqlite3"]),
        ("shared", ["sqlite3"]),
        ("cluster", ["etcd", "etcdctl"]),
        ("records", [postgresql.program("initdb")]),
        ("gateway", ["redis-server"]),
    ],
)
def test_a_tiny_run_measures_every_job(
    store: str, programs: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not all(map(shutil.which, programs)):
        pytest.skip(f"not installed: {programs}")
    monkeypatch.setattr(cluster, "BASE_PORT", free_base_port_with([100, 200]))
    monkeypatch.setattr(redis, "PORT", free_base_port(1))
    out = tmp_path / "found.json"

    assert main([*TINY, f"--stores={store}", f"--out={out}"]) == 0

    (run,) = json.loads(out.read_text())["runs"]
    missing = [job.name for job in PEERS[STORES[store].peer].jobs if job.name not in run["rows"]]
    needs_processes = ("records: queue, 8",) if store == "embedded" else ()
    assert all(name.startswith(("HTTP", "gRPC", *needs_processes)) for name in missing)
    assert not missing or STORES[store].peer == "sqlite3"


def test_a_store_that_drops_a_write_fails_the_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Forgetful(Sqlite):
        def put_many(self, values: Mapping[str, bytes]) -> None:
            super().put_many(dict(list(values.items())[1:]))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gc.freeze", lambda: None)
    runner = Runner(Forgetful(), Dataset(Size(1000, 10, 1000)))
    runner.prepare("put_many, per key")
    runner.run(0)

    with pytest.raises(WrongResult, match="expected 1000, but got 999"):
        runner.verify()
    runner.close()
