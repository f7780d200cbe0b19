"""Tests for which stored states a log store accepts, and for what opening it writes."""

from contextlib import nullcontext
from itertools import product

import pytest

from labrpc.sim.loop import run
from raft.disk.promise import encode_promise, encode_replica_promise
from raft.disk.records import (
    HARD_STATE,
    REPLICA,
    TAIL,
    TOMBSTONE,
    LogTail,
    encode_entry,
    encode_hard_state,
    encode_number,
    encode_replica,
    encode_tail,
    entry_key,
    extend_chain,
    group_key,
    peek_entry,
)
from raft.errors import DataUnusable
from raft.types import HardState
from tests.support.stepped_storage import SteppedStorage
from tests.support.storage import (
    G1,
    G2,
    IDENTITY,
    entries,
    entry,
    loaded,
    meta,
    one_group,
    record,
    vote,
)

SLOT_CONTENTS = {
    "empty": b"",
    "torn": b"vow",
    "new": encode_promise(1, IDENTITY, 1, []),
    "voted": encode_promise(2, IDENTITY, 2, [encode_replica_promise(G1, 1, vote(1, 1))]),
}


async def is_accepted(storage: SteppedStorage) -> bool:
    try:
        await storage.open()
    except DataUnusable:
        assert storage.log_writes.started == storage.promise_writes.started == 0
        return False
    return True


async def promised_in_last_group(state: HardState) -> SteppedStorage:
    """Return storage whose promise lists an intact group, a dropped one, and then group 2."""
    storage = SteppedStorage()
    store = await storage.create()
    for gid in (0, G1, G2):
        await store.create_replica(record(gid, replica=2), meta(0, 0), state)
    store.drop_replica(G1)
    return storage.after_crash()


def test_creation_overwrites_only_the_slots_of_an_interrupted_creation() -> None:
    async def main() -> None:
        for names in product(SLOT_CONTENTS, repeat=2):
            storage = SteppedStorage(*(SLOT_CONTENTS[name] for name in names))
            was_used = "voted" in names or names in [("new", "new"), ("torn", "torn")]

            with pytest.raises(DataUnusable) if was_used else nullcontext():
                await storage.create()

            writes = storage.log_writes.started, storage.promise_writes.started
            assert writes == ((0, 0) if was_used else (1, 2)), names

    run(main())


def test_empty_database_counts_as_uninitialized_only_if_both_slots_are_empty() -> None:
    async def main() -> None:
        for names in product(SLOT_CONTENTS, repeat=2):
            with pytest.raises(DataUnusable) as raised:
                await SteppedStorage(*(SLOT_CONTENTS[name] for name in names)).open()

            assert ("not initialized" in str(raised.value)) == (names == ("empty", "empty")), names

    run(main())


def test_opening_promises_the_votes_of_all_groups_again() -> None:
    async def main() -> None:
        storage = await promised_in_last_group(vote(3, 1))
        before = storage.promise()

        await storage.open()

        assert storage.promise().sequence == before.sequence + 1
        assert storage.promise().promises == ((0, 2, vote(3, 1)), (G2, 2, vote(3, 1)))

    run(main())


def test_rollback_that_would_repeat_a_boot_number_is_refused() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await storage.create()
        for boot in (2, 3, 4):
            old_rows = storage.after_crash().disk.rows
            store = await storage.restart(store)
            assert store.boot == boot

            rolled_back = storage.after_crash()
            rolled_back.disk.rows = old_rows
            assert not await is_accepted(rolled_back)

    run(main())


def test_stored_vote_is_accepted_only_if_it_can_follow_the_promised_one() -> None:
    in_term = {term: [vote(term, replica) for replica in (0, 1, 2)] for term in (1, 2, 3)}
    successors = {
        vote(2): [*in_term[2], *in_term[3]],
        vote(2, 1): [vote(2, 1), *in_term[3]],
        vote(2, 2): [vote(2, 2), *in_term[3]],
    }

    async def main() -> None:
        for promised, stored in product(successors, [*in_term[1], *in_term[2], *in_term[3]]):
            storage = await promised_in_last_group(promised)
            storage.disk.rows.put(group_key(HARD_STATE, G2), encode_hard_state(G2, stored))

            expected = stored in successors[promised]
            assert await is_accepted(storage) == expected, (promised, stored)

    run(main())


def test_promised_replica_may_be_missing_only_if_a_tombstone_covers_it() -> None:
    async def main() -> None:
        for replica, tombstone in product([None, 1, 4], range(4)):
            storage = await promised_in_last_group(vote(2, 1))
            key = group_key(TOMBSTONE, G2)
            row = None if replica is None else encode_replica(record(2, replica))
            storage.disk.rows.write(
                [(group_key(REPLICA, G2), row), (key, encode_number(key, tombstone))]
            )

            assert await is_accepted(storage) == (tombstone >= 2), (replica, tombstone)

    run(main())


def test_log_that_ends_before_its_start_is_refused() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1")
        old_tail = storage.disk.get(group_key(TAIL, G1))
        await store.reset(G1, meta(2, 1))
        storage.disk.rows.put(group_key(TAIL, G1), old_tail)

        with pytest.raises(DataUnusable, match="ends before it starts"):
            await storage.after_crash().open()

    run(main())


@pytest.mark.parametrize("is_compacted", [False, True])
def test_decreasing_term_is_refused_even_with_an_intact_hash_chain(is_compacted: bool) -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "2")
        older = entry(2, 1)
        chain = extend_chain(peek_entry(G1, 1, storage.disk.get(entry_key(G1, 1)))[1], older)
        if is_compacted:
            await store.compact(G1, meta(1, 2))
        storage.disk.rows.put(entry_key(G1, 2), encode_entry(older, chain))
        storage.disk.rows.put(group_key(TAIL, G1), encode_tail(G1, LogTail(older.id, chain)))

        with pytest.raises(DataUnusable, match="entry 2: the term decreases"):
            await storage.restart(store)

    run(main())


def test_last_entry_of_a_replaced_log_is_refused_even_with_the_same_term() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1 1")
        replaced = storage.disk.get(entry_key(G1, 2))
        await store.save(G1, None, [entry(2, 1, b"other")])
        storage.disk.rows.put(entry_key(G1, 2), replaced)

        with pytest.raises(DataUnusable):
            await storage.restart(store)

    run(main())


@pytest.mark.parametrize("index", [1, 2, 3])
def test_lost_entry_is_named_by_a_read_and_at_startup(index: int) -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, "1 1 1")
        storage.disk.rows.delete(entry_key(G1, index))

        with pytest.raises(DataUnusable, match=f"entry {index}: the entry is missing"):
            store.read(G1, 1, 4, 1000)
        with pytest.raises(DataUnusable, match=f"entry {index}:"):
            await storage.restart(store)

    run(main())


def test_unverified_log_accepts_entries_only_after_a_reset() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        await one_group(storage, "1 1")
        store = await storage.after_crash().open()
        with pytest.raises(AssertionError, match="fully loaded"):
            store.save(G1, None, entries(3, "1"))
        next(store.load(G1).entries)
        with pytest.raises(AssertionError, match="fully loaded"):
            store.save(G1, None, entries(3, "1"))

        await store.reset(G1, meta(5, 1))
        await store.save(G1, None, entries(6, "1"))

        assert loaded(store) == entries(6, "1")

    run(main())


def test_creation_promises_its_own_write() -> None:
    async def main() -> None:
        storage = SteppedStorage()

        await storage.create()

        assert storage.promise().write_number == 1

    run(main())
