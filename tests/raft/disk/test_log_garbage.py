"""Tests for deleting more entries than one sweep covers.

Entries that could be mistaken for part of a log must be deleted at once, and all others gradually.
"""

from itertools import product

import pytest

from labrpc.sim.loop import run
from raft.disk.log_store import SWEEP_ROWS_MAX, LogStore
from raft.disk.records import DROPPED_RANGE, group_key
from raft.types import GroupId
from tests.support.stepped_storage import SteppedStorage
from tests.support.storage import G1, G2, entries, loaded, meta, one_group, record, vote

LENGTH = 4 * SWEEP_ROWS_MAX + 10
LONG_LOG = "1 " * LENGTH


async def add_group(store: LogStore, gid: GroupId, length: int) -> None:
    store.create_replica(record(gid), meta(0, 0))
    await store.save(gid, vote(1), entries(1, "1 " * length))


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("before_drop", ["nothing", "compact", "reset"])
def test_recreated_replica_deletes_the_whole_old_log_in_its_first_write(
    before_drop: str, restarts: bool
) -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, LONG_LOG)
        if before_drop == "compact":
            await store.compact(G1, meta(LENGTH - 1, 1))
        elif before_drop == "reset":
            await store.reset(G1, meta(LENGTH + 5, 1))
        await store.drop_replica(G1)
        assert store.sweep(1)
        if restarts:
            store = await storage.restart(store)
        assert len(storage.stored_indexes()) > 2 * SWEEP_ROWS_MAX
        writes = storage.log_writes.started

        await store.create_replica(record(1, replica=2), meta(0, 0))

        assert (storage.stored_indexes(), storage.log_writes.started) == ([], writes + 1)
        await store.save(G1, vote(2), entries(1, "2 2"))
        for survivor in (store, await storage.after_crash().open()):
            assert not survivor.sweep(LENGTH)
            assert loaded(survivor) == entries(1, "2 2")

    run(main())


def test_long_conflicting_suffix_is_deleted_with_its_replacement() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, LONG_LOG)

        await store.save(G1, vote(2), entries(2, "2"))

        assert loaded(await storage.after_crash().open()) == entries(1, "1 2")

    run(main())


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("index", [1, 2 * SWEEP_ROWS_MAX + 5, LENGTH - 1, LENGTH + 5])
def test_reset_deletes_later_entries_at_once_and_earlier_ones_gradually(
    index: int, restarts: bool
) -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await one_group(storage, LONG_LOG)

        await store.reset(G1, meta(index, 2))

        assert storage.stored_indexes() == [*range(SWEEP_ROWS_MAX + 1, min(index, LENGTH) + 1)]
        if restarts:
            store = await storage.restart(store)
        await store.save(G1, None, entries(index + 1, "2 2"))
        store.sweep(LENGTH)
        assert storage.stored_indexes() == [index + 1, index + 2]
        assert loaded(store) == entries(index + 1, "2 2")

    run(main())


def test_each_sweep_shares_its_limit_among_all_groups_and_spares_live_entries() -> None:
    dropped, compacted = (1, 3), (2, 4)
    live_index = SWEEP_ROWS_MAX + 4

    async def main() -> None:
        for limit, restarts in product([1, 2, 5, 10, 14], [False, True]):
            storage = SteppedStorage()
            store = await storage.create()
            for gid in dropped:
                await add_group(store, gid, 3)
                await store.drop_replica(gid)
            for gid in compacted:
                await add_group(store, gid, live_index)
                await store.compact(gid, meta(live_index - 1, 1))
            if restarts:
                store = await storage.restart(store)

            garbage = 4 * 3 + len(dropped)  # three entries per group, and the dropped ranges
            while garbage:
                assert store.sweep(limit), (limit, restarts)
                deleted = [key for key, row in storage.disk.last_batch if row is None]
                ranges = sum(key.startswith(DROPPED_RANGE) for key in deleted)
                assert min(limit, garbage) <= len(deleted) <= limit + ranges, (limit, restarts)
                garbage -= len(deleted)

            assert not store.sweep(limit), (limit, restarts)
            remaining = [storage.stored_indexes(gid) for gid in (*dropped, *compacted)]
            assert remaining == [[], [], [live_index], [live_index]], (limit, restarts)

    run(main())


def test_empty_dropped_logs_count_toward_the_limit_of_a_sweep() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        store = await storage.create()
        for gid in (G1, G2):
            await add_group(store, gid, 0)
            await store.drop_replica(gid)
        store = await storage.restart(store)

        assert [store.sweep(1) for _ in range(3)] == [True, True, False]
        assert not any(storage.disk.get(group_key(DROPPED_RANGE, gid)) for gid in (G1, G2))

    run(main())
