"""Tests for replica verification during writes and shard migrations, in virtual time."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import Unhandled, run
from raft.host.replica import Replica
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv.cli.verify import exit_status, format_comparison
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.verify.comparison import UNSUPPORTED, DivergentReplica
from shardkv.cluster.verify.scrubber import RECHECK_SECONDS
from shardkv.cluster.verify.service import DIVERGED_REASON, DROP_SECONDS
from shardkv.errors import Unavailable
from shardkv.group.statemachine.rows import DATA, encode_row, generation_prefix
from shardkv.protocol.verify import DIGEST
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.observer import InvariantBroken
from simulator.replica_comparison import compare_replicas, run_verifier
from tests.support.healing_cluster import start_scrubbers

BY_HAND = HealPolicy(heal=False)
G1, G2 = GroupId(1), GroupId(2)

Scenario = Callable[[SimCluster, AsyncStore, ControllerClient], Coroutine[Any, Any, None]]


def run_scenario(
    scenario: Scenario, seed: object, *, heal: HealPolicy = BY_HAND, **shape: Any
) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams(f"verify/{seed}"), heal=heal, nshards=8, **shape)
        cluster.controllers = [node.address for node in cluster.nodes.values()]
        cluster.checks_directories = False  # Their checker would find the corrupted rows first.
        await cluster.start()
        clerk, admin = cluster.client()
        number = await admin.join([cluster.joining(gid) for gid in cluster.gids])
        while not cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.05)
        await scenario(cluster, clerk, admin)
        cluster.observer.finish()
        await clerk.close()
        await admin.close()

    run(main(), seed=f"verify/{seed}")


def held(cluster: SimCluster, gid: GroupId, *, leads: bool = False) -> tuple[str, Replica]:
    """Return a node and its replica of a group."""
    for node, replica in cluster.replicas():
        if replica.gid == gid and replica.is_leader == leads:
            return str(node.name), replica
    raise AssertionError(f"no such replica of group {gid}")


def corrupt_replica(
    replica: Replica, key: bytes, shard: int, row: bytes | None = encode_row(1, b"strange")
) -> None:
    """Simulate corruption of one replica by adding a row that no log entry wrote."""
    machine: Any = replica._machine
    while not hasattr(machine, "record"):
        machine = getattr(machine, "_inner", None) or machine.machine
    prefix = generation_prefix(ShardId(shard), machine.record(ShardId(shard)).generation)
    replica.store.commit([(prefix + DATA + key, row)], replica.store.applied, None)


@asynccontextmanager
async def writing(clerk: AsyncStore, pause: float = 0.0) -> AsyncIterator[list[int]]:
    """Run clients that write continuously, and yield their running count of writes."""
    done = [0]

    async def write(client: int) -> None:
        while True:
            try:
                await clerk.append(f"{client}/{done[0] % 50}", b"x")
                done[0] += 1
                await asyncio.sleep(pause)
            except Unavailable:
                continue

    tasks = [asyncio.create_task(write(client)) for client in range(8)]
    try:
        yield done
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def until(condition: Callable[[], object], seconds: float, what: str) -> None:
    ends = asyncio.get_running_loop().time() + seconds
    while not condition():
        assert asyncio.get_running_loop().time() < ends, f"not within {seconds:g} s: {what}"
        await asyncio.sleep(0.1)


@pytest.mark.long
@pytest.mark.parametrize("leads", [False, True], ids=["a follower", "the leader"])
def test_divergent_replica_is_rebuilt_automatically(leads: bool) -> None:
    """With only three nodes, the new replica is on the same node and is filled by the others."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        inspectors = start_scrubbers(cluster)
        node, replica = held(cluster, G1, leads=leads)

        def renewed() -> bool:
            found = {str(member.node): member.id for member in cluster.voters(G1)}
            return found.get(node, replica.id) != replica.id and cluster.is_converged(G1)

        async with writing(clerk, 1.0):
            await asyncio.sleep(1)
            corrupt_replica(replica, b"k", 3)
            await until(lambda: replica.stop_reason, 60, f"{node} stops")
            assert replica.stop_reason is not None
            assert replica.stop_reason.startswith(DIVERGED_REASON)
            await until(renewed, 60, f"a new replica on {node}")
        await until(lambda: not any(one.warnings for one in inspectors), 60, "no warning is left")

        assert (await run_verifier(cluster, G1)).verdict == ((), (), {})
        assert sum(one.found for one in inspectors) == 1
        await asyncio.gather(*(one.close() for one in inspectors))

    run_scenario(scenario, f"anew/{leads}", groups=1, nodes=3, heal=HealPolicy(grace_seconds=5.0))


