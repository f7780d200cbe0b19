"""Tests for watch events and failure handling on a simulated cluster."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.host.host import CompactionConfig
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client import watches
from shardkv.client.change_feed import ChangeFeedPoller
from shardkv.client.engine.leaders import Leaders
from shardkv.client.watches import Feed, Watch
from shardkv.common.coordination import Change
from shardkv.common.types import Row
from shardkv.errors import Closed, InvalidArgument, Unavailable
from shardkv.group.server import change_feed
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.change_feed import (
    ChangeFeedReply,
    ChangeFeedRequest,
    WatchPosition,
    encode_feed_reply,
)
from shardkv.protocol.kv import Status
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster, SimNode


def on_a_cluster(
    scenario: Callable[[SimCluster, AsyncStore], Awaitable[None]], *, groups: int = 2, seed: int = 1
) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams(f"watches/{seed}"), nodes=3, groups=groups)
        clerk, controller = await cluster.bootstrap()
        await scenario(cluster, clerk)
        await clerk.close()
        await controller.close()

    run(main(), seed=seed)


async def next_changes(watch: Watch, count: int, seconds: float = 30) -> dict[bytes, bytes | None]:
    """Return the contents of the next `count` changes."""
    found: dict[bytes, bytes | None] = {}
    async with asyncio.timeout(seconds):
        for _ in range(count):
            change = await anext(watch)
            found[change.key] = change.value
    return found


def tasks_of_watches() -> int:
    return sum(" coro=<Feed." in repr(task) for task in asyncio.all_tasks())


def test_watch_reports_changes_under_its_prefix() -> None:
    async def scenario(_: SimCluster, kv: AsyncStore) -> None:
        await kv.put("config/old", "1")
        watch = await kv.watch("config/")
        await kv.put("other", "1")
        for number in range(20):
            await kv.put(f"config/{number}", str(number))
        await kv.delete("config/old")

        expected = {b"config/%d" % n: b"%d" % n for n in range(20)} | {b"config/old": None}
        assert await next_changes(watch, 21) == expected

    on_a_cluster(scenario)


def test_watch_with_existing_starts_with_current_keys() -> None:
    async def scenario(_: SimCluster, kv: AsyncStore) -> None:
        for number in range(30):
            await kv.put(f"a{number}", "x")
        watch = await kv.watch("a", existing=True)

        assert len(await next_changes(watch, 30)) == 30
        await kv.put("a1", "y")
        assert await anext(watch) == Change(b"a1", b"y", (await kv.get_row("a1")).version)

    on_a_cluster(scenario)


def test_single_key_watch_ignores_other_keys() -> None:
    async def scenario(_: SimCluster, kv: AsyncStore) -> None:
        watch = await kv.watch("", key="boss")
        await kv.put("boss 2", "x")
        await kv.put("boss", "n1")

        assert await next_changes(watch, 1) == {b"boss": b"n1"}

    on_a_cluster(scenario)


@pytest.mark.long
def test_change_is_delivered_immediately() -> None:
    """Delivery must not wait for the long poll to time out."""

    async def scenario(_: SimCluster, kv: AsyncStore) -> None:
        watch = await kv.watch("a")
        await asyncio.sleep(40)  # some polls have returned without a change
        loop = asyncio.get_running_loop()
        await kv.put("a", "1")
        begun = loop.time()
        await next_changes(watch, 1)

        assert loop.time() - begun < 0.05

    on_a_cluster(scenario)


@pytest.mark.long
def test_watch_continues_across_failovers() -> None:
    async def scenario(cluster: SimCluster, kv: AsyncStore) -> None:
        watch = await kv.watch("a")
        expected: dict[bytes, bytes | None] = {}
        found: dict[bytes, bytes | None] = {}
        for turn in range(3):
            for gid in cluster.gids:
                leader = cluster.leader(gid)
                assert leader is not None
                leader.crash()
                for number in range(5):
                    key = b"a%d" % number
                    expected[key] = b"%d/%d" % (turn, gid)
                    await kv.put(key, b"%d/%d" % (turn, gid), timeout=30)
                await leader.start()
                await asyncio.sleep(1)
        async with asyncio.timeout(60):
            while found != expected:
                change = await anext(watch)
                found[change.key] = change.value

    on_a_cluster(scenario)


@pytest.mark.long
def test_changes_being_read_are_delivered_when_shards_arrive(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Arriving shards are polled together with the group's other shards, in a new request."""
    read = Feed._read_with_retry

    async def slowly(feed: Feed, key: bytes) -> Row:
        await asyncio.sleep(20)
        return await read(feed, key)

    async def main() -> None:
        cluster = SimCluster(RngStreams("watches/read"), nodes=3, groups=2)
        kv, controller = await cluster.bootstrap()
        watch = await kv.watch("a")
        await asyncio.sleep(5)
        monkeypatch.setattr(change_feed, "VALUES_BYTES_MAX", 0)
        monkeypatch.setattr(Feed, "_read_with_retry", slowly)
        leaves, stays = cluster.gids
        keys = [b"a%d" % number for number in range(20)]
        config, shards = kv._internals.config, await kv.shards_of(keys)
        assert config is not None
        expected: dict[bytes, bytes | None] = {
            key: b"new" for key, s in zip(keys, shards, strict=True) if config.owner(s) == stays
        }
        await asyncio.gather(*[kv.put(key, "new") for key in expected])
        await asyncio.sleep(1)
        await controller.leave([leaves])

        assert await next_changes(watch, len(expected), seconds=60) == expected
        await kv.close()
        await controller.close()

    run(main(), seed=1)


