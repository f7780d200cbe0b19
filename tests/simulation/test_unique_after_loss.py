"""After a loss of acknowledged writes, a unique index accepts no duplicate.

The application keeps writing while the operator works, so these tests also cover the first instant
at which a shard is served again. `shardkv/group/server/admission/lost_writes.py` has the rules.
"""

import asyncio
import json
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import count

import pytest

from raft.host.background import cancel_and_wait
from shardkv import NoIndex, OutcomeUnknown, Put, Unavailable, UniqueViolation
from shardkv.client.indexes.catalogs import read_catalog
from shardkv.client.indexes.guards import guard_of
from shardkv.client.txn import coordinator
from shardkv.common.routing import SlotRouting
from shardkv.errors import SessionError
from shardkv.group.statemachine.epochs import CLOCK_MICROSECONDS_MIN
from shardkv.node.index_suspension import IndexSuspender
from shardkv.protocol.indexes import IndexState
from shardkv.records.indexes import duplicates
from shardkv.records.indexes.builds import PrefixIndexes
from shardkv.records.indexes.reports import measure_indexes
from tests.support.one_node import in_virtual_time
from tests.support.recovery_cluster import G1, G2, G3, NSHARDS, World, disable_raft_invariants

__all__ = ["disable_raft_invariants"]  # An autouse fixture.


CALL = r"kv\.view\('user/'\)\.create_index\('email', unique=True\)"
ROUTING = SlotRouting(NSHARDS)


class Scene:
    """A cluster with a view of users, and the ways in which group 1 loses writes."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.kv, _ = world.cluster.client()
        self.users = self.kv.view("user/")
        self._names = (f"u{number}" for number in count())

    async def gid_of(self, key: bytes):
        return (await self.world.admin.newest()).config.shards[ROUTING(key)]

    async def key_in(self, gid) -> str:
        """Return an unused key of the view that a group serves."""
        while await self.gid_of(b"user/" + (name := next(self._names)).encode()) != gid:
            pass
        return name

    async def email_guarded_by(self, gid) -> int:
        (index,) = (await read_catalog(self.kv._internals, b"user/", None)).indexes
        email = 1000
        while await self.gid_of(guard_of(index, index.terms({"email": email}))[0]) != gid:
            email += 1
        return email

    async def fill(self, gid, emails) -> dict[str, dict]:
        records = {await self.key_in(gid): {"email": email} for email in emails}
        await self.users.put_many(records)
        return records

    async def leave_a_follower_behind(self) -> None:
        """From now on, the writes of group 1 will be lost."""
        await asyncio.sleep(0.5)
        cluster = self.world.cluster
        self._survivor = next(n for n in self.world.replicas(G1) if n is not cluster.leader(G1))
        cluster.network.isolate(self._survivor.address, [n.address for n in cluster.nodes.values()])

    async def lose_the_majority(self) -> None:
        self.world.lose(*[node for node in self.world.replicas(G1) if node is not self._survivor])
        self.world.cluster.network.heal()
        await asyncio.sleep(1.0)

    async def recover(self) -> None:
        await self.world.recoverer.apply(self.world.admin, 1, deadline=in_seconds(20))

    async def lose_the_group(self) -> None:
        self.world.lose(*self.world.replicas(G1))
        await asyncio.sleep(1.0)

    async def abandon(self) -> None:
        await self.world.abandoner.abandon(self.world.admin, 1, deadline=in_seconds(20))

    @asynccontextmanager
    async def duplicating(self, emails, keys):
        """Keep writing these emails to these keys, and check that no write is ever applied."""

        async def insist(key: str, email: int) -> None:
            users = self.world.cluster.client()[0].view("user/")
            while True:
                with suppress(NoIndex, UniqueViolation, Unavailable, OutcomeUnknown, SessionError):
                    await users.put(key, {"email": email}, timeout=30)
                await asyncio.sleep(0.05)

        tasks = [asyncio.ensure_future(insist(*each)) for each in zip(keys, emails, strict=True)]
        yield
        await asyncio.sleep(1.0)
        assert not [task.result() for task in tasks if task.done()]
        await cancel_and_wait(*tasks)
        assert not [key for key in keys if await self.users.get(key) is not None]

    @asynccontextmanager
    async def suspending_late(self):
        """Keep the leaders from suspending indexes, until long after the block's last step."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(IndexSuspender, "_suspend", lambda *_: asyncio.sleep(0.1))
            yield
            await asyncio.sleep(5.0)

    async def assert_suspended(self) -> None:
        assert await self.users.indexes() == [(("email",), True, "suspended")]
        for number in range(NSHARDS):
            with pytest.raises(NoIndex, match=CALL):
                await self.users.put(f"fresh{number}", {"email": 5000 + number})

    async def assert_rebuilds(self) -> None:
        await self.users.create_index("email", unique=True)
        records = {key: record async for key, record in self.users.items()}
        assert {key: record async for key, record in self.users.where(email__gte=0)} == records
        for record in records.values():
            with pytest.raises(UniqueViolation):
                await self.users.put("other", record)
        await self.users.put("other", {"email": 6000})
        (report,) = await measure_indexes(self.kv._internals, [b""], lambda _: None)
        assert (report.state, report.entries) == ("ready", len(records) + 1)