def test_a_damaged_key_directory_is_reported_and_rebuilt() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        await clerk.put_many({"a": "1", "b": "2"})
        servers = cluster.servers(G1)
        await until(lambda: all(each.machine.is_directory_exact for each in servers), 9, "built")
        node, replica = held(cluster, G1, leads=True)
        replica.store.commit([(b"ka", None)], replica.store.applied, None)

        found = await run_verifier(cluster, G1)

        assert found.damaged_directories == [node] and exit_status([found]) == 1
        assert f"the key directory on {node} did not match" in format_comparison(found)[-1]
        assert [row.key async for row in clerk.list()] == [b"a", b"b"]
        await until(lambda: all(each.machine.is_directory_exact for each in servers), 9, "rebuilt")
        assert exit_status([await run_verifier(cluster, G1)]) == 0

    run_scenario(scenario, "directory", groups=1, nodes=3)


@pytest.mark.long
def test_divergent_replica_keeps_data_while_needed_for_quorum() -> None:
    """A voter is lost just after the divergent replica is stopped, so the group has no quorum.

    The divergent replica's log is then the only second copy, and is needed to restore the group.
    """

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        await asyncio.sleep(5)  # The flush of the feature level must not persist the corruption.
        inspectors = start_scrubbers(cluster)
        node, replica = held(cluster, G1)
        (lost,) = [
            one for one, other in cluster.replicas()
            if other.gid == G1 and other is not replica and not other.is_leader
        ]  # fmt: skip
        corrupt_replica(replica, b"k", 3)
        await until(lambda: replica.stop_reason, 60, f"{node} stops")
        lost.crash()

        await asyncio.sleep(10 * DROP_SECONDS)
        host = cluster.nodes[node].host
        assert host is not None and host.replicas.get(G1) is replica, (
            "the replica's data was deleted"
        )
        await asyncio.gather(*(one.close() for one in inspectors))
        cluster.nodes[node].crash()
        await cluster.nodes[node].start()
        await clerk.put("k", b"it goes on")

        await lost.start()
        await until(lambda: cluster.is_converged(G1), 60, "the group is whole")

    run_scenario(scenario, "needed", groups=1, nodes=3, heal=HealPolicy(grace_seconds=3600.0))


@pytest.mark.long
@pytest.mark.parametrize(
    ("replicas", "heal"), [(2, True), (3, False)], ids=["one of two", "healing is off"]
)
def test_divergence_is_only_reported_when_repair_is_unavailable(replicas: int, heal: bool) -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        inspectors = start_scrubbers(cluster, heal=heal)
        _, replica = held(cluster, G1)

        corrupt_replica(replica, b"k", 3)
        await until(lambda: any(one.warnings for one in inspectors), 60, "a warning")
        await asyncio.sleep(30)

        assert replica.stop_reason is None
        (warning,) = [text for one in inspectors for text in one.warnings]
        assert warning.startswith("group 1, shard 3: the replica"), warning
        await asyncio.gather(*(one.close() for one in inspectors))

    run_scenario(scenario, f"told/{replicas}", groups=1, nodes=3, replicas=replicas)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_replicas_match_at_same_index_under_writes_and_moves(seed: int) -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        for number in range(150):
            await clerk.put(f"large/{number}", b"x" * 60_000)
        async with writing(clerk) as done:
            await admin.leave([G2])  # its shards migrate during the first comparisons
            moving = 0
            for _ in range(6):
                for gid in (G1, G2, GroupId(0)):
                    moving += any(machine.migrating for machine in cluster.machines(gid or G1))
                    before = done[0]
                    found = await run_verifier(cluster, gid)
                    assert not found.failure and not found.skipped, found
                    assert len(found.digests) == 3 and found.index > 0
                    assert found.verdict == ((), (), {}), found
                    assert gid == 0 or done[0] > before, "verification must not block writes"
            assert moving, "some shards must be compared during migration"

    run_scenario(scenario, seed, groups=2)


