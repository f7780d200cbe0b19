"""Tests that `ctl verify` and the scrubber notice indexes that do not match their records."""

import asyncio

import pytest

from raft.types import GroupId
from shardkv.cli.verify import exit_status, format_comparison
from shardkv.group.statemachine import digests
from shardkv.group.statemachine.rows import after_prefix, encode_row, row_version
from shardkv.protocol.indexes import ENTRY, REVERSE, with_kind
from shardkv.records.indexes import builds
from simulator.cluster import SimCluster
from simulator.replica_comparison import run_verifier
from tests.support.backup_runs import quiet_cluster
from tests.support.healing_cluster import start_scrubbers
from tests.support.one_node import in_virtual_time

G1 = GroupId(1)
RECORDS = {
    f"u{n}": {"email": n, "team": n % 3, "tags": [*range(n % 3)], "text": "." * (n % 2 * 3000)}
    for n in range(24)
}
FAULTS = {
    "missing": lambda key, row: [(key, None)],
    "stale": lambda key, row: [(key, encode_row(row_version(key, row) - 1, row[9:]))],
    "extra": lambda key, row: [(key.replace(b"{", b"0{"), row)],
    "moved": lambda key, row: [(key, None), (key.replace(b"{", b"0{"), row)],
}


@pytest.fixture(autouse=True)
def no_row_checkers(monkeypatch):
    """The simulator's own checkers would find the planted rows first."""
    monkeypatch.setattr("simulator.index_checker._find_wrong_row", lambda *_: "")
    start = SimCluster.start

    def start_without_checker(cluster):
        cluster.checks_directories = False
        return start(cluster)

    monkeypatch.setattr(SimCluster, "start", start_without_checker)


async def fill(kv):
    users = kv.view("user/")
    await users.create_index("team")
    await users.create_index("tags[]")
    await users.put_many(RECORDS | {"text": "no document"})
    await users.create_index("email", unique=True, ignore_case=True)
    await asyncio.sleep(1)
    return users


def plant(server, kind, fault):
    """Damage a row of the unique index, and return its shard and the writes that repair it."""
    store = server.replica.store
    for held in server.machine.shards:
        for index in held.indexes.unique:
            lo = held.data_prefix + with_kind(kind, index.head)
            for key, row in [*store.reader.range(lo, after_prefix(lo))]:
                writes = FAULTS[fault](key, row)
                repair = [(name, store.reader.get(name)) for name, _ in writes]
                store.commit(writes, store.applied, None)
                return held.id, repair
    raise AssertionError("the group has no such row")


@in_virtual_time
async def test_a_missing_stale_or_extra_row_is_reported():
    async with quiet_cluster("damage", nodes=1, groups=2) as scene:
        await fill(scene.kv)
        (server,) = scene.cluster.servers(G1)
        for kind in (ENTRY, REVERSE):
            for fault in FAULTS:
                assert exit_status([await run_verifier(scene.cluster, G1)]) == 0
                shard, repair = plant(server, kind, fault)

                found = await run_verifier(scene.cluster, G1)

                damaged = b"user/", ("email",), 1, (shard,), ("email",)
                assert found.damaged_indexes == [damaged], fault
                assert "unique=True, ignore_case=True)" in format_comparison(found)[1]
                assert exit_status([found]) == 1
                assert "shardkv indexes user/ --drop email --unique" in format_comparison(found)[1]
                server.replica.store.commit(repair, server.replica.store.applied, None)


@pytest.mark.long
@in_virtual_time
async def test_one_damaged_replica_is_replaced_and_shared_damage_needs_a_new_build():
    async with quiet_cluster("repair", nodes=3, groups=2) as scene:
        users = await fill(scene.kv)
        first, *others = scene.cluster.servers(G1)
        plant(first, ENTRY, "missing")
        found = await run_verifier(scene.cluster, G1)
        assert len(found.verdict.divergent) == 1 and not found.damaged_indexes
        for server in others:
            plant(server, ENTRY, "missing")
        scrubbers = start_scrubbers(scene.cluster, round_seconds=3.0)
        await asyncio.sleep(8)

        (warning,) = [text for each in scrubbers for text in each.warnings]
        assert "an index does not match" in warning and "user/" not in warning
        await users.drop_index("email", unique=True, ignore_case=True)
        await users.create_index("email", unique=True)
        await asyncio.sleep(8)
        assert not any(each.warnings for each in scrubbers)
        for each in scrubbers:
            await each.close()


@pytest.mark.long
@in_virtual_time
async def test_builds_drops_writes_and_moves_cause_no_false_alarm(monkeypatch):
    monkeypatch.setattr(builds, "FIRST_STEP_KEYS", 1)
    monkeypatch.setattr(builds, "INDEX_STEP_KEYS_MAX", 1)
    async with quiet_cluster("changes", nodes=1, groups=2) as scene:
        users = await fill(scene.kv)

        async def change() -> None:
            await users.create_index("text", "email", unique=True)
            await scene.controller.move((await scene.controller.newest()).config.shards_of(2)[0], 1)
            await users.put_many({key: {"email": key} for key in [*RECORDS][::3]}, ttl=1)
            await users.drop_index("team")
            await asyncio.sleep(1)

        changing, states = asyncio.ensure_future(change()), set()
        (server,) = scene.cluster.servers(G1)
        while not changing.done():
            rows = server.replica.store.reader
            found = [*digests.digests(rows, G1, checks_indexes=True)]
            assert not [each for each in found if isinstance(each, digests.IndexMismatch)]
            plain = digests.digests(rows, G1)
            assert [each for each in plain if type(each) is not int] == [
                each for each in found if type(each) is not int
            ]
            for held in server.machine.shards:
                states.update(index.state for index in held.indexes.by_head.values())
            await asyncio.sleep(0.02)
        await changing
        assert states == {"building", "enforced", "ready"}
