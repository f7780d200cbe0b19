"""Tests that a backup is one instant, and that making a point never harms the cluster."""

import asyncio
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace

import pytest

from labrpc.errors import Refused
from labrpc.sim.loop import run
from raft.host.rsm import encode_entry
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import ShardConfig, ShardId
from shardkv.cluster.backup import holds
from shardkv.cluster.backup.cluster import TryAgain
from shardkv.cluster.backup.create import BackupFailed
from shardkv.cluster.backup.points import PointMaker
from shardkv.cluster.backup.settling import InconsistentShard, find_holders
from shardkv.common.limits import KIB
from shardkv.common.types import Put
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol import admin
from shardkv.protocol.backup import (
    HOLD,
    HOLD_MS_MAX,
    OPEN,
    POINT,
    RELEASE,
    Commits,
    HoldGroups,
    MakePoint,
    NamedGroup,
    PointGroup,
    PointMade,
    Positions,
    ReleaseGroups,
    SnapshotOpened,
)
from shardkv.protocol.commands import Finish
from shardkv.protocol.recovery import ShardState
from simulator.memory_backups import MemorySink, check_point, instant_of
from tests.support.backup_runs import Scene, intercept, key_in, quiet_cluster, turmoil
from tests.support.one_node import in_virtual_time

G1 = (NamedGroup(1, b""),)


async def checked_backup(scene: Scene, seen: Counter[str]) -> dict:
    sink = MemorySink()
    cut = await scene.creator().read_cut(sink, settle_seconds=3.0)
    contents = cut.contents.values()
    seen["prepared"] += any(found.prepared for found in contents)
    seen.update({phase.name for found in contents for _, phase in found.phases})
    keys = sink.keys(sink.settle(cut))
    check_point(scene.cluster, {gid: one.last.index for gid, one in cut.groups.items()}, keys)
    seen["exact"] += 1
    return keys


def backups_in_turmoil(seed: int) -> Counter[str]:
    async def main() -> Counter[str]:
        seen = Counter[str]()
        async with quiet_cluster(f"exact/{seed}") as scene, turmoil(scene):
            for _ in range(12):
                with suppress(BackupFailed, ShardCtrlerError):
                    await checked_backup(scene, seen)
                await asyncio.sleep(0.1)
        return seen

    return run(main(), seed=f"exact/{seed}")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_a_backup_under_faults_is_the_state_at_one_instant(seed: int) -> None:
    assert backups_in_turmoil(seed)["exact"] > 0


def in_quiet_cluster(test):
    async def main() -> None:
        async with quiet_cluster(test.__name__) as scene:
            await test(scene)

    def in_virtual_time() -> None:
        run(main(), seed=test.__name__)

    return in_virtual_time


async def hold(scene: Scene, ms: int = HOLD_MS_MAX) -> Positions:
    to = scene.cluster.leader(1).address
    return await scene.access().call(to, HOLD, Positions, HoldGroups(G1, ms))


def write_before(scene: Scene, step: str, gid: int, timeout: float = 10) -> None:
    async def write(node, method, body) -> None:
        if method == step:
            await scene.kv.put(key_in(scene, gid), b"", timeout=timeout)

    intercept(scene, write)


async def seconds_to_put(scene: Scene) -> float:
    began = asyncio.get_running_loop().time()
    await scene.kv.put(key_in(scene, 1), b"")
    return asyncio.get_running_loop().time() - began


@pytest.mark.long
@in_quiet_cluster
async def test_a_backup_does_not_wait_for_a_migration_in_any_phase(scene: Scene) -> None:
    await scene.kv.put_many({b"{moving} %d" % number: bytes(100 * KIB) for number in range(4)})
    shard, seen = scene.kv._internals.shard_of(b"moving"), Counter[str]()
    for phase in (Phase.ARRIVING, Phase.MOVING, Phase.LEAVING):
        source = (await scene.controller.newest()).config.owner(shard)
        moving = asyncio.ensure_future(scene.controller.move(shard, 3 - source))
        servers = [*scene.cluster.servers(1), *scene.cluster.servers(2)]
        while not any(one.machine.record(shard).phase is phase for one in servers):  # noqa: ASYNC110
            await asyncio.sleep(0.0001)
        for server in servers:
            server.rsm.pause_proposals()  # until the backup's release

        assert b"{moving} 3" in await checked_backup(scene, seen)

        await moving
        await asyncio.sleep(2)
    assert all(seen[name] for name in ("ARRIVING", "MOVING", "LEAVING")), seen
    assert seen["exact"] == 3


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_prepared_transaction_follows_its_commit_record(is_committed: bool) -> None:
    """The transaction is so large that each participant holds several pieces of it."""

    async def main() -> None:
        async with quiet_cluster("prepared") as scene:
            await scene.kv.txn([], [Put(key_in(scene, gid), b"") for gid in (1, 2)])
            await asyncio.sleep(3)
            keys = [key_in(scene, gid, b"%d" % n) for gid in (1, 2) for n in range(2)]
            machines = [m for gid in (1, 2) for m in scene.cluster.machines(gid)]
            writing = asyncio.ensure_future(
                scene.kv.txn([], [Put(key, bytes(600 * KIB)) for key in keys], timeout=60)
            )
            state = "commit_records" if is_committed else "prepared_parts"
            while not any(list(getattr(machine, state)()) for machine in machines):  # noqa: ASYNC110
                await asyncio.sleep(0.0001)
            for server in [*scene.cluster.servers(1), *scene.cluster.servers(2)]:
                server.rsm.pause_proposals()  # until the backup's release

            found = await checked_backup(scene, seen := Counter())

            assert (seen["exact"], seen["prepared"]) == (1, 1)
            assert [key in found for key in keys] == [is_committed] * len(keys)
            await writing

    run(main(), seed="prepared")


