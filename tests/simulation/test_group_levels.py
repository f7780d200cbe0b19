"""Tests for feature levels: initial levels, when levels rise, and what blocks an upgrade."""

import asyncio
from collections.abc import Callable, Mapping

import pytest

from labrpc.errors import Refused
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import Faults
from labrpc.transport import Address
from raft.types import GroupId, NodeId
from shardctrler.client import ControllerClient
from shardctrler.settings import cluster_level
from shardctrler.types import CONTROLLER, NodeAddresses
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.configuration import join_initial_groups
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.common.routing import SlotRouting
from shardkv.common.transactions import Add
from shardkv.common.types import KEEP, Put
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.errors import Unavailable
from shardkv.group.server.cluster_level import raise_cluster_level
from shardkv.protocol import admin as calls
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.kv import pack
from shardkv.protocol.monitoring import FORMAT_QUERY
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.older_nodes import run_as_older

ONE, TWO, THREE = GroupId(1), GroupId(2), GroupId(3)
FIRST_NODES = ["n1", "n2", "n3"]
KEYS = [f"{number} account" for number in range(12)]
NO_HEALING = HealPolicy(heal=False)


def levels(cluster: SimCluster, *gids: GroupId) -> set[int]:
    return {machine.level for gid in gids for machine in cluster.machines(gid)}


def with_spares(seed: str, nodes: int) -> SimCluster:
    """A cluster whose controller and first group are on n1 to n3. Its nodes serve admin calls."""
    placement = {CONTROLLER: FIRST_NODES, ONE: FIRST_NODES}
    return SimCluster(RngStreams(seed), nodes=nodes, groups=2, placement=placement, heal=NO_HEALING)


async def mixed(
    cluster: SimCluster, older: Mapping[str, int]
) -> tuple[AsyncStore, ControllerClient, dict[str, Callable[[], None]]]:
    """Bootstrap a cluster in which some nodes read only older formats. Return their upgrades."""
    await cluster.start()
    upgrades = {name: run_as_older(cluster.nodes[name], found) for name, found in older.items()}
    return *await cluster.join_all(), upgrades


async def use_every_feature(clerk: AsyncStore) -> None:
    await clerk.txn([], [Put(key, "1", ttl=600.0) for key in KEYS], timeout=10.0)
    for key in KEYS:
        assert await clerk.add(key, ttl=KEEP, timeout=10.0) == 2
    async with clerk.lock("job", wait=10.0):
        await clerk.put("brief", "v", ttl=0.5, timeout=10.0)


@pytest.mark.long
@pytest.mark.parametrize("lost", FIRST_NODES)
def test_every_feature_works_if_a_node_dies_as_the_bootstrap_ends(lost: str) -> None:
    async def main() -> None:
        cluster = with_spares("bootstrap", 3)
        await cluster.start()
        clerk, admin = cluster.client()
        operator = Operator(
            cluster.network.transport(Address("up")), {name: name for name in FIRST_NODES}
        )
        wishes = [GroupSpec(gid, tuple(FIRST_NODES)) for gid in (ONE, TWO)]
        deadline = asyncio.get_running_loop().time() + 30.0
        await join_initial_groups(admin, operator, wishes, deadline=deadline)
        cluster.nodes[lost].crash()

        await use_every_feature(clerk)
        assert levels(cluster, ONE, TWO) == {NEWEST_FORMAT}

    run(main(), seed="bootstrap")


@pytest.mark.long
def test_a_new_group_starts_at_the_newest_level_while_another_node_is_down() -> None:
    async def main() -> None:
        cluster = with_spares("new group", 6)
        await cluster.bootstrap()
        await asyncio.sleep(2.0)
        cluster.nodes["n3"].crash()
        await cluster._bootstrap_group(TWO, cluster.placement.setdefault(TWO, ["n4", "n5", "n6"]))
        await asyncio.sleep(3.0)

        assert levels(cluster, TWO) == {NEWEST_FORMAT}, (
            "the level must rise without a shard transfer"
        )

    run(main(), seed="new group")


@pytest.mark.long
def test_the_level_follows_the_oldest_node_without_any_request() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("upgrade"), nodes=4, groups=2)
        _, _, upgrades = await mixed(cluster, {"n2": 1, "n4": NEWEST_FORMAT - 1})
        await asyncio.sleep(5.0)
        assert levels(cluster, ONE, TWO) == {1}

        upgrades["n2"]()
        await asyncio.sleep(2.5)
        assert levels(cluster, ONE, TWO) == {NEWEST_FORMAT - 1}

        upgrades["n4"]()
        await asyncio.sleep(2.5)
        assert levels(cluster, ONE, TWO) == {NEWEST_FORMAT}
        cluster.observer.finish()

    run(main(), seed="upgrade")


