"""Tests for the event log and the gRPC health status of real nodes."""

import json
import time
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import Cluster, running, wait_for


def events(cluster: Cluster, at: str) -> list[dict[str, Any]]:
    """Return the events that one node has logged, excluding those of other nodes."""
    found = cluster.cli("status", "--events", "--json", "--endpoints", cluster.nodes[at].client)
    assert found.status == 0, found
    told: list[dict[str, Any]] = json.loads(found.out)
    return told


def texts(cluster: Cluster, at: str) -> list[str]:
    return [event["text"] for event in events(cluster, at)]


@pytest.mark.release
def test_node_death_is_logged_on_time_without_a_viewer(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        cluster.kill("n3")
        killed = time.time()
        time.sleep(8)  # no client sends a request during this time

        told = events(cluster, "n1")
        (death,) = [event for event in told if event["text"] == "n3 is not responding"]
        assert abs(datetime.fromisoformat(death["at"]).timestamp() - killed) < 3
        assert any("leads group 1" in event["text"] for event in told)
        assert "configuration 1" in [event["text"] for event in told]

        cluster.restart("n3")
        wait_for(lambda: "n3 is responding again" in texts(cluster, "n1"), "n3 to be noted")
        kept = Path(cluster.nodes["n1"].data / "events.jsonl").read_text()
        assert "n3 is not responding" in kept, "the log outlives the process"
