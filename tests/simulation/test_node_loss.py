"""Tests for self-healing after permanent node loss (the `death` fault) under all other faults."""

from dataclasses import replace

import pytest

from shardkv.cluster.healing.cluster_view import HealPolicy
from simulator.scenario import RunFailed, ScenarioConfig, play

pytestmark = pytest.mark.long

DEATHS = ScenarioConfig(seconds=30.0, also=("death",))


@pytest.mark.parametrize("seed", range(1, 9))
def test_cluster_heals_from_node_loss_under_other_faults(seed: int) -> None:
    play(f"deaths/{seed}", DEATHS)


def test_healing_overlaps_shard_moves_and_controller_failover() -> None:
    """Check that these runs also reach canceled repairs and repairs that race with operators."""
    config = replace(DEATHS, topology="T1", faults=("changes", "members", "controller"))
    visited: dict[str, int] = {}
    for seed in range(4):
        outcome, _ = play(f"deaths/crossed/{seed}", config)
        for probe, count in outcome.probes.items():
            visited[probe] = visited.get(probe, 0) + count

    for probe in (
        "node died with its disk",
        "stranger came under a dead node's name",
        "healing made a replica anew",
        "replica moved by an operator of a cluster that heals",
        "operator's command died half-way",
        "controller's leader changed during a change",
        "shard written while it moved",
    ):
        assert visited.get(probe), f"{probe}: never visited"


def test_same_seed_reproduces_the_run() -> None:
    scenarios = [play("deaths/again", DEATHS)[0].trace_hash for _ in range(2)]

    assert scenarios[0] == scenarios[1]


def test_node_loss_without_healing_breaks_l13(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("simulator.scenario.POLICY", HealPolicy(heal=False))
    config = replace(DEATHS, topology="T1", faults=("crash",))

    with pytest.raises(RunFailed, match="every group to be fully replicated") as failed:
        play("deaths/0", config)

    assert failed.value.invariant == "L13"
