"""Disturb each of a backup's RPCs in turn. The result must still be complete and consistent."""

import asyncio
from contextlib import aclosing
from itertools import count
from pathlib import Path

import pytest

from labrpc.errors import Unknown
from shardkv.protocol import admin
from shardkv.protocol.backup import HOLD, LOG, NEXT, OPEN, POINT, RELEASE, HoldGroups
from simulator.memory_backups import MemorySink, check_point
from tests.support.backup_runs import Scene, intercept, quiet_cluster
from tests.support.following import History
from tests.support.one_node import in_virtual_time

STEPS = {
    "full": (POINT, HOLD, OPEN, RELEASE, NEXT),
    "point": (POINT, HOLD, RELEASE, LOG),
}


async def write(scene: Scene, step: int) -> None:
    await scene.kv.put_many({b"first %d" % number: b"%d" % step for number in range(4)})


async def join_or_leave(scene: Scene, step: int) -> None:
    """Let group 3 join or leave, without waiting for its shards to migrate."""
    if 3 in (await scene.controller.newest()).config.groups:
        await scene.controller.leave([3])
    else:
        await scene.controller.join([scene.cluster.joining(3)])


@pytest.mark.long_except("full-outage", "full-new configuration")
@pytest.mark.parametrize("disturbance", ["outage", "write", "new configuration"])
@pytest.mark.parametrize("kind", STEPS)
@in_virtual_time
async def test_a_backup_survives_a_disturbance_at_any_step(kind, disturbance, tmp_path: Path):
    async with quiet_cluster("steps", nodes=1) as scene:
        history, call = History(tmp_path, scene.cluster), scene.transport.call
        history.clock_rate = 1000  # Points are labeled in whole seconds.
        remaining, lost = 0, None

        async def disturb(node, method, body):
            nonlocal remaining, lost
            if (method, body) == lost:  # The first retry fails too.
                lost = None
                raise Unknown("lost")
            if method in STEPS[kind] and (remaining := remaining - 1) == 0:
                if disturbance == "outage":
                    lost = (method, body)
                    raise Unknown("lost")
                await (write if disturbance == "write" else join_or_leave)(scene, step)
            if kind == "point" and method == HOLD and not admin.decode(HoldGroups, body).ms:
                await scene.kv.append(b"first 5", b"x")  # once before the hold, and once after it

        async def disturbed(to, method, body, *, timeout):
            await disturb(None, method, body)
            return await call(to, method, body, timeout=timeout)

        async def back_up() -> None:
            sink = MemorySink()
            cut = await scene.creator().read_cut(sink, settle_seconds=5)
            assert cut.number == cut.contents[0].config.number
            assert len(scene.cluster.nodes["n1"].assembly.backups._streams) == 0
            indexes = {gid: group.last.index for gid, group in cut.groups.items()}
            check_point(scene.cluster, indexes, sink.keys(sink.settle(cut)))

        async def add_point() -> None:
            before = len(history.points)
            while len(history.points) == before:
                await follower.step()
                await asyncio.sleep(0.02)
            keys = await history.extract(history.points[-1])
            assert len(keys) == 12
            assert keys[b"first 5"] + b"x" == await scene.kv.get(b"first 5")

        scene.transport.call = disturbed
        intercept(scene, disturb)
        async with aclosing(history.follower(scene.access(), 0)) as follower, asyncio.timeout(30):
            if kind == "point":
                await follower.start(resume=False)
                await add_point()
            for step in count(1):
                remaining = step
                await (add_point() if kind == "point" else back_up())
                if remaining > 0:
                    break

    assert step > 6
    await history.check_every_point()
    assert not any("new snapshot" in line for line in history.lines)
