"""Tests for recovering a group from its most up-to-date survivor, or abandoning it.

Recovery deliberately violates the Raft and shard invariants: committed entries are lost, and a GID
refers to a different group. These simulations therefore disable those checks and verify only what
clients observe.
"""

import asyncio
from random import Random

import pytest

from labrpc.errors import RpcError
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.codec import encode_access
from shardctrler.errors import ChangeRefused
from shardctrler.machine import VERSIONS_SKIPPED
from shardctrler.types import RETIRED, ConfigNumber, ShardId
from shardkv.cluster.recovery.assessment import RecoveryRefused, describe_assessment
from shardkv.cluster.recovery.controller_history import MissedChanges
from shardkv.common.routing import SlotRouting
from shardkv.errors import Unavailable
from shardkv.protocol import admin
from shardkv.protocol.access import TABLE
from shardkv.protocol.recovery import RECREATE_GROUP, SUPERSEDED, RecreateGroup
from simulator.history import Kind
from simulator.linearizability import check_list
from tests.support.recovery_cluster import (
    G1,
    G2,
    G3,
    NSHARDS,
    SEEDS,
    World,
    disable_raft_invariants,
    run_scenario,
)

__all__ = ["disable_raft_invariants"]  # An autouse fixture.


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_recovery_from_surviving_leader_loses_nothing(seed: int) -> None:
    """Two replicas are permanently lost under load, while shards move to a third group.

    Every write that the leader acknowledged survives. The group grows again and then tolerates the
    loss of that leader. When the two old replicas return, they neither participate nor serve
    requests.
    """
    name = f"recover/{seed}"

    async def main() -> None:
        world = World(name, groups=3)
        await world.start(G1, G2)
        await asyncio.sleep(1.5)
        await world.admin.join([world.cluster.joining(G3)])
        await asyncio.sleep(0.004 * seed)
        leader = world.cluster.leader(G1)
        assert leader is not None
        lost = [node for node in world.replicas(G1) if node is not leader]
        world.lose(*lost)
        await world.leaderless(G1)
        view = await world.admin.newest()
        plan = await world.recoverer.plan(1, view.directory.groups[G1])
        assert plan.choice is not None and plan.choice.node == leader.name
        assert any("MAY BE LOST" in line for line in describe_assessment(plan))

        now = asyncio.get_running_loop().time()
        node, number = await world.recoverer.apply(world.admin, 1, deadline=now + 20)

        assert node == leader.name
        await world.settled(number, (G1, G2, G3))
        new = [await world.cluster.add_node() for _ in range(2)]
        await world.registered()
        names = [str(node.name) for node in new]
        await world.recoverer.add_voters(1, [node, *names], deadline=now + 60)
        for old in lost:
            await old.start()
        await asyncio.sleep(0.5)
        for old in lost:
            assert old.host is not None
            assert old.host.replicas[G1].stop_reason == SUPERSEDED
        world.lose(leader)
        await asyncio.sleep(2.0)
        last = await world.finish()
        world.check_history(last)
        done = [op for op in world.history.operations if op.happened]
        assert len(done) > 200

    run_scenario(main(), name)


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_recovery_from_surviving_follower_keeps_a_prefix(seed: int) -> None:
    """Writes acknowledged well before the loss survive, in order and exactly once.

    A suffix of the log may be lost. Without those writes, the history is linearizable.
    """
    name = f"follower/{seed}"

    async def main() -> None:
        world = World(name)
        await world.start(G1, G2)
        await asyncio.sleep(1.5)
        leader = world.cluster.leader(G1)
        followers = [node for node in world.replicas(G1) if node is not leader]
        assert leader is not None
        world.cluster.network.isolate(
            followers[1].address, [node.address for node in world.cluster.nodes.values()]
        )
        cut_off = asyncio.get_running_loop().time()
        await asyncio.sleep(0.5)  # these writes are acknowledged without the survivor
        world.lose(leader, followers[0])
        world.cluster.network.heal()
        crashed = asyncio.get_running_loop().time()
        await asyncio.sleep(1.0)
        node, number = await world.recoverer.apply(world.admin, 1, deadline=crashed + 20)
        assert node == followers[1].name
        await world.settled(number, (G1, G2))
        await asyncio.sleep(1.5)
        last = await world.finish()

        gone = 0
        for key, operations in world.history.by_key().items():
            if key not in world.workload.lists:
                continue
            elements = (last[key].value or b"").split()
            missing = [
                op
                for op in operations
                if op.kind is Kind.APPEND
                and op.happened
                and (op.value or b"").strip() not in elements
            ]
            gone += len(missing)
            assert all(cut_off - 0.1 <= op.ended <= crashed + 0.1 for op in missing), missing
            names = [(op.value or b"").strip() for op in missing]
            kept = [
                op
                for op in operations
                if op not in missing
                and not (op.kind is Kind.GET and any(n in (op.value or b"").split() for n in names))
            ]
            check_list(kept, last[key].value)
        assert gone > 0, "the run must lose writes to test anything"

    run_scenario(main(), name)