@pytest.mark.long
def test_divergent_replica_and_shard_are_reported() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        node, replica = held(cluster, G1)
        async with writing(clerk):
            await asyncio.sleep(1)
            corrupt_replica(replica, b"k", 3)
            found = await run_verifier(cluster, G1)

        assert found.verdict.divergent == (DivergentReplica(node, (3,)),)
        assert not found.verdict.undecided
        assert (await run_verifier(cluster, GroupId(0))).verdict.divergent == ()

    run_scenario(scenario, 1, groups=1)


def test_simulator_detects_divergent_replica() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        _, replica = held(cluster, G1)
        assert await compare_replicas(cluster, G1)
        corrupt_replica(replica, b"k", 3)

        await compare_replicas(cluster, G1)

    with pytest.raises((InvariantBroken, Unhandled), match="R6: group 1"):
        run_scenario(scenario, 6, groups=1)


@pytest.mark.long
def test_warning_clears_soon_after_divergence_is_repaired() -> None:
    """The warning must not persist until the shard's next scheduled check, a day later."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        _, replica = held(cluster, G1)
        corrupt_replica(replica, b"k", 3)
        inspectors = start_scrubbers(cluster, heal=False, round_seconds=24 * 3600.0)
        leader, leading = held(cluster, G1, leads=True)
        inspector = inspectors[list(cluster.nodes).index(leader)]
        await inspector._scrub(G1, leading, (3,))
        assert inspector.warnings

        corrupt_replica(replica, b"k", 3, row=None)
        await until(lambda: not inspector.warnings, 2 * RECHECK_SECONDS, "no warning")
        await asyncio.gather(*(one.close() for one in inspectors))

    run_scenario(scenario, 7, groups=1)


def test_divergence_between_two_replicas_is_undecided() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        _, replica = held(cluster, G1)
        corrupt_replica(replica, b"k", 3)

        found = await run_verifier(cluster, G1)

        assert found.verdict == ((), (3,), {})

    run_scenario(scenario, 2, groups=1, replicas=2)


def test_unresponsive_replica_is_skipped() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        node, _ = held(cluster, G1)
        cluster.nodes[node].crash()

        found = await run_verifier(cluster, G1)

        assert dict(found.skipped) == {node: "the node is not responding"}
        assert len(found.digests) == 2 and found.verdict == ((), (), {})

    run_scenario(scenario, 3, groups=1)


def test_node_without_verify_support_is_skipped_and_reported() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        node, _ = held(cluster, G1)
        transport = cluster.nodes[node].transport
        assert transport is not None
        del transport._handlers[DIGEST]

        found = await run_verifier(cluster, G1)

        assert dict(found.skipped) == {node: UNSUPPORTED}
        assert len(found.digests) == 2 and found.verdict == ((), (), {})

    run_scenario(scenario, 5, groups=1)


@pytest.mark.long
def test_concurrent_verifications_report_no_false_divergence() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        async with writing(clerk):
            for _ in range(5):
                both = await asyncio.gather(
                    run_verifier(cluster, G1, "one"), run_verifier(cluster, G1, "other")
                )
                for found in both:
                    assert found.failure or found.verdict == ((), (), {}), found
                assert any(not found.failure for found in both)

    run_scenario(scenario, 4, groups=1)
