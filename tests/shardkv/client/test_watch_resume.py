"""Tests that a watch reports each change once across full pages, omitted values and shard moves."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

import shardkv
from shardkv.client import change_feed as client_feed
from shardkv.client import watch_state, watches
from shardkv.client.engine.group_calls import CALL_SECONDS
from shardkv.client.scan import scan_visible
from shardkv.client.watches import Watch
from shardkv.common.types import Put
from shardkv.errors import Unavailable
from shardkv.group.server import change_feed
from shardkv.group.server.change_feed import ChangeFeed
from shardkv.protocol.change_feed import ChangeFeedRequest
from tests.support.one_node import in_virtual_time, one_node


async def drain(watch: Watch) -> list[tuple[bytes, bytes | None]]:
    """Return the changes that arrive until the watch is quiet for two seconds, sorted by key."""
    changes = []
    while (change := await watch.next(2)) is not None:
        changes.append((change.key, change.value))
    return sorted(changes, key=lambda each: each[0])


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[ChangeFeedRequest]:
    """The requests that leaders receive from watches."""
    received, answer = [], ChangeFeed.poll

    async def record(self: ChangeFeed, question: ChangeFeedRequest) -> bytes:
        received.append(question)
        return await answer(self, question)

    monkeypatch.setattr(ChangeFeed, "poll", record)
    return received


@pytest.mark.parametrize("returns", [False, True], ids=["moved", "moved and returned"])
@in_virtual_time
async def test_a_watch_catches_up_with_writes_made_while_its_shard_moved(returns: bool) -> None:
    async with one_node(1, 1, 2) as node:
        same, changed, deleted, created = node.keys(0, 4)
        await node.kv.batch([Put(key, "old") for key in (same, changed, deleted)])
        watcher, controller = node.cluster.client()
        watch = await watcher.watch("k")
        await asyncio.sleep(0.1)
        address = node.cluster.client_addresses[-1]
        node.cluster.network.isolate(address, node.cluster.controllers)

        await node.move(0, 2)
        await node.kv.put(changed, "new")
        await node.kv.delete(deleted)
        await node.kv.put(created, "new")
        if returns:
            await node.move(0, 1)
        node.cluster.network.heal()
        await asyncio.sleep(watches.WAIT_SECONDS + CALL_SECONDS)

        assert await drain(watch) == [(changed, b"new"), (deleted, None), (created, b"new")]
        later = sorted(node.keys(shard, 1)[0] for shard in range(3))
        for key in later:
            await node.kv.put(key, "later")
        assert await drain(watch) == [(key, b"later") for key in later]
        await watcher.close()
        await controller.close()


@in_virtual_time
async def test_shards_that_move_during_a_list_are_listed_after_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with one_node(1, 1, 2) as node:
        watch, resume = await node.kv.watch("k"), asyncio.Event()

        async def delayed(*args: Any) -> AsyncIterator[Any]:
            await resume.wait()
            async for rows in scan_visible(*args):
                yield rows

        monkeypatch.setattr(watches, "scan_visible", delayed)
        for shard in (0, 1):
            await node.move(shard, 2)
            await asyncio.sleep(1)
        keys = sorted(node.keys(shard, 1)[0] for shard in range(3))
        for key in keys:
            await node.kv.put(key, "v")
        resume.set()

        assert await drain(watch) == [(key, b"v") for key in keys]


@in_virtual_time
async def test_a_failed_list_is_retried_and_reports_no_deletes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with one_node(1, 2) as node:
        await node.kv.put(node.keys(0, 1)[0], "v")
        watch, failures = await node.kv.watch("k"), [Unavailable("injected")]

        def fail_once(*args: Any) -> AsyncIterator[Any]:
            if failures:
                raise failures.pop()
            return scan_visible(*args)

        monkeypatch.setattr(watches, "scan_visible", fail_once)
        await node.move(0, 2)

        assert await drain(watch) == []
        assert not failures
        await node.kv.put(node.keys(0, 1)[0], "later")
        assert await drain(watch) == [(node.keys(0, 1)[0], b"later")]


@in_virtual_time
async def test_omitted_values_are_read_although_a_shard_joins_the_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(change_feed, "VALUES_BYTES_MAX", 0)
    monkeypatch.setattr(watches, "READS_MAX", 2)
    async with one_node(1, 2) as node:
        watch, keys, resume = await node.kv.watch("k"), node.keys(0, 5), asyncio.Event()
        read = watches.Feed._read_with_retry

        async def delayed(self: watches.Feed, key: bytes) -> Any:
            await resume.wait()
            return await read(self, key)

        monkeypatch.setattr(watches.Feed, "_read_with_retry", delayed)
        await asyncio.sleep(0.1)
        await node.kv.batch([Put(key, "v") for key in keys])
        await node.move(1, 1)
        await asyncio.sleep(1)
        resume.set()

        assert await drain(watch) == [(key, b"v") for key in keys]


@pytest.mark.parametrize(
    ("written", "values_fit", "waits"),
    [(1, True, [True]), (2, True, [False, True]), (1, False, [False, True])],
    ids=["short page", "full page", "omitted value"],
)
@in_virtual_time
async def test_a_watch_waits_again_only_after_a_complete_reply(
    written: int,
    values_fit: bool,
    waits: list[bool],
    requests: list[ChangeFeedRequest],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise it has seen state newer than its cursor, and needs a linearizable reply first."""
    for module in (change_feed, client_feed, watch_state):
        monkeypatch.setattr(module, "REPLY_ROWS_MAX", 2)
    monkeypatch.setattr(change_feed, "VALUES_BYTES_MAX", 100 if values_fit else 0)
    async with one_node(1) as node:
        watch, keys = await node.kv.watch("k"), node.keys(0, written)
        await asyncio.sleep(0.1)
        requests.clear()

        await node.kv.batch([Put(key, "v") for key in keys])

        assert await drain(watch) == [(key, b"v") for key in keys]
        assert [bool(request.wait_ms) for request in requests] == waits


