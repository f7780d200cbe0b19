"""Tests `consistency="all"` and `write_quorum` through every interface, on real processes."""

import json
import subprocess
import urllib.error
import urllib.request
from contextlib import ExitStack

import grpc
import pytest

import shardkv
from labrpc.grpc import kv_pb2 as kv
from shardkv.cli.main import shardkv as program
from tests.support.ports import free_base_port
from tests.support.processes import PROGRAM, environment, run_program, running, wait_for

pytestmark = pytest.mark.long
COMMITTED = "the write is committed on a majority"
COMMANDS = {
    "put": ["k", "v"],
    "append": ["k", "v"],
    "expire": ["k", "60"],
    "persist": ["k"],
    "delete": ["k", "other"],
    "add": ["n"],
    "batch": ["a", "1", "b", "2"],
    "txn": ["--if-there", "a", "--put", "c", "3"],
}
READS = {"export", "get", "list", "count", "status"}


def http(address, method, level):
    """Return the status and the problem type, if any, of a write to `/kv/h`."""
    url = f"http://{address}/kv/h?consistency={level}&timeout=0.5"
    body, headers = None, {}
    if method == "PUT":
        body, headers = b"v", {"content-type": "application/octet-stream"}
    try:
        with urllib.request.urlopen(urllib.request.Request(url, body, headers, method=method)) as r:
            return r.status, None
    except urllib.error.HTTPError as error:
        with error:
            return error.status, json.load(error)["type"]


def typed(address, method, request):
    """Return the error type of a typed gRPC write, or None."""
    with grpc.insecure_channel(address) as channel:
        try:
            channel.unary_unary(f"/shardkv.v1.Kv/{method}")(request.SerializeToString(), timeout=2)
        except grpc.RpcError as error:
            return dict(error.trailing_metadata())["shardkv-error-type"]
    return None


def test_every_write_command_with_a_consistency_option_is_tested():
    context = program.make_context("shardkv", ["version"])
    commands = {name: program.get_command(context, name) for name in program.list_commands(context)}
    names = {n for n, each in commands.items() if "consistency" in [p.name for p in each.params]}

    assert names - READS == set(COMMANDS)


@pytest.mark.timing  # A node reports a missed quorum just before the caller's deadline.
@pytest.mark.parametrize("write_quorum", [0, 2])
def test_all_interfaces_honor_the_write_quorum_while_a_node_is_down(write_quorum, tmp_path):
    settings = {"SHARDKV_WRITE_QUORUM": str(write_quorum)}
    with running(tmp_path, settings=settings) as cluster, shardkv.connect(cluster.endpoints) as db:
        client, web = cluster.nodes["n1"].client, f"127.0.0.1:{cluster.base_port + 2}"
        version = db.put("k", "v", consistency="all")
        assert db.wait_for_replicas(["k"]) == 3
        with pytest.raises(shardkv.VersionMismatch):
            db.delete("k", if_version=version + 1, consistency="all")
        cluster.kill("n3")
        db.put("k", "v")
        is_strict = write_quorum == 0

        for write in (lambda **o: db.put("p", "v", ttl=60, **o), lambda **o: db.delete("p", **o)):
            with ExitStack() as stack:
                if is_strict:
                    stack.enter_context(pytest.raises(shardkv.NotEnoughReplicas, match=COMMITTED))
                write(consistency="all", timeout=2)
        for name, words in COMMANDS.items():
            done = cluster.cli("-consistency=all", name, *words, "--timeout", "1")
            assert (done.status, COMMITTED in done.err) == (3 * is_strict, is_strict), (name, done)
        locked = ["lock", "job", "--", *PROGRAM, "put", "k2", "v", "--consistency", "all"]
        done = cluster.cli(*locked, "--timeout", "2")
        assert (done.status, COMMITTED in done.err) == (3 * is_strict, is_strict), done
        assert db.get_many(["k", "n", "c"]) == {"k": None, "n": b"1", "c": b"3"}
        for method in ("PUT", "DELETE"):
            refused = (504, "/problems/not-enough-replicas")
            assert http(web, method, "all") == (
                refused if is_strict else http(web, method, "quorum")
            )
            assert http(web, method, "quorum")[1] is None
        for method, request in (
            ("Put", kv.PutRequest(key=b"g", value=b"v", consistency=kv.ALL)),
            ("Delete", kv.DeleteRequest(key=b"g", consistency=kv.ALL)),
        ):
            assert typed(client, method, request) == ("not-enough-replicas" if is_strict else None)
        assert typed(client, "Get", kv.GetRequest(key=b"g", consistency=kv.ALL)) is None


def test_server_flag_sets_the_write_quorum_and_status_reports_a_node_with_a_lower_one(tmp_path):
    base = free_base_port(3)
    clients = [f"127.0.0.1:{base + 10 * number}" for number in range(3)]

    def cli(*words):
        return run_program(*words, "--endpoints", ",".join(clients))

    with ExitStack() as stack:
        nodes = []
        for number, quorum in enumerate((3, 3, 2)):
            words = [
                *("server", f"-node-id=n{number}", f"-address={clients[number]}"),
                *(f"-data-dir={tmp_path / str(number)}", f"-seed-nodes={clients[0]}"),
                *("-read-quorum=1", f"-write-quorum={quorum}"),
            ]
            peer = f"127.0.0.1:{base + 10 * number + 1}"
            variables = environment(
                SHARDKV_PEER=peer, SHARDKV_HTTP="off", SHARDKV_BALLAST_BYTES="0"
            ) | ({"SHARDKV_WRITE_QUORUM": "2"} if quorum == 2 else {})
            nodes.append(stack.enter_context(subprocess.Popen([*PROGRAM, *words], env=variables)))
            stack.callback(nodes[-1].kill)
        wait_for(lambda: cli("-consistency=all", "put", "k", "v").status == 0, "3 replicas", 90)
        assert b"write_quorum is 2 on n2, but another node requires 3" in cli("status").out

        nodes[2].kill()

        put = cli("-consistency=all", "put", "k", "new", "--timeout", "5")
        assert put.status == 3 and COMMITTED in put.err and "n2 is not responding" in put.err, put
        assert cli("get", "k").out == b"new"
