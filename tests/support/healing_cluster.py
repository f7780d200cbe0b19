"""Helpers for simulated clusters in which automatic healing runs."""

import asyncio
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import CONTROLLER
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.healing.healer import Healer
from shardkv.cluster.verify.scrubber import Scrubber
from shardkv.node.assembly import GroupServices
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster, SimNode
from simulator.history import History, Kind
from simulator.linearizability import check_list, check_register
from simulator.workload import Workload, WorkloadConfig

GRACE = 5.0
POLICY = HealPolicy(
    grace_seconds=GRACE, dead_seconds=3.0, uneven_seconds=3.0, transfer_pause_seconds=1.0,
    manual_transfer_seconds=5.0,
)  # fmt: skip

Scenario = Callable[[SimCluster, AsyncStore, ControllerClient], Coroutine[Any, Any, None]]


def run_scenario(scenario: Scenario, seed: object, **shape: Any) -> None:
    """Run a scenario on a cluster in which all groups have joined."""

    async def main() -> None:
        cluster = SimCluster(RngStreams(f"healing/{seed}"), heal=POLICY, **shape)
        cluster.controllers = [node.address for node in cluster.nodes.values()]
        await cluster.start()
        clerk, admin = cluster.client()
        number = await admin.join([cluster.joining(gid) for gid in cluster.gids])
        await until(lambda: cluster.is_stable_at(number), 30, "the cluster serves")
        await until(lambda: all_known(cluster), 10, "every node has registered")
        await scenario(cluster, clerk, admin)
        cluster.observer.finish()
        await clerk.close()
        await admin.close()

    run(main(), seed=f"healing/{seed}")


def all_known(cluster: SimCluster) -> bool:
    """Return whether every node knows of every other."""
    return all(
        node.assembly is not None
        and node.assembly.feed.view is not None
        and len(node.assembly.feed.view.directory.nodes) == len(cluster.nodes)
        for node in cluster.nodes.values()
    )


async def until(condition: Callable[[], object], seconds: float, what: str) -> float:
    """Wait until a condition holds, and return how long that took."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    while not condition():
        assert loop.time() - began < seconds, f"not within {seconds:g} s: {what}"
        await asyncio.sleep(0.05)
    return loop.time() - began


async def assert_holds_for(seconds: float, condition: Callable[[], object], what: str) -> None:
    """Check that a condition holds and keeps holding."""
    loop = asyncio.get_running_loop()
    ends = loop.time() + seconds
    while loop.time() < ends:
        assert condition(), what
        await asyncio.sleep(0.05)


def voters(cluster: SimCluster, gid: GroupId) -> set[str]:
    """Return a group's voter nodes according to its leader, or none during a change."""
    node = cluster.leader(gid)
    if node is None or node.host is None:
        return set()
    membership = node.host.replicas[gid].core.membership
    if membership.outgoing or membership.promote:
        return set()
    return {str(member.node) for member in membership.voters}


def next_replica_ids(cluster: SimCluster) -> dict[GroupId, int]:
    """Return each group's next replica ID, or {} if some group has no leader.

    The ID increases whenever a replica is added.
    """
    found = {}
    for gid in cluster.placement:
        node = cluster.leader(gid)
        if node is None or node.host is None:
            return {}
        found[gid] = int(node.host.replicas[gid].core.membership.next_id)
    return found


def healer(cluster: SimCluster) -> Healer:
    found = controller(cluster).healer
    assert found is not None
    return found


def controller(cluster: SimCluster) -> SimNode:
    node = cluster.leader(CONTROLLER)
    assert node is not None
    return node


def operator_on(node: SimNode, cluster: SimCluster) -> Operator:
    assert node.assembly is not None
    addresses = {name: str(one.address) for name, one in cluster.nodes.items()}
    return Operator(node.assembly.transport, addresses)


def deadline() -> float:
    return asyncio.get_running_loop().time() + 30


def start_scrubbers(
    cluster: SimCluster, *, heal: bool = True, round_seconds: float = 20.0
) -> list[Scrubber]:
    """Make every node verify the groups that it leads, one shard every few seconds."""
    scrubbers = []
    for name, node in cluster.nodes.items():
        assert node.host is not None and node.transport is not None and node.assembly is not None

        def shards(gid: GroupId, assembly: GroupServices = node.assembly) -> list[int]:
            return [one.shard for one in assembly.shards(gid)]

        scrubber = Scrubber(
            node.host,
            node.transport,
            cluster.chance.rng(f"inspector/{name}"),
            addresses=lambda: {str(one.name): str(one.address) for one in cluster.nodes.values()},
            shards=shards,
            heal=heal,
            round_seconds=round_seconds,
        )
        scrubber.start()
        scrubbers.append(scrubber)
    return scrubbers


class Clients:
    """Four clients that send requests continuously, and a checker for their history."""

    def __init__(self, cluster: SimCluster, seed: object) -> None:
        self._history = History()
        self._clerks = [cluster.client()[0] for _ in range(4)]
        self._workload = Workload(
            self._clerks, Random(str(seed)), WorkloadConfig(clients=4), self._history
        )
        self._asking = asyncio.ensure_future(self._workload.run())

    @property
    def acknowledged(self) -> int:
        return sum(one.happened is True for one in self._history.operations)

    async def learn_of_new_nodes(self) -> None:
        """Fetch the directory again. A client does so by itself only after a failure."""
        for clerk in self._clerks:
            await clerk._internals.engine.shared.view.get_view(refresh=True, stale=False)

    async def stop_and_check(self) -> None:
        """Stop the clients, and check that no acknowledged write is missing or out of order."""
        self._workload.stop()
        await self._asking
        for key in self._workload.keys:
            last = await self._workload.execute(0, Kind.GET, key, None, 10.0)
            assert last.happened, f"{key!r} is not served"
            if key in self._workload.lists:
                check_list(self._history.for_key(key), last.value)
            else:
                check_register(self._history.for_key(key))
        for clerk in self._clerks:
            await clerk.close()