@in_virtual_time
async def test_a_partly_consumed_page_is_merged_with_the_next() -> None:
    async with one_node(1) as node:
        watch, keys = await node.kv.watch("k"), node.keys(0, 5)
        await asyncio.sleep(0.1)
        await node.kv.batch([Put(key, "v") for key in keys[:4]])
        await asyncio.sleep(0.1)
        taken = [change.key for _ in range(2) for change in watch.ready(1)]

        await node.kv.put(keys[4], "v")
        await asyncio.sleep(0.1)

        assert len(taken) == 2
        assert sorted(taken + [key for key, _ in await drain(watch)]) == keys


@in_virtual_time
async def test_rows_without_values_count_towards_a_full_page(
    requests: list[ChangeFeedRequest], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The list has already found these versions, so the watch has no reason to read them."""
    for module in (change_feed, client_feed, watch_state):
        monkeypatch.setattr(module, "REPLY_ROWS_MAX", 2)
    monkeypatch.setattr(change_feed, "VALUES_BYTES_MAX", 0)
    async with one_node(1) as node:

        async def write_then_list(*args: Any) -> AsyncIterator[Any]:
            await node.kv.batch([Put(key, "v") for key in node.keys(0, 2)])
            requests.clear()
            async for rows in scan_visible(*args):
                yield rows

        monkeypatch.setattr(watches, "scan_visible", write_then_list)

        assert await drain(await node.kv.watch("k")) == []
        assert [bool(request.wait_ms) for request in requests] == [False, False, True]


@in_virtual_time
async def test_a_blocking_watch_fetches_a_batch_again_if_its_caller_was_interrupted() -> None:
    async with one_node(1) as node:
        changes = shardkv.Watch(cast(Any, None), await node.kv.watch("k"))
        await node.kv.put("k1", "v")
        lost = await changes._fetch(0, 1.0)
        await node.kv.put("k2", "v")

        assert await changes._fetch(0, 1.0) == lost
        assert [change.key for change in (await changes._fetch(1, 1.0))[1]] == [b"k2"]
