"""Tests indexes together with backups, lost shards, full disks, Redis and hinted handoff."""

import asyncio
import json
from itertools import count
from pathlib import Path

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.disk.memory import MemoryDisk
from raft.host.background import cancel_and_wait
from shardkv import DiskFull, NoIndex, NotIndexable, UniqueViolation
from shardkv.cluster.backup.history import replay
from shardkv.datadir.disk_space import DiskUsage
from shardkv.protocol.indexes import INDEX_ROWS
from shardkv.records.indexes import builds
from shardkv.records.indexes.reports import measure_indexes
from simulator.cluster import SimCluster
from simulator.memory_backups import MemorySink
from simulator.replica_comparison import run_verifier
from simulator.restores import restore_cut
from tests.support import hinted
from tests.support.backup_runs import quiet_cluster
from tests.support.following import History
from tests.support.one_node import in_virtual_time
from tests.support.recovery_cluster import G1, G2, NullInvariants, World
from tests.support.redis_cluster import Error, run_with_gateways

USERS = {f"u{n}": {"email": n} for n in range(18)}


def document(email, **more) -> str:
    return json.dumps({"email": email} | more)


async def indexed(kv, prefix="user/"):
    users = kv.view(prefix)
    await users.put_many(USERS)
    await users.create_index("email", unique=True)
    return users


async def assert_complete_and_unique(kv) -> None:
    """Check that the only index finds every record, and defends every value."""
    users = kv.view("user/")
    records = {key: record async for key, record in users.items()}
    assert {key: record async for key, record in users.where(email__gte=0)} == records
    for record in records.values():
        with pytest.raises(UniqueViolation):
            await users.put("other", record)
    (report,) = await measure_indexes(kv._internals, [b""], lambda _: None)
    assert (report.state, report.entries) == ("ready", len(records))


# Backups


async def keep_writing(users) -> None:
    for number in count(100):
        await users.put(f"u{number % 5}", {"email": number})


async def restored(scene, cut, sink, exact=True):
    await scene.kv.close()
    new = SimCluster(RngStreams("restored"), nodes=1, replicas=1, groups=2, nshards=6)
    await restore_cut(scene.cluster, new, cut, sink.chunks, exact)
    return new.client()[0]


@pytest.mark.long
@in_virtual_time
async def test_a_backup_beside_unique_writes_restores_a_ready_index():
    async with quiet_cluster("writes", nodes=1, groups=2) as scene:
        writing = asyncio.ensure_future(keep_writing(await indexed(scene.kv)))
        for _ in range(40):
            await asyncio.sleep(0.003)
            sink = MemorySink()
            taken = await scene.creator().read_cut(sink, settle_seconds=3.0)
            if any(found.prepared for found in taken.contents.values()):
                break
        else:
            pytest.fail("no backup caught a prepared transaction")
        await cancel_and_wait(writing)
        kv = await restored(scene, sink.settle(taken), sink)

    await assert_complete_and_unique(kv)


@pytest.mark.long
@pytest.mark.parametrize("is_exact", [True, False])
@in_virtual_time
async def test_only_a_backup_that_is_not_one_instant_restores_a_suspended_index(is_exact):
    async with quiet_cluster("instant", nodes=1, groups=2) as scene:
        await indexed(scene.kv)
        sink = MemorySink()
        cut = sink.settle(await scene.creator().read_cut(sink, settle_seconds=3.0))
        kv = await restored(scene, cut, sink, is_exact)

    users = kv.view("user/")
    with pytest.raises(UniqueViolation if is_exact else NoIndex):
        await users.put("other", {"email": 3})
    assert await users.indexes() == [(("email",), True, "ready" if is_exact else "suspended")]
    await users.create_index("email", unique=True)
    await assert_complete_and_unique(kv)


@pytest.mark.long
@pytest.mark.parametrize("state", ["building", "enforced"])
@in_virtual_time
async def test_create_index_finishes_a_build_that_a_backup_has_caught(state, monkeypatch):
    monkeypatch.setattr(builds, "FIRST_STEP_KEYS", 1)
    async with quiet_cluster("build", nodes=1, groups=2) as scene:
        building = asyncio.ensure_future(indexed(scene.kv))
        (server,) = scene.cluster.servers(G1)
        shards = server.machine.shards

        def states() -> list[str]:
            return [index.state for held in shards for index in held.indexes.by_head.values()]

        while state not in states():  # noqa: ASYNC110  (virtual time)
            await asyncio.sleep(0.0002)
        await cancel_and_wait(building)
        sink = MemorySink()
        cut = sink.settle(await scene.creator().read_cut(sink, settle_seconds=3.0))
        kv = await restored(scene, cut, sink)

    users = kv.view("user/")
    assert await users.indexes() == [(("email",), True, state)]
    with pytest.raises(NoIndex):
        await users.where(email=3).first()
    await users.create_index("email", unique=True)
    await assert_complete_and_unique(kv)


