"""Tests for how a leader pages change events and replies to a watch after a shard has moved."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.common.types import Answer, Put
from shardkv.group.server import change_feed
from shardkv.group.server.change_feed import RecentChanges
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.change_feed import (
    CaughtUp,
    ChangeFeedReply,
    ChangeFeedRequest,
    HistoryLost,
    WatchPosition,
    decode_feed_reply,
    encode_feed_request,
)
from shardkv.protocol.kv import Status
from simulator.cluster import SimCluster
from tests.support.one_node import OneNode, in_virtual_time, one_node

WAIT_MS = 15_000


async def ask(
    node: OneNode, *places: WatchPosition, wait_ms: int = 0, key: bytes = b"", whole: bool = False
) -> ChangeFeedReply:
    """Ask group 1 for changes. The reply must arrive long before the request would time out."""
    request = encode_feed_request(ChangeFeedRequest(GroupId(1), 0, wait_ms, key, whole, places))
    async with asyncio.timeout(5):
        return decode_feed_reply(await node.assembly.change_feed.poll(request))


def next_cursor(reply: ChangeFeedReply) -> WatchPosition:
    ((shards, status),) = reply.parts
    assert isinstance(status, CaughtUp)
    return WatchPosition(shards, ShardPosition(status.epoch, reply.applied))


async def cursor(node: OneNode, shard: int) -> WatchPosition:
    """Return a cursor at the shard's current state."""
    return next_cursor(await ask(node, WatchPosition((ShardId(shard),), None), wait_ms=WAIT_MS))


def keys(reply: ChangeFeedReply) -> list[bytes]:
    return [row.key for row in reply.rows]


@pytest.mark.parametrize(
    ("entries", "pages"),
    [
        ([1, 1, 1, 1, 1], [2, 2, 1]),
        ([1, 3, 1], [4, 1]),
        ([3, 1], [3, 1]),
        ([1, 3], [4]),
        ([2], [2]),
    ],
    ids=str,
)
@in_virtual_time
async def test_pages_end_between_log_entries_and_hold_each_change_once(
    entries: list[int], pages: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_feed, "REPLY_ROWS_MAX", 2)
    async with one_node(1) as node:
        place, written = await cursor(node, 0), node.keys(0, sum(entries))
        unwritten = iter(written)
        for size in entries:
            await node.kv.batch([Put(next(unwritten), "v") for _ in range(size)])

        received = []
        for _ in pages:
            reply = await ask(node, place)
            received.append(keys(reply))
            place = next_cursor(reply)

        assert [len(page) for page in received] == pages
        assert sorted(key for page in received for key in page) == written
        assert keys(await ask(node, place)) == []


@in_virtual_time
async def test_each_shard_resumes_at_its_own_cursor() -> None:
    async with one_node(1, 1, 1) as node:
        (a,), (b, c), (unwatched,) = node.keys(0, 1), node.keys(1, 2), node.keys(2, 1)
        early = await cursor(node, 0)
        await node.kv.put(a, "v")
        await node.kv.put(b, "v")
        late = await cursor(node, 1)
        await node.kv.put(c, "v")
        await node.kv.put(unwatched, "v")

        assert keys(await ask(node, early, late)) == [a, c]


@in_virtual_time
async def test_a_change_in_any_requested_shard_ends_the_wait() -> None:
    async with one_node(1, 1) as node:
        places = await cursor(node, 0), await cursor(node, 1)
        waiting = asyncio.create_task(ask(node, *places, wait_ms=WAIT_MS))
        await asyncio.sleep(0.1)

        await node.kv.put(node.keys(1, 1)[0], "v")

        assert keys(await waiting) == node.keys(1, 1)


@in_virtual_time
async def test_a_cached_reply_serves_only_the_same_request_until_the_next_write() -> None:
    async with one_node(1) as node:
        first = await cursor(node, 0)
        await node.kv.put("a", "v")
        second = await cursor(node, 0)
        await node.kv.put("ab", "v")

        assert keys(await ask(node, first, key=b"a")) == [b"a", b"ab"]
        assert keys(await ask(node, second, key=b"a")) == [b"ab"]
        assert keys(await ask(node, first, key=b"a", whole=True)) == [b"a"]
        await node.kv.put("ac", "v")
        assert keys(await ask(node, second, key=b"a")) == [b"ab", b"ac"]


@in_virtual_time
async def test_no_value_follows_one_that_did_not_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_feed, "VALUES_BYTES_MAX", 4)
    async with one_node(1) as node:
        place = await cursor(node, 0)
        for key, value in {"a": "123", "b": "45", "c": "6"}.items():
            await node.kv.put(key, value)

        assert [row.value for row in (await ask(node, place)).rows] == [b"123", None, None]


@in_virtual_time
async def test_a_cursor_expires_with_the_first_later_change_that_is_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        change_feed, "RecentChanges", lambda since: RecentChanges(since, keys_max=2)
    )
    async with one_node(1) as node:
        await node.kv.put("opens the session", "v")
        before_a = await cursor(node, 0)
        await node.kv.put("a", "v")
        after_a = await cursor(node, 0)
        await node.kv.put("b", "v")
        await node.kv.put("c", "v")

        assert (await ask(node, before_a)).parts[0].result == HistoryLost()
        assert keys(await ask(node, after_a)) == [b"b", b"c"]


