"""Tests for a node that joins a cluster of real processes with a wrong peer address."""

import json
import subprocess
import urllib.request
from collections.abc import Sequence
from pathlib import Path

import pytest

from shardkv.datadir.node_secret import FILE as SECRET_FILE
from tests.support.auth_setup import as_ops, protect
from tests.support.certs import Authority, variables
from tests.support.platforms import needs_linux
from tests.support.processes import PROGRAM, Cluster, Node, environment, running, wait_for
from tests.support.versions import RELEASES, version_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(400), needs_linux("several loopback addresses")]

SECONDS_MAX = 120.0
LISTEN = {"SHARDKV_LISTEN_HOST": "127.0.0.1"}


def run_release(cluster: Cluster, program: Sequence[str], *words: str) -> bytes:
    """Run a command of an older release, because this one does not talk to its nodes."""
    env = environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints))
    return subprocess.run([*program, *words], env=env, capture_output=True, check=True).stdout


def join_with_wrong_address(cluster: Cluster, env: dict[str, str], program=PROGRAM) -> None:
    """Start n4, which advertises a loopback address on which it does not listen."""
    data, port = cluster.directory / "n4", cluster.base_port + 30
    client, peer = f"127.0.0.1:{port}", f"127.0.0.2:{port + 1}"
    words = ("--data", str(data), "--node", "n4", "--client", client, "--peer", peer)
    words = ("init", *words, "--join", ",".join(cluster.endpoints))
    if program == PROGRAM:
        as_ops(cluster, *words, **env)
    else:
        run_release(cluster, program, *words)
    process = cluster.start_node(data, program=program)
    cluster.nodes["n4"] = Node("n4", client, peer, data, process.pid, process)


def correct_the_address(cluster: Cluster) -> None:
    cluster.kill("n4")
    settings = cluster.nodes["n4"].data / "node.yaml"
    settings.write_text(settings.read_text().replace("127.0.0.2", "127.0.0.1"))
    cluster.restart("n4")


def groups(cluster: Cluster, **env: str) -> dict[int, int]:
    """Return how many shards each data group serves."""
    token = {} if cluster.token is None else {"SHARDKV_TOKEN_FILE": str(cluster.token)}
    found = json.loads(cluster.cli("status", "--json", **token, **env).out)["groups"]
    return {g["gid"]: len((g["shards"] or {}).get("serving", ())) for g in found if g["gid"]}


@pytest.mark.parametrize("protection", ["tls", "users"])
def test_the_node_stays_empty_until_its_address_is_corrected(protection, tmp_path: Path) -> None:
    env = {}
    if protection == "tls":
        (tmp_path / "ca").mkdir()
        env = variables(Authority(tmp_path / "ca").sign("node", ("IP:127.0.0.1", "IP:127.0.0.2")))
    settings = LISTEN | env | {"SHARDKV_INSECURE_LISTEN": "true"}
    with running(tmp_path / "cluster", settings=settings) as cluster:
        if protection == "users":
            protect(cluster)
            secret = {"SHARDKV_NODE_SECRET_FILE": str(cluster.nodes["n1"].data / SECRET_FILE)}
            cluster.settings |= secret
            env |= secret
        join_with_wrong_address(cluster, env)

        def plan() -> bytes:
            return as_ops(cluster, "ctl", "plan", **env).out

        wait_for(
            lambda: b"cannot reach n4; check the peer address" in plan(), "advice", SECONDS_MAX
        )
        assert groups(cluster, **env) == {1: 8}

        correct_the_address(cluster)
        even = dict.fromkeys(range(1, 5), 2)
        wait_for(lambda: groups(cluster, **env) == even, "n4's share", SECONDS_MAX)


def test_groups_that_0_5_left_half_created_are_deleted(tmp_path: Path) -> None:
    old = version_of(RELEASES["0.5.0"], tmp_path / "old")
    with running(tmp_path / "cluster", settings=LISTEN | {"PYTHONPATH": old[-1]}) as cluster:
        del cluster.settings["PYTHONPATH"]
        run_release(cluster, old, "put", "key", "value")
        join_with_wrong_address(cluster, {}, old)

        def local_status(number: int) -> dict:
            url = f"http://127.0.0.1:{cluster.base_port + 10 * (number - 1) + 2}/status"
            with urllib.request.urlopen(url, timeout=10) as response:
                return json.load(response)

        def has_fault() -> bool:
            """Return whether a node waits for a new group that cannot get all its members."""
            return not all(local_status(number)["ready"] for number in (1, 2, 3))

        wait_for(has_fault, "the fault", SECONDS_MAX)

        for name in cluster.nodes:
            cluster.kill(name)
        for name in cluster.nodes:
            cluster.restart(name)
        wait_for(lambda: groups(cluster) == {1: 8}, "the cleanup", SECONDS_MAX)

        assert all(local_status(number)["ready"] for number in (1, 2, 3))
        assert as_ops(cluster, "get", "key").out == b"value"
        as_ops(cluster, "backup", str(tmp_path / "backup"))
        correct_the_address(cluster)
        wait_for(lambda: [*groups(cluster).values()] == [2] * 4, "n4's share", SECONDS_MAX)