@pytest.mark.parametrize("nodes", [1, 3])
def test_concurrent_attempts_to_raise_the_level_do_not_starve_each_other(nodes: int) -> None:
    async def main() -> None:
        lockstep = Faults(delay_seconds_min=0.001, delay_seconds_max=0.001)
        cluster = SimCluster(RngStreams("contention"), nodes=3, groups=1, faults=lockstep)
        await cluster.start()
        await asyncio.sleep(2.0)
        racing = [node.assembly.cluster_level for node in cluster.nodes.values() if node.assembly]
        racing = racing[:nodes]

        async with asyncio.timeout(2.0):
            troubles = await asyncio.gather(*[one.try_raise(NEWEST_FORMAT) for one in racing * 2])
        assert set(troubles) == {""}

    run(main(), seed="contention")


def test_error_distinguishes_down_node_from_older_node() -> None:
    async def main() -> None:
        cluster = with_spares("held back", 5)
        clerk, admin, upgrades = await mixed(cluster, {"n4": 1, "n5": 1})
        await asyncio.sleep(2.0)
        cluster.nodes["n5"].crash()

        def warnings() -> set[str]:
            running = [node.assembly for node in cluster.nodes.values() if node.assembly]
            return {text for each in running for text in each.cluster_level.warnings()}

        with pytest.raises(Unavailable, match=r"feature level above 1.*shardkv status"):
            await clerk.put("k", "v", ttl=60, timeout=3.0)
        assert warnings() == {
            "the cluster remains at feature level 1: n4 runs an older version: upgrade it"
        }

        upgrades["n4"]()
        await asyncio.sleep(3.0)
        (warning,) = warnings()
        assert "n5 is down or unreachable" in warning and "shardkv ctl forget n5" in warning
        assert levels(cluster, ONE) == {1}, "n5 may come back with its older version"

        await admin.forget_node(NodeId("n5"))
        await asyncio.sleep(2.5)
        assert levels(cluster, ONE) == {NEWEST_FORMAT} and not warnings()

    run(main(), seed="held back")


def test_older_node_becomes_member_only_after_upgrade() -> None:
    async def main() -> None:
        cluster = with_spares("late", 3)
        _, admin = await cluster.bootstrap()
        upgrade = run_as_older(await cluster.add_node(), NEWEST_FORMAT - 1)
        await asyncio.sleep(2.0)
        transport, leader = cluster.network.transport(Address("ctl")), cluster.leader(ONE)
        assert leader is not None

        async def add(node: str) -> calls.MemberChangeStarted:
            change = calls.ChangeMembers(ONE, cluster.uuids[ONE], ((node, node),), (), 0)
            return await call_node(
                transport, leader.name, calls.CHANGE_MEMBERS, calls.MemberChangeStarted, change,
                seconds=5.0,
            )  # fmt: skip

        with pytest.raises(Refused, match="FAILED_PRECONDITION: n4 runs an older version"):
            await add("n4")
        with pytest.raises(Refused, match="ABORTED: n5 has not registered"):
            await add("n5")
        await admin.register_node(NodeId("n5"), NodeAddresses("n5", "n5"))
        await asyncio.sleep(1.0)
        with pytest.raises(Refused, match="ABORTED: n5 is down"):
            await add("n5")
        upgrade()
        assert len((await add("n4")).replicas) == 1

    run(main(), seed="late")


def test_node_at_reused_address_is_not_taken_for_the_lost_node() -> None:
    async def main() -> None:
        cluster = with_spares("same address", 3)
        await cluster.start()
        await asyncio.sleep(2.0)
        _, admin = cluster.client()
        await admin.register_node(NodeId("lost"), NodeAddresses("n3", "n3"))

        view, formats = await raise_cluster_level(
            admin, cluster.network.transport(Address("a")), {}
        )

        assert cluster_level(view.directory) == 1
        assert (formats["lost"], formats["n3"]) == (None, NEWEST_FORMAT)

    run(main(), seed="same address")


def test_node_registering_during_level_check_is_also_queried() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("race"), nodes=3, groups=1)
        await cluster.start()
        await asyncio.sleep(2.0)
        _, admin = cluster.client()
        _, other = cluster.client()
        transport = cluster.nodes["n1"].transport
        assert transport is not None

        async def speaks_after_a_registration(_: bytes) -> bytes:
            await other.register_node(NodeId("n4"), NodeAddresses("n4", "n4"))
            return pack((1, NEWEST_FORMAT))

        transport.serve(FORMAT_QUERY, speaks_after_a_registration)
        view, formats = await raise_cluster_level(admin, transport, {})

        assert (cluster_level(view.directory), formats["n4"]) == (1, None)

    run(main(), seed="race")


