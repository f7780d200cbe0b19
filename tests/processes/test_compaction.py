"""Tests for `shardkv ctl compact`, its HTTP route and its metrics, on real nodes."""

import json
from http.client import HTTPConnection
from pathlib import Path
from random import Random

import pytest

import shardkv
from shardkv.common.limits import MIB
from shardkv.errors import InvalidArgument
from tests.support.processes import Cluster, longest_log, running, wait_for
from tests.support.small_disk import small_disk

pytestmark = pytest.mark.long


def http(cluster: Cluster, method: str, path: str, body: str | None = None) -> tuple[int, str]:
    status = json.loads(cluster.cli("status", "--json").out)
    address = next(node["http"] for node in status["nodes"] if node["node"] == "n1")
    connection = HTTPConnection(address, timeout=60)
    try:
        headers = {"Content-Type": "application/json", "Shardkv-Confirm": "compact"}
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def test_leaders_and_followers_free_deleted_data_on_request(tmp_path: Path) -> None:
    rng, keys = Random(1), [f"key/{number}" for number in range(300)]
    with running(tmp_path, nodes=3, groups=1) as cluster:
        cluster.wait_until_healthy()
        with shardkv.connect(cluster.endpoints, timeout=60) as kv:
            kv.put_many({key: rng.randbytes(20_000) for key in keys})
            for key in keys[1:]:
                kv.delete(key)
            with pytest.raises(InvalidArgument, match="ctl compact"):
                kv.compact()
        cluster.wait_until_healthy()

        ended = cluster.cli("ctl", "compact", "--json")
        assert ended.status == 0, ended
        report = json.loads(ended.out)
        assert [node["node"] for node in report["nodes"]] == ["n1", "n2", "n3"]
        assert all(node["after_bytes"] < 2 * MIB for node in report["nodes"]), report
        assert cluster.cli("get", keys[0]).status == 0

        status, body = http(cluster, "POST", "/cluster/compact", '{"node": "n2"}')
        assert (status, [node["node"] for node in json.loads(body)["nodes"]]) == (200, ["n2"])
        assert http(cluster, "POST", "/cluster/compact", '{"node": "n9"}')[0] == 400
        metrics = http(cluster, "GET", "/metrics")[1]
        assert 'shardkv_compactions_total{database="data"}' in metrics
        assert 'shardkv_compactions_total{database="data"} 0' not in metrics

        assert "unknown node" in cluster.cli("ctl", "compact", "n9", "--timeout", "2").err
        cluster.kill("n2")
        ended = cluster.cli("ctl", "compact")
        assert ended.status == 3, ended
        assert b"n2: not compacted" in ended.out and b"n3: freed" in ended.out


def test_a_compaction_on_a_full_disk_is_postponed_and_the_node_keeps_serving(
    tmp_path: Path,
) -> None:
    rng = Random(1)
    values = {f"key/{number}": rng.randbytes(900) for number in range(12_000)}
    with (
        small_disk(tmp_path, 300 * MIB) as disk,
        running(tmp_path / "cluster", nodes=1, replicas=1, data=disk.path / "data") as cluster,
        shardkv.connect(cluster.endpoints, timeout=60) as kv,
    ):
        kv.put_many(values)
        # The disk has space for the writes that are still buffered, but not for a flush.
        data = cluster.nodes["n1"].data / "data"
        wait_for(lambda: longest_log(data) > 8 * MIB, "the values in the WAL")
        disk.fill(percent_left=2)

        ended = cluster.cli("ctl", "compact")

        assert ended.status == 3 and b"more free disk space" in ended.out, ended
        assert kv.get("key/0") == values["key/0"]
        disk.empty()
        assert cluster.cli("ctl", "compact").status == 0
