"""Tests for nodes that restart with each other's IP addresses while name resolution is stale."""

import asyncio

import pytest

from labrpc.address_book import AddressBook
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from simulator.cluster import SimCluster
from simulator.scenario import RunFailed, ScenarioConfig, play

REUSE = ScenarioConfig(seconds=4.0, faults=("address-reuse",))
SEEDS = range(1, 7)


@pytest.mark.parametrize(
    "stale",
    [
        pytest.param({"n2": "n3", "n3": "n2"}, id="two nodes swap"),
        pytest.param({"n1": "n2", "n2": "n3", "n3": "n1"}, id="all nodes rotate"),
        pytest.param({"n1": "n3", "n2": "n3"}, id="all names lead to one node"),
    ],
)
def test_the_cluster_and_its_clients_recover_once_names_are_correct(stale: dict[str, str]) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("reuse"), nodes=3, groups=2)
        clerk, _ = await cluster.bootstrap()
        await clerk.put("k", "before")
        for name, other in stale.items():
            cluster.nodes[name].kill()
            cluster.network.stale_names[Address(name)] = Address(other)
        for name in stale:
            await cluster.nodes[name].start()
        newcomer, _ = cluster.client()
        writes = [one.append("k", "!", timeout=30.0) for one in (clerk, newcomer)]
        waiting = asyncio.gather(*writes)
        await asyncio.sleep(10.0)

        cluster.network.stale_names.clear()

        await waiting
        assert await clerk.get("k") == b"before!!"
        await asyncio.sleep(2.0)
        assert all(cluster.is_converged(gid) for gid in cluster.placement)
        assert all(
            replica.applied == replica.core.commit and replica.has_leader_contact
            for _, replica in cluster.replicas()
        )
        cluster.observer.finish()

    run(main(), seed="reuse")


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_no_invariant_breaks_under_address_reuse(seed: int) -> None:
    outcome, _ = play(seed, REUSE)

    assert outcome.acknowledged > 0
    assert seed != SEEDS[0] or outcome.probes["wrong peer at a reused address"]


@pytest.mark.long
def test_the_simulator_catches_a_transport_that_accepts_any_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(AddressBook, "mismatch", lambda *_: "")
    monkeypatch.setattr(AddressBook, "is_unverified", lambda *_: False)

    with pytest.raises(RunFailed, match=r"^L\d"):
        for seed in SEEDS:
            play(seed, REUSE)
