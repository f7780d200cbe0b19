"""Tests for watches with limits so small that a few seconds of activity reach all of them.

Shards migrate, leaders fail and hours pass. Every change must still be delivered promptly and in
order.
"""

import asyncio
from collections.abc import Sequence
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.client import change_feed as client_news
from shardkv.client import watch_state, watches
from shardkv.common.types import KeyVersion
from shardkv.group.server import change_feed
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.watch_runs import Watcher
from tests.support.seeds import some

KEYS = (*[b"a%d" % number for number in range(8)], b"b", b"c")
SOON_SECONDS = 1.5
"""The deadline for delivering a change without faults. A poll that is not woken takes longer."""
MOVED_SECONDS = 5.0
TROUBLED_SECONDS = 20.0
REST_SECONDS = 4.0
"""The time after which leaders have discarded the state of watches that no longer poll."""


def draw(rng: Random, patch: pytest.MonkeyPatch) -> None:
    """Draw random limits, each of which is tiny in some runs."""
    rows = rng.choice((1, 2, 3, 1_000))
    for module in (change_feed, client_news, watch_state):
        patch.setattr(module, "REPLY_ROWS_MAX", rows)
    defaults = change_feed.RecentChanges.__init__.__kwdefaults__
    patch.setitem(defaults, "keys_max", rng.choice((1, 3, 10_000)))
    patch.setitem(defaults, "bytes_max", rng.choice((400, 2_000_000)))
    patch.setattr(change_feed, "VALUES_BYTES_MAX", rng.choice((0, 15, 1_000_000)))
    patch.setattr(change_feed, "CACHED_REPLY_BYTES_MAX", rng.choice((0, 60_000)))
    patch.setattr(change_feed, "CACHED_REPLIES_MAX", rng.choice((1, 4_096)))
    patch.setattr(change_feed, "CACHED_REQUEST_BYTES_MAX", rng.choice((0, 1_000)))
    patch.setattr(change_feed, "IDLE_FEED_SECONDS", REST_SECONDS / 2)
    patch.setattr(watches, "WAIT_SECONDS", rng.choice((3.0, 15.0)))
    patch.setattr(watches, "BUFFER_CHANGES_MAX", rng.choice((1, 3, 10_000)))
    patch.setattr(watches, "BUFFER_BYTES_MAX", rng.choice((1, 4_000_000)))
    patch.setattr(watches, "READS_MAX", rng.choice((1, 2, 64)))


class Store:
    """The values written so far, and the watchers that must observe them."""

    def __init__(self, kv: AsyncStore, rng: Random) -> None:
        self.kv = kv
        self.rng = rng
        self.there: dict[bytes, KeyVersion] = {}
        self.followers: list[Watcher] = []
        self.tasks: list[asyncio.Task[None]] = []

    def follow(
        self, clerk: AsyncStore, prefix: bytes, *, whole: bool = False, rest: float = 0
    ) -> None:
        follower = Watcher(clerk, prefix if whole else None, rest, prefix=prefix)
        self.followers.append(follower)
        self.tasks.append(asyncio.ensure_future(follower.run()))

    async def write(self, keys: Sequence[bytes]) -> None:
        """Write concurrently, so that some writes share a batch."""

        async def one(key: bytes) -> None:
            if self.rng.random() < 0.25:
                await self.kv.delete(key, timeout=60)
                self.there.pop(key, None)
            else:
                value = b"x" * self.rng.choice((0, 5, 30))
                self.there[key] = await self.kv.put(key, value, timeout=60)

        await asyncio.gather(*[one(key) for key in keys])

    async def wait_until_delivered(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        until = loop.time() + seconds
        for follower in self.followers:
            while follower.versions != (expected := follower.expected(self.there)):
                for task in self.tasks:
                    assert not task.done(), task
                assert loop.time() < until, (follower.key, follower.versions, expected)
                await asyncio.sleep(0.05)


async def inject_disruption(
    cluster: SimCluster, rng: Random, controller: object, away: list[int]
) -> float:
    """Cause an event that watches must recover from, and return the seconds allowed for that."""
    what = rng.choice(("nothing", "nothing", "nothing", "a new leader", "a move", "a long rest"))
    if what == "a new leader":
        leader = cluster.leader(rng.choice(cluster.gids))
        if leader is not None:
            leader.crash()
            await leader.start()
    elif what == "a move":  # there and back
        if away:
            await controller.join([cluster.joining(away.pop())])
        else:
            away.append(rng.choice(cluster.gids))
            await controller.leave(away)
    elif what == "a long rest":
        await asyncio.sleep(REST_SECONDS)
    return {"nothing": SOON_SECONDS, "a move": MOVED_SECONDS}.get(what, TROUBLED_SECONDS)


@pytest.mark.parametrize("seed", some(range(8)))
def test_all_changes_arrive_despite_tiny_limits(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = Random(f"bounds/{seed}")
    draw(rng, monkeypatch)

    async def main() -> None:
        cluster = SimCluster(RngStreams(f"watch bounds/{seed}"), nodes=3, groups=2, nshards=6)
        kv, controller = await cluster.bootstrap()
        other, others = cluster.client()
        store, away = Store(kv, rng), []
        await store.write(KEYS[::2])
        store.follow(kv, b"")
        store.follow(other, b"a")
        store.follow(other, b"a")
        store.follow(other, b"a", rest=0.1)
        store.follow(kv, b"a1", whole=True)
        await store.wait_until_delivered(TROUBLED_SECONDS)
        for _ in range(16):
            seconds = await inject_disruption(cluster, rng, controller, away)
            for _ in range(rng.choice((1, 1, 3))):
                await store.write(rng.sample(KEYS, rng.choice((1, 2, 5))))
            await store.wait_until_delivered(seconds)
            if seconds != SOON_SECONDS:
                await asyncio.sleep(TROUBLED_SECONDS)  # wait for the disruption to end
        for each in (kv, controller, other, others):
            await each.close()
        await asyncio.gather(*store.tasks)

    run(main(), seed=seed)
