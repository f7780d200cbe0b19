"""Tests for when a log store's writes complete, and for what happens while they are in flight."""

import asyncio
from itertools import product

import pytest

from labrpc.sim.loop import run
from raft.disk.log_store import ReplicaRefused
from raft.disk.promise import PROMISE_LAG_SECONDS
from raft.types import GroupUuid
from tests.support.stepped_storage import SteppedStorage, settle
from tests.support.storage import G1, G2, TWO_VOTERS, entries, meta, one_group, record, vote

PROMISED_WRITES = {
    "term": lambda store: store.save(G1, vote(3), []),
    "vote in the same term": lambda store: store.save(G1, vote(2, 1), []),
    "vote with entries": lambda store: store.save(G1, vote(3, 1), entries(2, "3")),
    "snapshot of a later term": lambda store: store.reset(G1, meta(5, 3)),
    "new replica": lambda store: store.create_replica(record(2), meta(0, 0)),
    "dropped replica": lambda store: store.drop_replica(G1),
}


@pytest.mark.parametrize("name", PROMISED_WRITES)
def test_change_of_a_vote_or_replica_waits_for_the_log_and_then_for_the_promise(name: str) -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1")
        await store.save(G1, vote(2), [])
        storage.log_writes.pause()
        storage.promise_writes.pause()

        done = PROMISED_WRITES[name](store)

        await asyncio.sleep(2 * PROMISE_LAG_SECONDS)
        assert not storage.promise_writes.in_flight
        await storage.log_writes.complete_next()
        assert not done.done()
        await storage.promise_writes.complete_next()
        assert done.done()
        votes = [(each.gid, each.replica, store.hard_state(each.gid)) for each in store.replicas()]
        assert list(storage.promise().promises) == votes

    run(main())


def test_saves_complete_in_order_and_wait_only_for_the_votes_of_their_group() -> None:
    async def check(saves: tuple[tuple[int, bool], ...]) -> None:
        storage = SteppedStorage()
        store = await one_group(storage, term=1)
        await store.create_replica(record(2), meta(0, 0), vote(1))
        storage.promise_writes.pause()
        completed: dict[int, list[int]] = {G1: [], G2: []}
        terms: dict[int, list[int]] = {G1: [], G2: []}
        for gid, raises_term in saves:
            term, index = store.hard_state(gid).term + raises_term, store.last(gid).index + 1
            done = store.save(gid, vote(term) if raises_term else None, entries(index, str(term)))
            done.add_done_callback(lambda _, gid=gid, index=index: completed[gid].append(index))
            terms[gid].append(term)
            await settle()

        while True:
            for gid, _, promised in storage.promise().promises:
                covered = [at for at, term in enumerate(terms[gid], 1) if term <= promised.term]
                assert completed[gid] == covered, saves
            if not storage.promise_writes.in_flight:
                break
            await storage.promise_writes.complete_next()
        assert len(completed[G1] + completed[G2]) == len(saves), saves

    async def main() -> None:
        for saves in product(product([G1, G2], [False, True]), repeat=3):
            await check(saves)

    run(main())


@pytest.mark.parametrize("first_write", ["vote", "entries", "sweep"])
def test_promise_never_covers_a_later_write_that_is_still_in_flight(first_write: str) -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1")
        await store.create_replica(record(2), meta(0, 0))
        await store.drop_replica(G2)
        before = storage.promise().write_number
        storage.log_writes.pause()
        if first_write == "sweep":
            assert store.sweep(1)
        else:
            store.save(G1, vote(2) if first_write == "vote" else None, entries(2, "1"))
        durable = store.hard_state(G1)
        store.save(G1, vote(3, 1), [])

        await storage.log_writes.complete_next()
        await asyncio.sleep(2 * PROMISE_LAG_SECONDS)

        assert storage.promise().write_number == before + 1
        assert (await storage.after_crash().open()).hard_state(G1) == durable

    run(main())


def test_failed_save_is_never_promised_and_does_not_fail_the_close() -> None:
    async def main() -> None:
        storage, error = SteppedStorage(), OSError("input/output error")
        store = await one_group(storage, "1")
        before = storage.promise()
        storage.log_writes.pause()
        done = store.save(G1, vote(2, 1), [])

        await storage.log_writes.fail_next(error)
        await store.close()

        assert done.exception() is error
        assert storage.promise() == before

    run(main())


