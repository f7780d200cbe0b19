"""Runs the product as on macOS and Windows. `tests/platforms/imitation/` hides what they lack."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import private_cluster
from tests.support.auth_setup import add_user, protect
from tests.support.certs import Authority, variables
from tests.support.platforms import imitating
from tests.support.processes import ROOT, Cluster, environment, running

pytestmark = pytest.mark.long

cluster = private_cluster.cluster

CLIENT_CHECK = str(ROOT / "tests/platforms/client_check.py")
WINDOWS_PYTHON = shlex.split(os.environ.get("WINDOWS_PYTHON", ""))
"""A command that runs Python for Windows instead of the imitation. `.ci/windows` sets it."""


def run_python(platform: str, *arguments: str, cwd: Path, **env: str):
    if platform == "win32" and WINDOWS_PYTHON:
        python = WINDOWS_PYTHON
    else:
        python, env = [sys.executable], env | imitating(platform)
    return subprocess.run(
        [*python, *arguments],
        cwd=cwd,
        env=environment(**env),
        input="",
        capture_output=True,
        text=True,
        check=False,
    )


def check_client(platform: str, cluster: Cluster, **env: str) -> None:
    endpoints = ",".join(cluster.endpoints)
    done = run_python(platform, CLIENT_CHECK, endpoints, cwd=cluster.directory, **env)

    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    assert "check_asyncio: ok" in done.stdout
    assert ("needs_wsl: ok" in done.stdout) == (platform == "win32")


def test_the_windows_client_works(cluster: Cluster) -> None:
    check_client("win32", cluster)


@pytest.mark.parametrize("direct", ["true", "false"])
def test_the_windows_client_works_with_tls_a_token_and_a_dead_node(
    direct: str, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    node = variables(authority.sign("node", ("IP:127.0.0.1",)))
    client = variables(authority.sign("client", ("someone",)))
    with running(tmp_path, settings=node | {"SHARDKV_DIRECT_CONNECTIONS": direct}) as cluster:
        protect(cluster, **client)
        token = add_user(cluster, "app", "--write", "check-", **client)
        cluster.kill("n1")

        # Wine treats a path without a drive as relative to the current drive.
        files = client | {"SHARDKV_TOKEN_FILE": str(token)}
        drive = "Z:" if WINDOWS_PYTHON else ""
        check_client("win32", cluster, **{name: drive + path for name, path in files.items()})


PROJECT_TESTS = """
def test_unrelated():
    pass

def test_store(shardkv_store):
    assert shardkv_store.add("n", 1) == 1

def test_cluster(shardkv_cluster):
    assert shardkv_cluster.connect().add("n", 1) == 1

def test_simulation(shardkv_sim):
    shardkv_sim.run(lambda kv: None)
    assert shardkv_sim.kv.get("n") is None
"""


def test_the_fixtures_say_that_they_need_wsl_on_windows(tmp_path: Path) -> None:
    (tmp_path / "test_project.py").write_text(PROJECT_TESTS)
    options = ("-q", "--tb=no", "-p", "pytest_shardkv")

    done = run_python(
        "win32",
        "-m",
        "pytest",
        *options,
        cwd=tmp_path,
        COLUMNS="200",
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
    )

    assert "1 passed, 3 errors" in done.stdout, done
    assert done.stdout.count("needs WSL") == 3, done


def test_a_cluster_works_on_macos_through_a_restart(tmp_path: Path) -> None:
    with running(tmp_path, settings=imitating("darwin")) as cluster:
        assert cluster.cli("put", "kept", "1").status == 0
        cluster.crash()
        cluster.start()

        check_client("darwin", cluster)
        assert cluster.cli("get", "kept").out.strip() == b"1"


def test_the_fixtures_and_the_labs_work_on_macos(tmp_path: Path) -> None:
    (tmp_path / "test_project.py").write_text(PROJECT_TESTS)

    for command in ("pytest -q -p pytest_shardkv", "labs run 3A"):
        plugins = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} if "pytest" in command else {}
        done = run_python("darwin", "-m", *command.split(), cwd=tmp_path, **plugins)
        assert done.returncode == 0, done
