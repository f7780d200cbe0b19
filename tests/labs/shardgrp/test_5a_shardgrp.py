"""Ports of the official tests for the 2025 shard group lab, part 5A (shard migration)."""

import asyncio
from collections.abc import Sequence

import pytest

from labs.harness.shard_groups_cluster import GROUPS, ShardGroupsCluster, Values
from labs.shardcfg import FIRST_NUMBER, GID1, ShardConfig, key2shard
from raft.types import GroupId
from tests.support.shard_groups_lab import RunScenario

MAXRAFTSTATE = 10_000
VALUE_BYTES = 1000
SLACK_BYTES = 10_000


def test_init_query_5a(run_scenario: RunScenario) -> None:
    """The first configuration is stored and read back unchanged."""

    async def scenario(cluster: ShardGroupsCluster) -> None:
        config = ShardConfig()
        config.join_balance({GID1: ["xxx"]})
        await cluster.controller.ctrler.init_config(config)

        found = await cluster.make_controller().ctrler.query()
        assert found == config
        assert (found.num, found.shards[0]) == (FIRST_NUMBER, GID1)
        found.check([GID1])

    run_scenario(scenario, with_group1=False)


@pytest.mark.long
def test_static_one_shard_group_5a(run_scenario: RunScenario) -> None:
    """A clerk continues when the leader of the only group is shut down."""

    async def scenario(cluster: ShardGroupsCluster) -> None:
        values = await cluster.spread_puts(cluster.make_clerk())
        await values.check()
        group = cluster.groups[GID1]

        group.shutdown_server(group.leader())

        await values.check()

    run_scenario(scenario)


async def join_one(cluster: ShardGroupsCluster) -> GroupId:
    """Join a new group, which creates one configuration."""
    ctrler = cluster.controller.ctrler
    before = (await ctrler.query()).num
    gid = cluster.new_gid()
    assert await cluster.join_groups(ctrler, [gid])
    assert (await ctrler.query()).num == before + 1
    return gid


@pytest.mark.long
def test_join_basic_5a(run_scenario: RunScenario) -> None:
    """A group joins, and takes over its shards."""

    async def scenario(cluster: ShardGroupsCluster) -> None:
        values = await cluster.spread_puts(cluster.make_clerk())

        gid2 = await join_one(cluster)

        await cluster.check_shutdown_sharding(GID1, values)
        await values.check()
        await cluster.check_shutdown_sharding(gid2, values)
        await values.check()

    run_scenario(scenario)


@pytest.mark.long
def test_delete_basic_5a(run_scenario: RunScenario) -> None:
    """A group deletes the shards that have moved away."""

    async def scenario(cluster: ShardGroupsCluster) -> None:
        def size(gid: GroupId) -> int:
            return max(server.snapshot_bytes() for server in cluster.groups[gid].running())

        values = await cluster.spread_puts(cluster.make_clerk(), VALUE_BYTES)
        before = size(GID1)
        assert before > 0, "nothing was ever cut, so nothing is measured"

        gid2 = await join_one(cluster)
        for _ in range(5):
            await values.check()

        assert size(GID1) + size(gid2) <= before + SLACK_BYTES

    run_scenario(scenario, maxraftstate=MAXRAFTSTATE)


@pytest.mark.long
def test_join_leave_basic_5a(run_scenario: RunScenario) -> None:
    """A group leaves, and rejoins with its stored state."""

    async def scenario(cluster: ShardGroupsCluster) -> None:
        ctrler = cluster.controller.ctrler
        values = await cluster.spread_puts(cluster.make_clerk())
        gid2 = await join_one(cluster)
        await cluster.check_shutdown_sharding(GID1, values)
        await values.check()

        await cluster.leave(ctrler, GID1)
        assert not await cluster.is_member(ctrler, GID1)
        cluster.groups[GID1].shutdown()
        await values.check()

        await cluster.groups[GID1].start()
        await cluster.join(ctrler, GID1)
        assert await cluster.is_member(ctrler, GID1)
        await values.check()
        await cluster.check_shutdown_sharding(gid2, values)

    run_scenario(scenario)


def new_gids(cluster: ShardGroupsCluster, count: int) -> list[GroupId]:
    return [cluster.new_gid() for _ in range(count)]


async def many_join_leave(cluster: ShardGroupsCluster) -> None:
    ctrler = cluster.controller.ctrler
    values = await cluster.spread_puts(cluster.make_clerk())
    gids = new_gids(cluster, GROUPS)

    assert await cluster.join_groups(ctrler, gids)
    await cluster.check_shutdown_sharding(gids[0], values)
    await values.check()
    assert await cluster.leave_groups(ctrler, gids)
    await values.check()


@pytest.mark.long
def test_many_join_leave_reliable_5a(run_scenario: RunScenario) -> None:
    """Eight groups join and leave."""
    run_scenario(many_join_leave)