@in_virtual_time
async def test_a_cursor_expires_when_the_leader_drops_its_history() -> None:
    async with one_node(1) as node:
        place = await cursor(node, 0)
        await node.kv.put("a", "v")
        assert keys(await ask(node, place)) == [b"a"]
        feed = node.assembly.change_feed.feed_for(GroupId(1))
        assert feed is not None

        feed.stop_tracking()
        await node.kv.put("b", "v")

        assert isinstance((await ask(node, place)).parts[0].result, HistoryLost)


@pytest.mark.parametrize("keeps_history", [True, False])
@in_virtual_time
async def test_a_cursor_expires_when_its_shard_leaves_and_returns(keeps_history: bool) -> None:
    """The group's log lacks the writes that the other group accepted in the meantime."""
    async with one_node(1, 1, 2) as node:
        moved, stayed = await cursor(node, 0), await cursor(node, 1)
        feed = node.assembly.change_feed.feed_for(GroupId(1))
        assert feed is not None
        if not keeps_history:
            feed.stop_tracking()
        await node.move(0, 2)
        await node.kv.put(node.keys(0, 1)[0], "v")
        await node.move(0, 1)

        fresh = await cursor(node, 0)
        reply = await ask(node, moved, stayed, wait_ms=WAIT_MS)

        assert moved.seen is not None and fresh.seen is not None
        assert fresh.seen.epoch > moved.seen.epoch
        assert isinstance(reply.parts[0].result, HistoryLost)
        assert isinstance(reply.parts[1].result, CaughtUp if keeps_history else HistoryLost)
        assert keys(reply) == []


@in_virtual_time
async def test_a_waiting_request_is_redirected_when_one_of_its_shards_leaves() -> None:
    async with one_node(1, 1, 2) as node:
        places = await cursor(node, 0), await cursor(node, 1)
        waiting = asyncio.create_task(ask(node, *places, wait_ms=WAIT_MS))
        await asyncio.sleep(0.1)

        await node.move(0, 2)

        assert [type(part.result) for part in (await waiting).parts] == [Answer, CaughtUp]


@in_virtual_time
async def test_a_migrating_shard_reports_changes_until_it_is_frozen() -> None:
    async with one_node(1, 2) as node:
        place = await cursor(node, 0)
        await node.assembly.groups[GroupId(2)].migration.close()  # The transfer never starts.
        await node.controller.move(ShardId(0), GroupId(2))
        await asyncio.sleep(1)
        assert node.server(1).machine.migrating

        await node.kv.put(node.keys(0, 1)[0], "v")

        assert keys(await ask(node, place)) == node.keys(0, 1)


@pytest.mark.parametrize(("source", "target"), [(1, 2), (2, 1)], ids=["leaves", "arrives"])
@in_virtual_time
async def test_the_rows_of_a_shard_transfer_evict_no_history(
    source: int, target: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        change_feed, "RecentChanges", lambda since: RecentChanges(since, keys_max=2)
    )
    async with one_node(1, source, 2) as node:
        await node.kv.batch([Put(key, "v") for key in node.keys(1, 5)])
        place = await cursor(node, 0)

        await node.move(1, target)
        await asyncio.sleep(5)  # The source deletes its rows.

        assert isinstance((await ask(node, place)).parts[0].result, CaughtUp)


@in_virtual_time
async def test_a_shard_that_was_refused_is_served_once_it_has_been_created() -> None:
    cluster = SimCluster(RngStreams("created"), nodes=1, replicas=1, groups=1, nshards=1)
    await cluster.start()
    await asyncio.sleep(2)  # The group elects its leader.
    node, start = OneNode(cluster, *cluster.client()), WatchPosition((ShardId(0),), None)
    assert isinstance((await ask(node, start)).parts[0].result, Answer)

    await node.controller.join([cluster.joining(GroupId(1))])
    await asyncio.sleep(1)

    assert isinstance((await ask(node, start)).parts[0].result, CaughtUp)


@in_virtual_time
async def test_history_is_dropped_when_no_watch_has_asked_for_a_while(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(change_feed, "IDLE_FEED_SECONDS", 1.0)
    async with one_node(1) as node:
        place = await cursor(node, 0)
        await asyncio.sleep(2)

        await node.kv.put("a", "v")

        assert isinstance((await ask(node, place)).parts[0].result, HistoryLost)


@pytest.mark.parametrize(
    ("wait_ms", "ahead", "needs_barrier"), [(0, 0, True), (1, 1, True), (1, 0, False)]
)
@in_virtual_time
async def test_an_immediate_request_or_a_cursor_ahead_of_the_log_needs_a_read_barrier(
    wait_ms: int, ahead: int, needs_barrier: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with one_node(1) as node:
        shards, seen = await cursor(node, 0)
        assert seen is not None
        monkeypatch.setattr(node.server(1).rsm, "read", asyncio.Event().wait)  # It never passes.

        reply = await ask(
            node,
            WatchPosition(shards, ShardPosition(seen.epoch, seen.index + ahead)),
            wait_ms=wait_ms,
        )

        assert reply.status is (Status.NOT_LEADER if needs_barrier else Status.ANSWERED)
