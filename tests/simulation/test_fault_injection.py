"""Tests that injected faults have exactly their intended effects.

They cover corruption within the limits of the fault atlas, clock drift, topologies and fault
points.
"""

import asyncio
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import VirtualLoop, run
from raft.disk.log_store import LogStore
from raft.host.host import CompactionConfig
from shardctrler import machine
from shardctrler.types import ShardId
from simulator.cluster import LOG, SimCluster
from simulator.fault_points import FaultPoints
from simulator.faults.arena import FaultContext
from simulator.faults.disks import CORRUPTIONS, DiskFaults
from simulator.faults.survey import DamageTracker
from simulator.knobs import Knobs
from simulator.nemesis import (
    COSTLY_FAULTS,
    FAULTS,
    INJECTED_ELSEWHERE,
    NAMED_FAULTS,
    OPTIONAL_FAULTS,
    RARE_FAULTS,
    TIMED_FAULTS,
    Nemesis,
)
from simulator.scenario import ScenarioConfig, draw_faults, play
from simulator.swaps import swaps
from simulator.topology import WEIGHTS, draw_topology, topology
from tests.support.stores import A, B


def arena(cluster: SimCluster) -> FaultContext:
    return FaultContext(cluster, Random(1), election_seconds=1.0, acknowledged=lambda: 0)


def test_every_fault_kind_has_an_implementation() -> None:
    async def main() -> set[str]:
        cluster = SimCluster(RngStreams("kinds"), groups=1)
        nemesis = Nemesis(
            cluster, list(FAULTS), Random(1),
            pause_max=1.0, election_seconds=1.0, acknowledged=lambda: 0,
        )  # fmt: skip
        return set(nemesis._injectors)

    kinds = {*FAULTS, *RARE_FAULTS, *COSTLY_FAULTS, *NAMED_FAULTS, *TIMED_FAULTS}
    assert run(main()) | INJECTED_ELSEWHERE == kinds | set(OPTIONAL_FAULTS)


def test_swarm_draws_every_fault_kind_and_rare_ones_seldom() -> None:
    drawn_so = [draw_faults(seed) for seed in range(300)]

    assert {kind for kinds in drawn_so for kind in kinds} == {
        *FAULTS, *RARE_FAULTS, *COSTLY_FAULTS, *TIMED_FAULTS
    }  # fmt: skip
    assert 0 < sum("ruin" in kinds for kinds in drawn_so) < 20


def test_damage_tracker_spares_a_majority_of_every_group() -> None:
    async def main() -> list[bool]:
        cluster = SimCluster(RngStreams("atlas"), groups=1)
        await cluster.start()
        atlas = DamageTracker(cluster)
        first, second, third = (cluster.nodes[name] for name in cluster.placement[cluster.gids[0]])
        allowed = [atlas.can_lose(first)]
        first.condemned = True
        first.crash()
        allowed += [atlas.can_lose(second), atlas.can_lose(third)]
        outside = next(n for n in cluster.nodes if n not in cluster.placement[cluster.gids[0]])
        allowed.append(atlas.can_lose(cluster.nodes[outside]))
        return allowed

    assert run(main()) == [True, False, False, True]


@pytest.mark.long
@pytest.mark.parametrize("what", CORRUPTIONS)
def test_damaged_node_refuses_to_start_or_recovers(what: str) -> None:
    """Either way, the group keeps serving and accepts the replacement node."""

    async def main() -> tuple[bool, str]:
        cluster = SimCluster(RngStreams(f"damage/{what}"), groups=1)
        await cluster.start()
        gid = cluster.gids[0]
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(gid)])
        for number in range(20):
            await clerk.put(f"key {number}", "value")
        node = cluster.nodes[cluster.placement[gid][-1]]
        before = node.drive.image()
        await asyncio.sleep(1.0)
        await clerk.put("key", "value")
        await asyncio.sleep(1.0)
        node.condemned = True
        node.crash()
        harmed = DiskFaults(arena(cluster))._corrupt_disk(node, what, before)
        if what.startswith("data"):
            for watcher in cluster.watchers.values():
                watcher.on_data_lost(node.name, node.drive.durable("data"))
        await node.start()
        await clerk.put("key", "after")
        await clerk.close()
        await admin.close()
        cluster.observer.finish()
        return harmed, node.start_error

    harmed, refused = run(main())

    repaired = what in ("promise flipped", "data rolled back", "data wiped", "data row unreadable")
    assert bool(refused) or repaired or not harmed
    if what.startswith(("log", "promises")) and harmed:
        assert refused, "the node must refuse to start after losing promised data"


def test_undetected_log_rollback_breaks_r18(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulator does not depend on the product's own check of the promise."""

    async def main() -> list[str]:
        cluster = SimCluster(RngStreams("rolled back"), groups=1)
        cluster.may_be_ruined = True
        await cluster.start()
        gid = cluster.gids[0]
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(gid)])
        node = cluster.nodes[cluster.placement[gid][-1]]
        before = node.drive.image()
        await clerk.put("key", "value")
        await asyncio.sleep(1.0)
        node.crash()
        node.drive.restore(before)  # includes the promise file, so the rollback is undetectable
        await node.start()
        await clerk.close()
        await admin.close()
        return [error.invariant for error in cluster.observer.violations]

    with pytest.raises(Exception, match=r"R18: group \d: n\d started with"):
        run(main())


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 5])
def test_majority_damage_causes_errors_but_no_wrong_results(seed: int) -> None:
    """Seed 5 loses every node."""
    config = ScenarioConfig(topology="T1", faults=("ruin", "crash", "changes"))
    outcome, history = play(seed, config)

    assert any(probe.startswith("damage refused") for probe in outcome.probes)
    assert any(operation.happened is False for operation in history.operations)