@pytest.mark.long
@in_virtual_time
async def test_a_point_in_time_restore_replays_builds_and_unique_writes(tmp_path: Path):
    async with quiet_cluster("history", nodes=1, groups=2) as scene:
        history = History(tmp_path, scene.cluster)
        async with history.following(scene.access(), every=0.2):
            writing = asyncio.ensure_future(keep_writing(await indexed(scene.kv)))
            point = await history.next_point()
            await cancel_and_wait(writing)
        sink = MemorySink()
        cut, _ = await replay.extract(history.target, point, MemoryDisk(), sink)
        kv = await restored(scene, sink.settle(cut), sink)

    assert (await kv.view("user/").get("u0"))["email"] >= 100
    await assert_complete_and_unique(kv)


# Lost shards and full disks


@pytest.mark.long
def test_create_index_rebuilds_an_index_that_lost_shards_with_a_group(monkeypatch):
    monkeypatch.setattr("simulator.cluster.RaftInvariants", NullInvariants)
    monkeypatch.setattr("simulator.node.watch_barrier", lambda *_: None)

    async def main() -> None:
        world = World("indexes")
        await world.start(G1, G2)
        world.workload.stop()
        kv, _ = world.cluster.client()
        users = await indexed(kv)
        assert await users.where(email=3).first()
        world.lose(*world.replicas(G1))
        await asyncio.sleep(1.0)
        deadline = asyncio.get_running_loop().time() + 20
        number, _ = await world.abandoner.abandon(world.admin, 1, deadline=deadline)
        await world.settled(number, [G2])

        for client in (kv, world.cluster.client()[0]):
            with pytest.raises(NoIndex, match="create_index"):
                await client.view("user/").where(email=3).first()
        assert await users.indexes() == [(("email",), True, "suspended")]
        await users.create_index("email", unique=True)

        await assert_complete_and_unique(kv)

    run(main(), seed="indexes")


@pytest.mark.long
@pytest.mark.parametrize("groups", [1, 2])
@in_virtual_time
async def test_a_full_disk_refuses_a_build_and_allows_a_drop(groups):
    async with quiet_cluster("full", nodes=1, groups=2, joined=groups) as scene:
        users = await indexed(scene.kv)
        await users.create_index("team")
        scene.cluster.nodes["n1"].space = DiskUsage(free=49, total=1000)
        await asyncio.sleep(2.0)

        with pytest.raises(DiskFull):
            await users.create_index("other")
        assert len(await users.indexes()) == 2, "a refused build leaves nothing behind"
        await users.create_index("team")  # A program can still start.
        assert await users.drop_index("email", unique=True)
        assert await users.drop_index("team")

        assert not [row async for row in scene.kv._internals.list_stored(INDEX_ROWS)]


# Other kinds of writes


@pytest.mark.long
@in_virtual_time
async def test_a_lease_holds_a_unique_value_until_it_ends():
    async with quiet_cluster("lease", nodes=1, groups=2) as scene:
        users = await indexed(scene.kv)
        async with scene.kv.lease(5) as lease:
            await lease.put("user/leased", document(100))
            with pytest.raises(UniqueViolation):
                await lease.put("user/second", document(1))
            await asyncio.sleep(8)
            assert await users.where(email=100).first() == ("leased", {"email": 100})
            with pytest.raises(UniqueViolation):
                await users.put("next", {"email": 100})

        await users.put("next", {"email": 100})
        assert not (await run_verifier(scene.cluster, G1)).damaged_indexes


def commands(value):
    """Return each way in which a Redis client can give a value to `user/new`."""
    return (
        ["SET", "user/new", value],
        ["SET", "user/new", value, "EX", "60"],
        ["SET", "user/new", value, "NX"],
        ["MSET", "user/new", value, "plain", "1"],
        ["APPEND", "user/new", value],
        ["RENAME", "draft", "user/new"],
    )


