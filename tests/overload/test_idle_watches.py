"""Tests that watches cost nothing while other keys are written."""

import asyncio

import pytest

from labrpc.sim.loop import run
from shardkv.protocol.change_feed import CHANGE_FEED, KEYS_MAX, WAIT_MS_MAX
from tests.overload.scene import Scene

pytestmark = pytest.mark.long

WATCHES = 200
POLL_SECONDS_MAX = WAIT_MS_MAX / 1000


@pytest.mark.parametrize("written", [KEYS_MAX // 2, KEYS_MAX + 100])
@pytest.mark.parametrize("target", ["key", "prefix"])
def test_an_idle_watch_neither_examines_nor_loses_the_changes_of_other_keys(
    target, written, tmp_path
):
    async def main():
        scene = Scene(tmp_path)
        await scene.start()
        watches = [await scene.kv.watch(**{target: f"config/{n:03}"}) for n in range(WATCHES)]
        await asyncio.sleep(0.1)
        await scene.kv.put_many({f"other/{number}": "v" for number in range(written)})
        calls = scene.cluster.network.counts.calls_by_method
        calls.clear()

        with scene.charging():
            await asyncio.sleep(POLL_SECONDS_MAX + 1)

        assert scene.cpus[scene.leader.name].busy_seconds < WATCHES * 0.001
        assert calls[CHANGE_FEED] == WATCHES, "a watch that has lost its history starts again"
        version = await scene.kv.put("config/007", "changed")
        assert (await watches[7].next(timeout=0.05)).version == version
        assert [await watch.next(timeout=0) for watch in watches] == [None] * WATCHES

    run(main())
