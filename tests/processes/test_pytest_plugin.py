"""Tests for the pytest plugin and `LocalCluster`, used as an application's tests would use them."""

import asyncio
import os
import re
import subprocess
import sys
import tomllib
from contextlib import ExitStack

import pytest

import pytest_shardkv
import shardkv
from shardkv.common.limits import MIB
from shardkv.testing import LocalCluster
from tests.support.processes import ROOT, environment, listens, wait_for
from tests.support.small_disk import small_disk

pytestmark = pytest.mark.long


def run_pytest(directory, source, *arguments, **env):
    (directory / "test_app.py").write_text(source)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:schemathesis", *arguments],
        cwd=directory,
        env=environment(**env),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_wheel_includes_the_plugin():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    (module,) = project["project"]["entry-points"]["pytest11"].values()
    assert module in project["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]


def test_a_run_that_uses_no_fixture_does_not_import_shardkv(tmp_path):
    source = """
import sys

def test_modules():
    assert "pytest_shardkv" in sys.modules
    assert not {"shardkv", "raft", "labrpc", "grpc"} & sys.modules.keys()
"""
    assert "1 passed" in run_pytest(tmp_path, source)


def test_pytest_does_not_rewrite_the_installed_packages(tmp_path):
    """The metadata lists source files, as that of a wheel does and an editable install does not."""
    metadata = tmp_path / "installed-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: installed\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[pytest11]\nshardkv = pytest_shardkv\n")
    (metadata / "RECORD").write_text(
        "helpers.py,,\n" + "".join(f"{name}/__init__.py,,\n" for name in pytest_shardkv._PACKAGES)
    )
    (tmp_path / "shardkv").symlink_to(ROOT / "shardkv")
    (tmp_path / "helpers.py").touch()
    (tmp_path / "conftest.py").write_text("import shardkv.errors")
    source = """
import helpers, shardkv.errors

def test_loaders():
    assert type(helpers.__loader__).__name__ == "AssertionRewritingHook"
    assert type(shardkv.errors.__loader__).__name__ == "SourceFileLoader"
"""
    assert "1 passed" in run_pytest(tmp_path, source, "test_app.py")

    # A test runner may import the application, and thus shardkv, before it starts pytest.
    (tmp_path / "sitecustomize.py").write_text("import shardkv, simulator")
    assert "1 passed" in run_pytest(tmp_path, source, "test_app.py", PYTHONPATH=str(tmp_path))


def test_each_test_gets_an_empty_store(tmp_path):
    source = """
import pytest

@pytest.mark.parametrize("run", range(2))
def test_store(shardkv_store, run):
    assert shardkv_store.get("key") is None
    shardkv_store.put("key", "value")
"""
    assert "2 passed" in run_pytest(tmp_path, source)


def test_the_documented_tests_pass_despite_production_settings(tmp_path):
    section = (ROOT / "docs/app-testing.md").read_text().partition("## Ordinary tests")[2]
    (source,) = [
        block
        for block in re.findall(r"```python\n(.*?)```", section, re.DOTALL)
        if "shardkv_cluster" in block
    ]
    production = {"SHARDKV_TOKEN_FILE": "/missing", "SHARDKV_TLS_CA": "/missing"}
    assert "2 passed" in run_pytest(tmp_path, source, **production)


def test_a_cluster_survives_kills_and_cleans_up():
    async def kill_from_a_coroutine(cluster):
        async with shardkv.aio.connect(cluster.endpoints) as kv:
            killed = cluster.kill_leader("key")
            assert await kv.get("key") == b"value"
            return killed

    with LocalCluster(groups=2) as cluster:
        kv = cluster.connect()
        kv.put("key", "value")
        killed = asyncio.run(kill_from_a_coroutine(cluster))
        assert cluster.leader("key") != killed
        with pytest.raises(shardkv.InvalidArgument, match="already killed"):
            cluster.kill(killed)

        second = cluster.kill_leader("key")
        with pytest.raises(shardkv.Unavailable):
            kv.get("key", timeout=0.3)
        cluster.restart(killed)
        assert kv.get("key", timeout=30) == b"value"
        cluster.restart(second)
        with pytest.raises(shardkv.InvalidArgument, match="still running"):
            cluster.restart(second)
        with pytest.raises(shardkv.InvalidArgument, match="the nodes are n1, n2, n3"):
            cluster.kill("n4")

    assert not cluster.directory.exists()
    assert not any(map(listens, cluster.endpoints.split(",")))
    with pytest.raises(shardkv.Closed):
        kv.get("key")
    with pytest.raises(shardkv.Closed):
        cluster.restart("n1")