@pytest.mark.long
@pytest.mark.parametrize("under_way", [0.0, 0.01, 0.02, 0.04, 0.3])
def test_recovery_from_follower_that_missed_shard_moves_converges(under_way: float) -> None:
    """The survivor was partitioned while shards left, arrived and, in one case, were migrating.

    Other groups have acted on entries that it missed: a target serves a shard that it still holds,
    another has staged data that it lost, and a source has dropped a shard that it was given. The
    group must still reach the configuration that includes it. Shards that had left completely are
    intact, and shards that had arrived restart empty.
    """
    name = f"missed moves/{under_way}"

    async def main() -> None:
        world = World(name)
        await world.start(G1, G2)
        await asyncio.sleep(1.0)
        leader = world.cluster.leader(G1)
        followers = [node for node in world.replicas(G1) if node is not leader]
        assert leader is not None
        world.cluster.network.isolate(
            followers[1].address, [node.address for node in world.cluster.nodes.values()]
        )
        config = (await world.admin.newest()).config
        away, coming = config.shards_of(G1), config.shards_of(G2)
        for shard in away[:2]:
            await world.settled(await world.admin.move(shard, G2), (G1, G2))
        for shard in coming[:2]:
            await world.settled(await world.admin.move(shard, G1), (G1, G2))
        await world.settled(await world.admin.move(away[0], G1), (G1, G2))
        await world.settled(await world.admin.move(away[0], G2), (G1, G2))
        await world.admin.move(away[2], G2)
        await asyncio.sleep(under_way)
        world.lose(leader, followers[0])
        world.cluster.network.heal()
        await asyncio.sleep(1.0)

        fates = await world.fates(G1)
        now = asyncio.get_running_loop().time()
        node, number = await world.recoverer.apply(world.admin, 1, deadline=now + 30)

        assert node == followers[1].name
        await world.settled(number, (G1, G2))
        await asyncio.sleep(1.0)
        last = await world.finish()
        assert [one.shard for one in fates.emptied] == world.emptied_shards(G1, G2) == [*coming[:2]]
        assert not fates.unsure
        routing = SlotRouting(NSHARDS)
        whole = (*away[:2], *coming[2:])
        world.check_history(last, [key for key in world.workload.keys if routing(key) in whole])

    run_scenario(main(), name)