@pytest.mark.long
def test_identical_watches_share_one_poll() -> None:
    """Each watch receives every key, and closing one does not deprive the others of a response."""

    async def scenario(cluster: SimCluster, kv: AsyncStore) -> None:
        watches = [await kv.watch("a") for _ in range(50)]
        await kv.put("a", "0")
        for watch in watches:
            await next_changes(watch, 1)
        calls = cluster.network.counts.calls
        for number in range(10):
            await kv.put(f"a{number}", "1")
            await watches.pop().aclose()
            for watch in watches:
                assert await next_changes(watch, 1) == {b"a%d" % number: b"1"}

        assert cluster.network.counts.calls - calls < 10 * len(watches) / 5

    on_a_cluster(scenario)


@pytest.mark.long
def test_closed_watches_use_bounded_leader_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """This must hold without writes too, although it is normally a write that clears the cache."""
    monkeypatch.setattr(change_feed, "CACHED_REPLIES_MAX", 10)

    async def scenario(cluster: SimCluster, kv: AsyncStore) -> None:
        last = await kv.watch(key="last")
        for number in range(50):
            async with kv.watch(key=f"a{number}"):
                await asyncio.sleep(1)
        services = [node.assembly.change_feed for node in cluster.nodes.values() if node.assembly]
        assert max(len(each._replies) for s in services for each in s._feeds.values()) <= 10
        await kv.put("last", "1")
        assert await next_changes(last, 1, seconds=1) == {b"last": b"1"}

    on_a_cluster(scenario)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_shared_watches_converge_despite_slow_or_closed_peers(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slow consumer's watch falls behind the others and rejoins them.

    Meanwhile, the watch that polls for all of them may be closed, and leaders fail. Every remaining
    watch must see each key's last state, and none may go back to an older one.
    """
    monkeypatch.setattr(watches, "BUFFER_CHANGES_MAX", 4)
    rng = Random(f"together/{seed}")

    async def listen(watch: Watch, rest: float, found: dict[bytes, Change]) -> None:
        async for change in watch:
            before = found.get(change.key)
            assert before is None or before.version < change.version
            found[change.key] = change
            if rest:
                await asyncio.sleep(rng.uniform(0, rest))

    async def scenario(cluster: SimCluster, kv: AsyncStore) -> None:
        loop = asyncio.get_running_loop()
        found: list[dict[bytes, Change]] = []
        listening = []
        for number in range(24):
            found.append({})
            rest = (0.0, 0.0, 0.01, 0.2)[number % 4]
            listening.append(loop.create_task(listen(await kv.watch("a"), rest, found[-1])))
        last: dict[bytes, Change] = {}
        for number in range(400):
            key = b"a%d" % rng.randrange(12)
            value = b"%d" % number
            last[key] = Change(key, value, await kv.put(key, value, timeout=30))
            if number % 40 == 20:
                listening.pop(0).cancel()
                del found[0]
            if number == 200:
                leader = cluster.leader(cluster.gids[0])
                assert leader is not None
                leader.crash()
                await leader.start()
        await asyncio.sleep(30)

        assert all(each == last for each in found)
        for task in listening:
            assert not task.done()
            task.cancel()

    on_a_cluster(scenario, seed=seed)


def test_only_long_polls_are_coalesced() -> None:
    """A request that does not wait must not share a response in flight, which may be stale."""

    class Leader:
        asked = 0

        async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
            self.asked += 1
            number = self.asked
            await asyncio.sleep(0.01)
            return encode_feed_reply(ChangeFeedReply(Status.ANSWERED, applied=number))

    async def main() -> None:
        leader = Leader()
        questions = ChangeFeedPoller(leader, Leaders(lambda _: (), lambda: None))
        to, place = Address("n1:1"), WatchPosition((ShardId(0),), ShardPosition(1, 1))
        for wait_ms, applied in ((0, [1, 2, 3]), (1_000, [4, 4, 4])):
            question = ChangeFeedRequest(GroupId(1), 1, wait_ms, b"", False, (place,))
            if wait_ms:
                asked = [questions.follow(to, question, 2.0, lambda _: False) for _ in range(3)]
            else:
                asked = [questions.request(to, question, 2.0) for _ in range(3)]
            heard = await asyncio.gather(*asked)
            assert [each and each.reply.applied for each in heard] == applied

    run(main(), seed=1)


def test_closing_the_store_ends_its_watches() -> None:
    async def scenario(_: SimCluster, kv: AsyncStore) -> None:
        watch = await kv.watch("a")
        waiting = asyncio.get_running_loop().create_task(next_changes(watch, 1))
        await asyncio.sleep(1)
        await kv.close()

        with pytest.raises(StopAsyncIteration):  # a loop over the watch ends normally
            await waiting
        with pytest.raises(Closed):
            await watch.next(timeout=1)
        with pytest.raises(Closed):
            kv.watch("a")

    on_a_cluster(scenario)


def test_abandoned_watch_stops_polling() -> None:
    """Polling stops on `aclose`, `async with` exit, cancellation and garbage collection."""

    async def scenario(cluster: SimCluster, kv: AsyncStore) -> None:
        async with kv.watch("a") as watch:
            await kv.put("a", "1")
            await next_changes(watch, 1)
        assert [change async for change in watch] == []
        await kv.put("a", "2")
        async for change in kv.watch("a", existing=True):
            assert change.value == b"2"
            break
        waiting = asyncio.get_running_loop().create_task(next_changes(await kv.watch("a"), 1))
        await asyncio.sleep(1)
        assert tasks_of_watches() > 0
        waiting.cancel()
        del watch
        await asyncio.gather(waiting, return_exceptions=True)
        del waiting
        await asyncio.sleep(20)  # the leaders' state for the watch expires

        assert tasks_of_watches() == 0
        assemblies = [node.assembly for node in cluster.nodes.values()]
        assert [each.change_feed.pending for each in assemblies if each is not None] == [0] * 3

    on_a_cluster(scenario)


def test_invalid_or_unavailable_watch_is_rejected() -> None:
    async def scenario(cluster: SimCluster, kv: AsyncStore) -> None:
        with pytest.raises(InvalidArgument):
            kv.watch("a", key="b")
        with pytest.raises(InvalidArgument):
            kv.watch("a" * 5_000)
        with pytest.raises(InvalidArgument):
            kv.watch(key="")
        for node in cluster.nodes.values():
            node.crash()
        with pytest.raises(Unavailable):
            await kv.watch("a", timeout=1.0)
        for node in cluster.nodes.values():
            await node.start()

    on_a_cluster(scenario)


async def led_by(cluster: SimCluster, gid: GroupId, node: SimNode) -> None:
    """Isolate every other leader until this node leads."""
    while (leader := cluster.leader(gid)) is not node:
        if leader is not None:
            cluster.network.isolate(leader.address, [n.address for n in cluster.nodes.values()])
        await asyncio.sleep(3)
        cluster.network.heal()
        await asyncio.sleep(1)


def test_reelected_leader_resets_change_history_after_snapshot() -> None:
    """The leader received changes in a snapshot, without their log entries.

    The watch was cut off meanwhile, so it polls from an entry that this leader had reported in its
    earlier term.
    """

    async def main() -> None:
        cluster = SimCluster(
            RngStreams("again5"), nodes=3, groups=1,
            compaction=CompactionConfig(log_entries_max=5, keep_entries=0),
        )  # fmt: skip
        await cluster.start()
        (kv, _), (writer, controller) = cluster.client(), cluster.client()
        (gid,) = cluster.gids
        await controller.join([cluster.joining(gid)])
        watch = await kv.watch("a")
        await writer.put("a0", "first")
        assert await next_changes(watch, 1) == {b"a0": b"first"}
        await asyncio.sleep(20)
        first, nodes = cluster.leader(gid), [node.address for node in cluster.nodes.values()]
        assert first is not None
        cluster.network.isolate(first.address, [*nodes, *cluster.client_addresses])
        cluster.network.isolate(cluster.client_addresses[0], nodes)
        for number in range(40):
            await writer.put(f"a{number}", "second", timeout=30)
        before = cluster.observer.probes["snapshot installed"]
        for address in nodes:
            cluster.network.reconnect(first.address, address)
            cluster.network.reconnect(address, first.address)
        await asyncio.sleep(3)
        assert cluster.observer.probes["snapshot installed"] > before
        await led_by(cluster, gid, first)
        cluster.network.heal()

        assert await next_changes(watch, 40) == {b"a%d" % number: b"second" for number in range(40)}
        await kv.close()

    run(main(), seed=1)


def test_watch_follows_shard_move_immediately() -> None:
    """No key with the prefix exists, so no migrating row wakes the poll.

    The next poll would start only many seconds later.
    """

    async def main() -> None:
        cluster = SimCluster(RngStreams("left"), nodes=3, groups=2)
        kv, controller = await cluster.bootstrap()
        other, others = cluster.client()
        keys = [b"%d" % number for number in range(6)]
        followed = [await kv.watch(key=key) for key in keys]
        for gid in (*cluster.gids, *cluster.gids):
            await asyncio.sleep(3)
            await controller.leave([gid])
            await asyncio.sleep(2)
            for key, watch in zip(keys, followed, strict=True):
                await other.put(key, b"%d" % gid, timeout=30)
                assert await next_changes(watch, 1, seconds=0.1) == {key: b"%d" % gid}
                await other.delete(key)
                await next_changes(watch, 1)
            await controller.join([cluster.joining(gid)])
        for each in (kv, controller, other, others):
            await each.close()

    run(main(), seed=1)


def test_migrating_shard_is_watched_at_its_source() -> None:
    """The destination is down, so the migration may last for hours."""

    async def main() -> None:
        one, two = GroupId(1), GroupId(2)
        nodes = [f"n{number}" for number in range(1, 7)]
        placement = {GroupId(0): nodes[:3], one: nodes[:3], two: nodes[3:]}
        cluster = SimCluster(RngStreams("on its way"), nodes=6, groups=2, placement=placement)
        await cluster.start()
        kv, controller = cluster.client()
        await controller.join([cluster.joining(one)])
        watch = await kv.watch("a")
        await controller.join([cluster.joining(two)])
        for name in placement[two]:
            cluster.nodes[name].kill()
        keys = {b"a%d" % number: b"%d" % number for number in range(40)}
        await asyncio.gather(*[kv.put(key, value, timeout=30) for key, value in keys.items()])
        assert cluster.machines(one)[0].migrating

        assert await next_changes(watch, len(keys), seconds=1) == keys
        for name in placement[two]:
            await cluster.nodes[name].start()
        await kv.close()

    run(main(), seed=1)


def test_coalesced_changes_use_no_buffer_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "BUFFER_BYTES_MAX", 100)

    async def scenario(_: SimCluster, kv: AsyncStore) -> None:
        watch = await kv.watch("a")
        for number in range(20):
            await kv.put("a", b"%030d" % number)
            await asyncio.sleep(0.1)

        assert await next_changes(watch, 1) == {b"a": b"%030d" % 19}

    on_a_cluster(scenario)
