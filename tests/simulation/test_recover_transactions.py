"""Tests for recovery from quorum loss during cross-group transactions.

The recovered group lacks its newest entries, so half of a transfer may be lost. The remaining
participants must be resolved from the outcomes that the home shards still have, no key may stay
locked, and all later transfers must be atomic.
"""

import asyncio

import pytest

from raft.types import GroupId
from shardkv.store.async_store import AsyncStore
from simulator.transfers import BankWorkload, list_of
from tests.support.recovery_cluster import (
    G1,
    G2,
    SEEDS,
    World,
    disable_raft_invariants,
    run_scenario,
)

pytestmark = pytest.mark.long

__all__ = ["disable_raft_invariants"]  # a fixture
SETTLED_SECONDS = 15.0


def unfinished(world: World) -> list[object]:
    """Return the prepared participants and outcome records that the leaders hold."""
    found: list[object] = []
    for gid in (G1, G2):
        node = world.cluster.leader(gid)
        assert node is not None and node.assembly is not None
        machine = node.assembly.groups[gid].server.machine
        found += [*machine.prepared_parts(), *machine.commit_records()]
    return found


async def balances(clerk: AsyncStore, transfers: BankWorkload) -> list[int]:
    """Return the balances of all accounts at one instant."""
    rows = await clerk.snapshot(transfers.accounts, timeout=10.0)
    return [int(row.value or b"0") for row in rows.values()]


@pytest.mark.parametrize("lost", [G1, G2])
@pytest.mark.parametrize("seed", SEEDS)
def test_transactions_are_resolved_after_quorum_loss_recovery(seed: int, lost: GroupId) -> None:
    name = f"recover transactions/{lost}/{seed}"

    async def main() -> None:
        world = World(name)
        await world.start(G1, G2)
        cluster = world.cluster
        clerks = [cluster.client()[0] for _ in range(4)]
        transfers = BankWorkload(clerks[:3], world._rng, pause_max=0.02)
        await transfers.open_accounts()
        transferring = asyncio.ensure_future(transfers.run())
        await asyncio.sleep(1.0)
        leader = cluster.leader(lost)
        followers = [node for node in world.replicas(lost) if node is not leader]
        assert leader is not None
        cluster.network.isolate(
            followers[1].address, [node.address for node in cluster.nodes.values()]
        )
        await asyncio.sleep(0.5)
        world.lose(leader, followers[0])
        cluster.network.heal()
        now = asyncio.get_running_loop().time()
        await asyncio.sleep(1.0)
        _, number = await world.recoverer.apply(world.admin, int(lost), deadline=now + 20)
        await world.settled(number, (G1, G2))
        transfers.stop()
        await transferring
        async with asyncio.timeout(SETTLED_SECONDS):
            while unfinished(world):  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.1)

        before = await balances(clerks[3], transfers)
        for account in transfers.accounts:
            await clerks[3].put(list_of(account), "", timeout=5.0)
        again = BankWorkload(clerks[:3], world._rng, pause_max=0.02)
        transferring = asyncio.ensure_future(again.run())
        await asyncio.sleep(1.0)
        again.stop()
        await transferring
        after = await balances(clerks[3], transfers)
        assert sum(after) == sum(before) and after != before
        await world.finish()

    run_scenario(main(), name)
