"""Tests for the container startup path, on real processes.

They cover automatic cluster formation, a rolling restart under load, address changes, and killing a
node at any point of its bootstrap.
"""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.certs import Authority, variables
from tests.support.platforms import needs_linux
from tests.support.pods import ASK_SECONDS, CheckedLoad, Pods, why_not
from tests.support.processes import Cluster, environment, is_running, run_program, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(280)]

SETTINGS = {"SHARDKV_SHARDS": "8", "SHARDKV_GROUPS": "2", "SHARDKV_INSECURE_LISTEN": "true"}


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Pods]:
    made = Pods(tmp_path, 3, SETTINGS)
    try:
        yield made
    except BaseException:
        print(made.logs())
        raise
    finally:
        made.close()


def start_all(pods: Pods) -> None:
    for name in pods.names:
        pods.start(name)
    pods.wait_ready()
    # A node without replicas is ready too, so the bootstrap may still be in progress.
    wait_for(lambda: "2 groups" in pods.command("ctl", "query"), "the founding", pause=ASK_SECONDS)


def test_rolling_restart_with_new_addresses_under_load_loses_nothing(
    pods: Pods, tmp_path: Path
) -> None:
    """Each pod is stopped, gets a new address (if pods have their own), and is restarted.

    As in a StatefulSet, the next pod follows only when this one is ready. TLS uses one certificate
    for all pod names, as in the chart.
    """
    authority = Authority(tmp_path / "ca")
    pods.settings |= variables(authority.sign("pods", (*pods.names, "localhost")))
    del pods.settings["SHARDKV_INSECURE_LISTEN"]
    start_all(pods)
    assert len(pods.cluster_ids()) == 1
    assert " WARNING " not in pods.logs(), "a clean bootstrap must log no warnings"
    if pods.isolated:
        check_confined(pods)
    else:
        print(f"on loopback, with one address for all: {why_not()}")
    load = CheckedLoad(pods)
    try:
        for name in pods.names:
            assert pods.terminate(name) == 0, pods.logs()
            assert pods.probe(name, "live") == 1
            if pods.isolated:
                pods.give_address(name)
            pods.start(name)
            pods.wait_ready(name)
            pods.command("ctl", "wait", "--timeout", "60")
        seen = load.end()
    finally:
        load.close()

    print(seen)  # shown with -s, or when it fails
    assert (seen["lost"], seen["failed"], seen["unknown"]) == (0, [], 0)
    assert seen["operations"] > 100


def check_confined(pods: Pods) -> None:
    """Check that a pod has no capabilities, and can write only to its volume."""
    for process in pods.processes.values():
        mounts = Path(f"/proc/{process.pid}/mountinfo").read_text().splitlines()
        roots = [line.split()[5] for line in mounts if line.split()[4] == "/"]
        assert roots[-1].split(",")[0] == "ro"
        assert "CapEff:\t0000000000000000" in Path(f"/proc/{process.pid}/status").read_text()


def test_nodes_killed_during_bootstrap_form_one_cluster(pods: Pods) -> None:
    """The first seed and the other nodes are killed repeatedly, at varying times after startup.

    In the end, all nodes must belong to a single cluster.
    """
    for delay in (0.4, 0.8, 1.2, 1.8):
        for name in pods.names:
            pods.start(name)
        time.sleep(delay)  # the exact bootstrap step that this hits does not matter
        for name in pods.names:
            pods.kill(name)
        assert len(pods.cluster_ids()) <= 1

    start_all(pods)

    assert len(pods.cluster_ids()) == 1
    pods.command("put", "a", "one")
    assert pods.command("get", "a") == "one"


def test_stopping_node_is_unready_before_it_transfers_leadership(tmp_path: Path) -> None:
    """The other nodes are paused, so the transfer stalls and the node's state can be observed."""
    cluster = Cluster(tmp_path)
    try:
        cluster.start()

        async def leader() -> str:
            async with cluster.status_poller() as poller:
                await poller.wait_caught_up()
                return await poller.leader(1)

        name = asyncio.run(leader())
        others = [node for node in cluster.nodes if node != name]
        host, _, port = cluster.nodes[name].client.rpartition(":")
        url = f"http://{host}:{int(port) + 2}/readyz"
        assert readiness(url) == (200, [])
        for other in others:
            cluster.pause(other)

        cluster.send(name, signal.SIGTERM)

        said = wait_for(lambda: [r for r in readiness(url)[1] if "stopping" in r], "not ready", 2)
        assert said == ["the node is stopping"]
        for other in others:
            cluster.resume(other)
        cluster.wait_ended(name)
    finally:
        cluster.close()