@pytest.mark.long
def test_clock_drift_is_at_most_ten_percent() -> None:
    rates: list[dict[str, float]] = []
    original = VirtualLoop.skew

    def skew(loop: VirtualLoop, given: dict[str, float]) -> None:
        rates.append(given)
        original(loop, given)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(VirtualLoop, "skew", skew)
        play("drift", ScenarioConfig(seconds=2.0, topology="T1", faults=("drift",)))

    (found,) = rates
    assert len(found) == 6
    assert all(0.9 <= rate <= 1.1 for rate in found.values())
    assert max(found.values()) - min(found.values()) > 0.02


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(WEIGHTS, key="T2".__eq__))
def test_each_topology_has_expected_size_and_runs(name: str) -> None:
    drawn_so = [topology(name, Random(seed)) for seed in range(20)]
    most = {"T0": 5, "T1": 6, "T2": 8, "T3": 9, "T4": 1}

    assert max(one.nodes for one in drawn_so) == most[name]
    outcome, _ = play(f"topology {name}", ScenarioConfig(seconds=1.0, topology=name))

    assert outcome.topology == name
    assert outcome.acknowledged > 0


def test_seeds_draw_every_topology() -> None:
    assert {draw_topology(Random(seed)) for seed in range(100)} == set(WEIGHTS)


@pytest.mark.long
def test_fault_points_are_installed_only_during_the_run() -> None:
    before = LogStore.save
    outcome, _ = play("points", ScenarioConfig(seconds=4.0, topology="T1", faults=("points",)))

    assert any(probe.startswith("point: ") for probe in outcome.probes)
    assert LogStore.save is before

    async def main() -> tuple[set[str], list[object], list[object]]:
        cluster = SimCluster(RngStreams("points"), groups=1)
        every = [FaultPoints(cluster, Random(seed)) for seed in range(20)]
        active = {name for points in every for name in points.active}
        places = [(place, name) for place, name, _ in every[0]._patches.values()]
        usual: list[object] = [getattr(place, name) for place, name in places]
        with every[0].installed():
            pass
        return active, usual, [getattr(place, name) for place, name in places]

    active, usual, after = run(main())
    assert len(active) > 15, "each fault point must be active for some seed"
    assert usual == after


def test_bit_flip_in_log_entry_is_reported_at_startup() -> None:
    async def main() -> str:
        cluster = SimCluster(RngStreams("flip"), groups=1)
        await cluster.start()
        node = cluster.nodes[cluster.placement[cluster.gids[0]][0]]
        node.condemned = True
        node.crash()
        key = next(key for key in sorted(node.drive.durable(LOG)) if key[:1] == b"e")
        node.drive.flip_bit(LOG, key)
        await node.start()
        return node.start_error

    assert "entry" in run(main())


SHORT_LOGS = Knobs(compaction=CompactionConfig(log_entries_max=5, keep_entries=0))


@pytest.mark.long
@pytest.mark.parametrize(
    ("faults", "probe"),
    [
        (("unheard",), "duplicate answered after a restart or snapshot"),
        (("transfer-cut",), "transfer crossed by an election"),
        (("torn",), "half-written promise left by a power cut"),
        (("full", "isolate"), "disk full at a snapshot"),
        (("full",), "disk full at a vote or term"),
        (("second-candidate",), "vote after restart in same term refused"),
        (("newer-snapshot",), "snapshot interrupted by a newer one"),
        (("swaps", "changes"), "mutual moves"),
        ((), "named write answered from the table"),
    ],
)
def test_targeted_faults_reach_their_probes(faults: tuple[str, ...], probe: str) -> None:
    """Each probe is hit within a few runs that have almost no other faults."""
    config = ScenarioConfig(seconds=9.0, topology="T1", faults=faults, knobs=SHORT_LOGS)

    assert any(play(f"aims/{seed}", config)[0].probes[probe] for seed in range(5))


@pytest.mark.long
def test_run_opens_with_its_scripted_fault_alone() -> None:
    lines: list[str] = []
    config = ScenarioConfig(seconds=5.0, topology="T1", faults=("second-candidate", "crash"))
    play("opening", config, sink=lines.append)

    strikes = [line.split()[2:] for line in lines if line.split()[1:2] == ["nemesis"]]
    assert strikes[0] == ["second-candidate"]


def test_shard_swap_patch_is_removed_after_the_run() -> None:
    usual = vars(machine)["move"]
    with swaps():
        swapped = vars(machine)["move"]([A, A, B], ShardId(1), B)

    assert swapped == (A, B, A), "B must give its first shard in return"
    assert vars(machine)["move"] is usual
    with swaps():
        assert vars(machine)["move"]([A, A], ShardId(1), B) == (A, B), "B has no shard to return"


@pytest.mark.long
def test_synchronized_election_timers_split_votes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        FaultPoints, "fires", lambda self, name: self.on and name == "timers ring together"
    )
    monkeypatch.setattr("simulator.fault_points.ACTIVE", 1.0)
    config = ScenarioConfig(seconds=6.0, topology="T1", faults=("points", "crash"))

    # About one seed in seven splits a vote. Which ones do depends on every timer of the product.
    assert any(play(f"split/{seed}", config)[0].probes["split vote"] for seed in range(80))
