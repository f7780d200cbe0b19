"""Range transactions and snapshots in simulated clusters: their log entries, and moving shards."""

import asyncio
from functools import partial

import pytest

from shardkv.client.txn.coordinator import Coordinator
from shardkv.common.types import Put
from shardkv.group.server.abandoned_transactions import PART_TIMEOUT_SECONDS
from shardkv.group.server.service import StoreService
from tests.support.weaker_reads import run_scenario

KEYS = {b"k/%02d" % n: b"v" for n in range(30)}


def servers(world):
    groups = [node.assembly.service.groups for node in world.cluster.nodes.values()]
    return [server for each in groups for server in each.values() if server.rsm.is_leader]


def is_unlocked(world):
    return not any([*server.machine.prepared_parts()] for server in servers(world))


async def count_keys(t):
    t["total"] = str(len(await t.list("k/")))


def test_a_range_transaction_prepares_once_in_each_other_group():
    async def scenario(world):
        await world.clerk.put_many(KEYS)

        await world.clerk.transact(count_keys)

        assert await world.clerk.get("total") == b"30"
        assert sorted(each.machine.parts_prepared for each in servers(world)) == [0, 1, 1]

    run_scenario(scenario, groups=3)


def test_a_snapshot_that_one_response_holds_writes_no_log_entry():
    async def scenario(world):
        await world.clerk.put_many(KEYS)
        (server,) = servers(world)
        writes = server.machine.client_writes

        rows = await world.clerk.snapshot(prefix="k/")

        assert {key: row.value for key, row in rows.items()} == KEYS
        assert server.machine.client_writes == writes

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize("groups", [1, 2])
def test_a_snapshot_of_several_responses_is_from_one_instant(groups, monkeypatch):
    monkeypatch.setattr("shardkv.client.scan.bytes_wanted", lambda groups: 200)

    async def scenario(world):
        async def write():
            for step in range(40):
                await world.clerk.txn([], [Put(key, b"%d" % step) for key in KEYS])

        await world.clerk.put_many(KEYS)
        writing, values = asyncio.create_task(write()), set()
        while not writing.done():
            rows = await world.clerk.snapshot(prefix="k/")
            assert len(rows) == len(KEYS) and len({row.value for row in rows.values()}) == 1
            values.add(rows[b"k/00"].value)
        await writing
        assert len(values) > 1

    run_scenario(scenario, groups=groups)


def test_a_range_stays_locked_while_its_shards_move_and_is_released_at_once(monkeypatch):
    async def scenario(world):
        loop, decide = asyncio.get_running_loop(), Coordinator._decide
        await world.clerk.put_many(KEYS)
        writes = []

        async def move_first(*arguments):
            monkeypatch.setattr(Coordinator, "_decide", decide)
            (server,) = [each for each in servers(world) if each.machine.parts_prepared]
            key = next(key for key in KEYS if server.machine.serves(server.routing(key)))
            await world.admin.move(server.routing(key), 3 - server.gid)
            await world.until(lambda: not server.machine.serves(server.routing(key)))
            writes.append(asyncio.create_task(world.clerk.delete(key)))
            await asyncio.sleep(0.3)
            assert not writes[0].done()
            return await decide(*arguments)

        monkeypatch.setattr(Coordinator, "_decide", move_first)
        started = loop.time()
        await world.clerk.transact(count_keys)
        await writes[0]

        await world.until(lambda: is_unlocked(world))
        assert loop.time() - started < PART_TIMEOUT_SECONDS, "no leader had to resolve a part"

    run_scenario(scenario, groups=2)


@pytest.mark.long
@pytest.mark.parametrize("source", [1, 2])
def test_a_transaction_does_not_meet_its_own_locks_while_a_shard_is_leaving(source, monkeypatch):
    pull, may_pull = StoreService.pull, asyncio.Event()
    may_pull.set()

    async def stalled_pull(service, body):
        await may_pull.wait()
        return await pull(service, body)

    async def scenario(world):
        await world.clerk.put_many(KEYS)
        (server,) = [each for each in servers(world) if each.gid == source]
        shard = next(filter(server.machine.serves, map(server.routing, KEYS)))
        may_pull.clear()
        await world.admin.move(shard, 3 - source)
        await world.until(lambda: server.machine.shards[shard].changes is not None)
        await asyncio.sleep(2)
        runs = []

        async def write_count(key, t):
            runs.append(key)
            t[key] = t[b"total/" + key] = str(len(await t.list("k/")))

        for key in KEYS:
            await world.clerk.transact(partial(write_count, key))
            await world.until(lambda: is_unlocked(world))

        assert runs == [*KEYS]
        assert {await world.clerk.get(key) for key in KEYS} == {b"30"}
        assert server.machine.serves(shard)

    monkeypatch.setattr(StoreService, "pull", stalled_pull)
    run_scenario(scenario, groups=2)