@pytest.mark.long
def test_plan_lists_exactly_the_shards_that_are_emptied() -> None:
    """The shards that are emptied must be exactly those that the plan lists.

    Shards move randomly among three groups while the survivor is partitioned, possibly in the
    middle of a migration.
    """
    emptied: list[object] = []

    async def main(name: str) -> None:
        rng = Random(name)
        world = World(name, groups=3)
        await world.start(G1, G2, G3)
        await asyncio.sleep(0.5)
        leader = world.cluster.leader(G1)
        survivor = next(node for node in world.replicas(G1) if node is not leader)
        others = [node.address for node in world.cluster.nodes.values()]

        async def move(times: int) -> None:
            for _ in range(times):
                shard = ShardId(rng.randrange(NSHARDS))
                number = await world.admin.move(shard, rng.choice((G1, G1, G2, G3)))
                if rng.random() < 0.7:
                    await world.settled(number, (G1, G2, G3))

        moving = asyncio.ensure_future(move(12))
        await asyncio.sleep(rng.uniform(0.0, 0.4))
        world.cluster.network.isolate(survivor.address, others)
        await moving
        await asyncio.sleep(rng.choice((0.0, 0.05, 1.0)))
        world.lose(*[node for node in world.replicas(G1) if node is not survivor])
        world.cluster.network.heal()
        await world.leaderless(G1)
        await asyncio.sleep(1.0)  # let other groups finish what they can without it

        fates = await world.fates(G1)
        now = asyncio.get_running_loop().time()
        _, number = await world.recoverer.apply(world.admin, 1, deadline=now + 30)
        await world.settled(number, (G1, G2, G3))
        await world.finish()

        assert not fates.unsure
        assert [one.shard for one in fates.emptied] == world.emptied_shards(G1, G2, G3)
        emptied.extend(fates.emptied)

    for seed in range(1, 9):
        run_scenario(main(f"fates/{seed}"), f"fates/{seed}")

    assert emptied, "at least one run must empty a shard to test anything"


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_concurrent_recoveries_create_one_new_group(seed: int) -> None:
    """The controller's log orders the recoveries, so the GID refers to a single new group.

    A node never re-creates a group under a UUID that the controller has not confirmed.
    """

    async def main() -> None:
        world = World(f"two operators/{seed}")
        await world.start(G1, G2)
        await asyncio.sleep(0.5)
        a, b, c = world.replicas(G1)
        world.lose(c)
        await asyncio.sleep(1.5)  # from here on, b holds every acknowledged write
        a.host.replicas[G1].stop("a damaged disk")  # type: ignore[union-attr]
        await world.leaderless(G1)
        left, _ = await world.recoverer.find_survivors(1)
        survivor = next(one for one in left if one.node == b.name)
        forged = RecreateGroup(
            1, survivor.boot, survivor.uuid, survivor.replica, survivor.last_index,
            survivor.last_term, b"f" * 16,
        )  # fmt: skip
        with pytest.raises(RpcError, match="a different UUID"):
            await world.transport.call(b.address, RECREATE_GROUP, admin.encode(forged), timeout=5)
        now = asyncio.get_running_loop().time()
        both = await asyncio.gather(
            *(world.recoverer.apply(world.admin, 1, deadline=now + 20) for _ in range(2)),
            return_exceptions=True,
        )
        done = [one for one in both if isinstance(one, tuple)]
        assert len(done) >= 1
        for one in both:
            assert isinstance(one, tuple | RecoveryRefused | ChangeRefused | RpcError), one
        replica = b.host.replicas[G1]  # type: ignore[union-attr]
        view = await world.admin.newest()
        assert replica.record.uuid == view.directory.groups[G1].uuid != survivor.uuid
        await world.settled(view.config.number, (G1, G2))
        world.check_history(await world.finish())

    run_scenario(main(), f"two operators/{seed}")


@pytest.mark.long
@pytest.mark.parametrize("at", ["the controller's word", "the birth"])
def test_interrupted_apply_is_finished_by_a_rerun(at: str) -> None:
    async def main() -> None:
        world = World(f"half way/{at}")
        await world.start(G1, G2)
        await asyncio.sleep(0.5)
        leader = world.cluster.leader(G1)
        assert leader is not None
        world.lose(*[node for node in world.replicas(G1) if node is not leader])
        await world.leaderless(G1)
        now = asyncio.get_running_loop().time()
        recoverer = world.recoverer
        first = asyncio.ensure_future(recoverer.apply(world.admin, 1, deadline=now + 20))
        marks = {"the controller's word": "now has UUID", "the birth": "re-created group"}
        while not any(marks[at] in line for line in world.said):
            assert not first.done(), first
            await asyncio.sleep(0.0001)
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        leader.crash()  # the survivor crashes with it
        await leader.start()
        await asyncio.sleep(0.5)
        view = await world.admin.newest()
        number = view.config.number
        try:
            node, _ = await world.recoverer.apply(world.admin, 1, deadline=now + 40)
            assert node == leader.name
        except RecoveryRefused as error:  # the group was already re-created
            assert "nothing to recover" in str(error)
        assert (await world.admin.newest()).config.number == number, (
            "no second UUID may be assigned"
        )
        await world.settled(number, (G1, G2))
        world.check_history(await world.finish())

    run_scenario(main(), f"half way/{at}")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 7))
