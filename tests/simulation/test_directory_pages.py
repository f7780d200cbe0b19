"""Small pages on a simulated cluster. `test_ranges.py` compares their results with a model."""

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from shardkv import OutcomeUnknown, Put, Unavailable
from shardkv.group.server.directory_pages import read_directory_page
from shardkv.group.server.listing import count_keys, scan_page
from shardkv.protocol.list_pages import LIST, Extra, ListRequest, PageOptions, ShardPage, entries_of
from shardkv.protocol.ranges import Bounds
from tests.support.weaker_reads import run_scenario


def word(rng, least=0):
    return bytes(rng.choices(b"\0ab\xff", k=rng.randint(least, 3)))


def random_request(rng, server):
    every = range(server.machine.nshards)
    shards = {shard for shard in every if server.machine.serves(shard)}
    if not shards or rng.random() < 0.3:  # The client has another configuration.
        shards ^= {rng.choice(every)}
    limits = rng.choice([1, 3, 2000]), rng.choice([1, 100, 10**6])
    options = PageOptions(
        server.gid, 0, False, 0, rng.random() < 0.5, *limits, tuple(shards) or (0,)
    )
    bounds = Bounds(word(rng), rng.choice([None, word(rng)]), rng.random() < 0.5)
    after = rng.choice([None, word(rng)])
    return ListRequest(options, word(rng)[:1], after, rng.choice([Bounds(), bounds]))


def compare_with_a_scan(server, request):
    """Check the page from the directory, and return its kind."""
    page = read_directory_page(server, request, server.replica.store.reader)
    unlimited = request.options._replace(rows_max=2000, bytes_max=10**6)
    scan = scan_page(server, request._replace(options=unlimited))
    is_complete = all(isinstance(part, ShardPage) and not part.more for part in scan.parts)
    if page is None:
        return "scanned" if is_complete else "locked or moved"
    assert is_complete, request
    if not request.bounds.reverse:
        count = count_keys(server, request._replace(extra=Extra.COUNT))
        assert (count.counted, count.more) == (len(scan.keys), False), request
    assert page.more <= len(page.keys) <= request.options.rows_max
    assert entries_of(page) == entries_of(scan)[: len(page.keys) if page.more else None], request
    return "partial" if page.more else "complete"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_the_directory_agrees_with_a_scan_during_transactions_expiry_and_moves(seed):
    async def scenario(world):
        rng, outcomes = Random(seed), Counter()

        async def write():
            for step in range(100):
                keys = sorted({word(rng, 1) for _ in range(3)})
                with suppress(Unavailable, OutcomeUnknown):
                    await world.clerk.txn([], [Put(key, b"%d" % step) for key in keys])
                    await world.clerk.delete(word(rng, 1))
                    await world.clerk.put(word(rng, 1), b"", ttl=1)
                if step % 20 == 19:
                    await world.admin.move(rng.randrange(10), rng.randint(1, 2))
                await asyncio.sleep(0.02)

        writing = asyncio.create_task(write())
        while not writing.done():
            await asyncio.sleep(0.002)
            for node in world.cluster.nodes.values():
                server = node.assembly.service.groups[rng.randint(1, 2)]
                outcomes[compare_with_a_scan(server, random_request(rng, server))] += 1
        await writing
        assert len(outcomes) == 4 and min(outcomes.values()) > 50, outcomes

    run_scenario(scenario, groups=2)


def record_listings(world, monkeypatch):
    """Return a list that receives the method, address and time of each request for a page."""
    transport, sent = world.clerk._internals.engine.network.transport, []
    call = transport.call

    def recording(to, method, body, **options):
        if method == LIST:
            sent.append((method, to, asyncio.get_running_loop().time()))
        return call(to, method, body, **options)

    monkeypatch.setattr(transport, "call", recording)
    return sent


async def keys_of(world, **options):
    return [row.key async for row in world.clerk.list("w", **options)]


@pytest.mark.long
def test_a_listing_finds_the_leaders_and_asks_each_once_in_parallel(monkeypatch):
    async def scenario(world):
        sent = record_listings(world, monkeypatch)
        for _ in range(30):
            sent.clear()
            assert await keys_of(world) == [b"warm"]

        leaders = [world.node(gid, leads=True).address for gid in (1, 2, 3)]
        assert sorted(sent) == [(LIST, leader, sent[0][2]) for leader in sorted(leaders)]

    run_scenario(scenario, groups=3)


def test_a_leader_without_a_quorum_does_not_list_from_its_directory():
    async def scenario(world):
        server = world.node(1, leads=True).assembly.service.groups[1]
        await world.until(lambda: server.machine.is_directory_exact)
        for node in world.cluster.nodes.values():
            world.cut_off(node)

        with pytest.raises(Unavailable):
            await keys_of(world, timeout=1)

    run_scenario(scenario)


def test_the_directory_does_not_answer_for_a_shard_of_another_group():
    async def scenario(world):
        server = world.node(1, leads=True).assembly.service.groups[1]
        await world.until(lambda: server.machine.is_directory_exact)
        options = PageOptions(1, 0, False, 0, False, 8, 100, tuple(range(server.machine.nshards)))
        request = ListRequest(options, b"w", None, Bounds())

        assert compare_with_a_scan(server, request) == "locked or moved"

    run_scenario(scenario, groups=2)


def test_the_directory_does_not_answer_with_keys_of_shards_that_were_not_requested():
    async def scenario(world):
        server = world.node(1, leads=True).assembly.service.groups[1]
        await world.until(lambda: server.machine.is_directory_exact)
        others = tuple(set(range(server.machine.nshards)) - {server.routing(b"warm")})
        request = ListRequest(PageOptions(1, 0, False, 0, False, 8, 100, others), b"w")

        assert compare_with_a_scan(server, request) == "scanned"

    run_scenario(scenario)


@pytest.mark.long
def test_a_listing_and_a_count_scan_no_shard(monkeypatch):
    monkeypatch.setattr("simulator.directory_checker.REBUILD_PROBABILITY", 0)

    async def scenario(world):
        await world.clerk.put_many({b"w%04d" % n: b"value" for n in range(2500)})
        servers = [node.assembly.service.groups[1] for node in world.cluster.nodes.values()]
        await world.until(lambda: all(each.machine.is_directory_exact for each in servers))
        monkeypatch.delattr("shardkv.group.server.listing._served_spans")

        rows = [row async for row in world.clerk.list("w001", values=True)]

        assert [(row.key, row.value) for row in rows] == [
            (b"w%04d" % n, b"value") for n in range(10, 20)
        ]
        assert len(await keys_of(world)) == await world.clerk.count("w") == 2501

    run_scenario(scenario)
