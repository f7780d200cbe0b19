"""Tests for the event log and the gRPC health status of real nodes."""

import json
import time
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import shardkv
from shardkv.process import event_file
from tests.support.cluster_operations import add_node
from tests.support.processes import Cluster, running, wait_for

pytestmark = pytest.mark.long


def events(cluster: Cluster, at: str) -> list[dict[str, Any]]:
    """Return the events that one node has logged, excluding those of other nodes."""
    found = cluster.cli("status", "--events", "--json", "--endpoints", cluster.nodes[at].client)
    assert found.status == 0, found
    logged: list[dict[str, Any]] = json.loads(found.out)
    return logged


def texts(cluster: Cluster, at: str) -> list[str]:
    return [event["text"] for event in events(cluster, at)]


def test_node_death_is_logged_on_time_without_a_viewer(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        cluster.kill("n3")
        killed = time.time()
        time.sleep(8)  # no client sends a request during this time

        logged = events(cluster, "n1")
        (death,) = [event for event in logged if event["text"] == "n3 is not responding"]
        assert abs(datetime.fromisoformat(death["at"]).timestamp() - killed) < 3
        assert any("leads group 1" in event["text"] for event in logged)
        assert "configuration 1" in [event["text"] for event in logged]

        cluster.restart("n3")
        wait_for(lambda: "n3 is responding again" in texts(cluster, "n1"), "n3 to be noted")
        kept = Path(cluster.nodes["n1"].data / "events.jsonl").read_text()
        assert "n3 is not responding" in kept, "the log outlives the process"


def test_join_decision_and_migration_are_logged_without_a_viewer(tmp_path: Path) -> None:
    def saved(name: str) -> list[dict[str, Any]]:
        """Read a node's file, so that no request can cause an event."""
        return event_file.read(cluster.nodes[name].data)

    def is_summarized() -> bool:
        return all(any(e["kind"] == "shard" for e in saved(name)) for name in cluster.nodes)

    with running(tmp_path, shards=16) as cluster:
        with shardkv.connect(cluster.endpoints) as kv:
            for number in range(200):
                kv.put(f"k{number}", b"x" * 5000)
        add_node(cluster, 4)
        wait_for(is_summarized, "the migration's summary on every node", 120)
        cluster.kill("n2")
        cluster.restart("n2")
        wait_for(lambda: any(e.get("is") == "restarted" for e in saved("n4")), "n2's restart")

        for log in (events(cluster, "n1"), *map(saved, ("n1", "n2", "n4"))):
            (join,) = [e for e in log if e["text"] == "n4 has joined the cluster"]
            assert join["is"] == "seen"
            (decision,) = [e for e in log if e["text"].startswith("rebalancing: create group")]
            (summary,) = [e for e in log if e["kind"] == "shard"]
            assert join["at"] < decision["at"] < summary["at"]
            assert "share" in decision["text"]
            assert "migrated 12 shards (" in summary["text"]
            assert 500_000 < summary["bytes"] < 1_000_000
        assert [e["node"] for e in events(cluster, "n1") if e.get("is") == "restarted"] == ["n2"]