def test_the_nodes_exit_when_the_test_process_is_killed(tmp_path):
    program = (
        "import sys; from shardkv.testing import LocalCluster; "
        "print(LocalCluster(sys.argv[1], nodes=1).endpoints, flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, tmp_path],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        endpoint = process.stdout.readline().strip()
        assert listens(endpoint)
        process.kill()
    wait_for(lambda: not listens(endpoint), "the node to exit")


def test_a_node_that_cannot_start_is_reported_with_its_output(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONHOME", str(tmp_path / "missing"))
    with pytest.raises(shardkv.Unavailable, match=r"(?s)n1 failed to start: .*Fatal Python error"):
        LocalCluster(tmp_path / "cluster", nodes=1)


@pytest.mark.parametrize("shape", [{"nodes": 0}, {"nodes": 10}, {"groups": 0}])
def test_an_invalid_shape_is_rejected(shape):
    with pytest.raises(shardkv.InvalidArgument, match="must be"):
        LocalCluster(**shape)


def test_a_directory_with_other_files_is_left_alone(tmp_path):
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(shardkv.InvalidArgument, match="not empty"):
        LocalCluster(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["notes.txt"]


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a disk requires root")
def test_a_cluster_accepts_writes_on_a_nearly_full_disk(tmp_path):
    with small_disk(tmp_path, 2048 * MIB) as disk:
        disk.fill(percent_left=4.0)
        with LocalCluster(disk.path / "cluster", nodes=1) as cluster:
            assert cluster.connect().put("key", "value")


CARELESS_TESTS = """
import asyncio, os, subprocess, sys
import pytest, shardkv

REAL = os.environ["SHARDKV_ENDPOINTS"]
unconnected = shardkv.connect()
connected = shardkv.connect()
for _ in range(3):  # Later calls can bypass the event loop.
    connected.put("key", "real"), connected.get("key"), list(connected.list())
runner = asyncio.Runner()
earlier = runner.run(shardkv.aio.connect().__aenter__())
view = connected.view("view/")
CALLS = [
    lambda kv: kv.get("key"),
    lambda kv: kv.get_many(["key"]),
    lambda kv: kv.count(""),
    lambda kv: kv.list_page(),
    lambda kv: kv.put("key", "test"),
    lambda kv: kv.put("key", "test", consistency="one"),
    lambda kv: kv.put_many({str(number): "test" for number in range(300)}),
    lambda kv: kv.add("count", 1),
    lambda kv: kv.delete("key"),
    lambda kv: kv.delete_prefix("k"),
    lambda kv: kv.expire("key", 1),
    lambda kv: kv.txn([], [shardkv.Delete("key")]),
]

def refused():
    return pytest.raises(shardkv.Closed, match="cannot change real data")

def teardown_module():
    assert connected.get("key") == runner.run(earlier.get("key")) == b"real"
    runner.run(earlier.aclose())
    runner.close()

@pytest.fixture(autouse=True)
def clean_up():
    with refused():
        connected.delete("key")
    yield
    with refused():
        connected.delete("key")

def test_clients_of_the_real_store(FIXTURE):
    for call in CALLS:
        for kv in (unconnected, connected):
            with refused():
                call(kv)
        with refused():
            runner.run(call(earlier))
    for call in (
        lambda: list(connected.list()),
        lambda: connected.transact(lambda t: connected.delete("key")),
        lambda: connected.lock("lock").__enter__(),
        lambda: connected.files.open("file", "wb").close(),
        view.clear,
        lambda: shardkv.connect(REAL),
        lambda: runner.run(shardkv.aio.connect(REAL).__aenter__()),
    ):
        with refused():
            call()

    has_endpoints = "FIXTURE" == "shardkv_cluster"
    child = subprocess.run([sys.executable, "-m", "shardkv", "delete", "key"])
    assert (child.returncode == 0) == has_endpoints
    if has_endpoints:
        with shardkv.connect() as kv:
            kv.put("key", "test")
        assert FIXTURE.connect().get("key") == b"test"
    else:
        with refused():
            shardkv.connect()
"""


@pytest.mark.parametrize("fixture", ["shardkv_store", "shardkv_cluster"])
@pytest.mark.parametrize("is_directory", [False, True])
def test_a_test_cannot_reach_the_store_of_the_environment(fixture, is_directory, tmp_path):
    with ExitStack() as stack:
        if is_directory:
            endpoints = str(tmp_path / "real")
            real = stack.enter_context(shardkv.open(endpoints, shared=True))
        else:
            cluster = stack.enter_context(LocalCluster(nodes=1))
            endpoints, real = cluster.endpoints, cluster.connect()
        source = CARELESS_TESTS.replace("FIXTURE", fixture)

        assert "1 passed" in run_pytest(tmp_path, source, SHARDKV_ENDPOINTS=endpoints)
        assert [(row.key, row.value) for row in real.list(values=True)] == [(b"key", b"real")]


def test_the_stores_that_tests_create_stay_usable(tmp_path):
    source = """
import pytest, shardkv, shardkv.testing

@pytest.fixture(scope="session")
def own():
    with shardkv.testing.LocalCluster(nodes=1) as cluster:
        yield cluster.connect()

def test_all(shardkv_cluster, shardkv_store, own, tmp_path):
    with shardkv.connect() as found, shardkv.open(tmp_path / "store", shared=True) as shared:
        assert [kv.add("n", 1) for kv in (found, shardkv_store, own, shared)] == [1, 1, 1, 1]

@pytest.mark.shardkv_sim(seeds=1)
def test_simulated(shardkv_sim, shardkv_store):
    assert shardkv.connect().add("n", 1) == 1
"""
    assert "2 passed" in run_pytest(tmp_path, source)


def test_the_guard_ends_with_the_test(tmp_path):
    source = """
import os, pytest, shardkv

def test_guarded(shardkv_store):
    with pytest.raises(shardkv.Closed, match="cannot change real data"):
        shardkv.connect()

def test_plain():
    with pytest.raises(shardkv.ShardKVError, match="missing") as caught:
        shardkv.connect()
    assert not isinstance(caught.value, shardkv.Closed)
"""
    assert "2 passed" in run_pytest(tmp_path, source, SHARDKV_ENDPOINTS="./missing")