def test_shard_move_waits_for_target_feature_level() -> None:
    """A group with a downgraded member cannot take the shard, so the old owner keeps serving it."""

    async def main() -> None:
        names = [f"n{number}" for number in range(1, 7)]
        placement = {GroupId(gid): names[:3] for gid in range(3)} | {THREE: names[3:]}
        cluster = SimCluster(RngStreams("levels"), nodes=6, groups=3, placement=placement)
        await cluster.start()
        clerk, admin = cluster.client()
        transport = cluster.network.transport(Address("up"))
        await raise_cluster_level(admin, transport, {name: name for name in names})
        upgrade = run_as_older(cluster.nodes["n6"], 1)
        await admin.join([cluster.joining(ONE), cluster.joining(TWO)])
        assert set((await clerk.txn([], [Add(key) for key in KEYS])).numbers) == {1}

        await admin.join([cluster.joining(THREE)])
        await asyncio.sleep(5.0)

        assert (await admin.newest()).config.shards_of(THREE)
        assert levels(cluster, THREE) == {1}
        loop = asyncio.get_running_loop()
        for key in KEYS:
            began = loop.time()
            assert await clerk.get(key) == b"1"
            await clerk.put(f"beside {key}", "x")
            assert loop.time() - began < 0.1, "the previous owner must keep serving the shard"
        newer, _ = cluster.client()  # routes by the newest configuration, and is redirected
        assert set((await newer.txn([], [Add(key) for key in KEYS])).numbers) == {2}

        upgrade()
        await asyncio.sleep(10.0)
        assert not any(machine.migrating for machine in cluster.machines(THREE))
        assert levels(cluster, THREE) == {NEWEST_FORMAT}
        assert set((await clerk.txn([], [Add(key) for key in KEYS])).numbers) == {3}
        cluster.observer.finish()

    run(main(), seed="levels")


@pytest.mark.long
def test_each_transaction_kind_waits_for_its_feature_level() -> None:
    """Format 1 holds back all transactions, and format 2 those over several groups."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("three versions"), nodes=3, groups=2)
        clerk, _, upgrades = await mixed(cluster, {"n2": 2, "n3": 1})
        await clerk.put("warm", "")
        config = clerk._internals.config
        assert config is not None
        routing = SlotRouting(len(config.shards))
        owner = config.owner(routing(KEYS[0].encode()))
        ours = [key for key in KEYS if config.owner(routing(key.encode())) == owner]
        assert 1 < len(ours) < len(KEYS)

        with pytest.raises(Unavailable, match="needs a feature level"):
            await clerk.txn([], [Add(key, ttl=None) for key in ours], timeout=3.0)
        upgrades["n3"]()
        assert set((await clerk.txn([], [Add(key, ttl=None) for key in ours])).numbers) == {1}
        assert levels(cluster, owner) == {2}
        with pytest.raises(Unavailable, match="feature level above 2"):
            await clerk.txn([], [Add(key, ttl=None) for key in KEYS], timeout=3.0)
        upgrades["n2"]()
        await asyncio.sleep(2.0)
        done = await clerk.txn([], [Add(key, ttl=None) for key in KEYS])
        assert sum(number or 0 for number in done.numbers) == len(KEYS) + len(ours)
        cluster.observer.finish()

    run(main(), seed="three versions")


@pytest.mark.long
def test_level_3_node_blocks_only_writes_that_keep_a_ttl() -> None:
    """A node that reads format 3 holds back writes that keep a TTL, but no other use of TTLs."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("format 4"), nodes=3, groups=2)
        clerk, _, upgrades = await mixed(cluster, {"n2": 3})

        await clerk.txn([], [Put(key, "1", ttl=600.0) for key in KEYS], timeout=3.0)
        with pytest.raises(Unavailable, match="needs a feature level"):
            await clerk.add(KEYS[0], ttl=KEEP, timeout=3.0)
        assert levels(cluster, ONE, TWO) == {3}

        upgrades["n2"]()
        assert await clerk.add(KEYS[0], ttl=KEEP) == 2
        left = await clerk.remaining(KEYS[0])
        assert left is not None and left > 590
        cluster.observer.finish()

    run(main(), seed="format 4")
