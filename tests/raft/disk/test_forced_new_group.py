"""Tests for re-creating a replica as the only voter of a new group, with a crash at any step."""

import asyncio

import pytest

from labrpc.sim.loop import run
from raft.core.codec import decode_membership
from raft.disk.log_store import LogStore, ReplicaRefused
from raft.types import EntryKind, GroupUuid, Index, Member, Membership, NodeId, ReplicaId, Term
from tests.support.storage import G1, Storage, loaded, meta, one_group, record, vote

NEW = GroupUuid(b"n" * 16)
REBORN = record(replica=1001)._replace(uuid=NEW)
ALONE = Membership((Member(ReplicaId(1001), NodeId("n1"), "a"),), next_id=ReplicaId(1002))


async def recreate_group(store: LogStore) -> None:
    store.hard_state(G1)
    loaded(store)
    await store.recreate_group(REBORN, ALONE)


def test_recreated_group_keeps_log_with_new_uuid_and_one_voter() -> None:
    """All entries are kept. A new entry in a later term sets the membership."""

    async def main() -> None:
        storage = Storage()
        store = await storage.reopen(await one_group(storage, "1 1 2", term=4))
        before = loaded(store)

        await store.recreate_group(REBORN, ALONE)
        store = await storage.crash(store)

        assert store.replicas() == [REBORN]
        assert store.hard_state(G1) == vote(5)
        *kept, last = loaded(store)
        assert kept == before
        assert (last.index, last.term, last.kind) == (Index(4), Term(5), EntryKind.MEMBERSHIP)
        assert decode_membership(last.data) == ALONE

    run(main())


def test_replica_ids_of_old_group_are_never_reused() -> None:
    async def main() -> None:
        storage = Storage()
        store = await storage.reopen(await one_group(storage, "1"))
        await recreate_group(store)
        store = await storage.reopen(store)
        loaded(store)

        await store.drop_replica(G1)

        with pytest.raises(ReplicaRefused, match="IDs up to 1001"):
            store.create_replica(record(replica=1), meta(0, 0))

    run(main())


@pytest.mark.parametrize("turns", range(12))
def test_recreate_group_is_atomic_across_a_crash(turns: int) -> None:
    """The node must restart in both outcomes: the promise never refers to state that is not on
    disk."""
    seen: list[bool] = []

    async def main() -> None:
        storage = Storage()
        store = await storage.reopen(await one_group(storage, "1 1 2", term=4))
        entries = loaded(store)
        recreate_group = asyncio.ensure_future(store.recreate_group(REBORN, ALONE))
        for _ in range(turns):
            await asyncio.sleep(0.00005)
        store = await storage.crash(store)
        recreate_group.cancel()
        await asyncio.gather(recreate_group, return_exceptions=True)

        reborn = store.replicas() == [REBORN]
        if reborn:
            assert loaded(store)[:3] == entries and store.hard_state(G1) == vote(5)
        else:
            assert (store.replicas(), loaded(store)) == ([record()], entries)
        seen.append(reborn)

    run(main())
    assert seen in ([True], [False])


@pytest.mark.long
def test_in_flight_vote_is_promised_under_the_old_replica_id() -> None:
    """Otherwise a crash could leave a promise for the new ID and a log with only the old ID."""
    seen: dict[bool, int] = {True: 0, False: 0}

    async def main(seed: int, moments: int) -> None:
        storage = Storage(seed)
        store = await storage.reopen(await one_group(storage, "1", term=4))
        loaded(store)
        voted = store.save(G1, vote(6, 1), [])
        recreate_group = asyncio.ensure_future(store.recreate_group(REBORN, ALONE))
        await asyncio.sleep(moments * 0.00005)
        store = await storage.crash(store)
        voted.cancel()
        recreate_group.cancel()
        await asyncio.gather(recreate_group, return_exceptions=True)

        reborn = store.replicas() == [REBORN]
        assert reborn or store.replicas() == [record()]
        assert store.hard_state(G1) in ((vote(7),) if reborn else (vote(4, 1), vote(6, 1)))
        seen[reborn] += 1

    for seed in range(16):
        for moments in range(1, 16):
            run(main(seed, moments), seed=seed)
    assert all(seen.values()), "crashes must occur both before and after the re-creation"