def readiness(url: str) -> tuple[int, list[str]]:
    try:
        with urllib.request.urlopen(url, timeout=2) as answer:
            return answer.status, json.loads(answer.read())["reasons"]
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.loads(error.read())["reasons"]


def test_pod_that_lost_its_volume_rejoins_with_new_replicas(pods: Pods) -> None:
    """The pod returns under its old name, and its old replicas never vote again.

    It is not ready until the groups have created its new replicas, so the next pod is not stopped
    meanwhile.
    """
    start_all(pods)
    before = {name: voters(pods, name) for name in ("kv-0", "kv-1")}
    pods.command("put", "a", "one")
    pods.kill("kv-2")
    shutil.rmtree(pods.volume("kv-2") / "node")

    pods.start("kv-2")

    lost = "is lost or has not been created yet"
    wait_for(
        lambda: pods.probe("kv-2", "ready") == 1 and lost in pods.said, "not ready", 60, pause=0.05
    )
    pods.wait_ready("kv-2")
    pods.command("ctl", "wait", "--timeout", "60")
    after = voters(pods, "kv-0")
    assert set(after) == set(before["kv-0"]) == {"controller", "1", "2"}
    assert len(pods.cluster_ids()) == 1
    pods.kill("kv-1")  # now the new replicas are needed for a quorum
    assert pods.command("get", "a") == "one"
    pods.command("put", "a", "two")


def test_replica_count_grows_as_nodes_join(pods: Pods) -> None:
    """One node bootstraps the cluster, which grows to the default three replicas as others join.

    Until then, it reports that it is under-replicated. Afterwards, it tolerates the loss of any
    node.
    """
    seeds = {"SHARDKV_SEEDS": pods.client_of("kv-0")}
    pods.start("kv-0", **seeds)
    lacking = "group 1 has 1 of 3 replicas: add 2 nodes"
    wait_for(
        lambda: pods.probe("kv-0", "ready") == 0 and lacking in pods.command("status"),
        "a warning",
        60,
        pause=ASK_SECONDS,
    )
    wait_for(lambda: lacking in pods.command("ctl", "plan"), "it in the plan", pause=ASK_SECONDS)
    pods.command("put", "a", "one")

    pods.start("kv-1", **seeds)
    pods.start("kv-2", **seeds)

    wait_for(
        lambda: [len(nodes) for nodes in voters(pods, "kv-0").values()] == [3, 3, 3],
        "three copies",
        90,
        pause=ASK_SECONDS,
    )
    assert not re.search(r"has \d+ of \d+ replicas|copies", pods.command("status"))
    pods.kill("kv-0")
    shutil.rmtree(pods.volume("kv-0") / "node")
    assert pods.command("get", "a") == "one"
    pods.command("put", "a", "two")


def voters(pods: Pods, name: str) -> dict[str, list[str]]:
    """Return each group's voters according to `status`."""
    # The exit status is 1 while a group lacks a replica.
    seen = json.loads(pods.ask("status", "--json", SHARDKV_ENDPOINTS=pods.client_of(name)).out)
    return {
        "controller" if group["gid"] == 0 else str(group["gid"]): group["voters"]
        for group in seen["groups"]
    }


def test_blank_node_is_live_and_reports_what_it_waits_for(pods: Pods) -> None:
    """An unresponsive seed may already hold a cluster, so the first seed must wait for it."""
    pods.start("kv-0")
    pods.start("kv-1")
    wait_for(lambda: pods.probe("kv-0", "live") == 0, "kv-0 alive", pause=ASK_SECONDS)

    silent = pods.client_of("kv-2")
    wait_for(
        lambda: pods.probe("kv-0", "ready") == 1 and f"{silent} must respond" in pods.said,
        "what kv-0 waits for",
        pause=ASK_SECONDS,
    )
    assert pods.cluster_ids() == set()
    assert pods.terminate("kv-0") == 0  # it must stop cleanly in this state too

    pods.start("kv-0")
    pods.start("kv-2")
    pods.wait_ready()


def test_second_process_on_a_volume_is_rejected(pods: Pods) -> None:
    pods.start("kv-0")
    wait_for(lambda: pods.probe("kv-0", "live") == 0, "kv-0 alive", pause=ASK_SECONDS)

    second = run_program(
        "auto",
        SHARDKV_NODE="kv-0",
        SHARDKV_CLIENT="localhost:26999",
        SHARDKV_SEEDS="localhost:26999",
        SHARDKV_DATA=str(pods.volume("kv-0") / "node"),
    )

    assert second.status == 5
    assert "in use by process " in second.err