def in_seconds(seconds: float) -> float:
    return asyncio.get_running_loop().time() + seconds


async def start(*joined, groups: int = 2, is_indexed: bool = True) -> Scene:
    world = World("unique after loss", groups)
    await world.start(*joined or (G1, G2))
    world.workload.stop()
    scene = Scene(world)
    if is_indexed:
        await scene.users.create_index("email", unique=True)
    return scene


@pytest.mark.long
@pytest.mark.parametrize("heir", [G2, G3], ids=["to a group with shards", "to a new group"])
@in_virtual_time
async def test_the_emptied_shards_of_an_abandoned_group_accept_no_duplicate(heir):
    scene = await start(groups=3)
    await scene.fill(G2, range(6))
    keys = [await scene.key_in(G1) for _ in range(6)]
    await scene.lose_the_group()
    if heir == G3:
        await scene.world.admin.join([scene.world.cluster.joining(G3)])

    async with scene.duplicating(range(6), keys), scene.suspending_late():
        await scene.abandon()

    await scene.assert_suspended()
    await scene.assert_rebuilds()


@pytest.mark.parametrize("is_restarted", [False, True], ids=["first run", "restarted"])
@in_virtual_time
async def test_a_recovery_that_loses_fingerprints_admits_no_duplicate(is_restarted):
    scene = await start(is_indexed=False)
    if is_restarted:  # The catalogs then get versions above the start of any epoch.
        scene.world.lose(*(nodes := scene.world.replicas(G1)))
        for node in nodes:
            await node.start()
        assert await scene.users.put(await scene.key_in(G1), {"email": 1}) > CLOCK_MICROSECONDS_MIN
    await scene.users.create_index("email", unique=True)
    email = await scene.email_guarded_by(G1)
    await scene.leave_a_follower_behind()
    await scene.fill(G2, [email])
    keys = [await scene.key_in(gid) for gid in (G1, G2)]
    await asyncio.sleep(0.1)
    await scene.lose_the_majority()

    async with scene.duplicating([email] * 2, keys), scene.suspending_late():
        await scene.recover()

    await scene.assert_suspended()
    await scene.assert_rebuilds()


@in_virtual_time
async def test_a_survivor_that_missed_the_creation_of_the_index_admits_no_duplicate():
    scene = await start(is_indexed=False)
    await scene.fill(G2, range(3))
    await scene.leave_a_follower_behind()
    await scene.users.create_index("email", unique=True)
    keys = [await scene.key_in(G1) for _ in range(3)]
    await scene.lose_the_majority()

    async with scene.duplicating(range(3), keys), scene.suspending_late():
        await scene.recover()

    await scene.assert_suspended()
    await scene.assert_rebuilds()