def test_abandoning_lost_group_unblocks_shard_moves(seed: int) -> None:
    """All replicas of a group are lost while shards migrate to and from it.

    Shards that it owned or was sending restart empty. Shards that it was to receive keep their
    data, and other shards are unaffected.
    """
    name = f"abandon/{seed}"
    routing = SlotRouting(NSHARDS)

    async def main() -> None:
        world = World(name, groups=3)
        await world.start(G1, G2)
        await asyncio.sleep(1.0)
        config = (await world.admin.newest()).config
        coming = config.shards_of(G2)[seed % 6]
        await world.admin.move(coming, G1)
        if seed % 2:
            await asyncio.sleep(0.1)
        await world.admin.join([world.cluster.joining(G3)])
        await asyncio.sleep(0.0015 * seed)
        world.lose(*world.replicas(G1))
        await asyncio.sleep(1.0)
        now = asyncio.get_running_loop().time()

        number, losses = await world.abandoner.abandon(
            world.admin, 1, deadline=now + 20, although_held=True
        )

        view = await world.admin.newest()
        assert view.directory.groups[G1].uuid == RETIRED
        given_up = await world.admin.config(ConfigNumber(number))
        assert given_up.abandoned == (G1,)
        assert set(losses.lost) <= set(given_up.lost)
        assert set(view.config.shards) <= {G2, G3}
        await world.settled(number, (G2, G3))
        await asyncio.sleep(1.5)
        last = await world.finish()
        untouched = [key for key in world.workload.keys if routing(key) not in given_up.lost]
        assert len(untouched) > 2
        world.check_history(last, untouched)
        with pytest.raises(ChangeRefused, match="a different group"):
            await world.admin.join([world.cluster.joining(G1)])
        for node in world.replicas(G1):  # if they return, they must serve no requests
            await node.start()
        await asyncio.sleep(0.5)
        for node in world.replicas(G1):
            assert node.host is not None
            assert node.host.replicas[G1].stop_reason == SUPERSEDED

    run_scenario(main(), name)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 7))
def test_two_lost_groups_are_abandoned_in_sequence(seed: int) -> None:
    """The same nodes hosted both groups, and shards were migrating between, to and from them.

    Neither group can report what it held, so the operator declares both lost.
    """
    name = f"abandon two/{seed}"
    routing = SlotRouting(NSHARDS)

    async def main() -> None:
        world = World(name, groups=3)
        await world.start(G1, G2)
        await asyncio.sleep(1.0)
        config = (await world.admin.newest()).config
        await world.admin.move(config.shards_of(G2)[seed % 6], G1)
        if seed % 2:
            await asyncio.sleep(0.1)
        await world.admin.join([world.cluster.joining(G3)])
        await asyncio.sleep(0.0015 * seed)
        world.lose(*world.replicas(G1), *world.replicas(G3))
        await asyncio.sleep(1.0)
        deadline = asyncio.get_running_loop().time() + 40
        for gid, other in ((1, 3), (3, 1)):
            with pytest.raises(Unavailable, match=f"abandon {gid} --lost-too {other}"):
                await world.abandoner.abandon(world.admin, gid, deadline=deadline)

        abandon = world.abandoner.abandon
        back = world.replicas(G3)[0]
        await back.start()
        await asyncio.sleep(0.5)
        with pytest.raises(RecoveryRefused, match=f"{back.name} still holds group 3"):
            await abandon(world.admin, 1, deadline=deadline, lost_too=[3])
        world.lose(back)

        first, _ = await abandon(
            world.admin, 1, deadline=deadline, although_held=True, lost_too=[3]
        )
        number, _ = await abandon(world.admin, 3, deadline=deadline, although_held=True)

        await world.settled(number, (G2,))
        lost = {
            shard
            for page in (first, number)
            for shard in (await world.admin.config(ConfigNumber(page))).lost
        }
        await asyncio.sleep(1.5)
        last = await world.finish()
        untouched = [key for key in world.workload.keys if routing(key) not in lost]
        assert untouched
        world.check_history(last, untouched)

    run_scenario(main(), name)


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_recovered_controller_learns_missed_configurations(
    seed: int,
) -> None:
    """The survivor was partitioned while shards moved and a node changed its address.

    Groups have applied those configurations and clients route by them, so reusing their numbers
    would make the cluster diverge permanently.
    """
    name = f"missed configurations/{seed}"

    async def main() -> None:
        world = World(name)
        await world.start(G1, G2)
        await asyncio.sleep(1.0)
        leader = world.cluster.leader(GroupId(0))
        followers = [node for node in world.replicas(GroupId(0)) if node is not leader]
        assert leader is not None
        survivor = followers[seed % 2]
        world.cluster.network.isolate(
            survivor.address, [node.address for node in world.cluster.nodes.values()]
        )
        config = (await world.admin.newest()).config
        shard, other = config.shards_of(G1)[:2]
        await world.settled(await world.admin.move(shard, G2), (G1, G2))
        number = await world.admin.move(other, G2)
        await asyncio.sleep(0.003 * seed)
        world.lose(leader, followers[1 - seed % 2])
        world.cluster.network.heal()
        await asyncio.sleep(1.0)

        plan = await world.recoverer.plan(0, None)
        assert await world.recoverer.missed_configs(plan) == MissedChanges(1, number, ())
        now = asyncio.get_running_loop().time()
        node, _ = await world.recoverer.apply(world.admin, 0, deadline=now + 30)

        assert node == survivor.name
        view = await world.admin.newest()
        assert view.config.number == number
        assert not await world.recoverer.resume_controller_recovery(world.admin), (
            "nothing is left to do"
        )
        await world.settled(await world.admin.move(other, G1), (G1, G2))
        await asyncio.sleep(1.0)
        last = await world.finish()
        world.check_history(last)

    run_scenario(main(), name)