@pytest.mark.long
def test_many_join_leave_unreliable_5a(run_scenario: RunScenario) -> None:
    run_scenario(many_join_leave, reliable=False)


@pytest.mark.long
def test_shutdown_5a(run_scenario: RunScenario) -> None:
    """All groups restart, and remember which shards they own."""

    async def scenario(cluster: ShardGroupsCluster) -> None:
        values = await cluster.spread_puts(cluster.make_clerk())
        gids = new_gids(cluster, 2)
        assert await cluster.join_groups(cluster.controller.ctrler, gids)
        await cluster.check_shutdown_sharding(gids[0], values)
        await values.check()

        for group in cluster.groups.values():
            group.shutdown()
        for group in cluster.groups.values():
            await group.start()

        await values.check()

    run_scenario(scenario)


def test_progress_shutdown_5a(run_scenario: RunScenario) -> None:
    """Two groups that are down do not block the others."""

    async def scenario(cluster: ShardGroupsCluster) -> None:
        ctrler = cluster.controller.ctrler
        values = await cluster.spread_puts(cluster.make_clerk())
        gids = new_gids(cluster, 4)
        assert await cluster.join_groups(ctrler, gids)

        for gid in gids[:2]:
            cluster.groups[gid].shutdown()
        keys = keys_on(values, await ctrler.query(), gids[2:])
        async with asyncio.timeout(2.0):
            await values.check(keys, cluster.make_clerk())

    run_scenario(scenario)


def keys_on(values: Values, config: ShardConfig, gids: Sequence[GroupId]) -> list[str]:
    keys = [key for key in values.of if config.shards[key2shard(key.encode())] in gids]
    assert keys
    return keys


@pytest.mark.long
def test_progress_join_5a(run_scenario: RunScenario) -> None:
    """Shards that do not move are served while other groups join and leave."""

    async def scenario(cluster: ShardGroupsCluster) -> None:
        ctrler = cluster.controller.ctrler
        values = await cluster.spread_puts(cluster.make_clerk())
        assert await cluster.join_groups(ctrler, new_gids(cluster, 4))
        now = await ctrler.query()
        cluster.new_gid()
        gid = cluster.new_gid()
        with_it = now.copy()
        with_it.join_balance({gid: ["s"]})
        after = with_it.copy()
        after.leave_balance([gid])
        stable = [s for s, owner in enumerate(now.shards) if with_it.shards[s] == owner]
        taking_part = {after.shards[s] for s, owner in enumerate(with_it.shards) if owner == gid}
        keys = [
            key
            for key in values.of
            if (shard := key2shard(key.encode())) in stable and now.shards[shard] in taking_part
        ]
        assert (sorted(taking_part), len(keys)) == ([1, 2], 22), "as the placement has it"

        stopped = False
        changes = 0

        async def come_and_go() -> None:
            nonlocal changes
            while not stopped:
                assert await cluster.join_groups(ctrler, [gid])
                assert await cluster.leave_groups(ctrler, [gid])
                changes += 1

        loop = asyncio.get_running_loop()
        began = loop.time()
        changing = cluster.in_background(come_and_go())
        clerk = cluster.make_clerk()
        gets = 0
        while loop.time() < began + 4.0:
            await values.check([keys[gets % len(keys)]], clerk)
            gets += 1
        stopped = True
        await changing

        assert gets >= 100
        assert changes > 0
        assert loop.time() - began <= 8.0

    run_scenario(scenario)


# Puts while shards move


async def putting(cluster: ShardGroupsCluster, clients: int) -> None:
    """Run clients that put to one key for 20 s while eight groups join and leave."""
    ctrler = cluster.controller.ctrler
    loop = asyncio.get_running_loop()

    async def come_and_go() -> None:
        began = loop.time()
        gids = new_gids(cluster, GROUPS)
        assert await cluster.join_groups(ctrler, gids)
        assert await cluster.leave_groups(ctrler, gids)
        await asyncio.sleep(max(0.0, began + 20.0 - loop.time()))

    await cluster.put_meanwhile(clients, come_and_go, leisure=2 if clients > 1 else 1)


@pytest.mark.long
def test_one_concurrent_clerk_reliable_5a(run_scenario: RunScenario) -> None:
    run_scenario(lambda cluster: putting(cluster, 1))


@pytest.mark.long
def test_many_concurrent_clerk_reliable_5a(run_scenario: RunScenario) -> None:
    run_scenario(lambda cluster: putting(cluster, 10))


@pytest.mark.long
def test_one_concurrent_clerk_unreliable_5a(run_scenario: RunScenario) -> None:
    run_scenario(lambda cluster: putting(cluster, 1), reliable=False)


@pytest.mark.long
def test_many_concurrent_clerk_unreliable_5a(run_scenario: RunScenario) -> None:
    run_scenario(lambda cluster: putting(cluster, 10), reliable=False)