def state(phase: Phase, number: int = 2, taken_in: int = 1, peer: int = 0) -> list[ShardState]:
    return [ShardState(0, phase, number, taken_in, peer)]


@pytest.mark.parametrize(
    ("states", "holder"),
    [
        ({1: state(Phase.MOVING, peer=2), 2: state(Phase.ARRIVING, 2, 0, 1)}, 1),
        ({1: state(Phase.LEAVING, peer=2), 2: state(Phase.ARRIVING, 2, 0, 1)}, 1),
        ({1: state(Phase.LEAVING, peer=2), 2: state(Phase.SERVING, 2, 2)}, 2),
        (
            {
                1: state(Phase.LEAVING, peer=2),
                2: state(Phase.LEAVING, 3, 2, peer=3),
                3: state(Phase.ARRIVING, 3, 0, 2),
            },
            2,
        ),
        ({1: state(Phase.LEAVING, peer=2)}, None),
        ({1: state(Phase.LEAVING, peer=2), 2: state(Phase.ABSENT, 3, 2)}, None),
        ({1: state(Phase.SERVING), 2: state(Phase.SERVING)}, None),
        ({1: state(Phase.PARKED), 2: []}, None),
    ],
)
def test_a_shard_is_taken_from_its_only_current_copy(states, holder: int | None) -> None:
    config = ShardConfig(3, (2,), {2: None})
    if holder is None:
        with pytest.raises(InconsistentShard, match="shard 0"):
            find_holders(config, states)
    else:
        assert find_holders(config, states) == [holder]


@in_quiet_cluster
async def test_a_write_between_hold_and_release_voids_the_point(scene: Scene) -> None:
    write_before(scene, RELEASE, 1)

    with pytest.raises(TryAgain, match="group 1 did not pause"):
        await PointMaker(scene.access()).make(await scene.access().survey())


@in_quiet_cluster
async def test_a_survey_prefers_the_leader_with_the_latest_term(scene: Scene) -> None:
    old, before = scene.cluster.leader(1), await scene.access().survey()
    replica = old.host.replicas[1]
    old.context.run(replica.transfer_leadership, replica.core.best_successor())
    await asyncio.sleep(0.2)
    after = await scene.access().survey()

    mixed = after._replace(seen={**after.seen, old.name: before.seen[old.name]})

    assert mixed.leader(1, b"")[0] == scene.cluster.leader(1).address != old.address


@in_quiet_cluster
async def test_the_hold_grows_after_a_miss(scene: Scene) -> None:
    async def stall(node, method, body) -> None:
        if method == RELEASE:
            writes.create_task(scene.kv.put(key_in(scene, 1), b""))
            await asyncio.sleep(0.15)

    intercept(scene, stall)
    maker, survey = PointMaker(scene.access()), await scene.access().survey()

    async with asyncio.TaskGroup() as writes:
        with pytest.raises(TryAgain, match="did not pause"):
            await maker.make(survey)
        await maker.make(survey)


@in_quiet_cluster
async def test_a_snapshot_must_have_the_index_of_the_point(scene: Scene) -> None:
    access = scene.access()
    survey = await access.survey()
    for node in scene.cluster.nodes.values():

        async def call(to, method, body, *, timeout, inner=node.assembly.transport.call):
            reply = await inner(to, method, body, timeout=timeout)
            if method != OPEN:
                return reply
            opened = admin.decode(SnapshotOpened, reply)
            return admin.encode(opened._replace(index=opened.index - 1))

        node.assembly.transport.call = call

    with pytest.raises(TryAgain, match="did not pause"):
        await PointMaker(access).make(survey, {})


@pytest.mark.parametrize(
    ("leaders", "error"), [(["backup"], "not registered"), (["n1", "n2"], "more than once")]
)
@in_virtual_time
async def test_a_node_refuses_a_point_of_unknown_nodes_or_repeated_groups(leaders, error) -> None:
    async with quiet_cluster("refusals", nodes=1) as scene:
        request = MakePoint(tuple(PointGroup(1, b"", name, name) for name in leaders), 0, 1)

        with pytest.raises(Refused, match=error):
            await scene.access().call("n1", POINT, PointMade, request)