@pytest.mark.long_except("at once")
@pytest.mark.parametrize("cut_off", [False, True], ids=["at once", "by a second apply"])
def test_removed_user_stays_removed_after_controller_recovery(cut_off: bool) -> None:
    """Only a node of another group has received the latest user table."""
    name = "missed users"

    async def main() -> None:
        world = World(name, groups=1)
        await world.start(G1)
        first = await world.admin.set_access(b"with web", expected=0)
        await asyncio.sleep(0.5)
        leader = world.cluster.leader(GroupId(0))
        assert leader is not None
        survivor, other = [node for node in world.replicas(GroupId(0)) if node is not leader]
        world.cluster.network.isolate(
            survivor.address, [node.address for node in world.cluster.nodes.values()]
        )
        last = await world.admin.set_access(b"without web", expected=first.version)

        async def table(_: bytes) -> bytes:
            return encode_access(last)

        witness = world.replicas(G1)[0].transport
        assert witness is not None
        witness.serve(TABLE, table)
        world.lose(leader, other)
        world.cluster.network.heal()
        await asyncio.sleep(1.0)
        deadline = asyncio.get_running_loop().time() + 40
        if cut_off:
            begun = asyncio.ensure_future(world.recoverer.apply(world.admin, 0, deadline=deadline))
            while not any("re-created group" in line for line in world.said):  # noqa: ASYNC110
                await asyncio.sleep(0.0001)
            begun.cancel()

        await world.recoverer.apply(world.admin, 0, deadline=deadline)

        now = await world.admin.access()
        assert (now.table, now.version > last.version) == (b"without web", True)
        assert not await world.recoverer.resume_controller_recovery(world.admin), (
            "nothing is left to do"
        )
        await world.finish()

    run_scenario(main(), name)