@pytest.mark.long
def test_redis_rejects_a_misfit_on_every_path_and_runs_its_neighbors():
    async def scenario(world) -> None:
        client, misfit = world.client(), document([])
        await world.kv.view("user/").create_index("email")
        await world.kv.put("draft", misfit)
        expected = "ERR cannot index 'user/new', because its 'email' must be text"
        for command in commands(misfit):
            client.send("SETNX before 1", command, "GETDEL before")
            first, reply, last = [await client.next() for _ in range(3)]
            assert (first, last) == (1, "1"), command
            for error in (reply, await client.ask(command)):
                assert isinstance(error, Error) and error.startswith(expected), command
        assert expected in await client.ask("MULTI", "SET plain 1", commands(misfit)[0], "EXEC")
        assert await client.ask("KEYS *") == ["draft"]

    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
def test_redis_verifies_a_new_unique_value_on_every_path_and_runs_its_neighbors():
    async def scenario(world) -> None:
        users, client = await indexed(world.kv), world.client()
        await world.kv.put("draft", document(1))
        for command in commands(document(1)):
            client.send("SETNX before 1", command, "GETDEL before")
            first, reply, last = [await client.next() for _ in range(3)]
            assert (first, last) == (1, "1"), command
            for error in (reply, await client.ask(command)):
                assert isinstance(error, Error), command
                assert error.startswith("ERR") and "unique index forbids" in error, command
        assert "unique index" in await client.ask("MULTI", commands(document(1))[0], "EXEC")
        assert await client.ask("EXISTS user/new plain") == 0

        await world.kv.put("draft", document(100))
        for command in commands(document(100)):
            assert not isinstance(await client.ask(command), Error), command
            assert await users.where(email=100).first() == ("new", {"email": 100}), command
            assert await client.ask("DEL user/new") == 1

        assert await client.ask(["SET", "user/u1", document(1, more=True)]) == "OK"
        assert await client.ask("EXPIRE user/u1 60") == await client.ask("DEL user/u2") == 1
        assert await users.where(email=1).first() == ("u1", {"email": 1, "more": True})
        await assert_complete_and_unique(world.kv)

    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
def test_a_hinted_write_of_a_new_unique_value_becomes_a_sibling():
    async def scenario(sides: hinted.Sides) -> None:
        carts = await indexed(sides.there, "cart/")
        writes = {"cart/new": document(100), "cart/taken": document(1), "cart/u2": document(200)}
        await sides.partition()
        for key, value in writes.items():
            await sides.here._internals.write_with_handoff(key, value)

        await sides.heal()  # which checks that nothing is left to deliver

        for key, value in writes.items():
            current, siblings = await sides.values(key.encode())
            assert siblings == [value.encode()] and current != value.encode(), key
        assert [record async for _, record in carts.where(email__gte=0)] == [*USERS.values()]
        taken = await sides.there.copies("cart/taken")
        with pytest.raises(UniqueViolation):
            await sides.there.merge("cart/taken", document(1), taken)

    hinted.run_scenario(scenario)


@pytest.mark.long
def test_a_misfit_is_rejected_with_a_quorum_and_becomes_a_sibling_without_one():
    async def scenario(sides: hinted.Sides) -> None:
        carts, misfit = sides.there.view("cart/"), document([])
        await carts.put("a", {"email": 1})
        await carts.create_index("email")
        with pytest.raises(NotIndexable, match="cart/a"):
            await sides.here.put("cart/a", misfit, consistency="one")
        assert await sides.values(b"cart/a") == (await sides.there.get("cart/a"), [])
        await sides.partition()
        await sides.here._internals.write_with_handoff("cart/a", misfit)

        await sides.heal()

        assert (await sides.values(b"cart/a"))[1] == [misfit.encode()]
        with pytest.raises(NotIndexable):
            await sides.there.merge("cart/a", misfit, await sides.there.copies("cart/a"))
        assert await carts.where(email=1).first() == ("a", {"email": 1})

    hinted.run_scenario(scenario)


def test_a_write_to_a_hinted_prefix_verifies_a_new_unique_value_while_there_is_a_quorum():
    async def scenario(sides: hinted.Sides) -> None:
        carts = await indexed(sides.there, "cart/")

        version = await sides.here.put("cart/new", document(100), consistency="one")
        with pytest.raises(UniqueViolation):
            await sides.here.put("cart/taken", document(100), consistency="one")

        assert (await sides.there.get_row("cart/new")).version == version
        assert await carts.where(email=100).first() == ("new", {"email": 100})
        assert await sides.values(b"cart/taken") == (None, [])

    hinted.run_scenario(scenario)
