"""Tests that a backup is one instant (P1) at any distance, and never leaves the cluster paused."""

import asyncio
import json
from contextlib import asynccontextmanager
from itertools import count, permutations

import pytest

from labrpc.errors import Refused
from labrpc.sim.network import HEALTHY
from labrpc.transport import Address
from raft.core.config import RaftConfig
from raft.host.background import cancel_and_wait
from raft.host.host import CompactionConfig
from shardctrler.client import ControllerClient
from shardkv.cluster.backup import holds
from shardkv.cluster.backup.create import BackupFailed
from shardkv.protocol.backup import POINT, RELEASE
from simulator.memory_backups import MemorySink, check_point
from tests.support.backup_runs import Scene, intercept, key_in, quiet_cluster
from tests.support.following import History
from tests.support.one_node import in_virtual_time

COMMAND = Address("backup")
LONG_LOG = CompactionConfig(log_entries_max=5000, keep_entries=1000)
PATIENT_RAFT = RaftConfig(heartbeat_seconds=0.4, election_seconds_min=2.0, election_seconds_max=4.0)


def set_round_trip(scene: Scene, seconds: float, pairs) -> None:
    slow = HEALTHY.with_(delay_seconds_min=seconds / 2, delay_seconds_max=seconds / 2 * 1.05)
    for one, other in pairs:
        scene.cluster.network.set_faults(slow, one, other)
        scene.cluster.network.set_faults(slow, other, one)


def at_a_distance(scene: Scene, command: float, nodes: float = 0) -> Scene:
    """Return the scene of a command with these round trips to the nodes and between them."""
    addresses = [node.address for node in scene.cluster.nodes.values()]
    if command:
        set_round_trip(scene, command, [(COMMAND, address) for address in addresses])
    if nodes:
        set_round_trip(scene, nodes, permutations(addresses, 2))
    rng = scene.cluster.chance.rng("distant controller")
    return scene._replace(controller=ControllerClient(scene.transport, addresses, rng))


@asynccontextmanager
async def ordered_writes(scene: Scene):
    """Write to two groups in turn, and yield a check that keys are a state that has existed.

    One writer counts in both groups. Another hands a unique value back and forth between them.
    """
    kv, counters = scene.kv, [key_in(scene, gid, b"count") for gid in (1, 2)]
    holders = [key_in(scene, gid, b"user/") for gid in (1, 2)]
    await kv.view("user/").create_index("email", unique=True)
    await kv.put_many(dict.fromkeys(counters, b"0"))

    async def count_up() -> None:
        for number in count(1):
            for key in counters:
                await kv.put(key, b"%d" % number, timeout=60)
                await asyncio.sleep(0.02)

    async def hand_over() -> None:
        for number in count():
            await kv.put(holders[number % 2], json.dumps({"email": "a"}), timeout=60)
            await asyncio.sleep(0.1)
            await kv.delete(holders[number % 2], timeout=60)

    def check(keys: dict[bytes, bytes]) -> None:
        first, second = (int(keys[key]) for key in counters)
        assert first - second in (0, 1) and second > 0, (first, second)
        assert not all(key in keys for key in holders), "two records have the unique value"

    writers = asyncio.gather(count_up(), hand_over())
    await asyncio.sleep(0.1)
    try:
        yield check
        assert not writers.done(), writers.exception()
    finally:
        await cancel_and_wait(writers)


async def back_up(scene: Scene, seconds: float = 30) -> dict[bytes, bytes]:
    sink = MemorySink()
    cut = await scene.creator().read_cut(sink, settle_seconds=seconds)
    keys = sink.keys(sink.settle(cut))
    check_point(scene.cluster, {gid: one.last.index for gid, one in cut.groups.items()}, keys)
    return {key: row.value for key, row in keys.items()}


@pytest.mark.long_except("0.5-0-single")
@pytest.mark.parametrize("kind", ["single", "history"])
@pytest.mark.parametrize(("command", "nodes"), [(0.5, 0), (2.0, 0), (0, 0.2), (0.5, 0.5)])
@in_virtual_time
async def test_a_backup_is_one_instant_at_any_distance(command, nodes, kind, tmp_path):
    size = {"nodes": 4, "raft": PATIENT_RAFT} if nodes else {"nodes": 1}
    async with (
        quiet_cluster("distant", compaction=LONG_LOG, **size) as near,
        ordered_writes(near) as check,
    ):
        scene, history = at_a_distance(near, command, nodes), History(tmp_path, near.cluster)
        if kind == "single":
            for _ in range(2):
                check(await back_up(scene))
        else:
            async with history.following(scene.access(), every=2):
                await history.next_point(60)
            for point in history.points:
                check(await history.extract(point))
    await history.check_every_point()


def is_paused(scene: Scene) -> bool:
    return any(one.rsm._is_paused for gid in (1, 2) for one in scene.cluster.servers(gid))


@pytest.mark.long
@pytest.mark.parametrize("step", range(8))
@pytest.mark.parametrize("victim", ["command", "node"])
@in_virtual_time
async def test_a_death_at_any_step_leaves_no_group_paused(victim: str, step: int):
    async with quiet_cluster("deaths") as scene:
        steps, died = count(), asyncio.Event()

        async def die(node, method, body) -> None:
            if next(steps) == step:
                died.set()
                if victim == "node":
                    asyncio.get_running_loop().call_soon(node.crash)
                    await asyncio.sleep(1)

        intercept(scene, die)
        command = asyncio.ensure_future(back_up(scene))
        await asyncio.wait_for(died.wait(), 5)
        await cancel_and_wait(command)
        await asyncio.sleep(0.05 if victim == "command" else holds.HOLD_SECONDS_MAX + 0.01)

        assert not is_paused(scene)
        async with ordered_writes(scene) as check:
            check(await back_up(scene))


@pytest.mark.long
@in_virtual_time
async def test_a_follower_that_cannot_pin_does_not_prevent_a_backup():
    async with quiet_cluster("cut off") as scene, ordered_writes(scene) as check:
        leaders = {scene.cluster.leader(gid).address for gid in (1, 2)}
        survey = await scene.access().survey()
        source = next(
            to for gid in (1, 2) if (to := survey.replicas(gid, b"")[0][0]) not in leaders
        )
        scene.cluster.network.isolate(source, [n.address for n in scene.cluster.nodes.values()])

        check(await back_up(scene))


@pytest.mark.long
@in_virtual_time
async def test_a_backup_fails_if_no_point_can_be_made():
    async with quiet_cluster("no point", nodes=1) as scene:

        async def outlast_the_hold(node, method, body) -> None:
            if method == RELEASE:
                await scene.kv.put(key_in(scene, 1), b"")

        intercept(scene, outlast_the_hold)

        with pytest.raises(BackupFailed, match=r"within 10 s: .*pause.* Nothing was written"):
            await back_up(scene, 10)
        assert len(scene.cluster.nodes["n1"].assembly.backups._streams) == 0


@pytest.mark.parametrize("code", ["UNIMPLEMENTED", "PERMISSION_DENIED"])
@in_virtual_time
async def test_a_backup_asks_for_an_upgrade_if_no_node_can_make_a_point(code):
    """A node of 0.9.0 denies an unknown call to all but operators."""
    async with quiet_cluster("old nodes", nodes=1) as scene:
        call = scene.transport.call

        async def to_an_old_node(to, method, body, *, timeout):
            if method == POINT:
                raise Refused(code, "unknown method")
            return await call(to, method, body, timeout=timeout)

        scene.transport.call = to_an_old_node

        with pytest.raises(BackupFailed, match="upgrade"):
            await back_up(scene, 2)