@in_quiet_cluster
async def test_a_leader_without_a_quorum_confirms_nothing(scene: Scene) -> None:
    leader = scene.cluster.leader(1)
    scene.cluster.network.isolate(leader.address, [n.address for n in scene.cluster.nodes.values()])

    with pytest.raises(Refused, match="group 1"):
        await scene.access().call(leader.address, RELEASE, Commits, ReleaseGroups(G1))


@in_quiet_cluster
async def test_a_leader_that_is_replaced_during_its_barrier_confirms_nothing(scene: Scene) -> None:
    """As a follower it can pass the barrier, although its noted commit index is stale."""
    leader = scene.cluster.leader(1)
    rsm, replica = leader.assembly.state_machine(1), leader.host.replicas[1]
    read = rsm.read

    async def read_after_a_transfer() -> None:
        replica.transfer_leadership(replica.core.best_successor())
        await asyncio.sleep(0.5)
        await read()

    rsm.read = read_after_a_transfer

    with pytest.raises(Refused, match="leader of group 1 has changed"):
        await scene.access().call(leader.address, RELEASE, Commits, ReleaseGroups(G1))


@in_quiet_cluster
async def test_a_hold_ends_by_itself_however_often_it_is_requested(scene: Scene) -> None:
    async def keep_asking() -> None:
        for _ in range(8):
            await hold(scene, 60_000)
            await asyncio.sleep(0.03)

    await hold(scene, 60_000)
    seconds, _ = await asyncio.gather(seconds_to_put(scene), keep_asking())

    longest = holds.STRETCH_MAX * holds.HOLD_SECONDS_MAX
    assert longest / 2 < seconds < longest + 0.05


@in_quiet_cluster
async def test_holds_take_a_bounded_share_of_the_time(scene: Scene) -> None:
    loop, delays = asyncio.get_running_loop(), []
    began = loop.time()
    while loop.time() < began + 5:
        await hold(scene, 100)
        delays.append(await seconds_to_put(scene))
        await asyncio.sleep(0.1)

    held = sum(delay > 0.08 for delay in delays) * 0.1
    assert holds.BURST_SECONDS / 2 < held <= holds.BURST_SECONDS + 5 * holds.HOLD_SHARE
    point = await PointMaker(scene.access()).make(await scene.access().survey())
    instant_of(scene.cluster, {gid: entry.index for gid, entry in point.entries.items()})


@pytest.mark.long
@in_quiet_cluster
async def test_stretched_holds_have_a_budget_too(scene: Scene) -> None:
    delays = []
    for _ in range(4):
        await hold(scene, 3 * HOLD_MS_MAX)
        delays.append(await seconds_to_put(scene))

    assert [round(delay / holds.HOLD_SECONDS_MAX) for delay in delays] == [3, 3, 0, 0]


@in_quiet_cluster
async def test_no_node_holds_while_another_has_no_budget(scene: Scene) -> None:
    """Otherwise the nodes take turns to spend their budgets, and a point may take an hour."""
    assert scene.cluster.leader(1) is not scene.cluster.leader(2)
    while (await hold(scene, 100)).budget_ms >= 100:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    await asyncio.sleep(0.1)
    access = scene.access()
    survey = await access.survey()

    write_before(scene, RELEASE, 2, timeout=0.05)

    with pytest.raises(TryAgain, match="used up"):
        await PointMaker(access).make(survey, {})


@in_quiet_cluster
async def test_a_hold_also_stops_bulk_entries_and_ends_with_leadership(scene: Scene) -> None:
    leader = scene.cluster.leader(1)
    rsm, replica = leader.assembly.state_machine(1), leader.host.replicas[1]
    [position] = (await hold(scene)).groups
    command = Finish(ShardId(0), None, False)
    outcome = leader.context.run(rsm.submit_entry, [b"never proposed"], [command])
    await asyncio.sleep(0.02)
    assert replica.core.log.last.index == position.index

    leader.context.run(replica.transfer_leadership, replica.core.best_successor())
    [error] = await asyncio.wait_for(outcome, 0.1)

    assert type(error).__name__ == "NotLeader"


@in_quiet_cluster
async def test_no_group_is_held_while_another_has_no_quorum(scene: Scene) -> None:
    access, leader = scene.access(), scene.cluster.leader(2)
    survey, replica = await access.survey(), leader.host.replicas[2]
    replica._sender = SimpleNamespace(post=lambda *_: None)  # The other groups stay connected.
    leader.context.run(replica.propose, encode_entry([]))
    making = asyncio.ensure_future(PointMaker(access).make(survey))

    while not making.done():
        assert await seconds_to_put(scene) < 0.05
        await asyncio.sleep(0.02)

    with pytest.raises(TryAgain, match="group 2"):
        await making


@in_quiet_cluster
async def test_an_older_command_cannot_capture_the_groups_one_after_another(scene: Scene) -> None:
    with pytest.raises(Refused, match="upgrade shardkv") as refusal:
        await scene.transport.call("n1", "backup.still", admin.encode((1, 2000)), timeout=1)

    assert refusal.value.code != "UNIMPLEMENTED", "which that command takes for consent"