@in_virtual_time
async def test_a_lost_decision_does_not_separate_a_record_from_its_fingerprint(monkeypatch):
    """Group 1 commits and forgets it. Group 2 has stored the record, and group 3 aborts."""
    scene = await start(G1, G2, G3, groups=3)
    email, holder = await scene.email_guarded_by(G3), await scene.key_in(G2)
    home = f"user/{await scene.key_in(G1)}"
    keys = [await scene.key_in(gid) for gid in (G2, G3)]
    owners = (await scene.world.admin.newest()).config.shards

    async def finish_only_the_record(driver, transaction, waves, committed):
        shards = [shard for shard in waves[0] if not committed or owners[shard] == G2]
        await driver.finish(transaction, shards, committed)

    await scene.leave_a_follower_behind()
    with monkeypatch.context() as patch:
        patch.setattr(coordinator, "_finish", finish_only_the_record)
        patch.setattr(
            "shardkv.client.txn.transaction.TransactionPending.home_first_parts",
            lambda self, owner: sorted(self.parts, key=lambda each: owner(each.part.shard)),
        )
        await scene.kv.txn([], [Put(home, ""), Put(f"user/{holder}", json.dumps({"email": email}))])
        assert await scene.users.get(holder) == {"email": email}
    await scene.lose_the_majority()

    async with scene.duplicating([email] * 2, keys), scene.suspending_late():
        await scene.recover()

    await scene.assert_suspended()


@in_virtual_time
async def test_a_build_that_began_before_the_loss_cannot_end_with_lost_fingerprints(monkeypatch):
    scene = await start(is_indexed=False)
    await scene.fill(G2, range(20))
    verify, may_continue = duplicates.verify, asyncio.Event()

    async def verify_and_lose_the_guards(*arguments):
        monkeypatch.setattr(duplicates, "verify", verify)
        await scene.leave_a_follower_behind()
        assert await verify(*arguments) is None
        await asyncio.sleep(0.1)
        await scene.lose_the_majority()
        async with scene.suspending_late():
            await scene.recover()
            may_continue.set()
            await asyncio.sleep(3)
            catalog = PrefixIndexes(scene.kv._internals, b"user/", 5)
            (index,) = (await catalog._read_copies(waits_for_losses=False)).indexes
            assert index.state is not IndexState.READY

    async def verify_once(*arguments):
        losing.append(asyncio.ensure_future(verify_and_lose_the_guards(*arguments)))
        await may_continue.wait()

    losing = []
    monkeypatch.setattr(duplicates, "verify", verify_once)
    while not losing or not losing[0].done():
        with suppress(Unavailable, OutcomeUnknown, SessionError):
            await scene.users.create_index("email", unique=True)
        await asyncio.sleep(0.1)
    await losing[0]

    await scene.assert_rebuilds()


@in_virtual_time
async def test_a_rebuild_that_finds_a_revived_holder_keeps_the_index():
    scene = await start()
    (revived,) = await scene.fill(G1, [7])
    await scene.leave_a_follower_behind()
    await scene.users.delete(revived)
    (successor,) = await scene.fill(G2, [7])
    await asyncio.sleep(0.1)
    await scene.lose_the_majority()
    async with scene.suspending_late():
        await scene.recover()
        with pytest.raises(Unavailable):
            await scene.users.create_index("email", unique=True, timeout=2)

    for _ in range(2):
        with pytest.raises(UniqueViolation) as raised:
            await scene.users.create_index("email", unique=True)
        assert {raised.value.key, raised.value.holder} == {
            f"user/{key}".encode() for key in (revived, successor)
        }
        with pytest.raises(UniqueViolation):
            await scene.users.put("third", {"email": 7})

    await scene.users.put(revived, {"email": 8})
    await scene.assert_rebuilds()


