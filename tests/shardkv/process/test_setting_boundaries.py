"""Tests that a node runs with any numbers that pass the validation of its settings."""

from pathlib import Path
from random import Random

import pytest

from shardkv.process.node import raft_config
from shardkv.settings.table import TABLE, NodeConfig
from tests.support.threaded_nodes import threaded_node


def test_raft_agrees_with_the_settings_on_every_timing_boundary() -> None:
    key = TABLE["heartbeat_ms"]
    for heartbeat in [*range(key.low, 300), *range(key.high, 300, -197)]:
        for low in (3 * heartbeat, 5 * heartbeat - 1, 5 * heartbeat):
            settings = NodeConfig(
                node="n1", heartbeat_ms=heartbeat, election_min_ms=low, election_max_ms=low + 1
            )
            raft_config(settings)  # Raft must accept what the settings accept.
            assert len(settings.check()) == (low < 5 * heartbeat), settings


def boundary_values(corner: str) -> dict[str, int]:
    """Return a valid combination that has every numeric setting at an end of its range."""
    rng = Random(corner)
    given = {
        name: {"low": key.low, "high": key.high}.get(corner, rng.choice([key.low, key.high]))
        for name, key in TABLE.items()
        if key.low is not None
    }
    given["election_min_ms"] = max(given["election_min_ms"], 3 * given["heartbeat_ms"])
    given["election_max_ms"] = max(given["election_max_ms"], given["election_min_ms"] + 1)
    given["heal_dead_seconds"] = max(given["heal_dead_seconds"], given["heal_suspect_seconds"])
    # What their upper ends do depends on this machine's disk.
    return given | {"ballast_bytes": 0, "free_percent_min": 0}


@pytest.mark.long
@pytest.mark.parametrize("corner", ["low", "high", "mixed 1", "mixed 2", "mixed 3"])
def test_node_serves_with_every_number_at_a_boundary(corner: str, tmp_path: Path) -> None:
    with threaded_node(tmp_path / "n1", **boundary_values(corner)) as node:
        assert node.http("GET", "/get?key=ready") == (200, "yes")
        assert node.http("GET", "/metrics")[0] == 200