@needs_linux("/proc")
def test_missing_or_conflicting_settings_are_reported(tmp_path: Path) -> None:
    data = {"SHARDKV_DATA": str(tmp_path / "node"), "SHARDKV_NODE": "kv-0"}

    none = run_program("auto", **data)
    assert (none.status, "SHARDKV_CLIENT" in none.err) == (2, True)
    alone = run_program("auto", **data, SHARDKV_CLIENT="localhost:26999")
    assert (alone.status, "SHARDKV_SEEDS" in alone.err) == (2, True)
    public = run_program(
        "auto",
        **data,
        SHARDKV_CLIENT="kv-0:7400",
        SHARDKV_SEEDS="kv-0:7400",
        SHARDKV_LISTEN_HOST="0.0.0.0",
    )
    assert (public.status, "without TLS" in public.err) == (2, True)
    here = {"SHARDKV_CLIENT": "localhost:26999", "SHARDKV_SEEDS": "localhost:26999"}
    volume = run_program("auto", **data | here | {"SHARDKV_DATA": "/proc"})
    assert (volume.status, "shardkv auto: /proc: " in volume.err) == (4, True), volume.err
    assert list(tmp_path.iterdir()) == []


def test_auto_supervises_several_nodes_and_restarts_dead_ones(tmp_path: Path) -> None:
    pods = Pods(tmp_path, 1, SETTINGS | {"SHARDKV_PROCESSES": "3"})
    try:
        pods.start("kv-0")
        pods.wait_ready()

        def pids() -> dict[str, int]:
            said = pods.ask("status", "--json", SHARDKV_ENDPOINTS=pods.seeds).out
            nodes = json.loads(said)["nodes"]  # also printed when a dead node makes the status 1
            return {node["node"]: node["pid"] for node in nodes if node["state"] == "running"}

        wait_for(lambda: len(pids()) == 3, "three nodes", pause=ASK_SECONDS)
        before = pids()
        assert set(before) == {"kv-0", "kv-0-2", "kv-0-3"}
        os.kill(before["kv-0-2"], signal.SIGKILL)
        wait_for(
            lambda: len(pids()) == 3 and pids()["kv-0-2"] != before["kv-0-2"],
            "the dead one again",
            pause=ASK_SECONDS,
        )
        after = pids()
        assert after["kv-0"] == before["kv-0"]
        assert pods.terminate("kv-0") == 0
        assert not any(map(is_running, after.values()))
    finally:
        pods.close()


@pytest.mark.parametrize("nohup", [False, True])
def test_sighup_stops_supervised_nodes_cleanly_unless_it_is_ignored(
    tmp_path: Path, nohup: bool
) -> None:
    pods = Pods(tmp_path, 1, SETTINGS | {"SHARDKV_PROCESSES": "2"})
    inherited = signal.signal(signal.SIGHUP, signal.SIG_IGN if nohup else signal.SIG_DFL)
    try:
        supervisor = pods.start("kv-0")
        pods.wait_ready()

        supervisor.send_signal(signal.SIGHUP)

        if nohup:
            with pytest.raises(subprocess.TimeoutExpired):
                supervisor.wait(3)
            assert pods.probe("kv-0", "live") == 0
            supervisor.terminate()
        assert supervisor.wait(30) == 0, "status 1 means that a node had to be killed"
    finally:
        signal.signal(signal.SIGHUP, inherited)
        pods.close()


STOPPED_AS_IT_IS_MADE = """
import os, signal, sys
from pathlib import Path
from shardkv.process import auto

async def made(self):
    os.kill(os.getpid(), signal.SIGTERM)

auto._UninitializedNode._work, auto.run_node = made, lambda *_, **__: 9
flags = {"node": "n1", "client": sys.argv[2], "seeds": sys.argv[2]}
options = auto.BootstrapOptions(groups=1, replicas=1)
sys.exit(auto.run(Path(sys.argv[1]), flags=flags, bootstrap=options))
"""


def test_signal_during_directory_creation_is_not_lost(tmp_path: Path) -> None:
    words = [sys.executable, "-c", STOPPED_AS_IT_IS_MADE, tmp_path / "n1", "127.0.0.1:7400"]

    assert subprocess.run(words, env=environment(), timeout=60, check=False).returncode == 0