@pytest.mark.long
@in_virtual_time
async def test_a_rebuild_that_dies_after_any_step_admits_no_duplicate():
    scene = await start()
    await scene.fill(G2, range(4))
    keys = [await scene.key_in(gid) for gid in (G1, G1, G2, G2)]
    await scene.lose_the_group()
    await scene.abandon()

    states = set()
    async with scene.duplicating(range(4), keys):
        for turn in count(1):
            with suppress(TimeoutError):
                async with asyncio.timeout(turn * 0.004):
                    await scene.users.create_index("email", unique=True)
            await asyncio.sleep(0.1)
            states.add((await scene.users.indexes())[0].state)
            if "ready" in states:
                break

    assert states == {"suspended", "rechecking", "ready"}
    await scene.assert_rebuilds()


@pytest.mark.long
@in_virtual_time
async def test_a_late_repetition_of_the_suspension_spares_the_rebuilt_index(monkeypatch):
    calls, suspend = [], IndexSuspender._suspend
    monkeypatch.setattr(IndexSuspender, "_suspend", lambda *a: calls.append(a) or suspend(*a))
    scene = await start()
    await scene.lose_the_group()
    await scene.abandon()
    await scene.assert_suspended()
    await scene.assert_rebuilds()

    await suspend(*calls[0])

    assert await scene.users.indexes() == [(("email",), True, "ready")]


@pytest.mark.long
@in_virtual_time
async def test_a_suspended_index_admits_writes_without_a_new_value():
    scene = await start()
    kept, cleared, deleted = await scene.fill(G2, range(3))
    await scene.lose_the_group()
    await scene.abandon()
    await scene.assert_suspended()

    await scene.users.put(cleared, {"email": None})
    await scene.users.delete(deleted)
    with pytest.raises(NoIndex, match=CALL):
        await scene.users.put_many({kept: {"email": 0, "age": 1}, "a": {"email": 9}})

    assert [each async for each in scene.users.values()] == [
        {"email": 0, "age": 1}, {"email": None},
    ]  # fmt: skip


@pytest.mark.long
@in_virtual_time
async def test_only_records_wait_while_another_group_is_down():
    scene = await start(is_indexed=False)
    key = await scene.key_in(G1)
    await scene.leave_a_follower_behind()
    await scene.lose_the_majority()
    scene.world.lose(*scene.world.replicas(G2))
    await scene.recover()

    await scene.kv.put(f"user/{key}", "text")
    with pytest.raises(Unavailable):
        await scene.users.put(key, {"email": 1}, timeout=12)
    for node in scene.world.replicas(G2):
        await node.start()
    await scene.users.put(key, {"email": 1}, timeout=20)

    scene.world.lose(*scene.world.replicas(G2), survivor := scene.world.cluster.leader(G1))
    await survivor.start()
    await scene.users.put(key, {"email": 2})


@pytest.mark.long
@in_virtual_time
async def test_a_loss_spares_the_index_of_a_hash_tag_in_another_group():
    scene = await start()
    for prefix in (f"{{{number}}}/" for number in count()):
        if await scene.gid_of(prefix.encode()) == G2:
            break
    await scene.kv.view(prefix).create_index("email", unique=True)
    await scene.lose_the_group()
    await scene.abandon()

    await scene.assert_suspended()
    await scene.kv.view(prefix).put("a", {"email": 1})


@dataclass
class User:
    email: int


@pytest.mark.long
@pytest.mark.parametrize("model", [User, None])
@in_virtual_time
async def test_the_index_of_a_model_is_rebuilt_with_or_without_the_model(model):
    scene = await start(is_indexed=False)
    users = scene.kv.view("user/", User)
    await users.create_index("email", unique=True)
    (holder,) = await scene.fill(G2, [7])
    await scene.lose_the_group()
    await scene.abandon()
    await scene.assert_suspended()

    await (users if model else scene.users).create_index("email", unique=True)

    assert await users.where(email=7).first() == (holder, User(7))
    with pytest.raises(UniqueViolation):
        await users.put("other", User(7))