@pytest.mark.long
@pytest.mark.parametrize("missed", [True, False], ids=["a configuration", "nothing"])
def test_rerun_finishes_catch_up_of_recreated_controller(
    missed: bool,
) -> None:
    """The catch-up is needed even if the controller missed nothing that others know of.

    It must not reuse session numbers or directory versions that only the lost entries assigned.
    """
    name = "born and not taught"

    async def main() -> None:
        world = World(name)
        await world.start(G1, G2)
        await asyncio.sleep(1.0)
        leader = world.cluster.leader(GroupId(0))
        followers = [node for node in world.replicas(GroupId(0)) if node is not leader]
        assert leader is not None
        world.cluster.network.isolate(
            followers[0].address, [node.address for node in world.cluster.nodes.values()]
        )
        number = (await world.admin.newest()).config.number
        if missed:
            shard = (await world.admin.newest()).config.shards_of(G1)[0]
            number = await world.admin.move(shard, G2)
            await world.settled(number, (G1, G2))
        world.lose(leader, followers[1])
        world.cluster.network.heal()
        await asyncio.sleep(1.0)
        now = asyncio.get_running_loop().time()
        first = asyncio.ensure_future(world.recoverer.apply(world.admin, 0, deadline=now + 20))
        while not any("re-created group" in line for line in world.said):
            assert not first.done(), first
            await asyncio.sleep(0.0001)
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        before = await world.admin.newest()
        assert (before.config.number < number) is missed

        node, _ = await world.recoverer.apply(world.admin, 0, deadline=now + 40)

        assert node == followers[0].name
        after = await world.admin.newest()
        assert after.config.number == number
        assert after.directory.version >= before.directory.version + VERSIONS_SKIPPED
        with pytest.raises(RecoveryRefused, match="nothing to recover"):
            await world.recoverer.apply(world.admin, 0, deadline=now + 60)
        world.check_history(await world.finish())

    run_scenario(main(), name)


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_returning_old_controller_replicas_stop_serving(seed: int) -> None:
    """The two lost replicas return with their disks, and are a majority of the old controller.

    They could form a second controller and reuse configuration numbers. Instead, every node must
    route to the recovered controller, which then grows onto the old replicas' nodes.
    """
    name = f"former controller/{seed}"

    async def main() -> None:
        world = World(name)
        await world.start(G1, G2)
        controller = world.replicas(GroupId(0))
        survivor = controller[seed - 1]
        lost = [node for node in controller if node is not survivor]
        world.lose(*lost)
        await asyncio.sleep(1.0)
        await world.leaderless(GroupId(0))
        now = asyncio.get_running_loop().time()
        node, _ = await world.recoverer.apply(world.admin, 0, deadline=now + 30)
        assert node == survivor.name
        shard = (await world.admin.newest()).config.shards_of(G1)[0]
        number = await world.admin.move(shard, G2)

        for old in lost:
            await old.start()
        await asyncio.sleep(3.0)

        for old in lost:
            assert old.host is not None
            assert old.host.replicas[GroupId(0)].stop_reason == SUPERSEDED
            client = ControllerClient(world.transport, [old.address], Random(name))
            assert (await client.newest()).config.number == number
            await client.close()
        names = [str(node.name) for node in controller]
        now = asyncio.get_running_loop().time()
        await world.recoverer.add_voters(0, names, deadline=now + 60)
        world.lose(survivor)
        assert (await world.admin.newest()).config.number == number
        world.check_history(await world.finish())

    run_scenario(main(), name)


@pytest.mark.long
@pytest.mark.parametrize("gid", [GroupId(0), G1], ids=["the controller", "a group of the store"])
def test_recovery_from_superseded_replicas_needs_explicit_flag(gid: GroupId) -> None:
    """A group is recovered from its survivor and acknowledges writes, and the old replicas return.

    If the node with the newer writes then goes down, recovery must wait for it unless the operator
    explicitly gives it up.
    """
    name = f"former/{gid}"

    async def main() -> None:
        world = World(name)
        await world.start(G1, G2)
        survivor, *lost = world.replicas(gid)
        world.lose(*lost)
        await asyncio.sleep(1.0)
        await world.leaderless(gid)
        now = asyncio.get_running_loop().time()
        await world.recoverer.apply(world.admin, gid, deadline=now + 30)
        shard = (await world.admin.newest()).config.shards_of(G2)[0]
        await world.settled(await world.admin.move(shard, G1), (G1, G2))
        for node in lost:
            await node.start()
        await asyncio.sleep(3.0)
        world.lose(survivor)
        await asyncio.sleep(1.0)

        record = None if gid == 0 else (await world.admin.newest()).directory.groups[gid]
        plan = await world.recoverer.plan(gid, record)
        now = asyncio.get_running_loop().time()
        with pytest.raises(RecoveryRefused, match="--although-former"):
            await world.recoverer.apply(world.admin, gid, deadline=now + 30)

        assert plan.former and not plan.safe
        await survivor.start()
        await world.settled((await world.admin.newest()).config.number, (G1, G2))
        world.lose(survivor)
        await asyncio.sleep(1.0)
        now = asyncio.get_running_loop().time()
        node, _ = await world.recoverer.apply(
            world.admin, gid, although_former=True, deadline=now + 30
        )
        assert node in [one.name for one in lost]
        await world.settled((await world.admin.newest()).config.number, (G1, G2))
        await world.finish()

    run_scenario(main(), name)
