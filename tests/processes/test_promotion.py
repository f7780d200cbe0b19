"""Tests that an embedded store grows into a cluster of real nodes."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import shardkv
from shardkv.datadir import node_directory
from tests.support.console_blocks import Command
from tests.support.documented_procedures import Reader
from tests.support.processes import PROGRAM, SOON, Cluster, environment, wait_for
from tests.support.promotion import follow_procedure, separate_machines
from tests.support.versions import RELEASE_0_7, version_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

FILE = bytes(range(256)) * 6000
HEALTHY = Command("shardkv ctl wait --redundant", ("...", "every group is healthy"))


def fill(directory: Path) -> int:
    """Create a store with a key, a TTL and a file, and return the key's version."""
    with shardkv.open(directory, shards=8) as kv:
        kv.put("session", "Ada", ttl=3600)
        with kv.files.open("video", "wb") as file:
            file.write(FILE)
        kv.view("user/").create_index("email", unique=True)
        kv.view("user/")["ada"] = {"email": "ada@example.org"}
        kv.put("key", "first")
        return kv.put("key", "second")


def check_contents(kv: shardkv.Store, version: int) -> None:
    assert kv.get_row("key") == (b"second", version)
    assert 3000 < kv.remaining("session") <= 3600
    with kv.files.open("video") as file:
        assert file.read() == FILE
    users, ada = kv.view("user/"), {"email": "ada@example.org"}
    assert users.where(**ada).first() == ("ada", ada)
    with pytest.raises(shardkv.UniqueViolation):
        users["bob"] = ada
    kv.add("checks")


def check_refused(directory: Path, endpoints: list[str]) -> None:
    for shared in (False, True):
        with pytest.raises(shardkv.DataUnusable, match="belongs to a cluster") as refusal:
            shardkv.open(directory, shared=shared)
        assert all(address in str(refusal.value) for address in endpoints)


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster that is not started: it reserves ports, runs commands and cleans up."""
    with closing(Cluster(tmp_path)) as cluster:
        cluster.endpoints = [f"127.0.0.1:{cluster.base_port + step}" for step in (0, 10, 20)]
        yield cluster


@pytest.fixture
def machines(cluster: Cluster) -> Iterator[dict[str, Reader]]:
    with separate_machines(cluster) as found:
        yield found


def test_the_documented_procedure_keeps_the_data_and_tolerates_losing_the_first_node(
    cluster: Cluster, machines: dict[str, Reader]
) -> None:
    first, client = machines["n1"], machines["client"]
    version = fill(cluster.directory / "laptop")
    store = shutil.copytree(cluster.directory / "laptop", first.directory / "store")
    follow_procedure(machines)

    endpoints = client.exported["SHARDKV_ENDPOINTS"].split(",")
    tls = shardkv.TlsFiles(*(client.directory / name for name in ("ca.crt", "tls.crt", "tls.key")))
    token = client.directory / "web.token"
    with pytest.raises(shardkv.PermissionDenied), shardkv.connect(endpoints, tls=tls) as kv:
        kv.get("key")
    check_refused(store, endpoints)

    kill(first.background.pop())
    check_refused(store, endpoints)
    with shardkv.connect(endpoints, tls=tls, token=token) as kv:
        check_contents(kv, version)

    first.exported.clear()
    first.follow(Command("shardkv node --data ./store &", ()))
    client.follow(HEALTHY)
    kill(machines["n2"].background.pop())  # Every quorum now needs the first node.
    with shardkv.connect(endpoints, tls=tls, token=token) as kv:
        check_contents(kv, version)


def start_auto(
    cluster: Cluster, name: str, client: str, program: tuple[str, ...] = PROGRAM
) -> subprocess.Popen[bytes]:
    flags = ["--data", str(cluster.directory / name), "--node", name, "--client", client]
    process = subprocess.Popen(
        [*program, "auto", *flags, "--seeds", ",".join(cluster.endpoints)],
        env=environment(**cluster.settings),
    )
    cluster.adopt(process)
    return process


def wait_until_redundant(cluster: Cluster) -> None:
    wait_for(lambda: cluster.cli("ctl", "wait", "--redundant").status == 0, "3 replicas", 3 * SOON)


def test_auto_replicates_a_store_and_its_nodes_share_a_secret(cluster: Cluster) -> None:
    version = fill(cluster.directory / "embedded")
    first = start_auto(cluster, "embedded", cluster.endpoints[0])
    assert cluster.cli("get", "key", "--timeout", "30").status == 0
    start_auto(cluster, "n2", cluster.endpoints[1])
    start_auto(cluster, "n3", cluster.endpoints[2])
    wait_until_redundant(cluster)

    added = cluster.cli("user", "add", "ops", "--operate", "--password", stdin=b"a long password\n")
    assert added.status == 0, added
    kill(first)
    with shardkv.connect(cluster.endpoints, user="ops", password="a long password") as kv:
        check_contents(kv, version)


def test_a_store_that_0_7_promoted_is_refused_and_still_runs_as_a_node(cluster: Cluster) -> None:
    old = version_of(RELEASE_0_7, cluster.directory / "old")
    store = cluster.directory / "store"
    create = f"import shardkv; shardkv.open({str(store)!r}).close()"
    subprocess.run([sys.executable, "-c", create], cwd=cluster.directory / "old", check=True)
    peer = f"127.0.0.1:{cluster.base_port + 1}"
    flags = ("--client", cluster.endpoints[0], "--peer", peer, "--http", "off")
    first = cluster.start_node(store, *flags, program=old)
    others = {"n2": cluster.endpoints[1], "n3": cluster.endpoints[2]}
    processes = [start_auto(cluster, name, client, old) for name, client in others.items()]
    wait_until_redundant(cluster)

    check_refused(store, cluster.endpoints)
    kill(first)
    check_refused(store, cluster.endpoints)
    (store / node_directory.NODES_FILE).unlink()
    (store / "endpoints").unlink()  # the list of addresses that 0.7.0 also wrote
    check_refused(store, ["n2", "n3"])

    for process in processes:
        kill(process)
    cluster.start_node(store, *flags)
    for name, client in others.items():
        start_auto(cluster, name, client)
    wait_until_redundant(cluster)


def test_a_store_that_ran_as_a_single_node_can_move_and_still_opens(cluster: Cluster) -> None:
    store = cluster.directory / "store"
    version = fill(store)
    one, other, _ = cluster.endpoints
    for address, flags in ((one, ["--client", one]), (other, ["--client", other]), (other, [])):
        node = cluster.start_node(store, *flags)
        assert cluster.cli("get", "key", "--endpoints", address, "--timeout", "30").status == 0
        wait_for(lambda at=address: node_directory.load_endpoints(store) == [at], "registration")
        with pytest.raises(shardkv.StoreInUse, match=f"connect to {address}"):
            shardkv.open(store)
        kill(node)
        with shardkv.open(store) as kv:
            check_contents(kv, version)