def test_close_also_waits_for_a_save_that_starts_in_the_meantime() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1")
        before = storage.promise().write_number
        storage.log_writes.pause()
        store.save(G1, None, entries(2, "1"))
        closing = asyncio.ensure_future(store.close())
        await settle()
        store.save(G1, None, entries(3, "1"))

        await storage.log_writes.complete_next()
        assert not closing.done()
        await storage.log_writes.complete_next()

        await closing
        assert storage.promise().write_number == before + 2

    run(main())


def test_close_does_not_spin_on_a_save_that_was_just_canceled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gather, calls = asyncio.gather, 0

    async def gather_as_in_python_3_12(*futures: "asyncio.Future[None]") -> None:
        nonlocal calls
        calls += 1
        assert calls < 10, "close never yields to the event loop"
        if not all(future.done() for future in futures):
            await gather(*futures)

    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1")
        done = store.save(G1, vote(2, 1), [])
        done.cancel()

        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "gather", gather_as_in_python_3_12)
            await store.close()

        assert storage.promise().promises == ((G1, 1, vote(2, 1)),)

    run(main())


def test_abandoned_store_does_not_write_its_scheduled_promise() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1")
        before = storage.promise()
        await store.save(G1, None, entries(2, "1"))

        store.abandon()
        await asyncio.sleep(2 * PROMISE_LAG_SECONDS)

        assert storage.promise() == before

    run(main())


def test_replica_id_is_refused_before_its_tombstone_is_durable() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage)
        storage.log_writes.pause()
        store.drop_replica(G1)
        store.create_replica(record(1, replica=3), meta(0, 0))
        store.drop_replica(G1)

        for replica in (1, 2, 3):
            with pytest.raises(ReplicaRefused):
                store.create_replica(record(1, replica), meta(0, 0))

    run(main())


def test_crash_while_a_group_is_recreated_leaves_the_old_replica_or_the_new_one() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1")
        storage.log_writes.pause()
        store.save(G1, vote(5, 1), [])
        new = record(1, replica=2)._replace(uuid=GroupUuid(b"n" * 16))
        membership = TWO_VOTERS._replace(voters=TWO_VOTERS.voters[1:])
        recreating = asyncio.ensure_future(store.recreate_group(new, membership))
        await settle()

        for replica, state, tombstone in [(record(), vote(5, 1), 0), (new, vote(6), 1)]:
            await storage.log_writes.complete_next()
            assert store.tombstone(G1) == 1
            assert storage.promise().promises == ((G1, replica.replica, state),)
            recovered = await storage.after_crash().open()
            assert (recovered.record(G1), recovered.hard_state(G1)) == (replica, state)
            assert recovered.tombstone(G1) == tombstone
        await recreating

    run(main())


def test_recreation_keeps_waiting_for_its_vote_when_the_save_of_another_group_fails() -> None:
    async def main() -> None:
        storage, error = SteppedStorage(), OSError("input/output error")
        store = await one_group(storage, "1")
        await store.create_replica(record(2), meta(0, 0))
        storage.log_writes.pause()
        other = store.save(G2, vote(1), [])
        store.save(G1, vote(5, 1), [])
        new = record(1, replica=2)._replace(uuid=GroupUuid(b"n" * 16))
        membership = TWO_VOTERS._replace(voters=TWO_VOTERS.voters[1:])
        recreating = asyncio.ensure_future(store.recreate_group(new, membership))
        await settle()

        await storage.log_writes.fail_next(error)

        assert other.exception() is error
        assert (recreating.done(), store.record(G1)) == (False, record())

    run(main())


def test_canceled_save_that_fails_raises_nothing_in_the_event_loop() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1")
        storage.log_writes.pause()
        store.save(G1, None, entries(2, "1")).cancel()

        await storage.log_writes.fail_next(OSError("input/output error"))

        assert not asyncio.get_running_loop().failures

    run(main())


def test_close_returns_as_soon_as_the_last_save_is_durable() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1")
        storage.log_writes.pause()
        store.save(G1, None, entries(2, "1"))
        closing = asyncio.ensure_future(store.close())
        await settle()

        await storage.log_writes.complete_next()

        assert closing.done()

    run(main())
