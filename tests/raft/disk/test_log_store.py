"""Tests for the log store: the guarantees of a save and the validation at startup."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import pytest

from labrpc.sim.loop import run
from raft.disk.log_store import SWEEP_ROWS_MAX, LogStore, NodeIdentity, ReplicaRefused
from raft.disk.promise import find_promise
from raft.disk.records import (
    BOOT_KEY,
    HARD_STATE,
    IDENTITY_KEY,
    REPLICA,
    START,
    TAIL,
    WRITE_NUMBER_KEY,
    decode_number,
    encode_hard_state,
    encode_number,
    entry_key,
    group_key,
    seal,
)
from raft.errors import Compacted, DataUnusable
from raft.ports import Write
from raft.types import GroupId, HardState, Index, NodeId, ReplicaId, SnapshotMeta
from tests.support.storage import (
    G1,
    G2,
    IDENTITY,
    ONE_VOTER,
    TWO_VOTERS,
    Storage,
    entries,
    entry,
    entry_id,
    held,
    loaded,
    meta,
    one_group,
    record,
    vote,
)

EVERYTHING = 1 << 30
SLOTS = ("promise.0", "promise.1")


# Saving and reading


def test_new_store_has_identity_and_no_replicas() -> None:
    async def main() -> None:
        storage = Storage()
        store = await storage.create()
        assert (store.identity, store.replicas(), store.boot) == (IDENTITY, [], 1)

        store = await storage.reopen(store)
        assert (store.identity, store.replicas(), store.boot) == (IDENTITY, [], 2)

    run(main())


def test_saved_entries_and_hard_state_survive_crash() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1 2")
        await store.create_replica(record(2, replica=3), meta(0, 0, TWO_VOTERS))
        await store.save(G2, vote(5, 3), [])

        store = await storage.crash(store)

        assert store.replicas() == [record(), record(2, replica=3)]
        one, two = store.load(G1), store.load(G2)
        assert (one.record, one.hard_state, one.start) == (record(), vote(2, 1), meta(0, 0))
        assert list(one.entries) == entries(1, "1 1 2")
        assert (two.hard_state, two.start) == (vote(5, 3), meta(0, 0, TWO_VOTERS))
        assert list(two.entries) == []

    run(main())


@pytest.mark.parametrize("first", [1, 2, 3, 4, 5])
def test_save_replaces_conflicting_suffix(first: int) -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1 1 1 1")
        before = store.bytes(G1)

        await store.save(G1, vote(2), entries(first, "2"))

        expected = [*entries(1, "1 1 1 1")[: first - 1], *entries(first, "2")]
        assert store.read(G1, Index(1), Index(first + 1), EVERYTHING) == tuple(expected)
        assert store.last(G1) == (first, 2)
        assert before - store.bytes(G1) == (5 - first) * (16 + len(b"1/1"))
        store = await storage.crash(store)
        assert loaded(store) == expected

    run(main())


def test_loading_a_log_again_does_not_count_its_entries_twice() -> None:
    async def main() -> None:
        store = await one_group(Storage(), "1 1 1")
        before = store.bytes(G1)

        assert loaded(store) == entries(1, "1 1 1")
        assert store.bytes(G1) == before

    run(main())


def test_a_replica_is_fenced_at_once_and_keeps_its_log() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        assert not store.is_fenced(G1)

        saved = store.fence_replica(G1)

        assert store.is_fenced(G1)
        await saved
        store = await storage.crash(store)
        assert store.is_fenced(G1) and loaded(store) == entries(1, "1 1")

    run(main())


def test_in_flight_entries_can_be_read_and_replaced() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")

        saves = [store.save(G1, vote(1, 1), entries(3, "1 1 1"))]
        assert store.read(G1, Index(1), Index(6), EVERYTHING) == tuple(entries(1, "1 1 1 1 1"))
        saves.append(store.save(G1, vote(3), entries(4, "3")))
        assert store.read(G1, Index(2), Index(5), EVERYTHING) == tuple(entries(2, "1 1 3"))
        assert store.term_at(G1, Index(4)) == 3
        await asyncio.sleep(0)  # the first two saves are now in flight
        saves.append(store.save(G1, None, entries(2, "3")))
        assert store.read(G1, Index(1), Index(3), EVERYTHING) == tuple(entries(1, "1 3"))
        await asyncio.gather(*saves)

        assert store.read(G1, Index(1), Index(3), EVERYTHING) == tuple(entries(1, "1 3"))
        store = await storage.crash(store)
        assert loaded(store) == entries(1, "1 3")

    run(main())


def test_read_respects_byte_limit_but_returns_one_entry() -> None:
    async def main() -> None:
        store = await one_group(Storage())
        rows = [entry(index, 1, bytes(100)) for index in range(1, 6)]
        await store.save(G1, vote(1), rows)

        assert store.read(G1, Index(2), Index(6), 250) == tuple(rows[1:3])
        assert store.read(G1, Index(2), Index(6), 200) == tuple(rows[1:3])
        assert store.read(G1, Index(2), Index(6), 1) == tuple(rows[1:2])
        assert store.read(G1, Index(2), Index(4), EVERYTHING) == tuple(rows[1:3])
        assert store.read(G1, Index(2), Index(2), EVERYTHING) == ()

    run(main())


def test_bytes_count_term_index_payload_and_hard_state() -> None:
    """The count is the labs' `PersistBytes`, which excludes framing and keys."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage)
        assert store.bytes(G1) == 16

        await store.save(G1, vote(1), [entry(1, 1, bytes(10)), entry(2, 1, bytes(20))])
        assert store.bytes(G1) == 16 + (16 + 10) + (16 + 20)
        await store.compact(G1, meta(1, 1))
        assert store.bytes(G1) == 16 + (16 + 20)
        store = await storage.crash(store)
        loaded(store)
        assert store.bytes(G1) == 16 + (16 + 20)

    run(main())


def test_floor_is_lowest_index_within_entry_and_byte_limits() -> None:
    """Compare with brute force for every limit, including after compaction and in an empty log."""

    async def main() -> None:
        store = await one_group(Storage())
        assert store.tail_start(G1, 0, 0) == store.tail_start(G1, 9, 99) == 0
        sizes = [0, 30, 5, 200, 1, 64, 7]
        await store.save(G1, vote(1), [entry(at, 1, bytes(n)) for at, n in enumerate(sizes, 1)])

        for start in (0, 3, 7):
            if start:
                await store.compact(G1, meta(start, 1))
            for entries_max in range(9):
                for bytes_max in range(420):
                    floor = next(
                        index
                        for index in range(start, 8)
                        if 7 - index <= entries_max
                        and sum(16 + n for n in sizes[index:]) <= bytes_max
                    )
                    assert store.tail_start(G1, entries_max, bytes_max) == floor
            for index in range(start, 8):
                cut = sum(16 + n for n in sizes[start:index])
                assert store.bytes_up_to(G1, Index(index)) == cut

    run(main())


# Compaction and reset


def test_compacted_log_keeps_suffix_and_accepts_appends() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1 2 2 2")

        await store.compact(G1, meta(3, 2, TWO_VOTERS))
        with pytest.raises(Compacted):
            store.read(G1, Index(3), Index(5), EVERYTHING)
        assert store.read(G1, Index(4), Index(6), EVERYTHING) == tuple(entries(4, "2 2"))
        await store.save(G1, None, entries(6, "2"))

        store = await storage.crash(store)
        saved = store.load(G1)
        assert saved.start == meta(3, 2, TWO_VOTERS)
        assert list(saved.entries) == entries(4, "2 2 2")

    run(main())


def test_fully_compacted_log_accepts_appends() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        await store.compact(G1, meta(2, 1))
        await store.save(G1, None, entries(3, "1"))
        store = await storage.crash(store)
        assert loaded(store) == entries(3, "1")

    run(main())


def test_compacted_entries_are_deleted_in_slices() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage)
        await store.save(G1, vote(1), [entry(index, 1) for index in range(1, 1001)])

        def below() -> int:
            lo, hi = entry_key(G1, 0), entry_key(G1, 991)
            return sum(1 for key in storage.drive.durable("log") if lo <= key < hi)

        await store.compact(G1, meta(990, 1))
        assert below() == 990 - 256
        store = await storage.crash(store)  # the restart finds the remaining rows
        assert held(store)[0] == (991, 1)
        for index in range(1001, 1004):
            await store.save(G1, None, [entry(index, 1)])
        assert below() == 0
        await store.compact(G1, meta(1003, 1))
        await store.save(G1, None, [entry(1004, 1)])
        assert sum(1 for key in storage.drive.durable("log") if key[:1] == b"e") == 1

    run(main())


def test_compacted_entries_of_idle_log_are_swept() -> None:
    """Invariant B7: compacted entries are deleted even if their group never saves again."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage)
        await store.create_replica(record(2), SnapshotMeta(membership=ONE_VOTER))
        for gid in (G1, G2):
            await store.save(gid, vote(1), [entry(index, 1) for index in range(1, 401)])
            await store.compact(gid, meta(390, 1))
        assert entry_rows(storage) == 2 * (400 - 256)
        store = await storage.crash(store)

        assert store.sweep(200)
        await asyncio.sleep(0.01)
        assert entry_rows(storage) == 2 * (400 - 256) - 200, (
            "one slice is deleted, across all groups"
        )
        assert store.sweep(200)
        assert not store.sweep(200)
        store = await storage.crash(await storage.reopen(store))

        assert entry_rows(storage) == 20
        assert loaded(store, G1) == loaded(store, G2) == entries(391, " ".join("1" * 10))

    run(main())


@pytest.mark.parametrize(
    "start",
    [
        pytest.param(meta(9, 4, TWO_VOTERS), id="past the end of the log"),
        pytest.param(meta(3, 4, TWO_VOTERS), id="within the log, with another term"),
        pytest.param(meta(5, 4, TWO_VOTERS), id="at its end"),
    ],
)
def test_a_reset_drops_the_whole_log(start: SnapshotMeta) -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1 2 2 2", term=4)

        await store.reset(G1, start)
        assert store.last(G1) == start.last
        assert store.bytes(G1) == 16
        store = await storage.crash(store)
        assert store.load(G1).start == start
        assert loaded(store) == []
        await store.save(G1, None, entries(start.last.index + 1, "4 4"))
        store = await storage.crash(store)
        assert loaded(store) == entries(start.last.index + 1, "4 4")
        rows = [key for key in storage.drive.durable("log") if key[:1] == b"e"]
        assert len(rows) == 2, "the old log's rows must be swept"

    run(main())


def test_reset_raises_term_to_snapshot_term() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1", term=2)
        await store.reset(G1, meta(9, 5))
        store = await storage.crash(store)
        assert store.hard_state(G1) == vote(5)
        await store.reset(G1, meta(12, 5))
        await store.save(G1, vote(5, 2), [])
        await store.reset(G1, meta(15, 5))
        assert store.hard_state(G1) == vote(5, 2), "a vote in the same term must be kept"

    run(main())


def test_compaction_with_wrong_term_asserts() -> None:
    async def main() -> None:
        store = await one_group(Storage(), "1 1 2")
        with pytest.raises(AssertionError):
            store.compact(G1, meta(3, 1))

    run(main())


@pytest.mark.parametrize(
    ("first", "terms"),
    [
        pytest.param(5, "2", id="a gap"),
        pytest.param(1, "1", id="below the start"),
        pytest.param(4, "1", id="a term that falls"),
    ],
)
def test_noncontiguous_entries_assert(first: int, terms: str) -> None:
    async def main() -> None:
        store = await one_group(Storage(), "1 1 2")
        await store.compact(G1, meta(1, 1))
        with pytest.raises(AssertionError):
            store.save(G1, None, entries(first, terms))

    run(main())


@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param(vote(5, 1), vote(4, 0), id="a term that falls (R12)"),
        pytest.param(vote(5, 1), vote(5, 2), id="a second vote in a term (R2)"),
        pytest.param(vote(5, 1), vote(5, 0), id="a vote forgotten"),
    ],
)
def test_hard_state_never_regresses(old: HardState, new: HardState) -> None:
    async def main() -> None:
        store = await one_group(Storage())
        await store.save(G1, old, [])
        with pytest.raises(AssertionError):
            store.save(G1, new, [])

    run(main())


# Replicas


def test_a_dropped_replica_leaves_a_tombstone() -> None:
    async def main() -> None:
        storage = Storage()
        store = await storage.create()
        await store.create_replica(record(1, replica=4), SnapshotMeta())
        await store.save(G1, vote(1), entries(1, "1 1"))

        dropped = store.drop_replica(G1)
        with pytest.raises(ReplicaRefused):
            store.create_replica(record(1, replica=4), SnapshotMeta())
        await dropped

        store = await storage.crash(store)
        assert (store.replicas(), store.tombstone(G1)) == ([], 4)
        for used in (1, 4):
            with pytest.raises(ReplicaRefused):
                store.create_replica(record(1, replica=used), SnapshotMeta())
        await store.create_replica(record(1, replica=5), SnapshotMeta())
        with pytest.raises(ReplicaRefused):
            store.create_replica(record(1, replica=6), SnapshotMeta())
        store = await storage.crash(store)
        assert store.replicas() == [record(1, replica=5)]
        assert loaded(store) == []

    run(main())


def test_a_dropped_log_is_swept_in_slices_across_crashes() -> None:
    """Deleting a whole log in one batch would delay every other group on the node."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, " ".join(["1"] * 10), term=1)
        await store.drop_replica(G1)
        assert entry_rows(storage) == 10

        store.sweep(4)
        await asyncio.sleep(0.01)
        assert entry_rows(storage) == 6
        store = await storage.crash(store)
        assert (store.replicas(), entry_rows(storage)) == ([], 6)
        assert store.sweep(4) and store.sweep(4)
        assert not store.sweep(4)
        await store.close()
        assert entry_rows(storage) == 0
        assert [key for key in storage.drive.durable("log") if key[:1] == b"g"] == []

    run(main())


def test_drop_also_deletes_unswept_compacted_entries() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, " ".join("1" * 2 * SWEEP_ROWS_MAX))
        await store.compact(G1, meta(2 * SWEEP_ROWS_MAX - 1, 1))
        assert entry_rows(storage) == SWEEP_ROWS_MAX
        await store.drop_replica(G1)

        while store.sweep(100):
            pass

        await store.close()
        assert entry_rows(storage) == 0

    run(main())


def test_sweep_skips_index_gap_left_by_reset() -> None:
    """A reset far beyond the end of the log leaves a gap in the indexes that has no rows."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        deleted: list[bytes] = []
        sync = store._disk.sync

        def counting(batch: Sequence[Write]) -> "asyncio.Future[None]":
            deleted.extend(key for key, value in batch if value is None)
            return sync(batch)

        store._disk.sync = counting  # type: ignore[method-assign]
        await store.reset(G1, meta(1_000_000, 1))
        for at in range(1_000_001, 1_000_004):
            await store.save(G1, None, entries(at, "1"))
        store.compact(G1, meta(1_000_002, 1))
        await store.save(G1, None, entries(1_000_004, "1"))
        assert not store.sweep(100)

        assert sorted(set(deleted)) == [
            entry_key(G1, Index(at)) for at in (1, 2, 1_000_001, 1_000_002)
        ]
        await store.close()

    run(main())


def test_recreated_replica_does_not_inherit_entries() -> None:
    """The old replica's tombstone is deleted in the batch that creates the new replica."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1 1 1", term=1)
        store.drop_replica(G1)
        store.sweep(1)
        await store.create_replica(record(1, replica=9), SnapshotMeta())
        await store.save(G1, vote(3), entries(1, "3 3"))
        assert not store.sweep(9)
        store = await storage.crash(store)
        assert loaded(store) == entries(1, "3 3")
        assert entry_rows(storage) == 2

    run(main())


def entry_rows(storage: Storage) -> int:
    return sum(key[:1] == b"e" for key in storage.drive.durable("log"))


def test_crash_between_drop_and_promise_write_is_not_data_loss() -> None:
    """The promise still lists the replica, and the tombstone shows that it was dropped."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1", term=3)
        store.drop_replica(G1)
        await asyncio.sleep(0.0003)  # the log is synced, and the promise write is in flight
        store = await storage.crash(store)
        assert store.replicas() == []

    run(main())


def test_promise_omits_dropped_replicas() -> None:
    """Otherwise the promise would grow with every replica that the node has ever held."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1", term=3)
        await store.create_replica(record(2), SnapshotMeta())
        await store.save(G2, vote(1, 1), [])
        await store.drop_replica(G1)
        await store.close()
        storage.drive.crash()
        promise = find_promise([storage.drive.slot(name) for name in SLOTS]).promise
        assert promise is not None
        assert promise.promises == ((G2, ReplicaId(1), vote(1, 1)),)

    run(main())


# The promise


def test_vote_waits_for_promise_write_but_entries_do_not() -> None:
    """Whenever a vote's future resolves, the promise that a crash would leave contains the vote."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage)
        loop = asyncio.get_running_loop()
        sync = storage.drive.sync_seconds

        begun = loop.time()
        await store.save(G1, None, [entry(1, 0)])
        assert loop.time() - begun == pytest.approx(sync)

        begun = loop.time()
        voted = store.save(G1, vote(1, 1), [])
        behind = store.save(G1, None, entries(2, "1"))
        await voted
        assert loop.time() - begun == pytest.approx(2 * sync)
        assert behind.done(), "an entry after a vote reveals the vote's term, so it waits too"

    run(main())


def test_concurrent_saves_share_one_sync_and_promise_write() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage)
        await store.create_replica(record(2), SnapshotMeta())
        await asyncio.sleep(1)
        before = storage.drive.syncs

        saves = [store.save(gid, vote(1, 1), entries(1, "1 1")) for gid in (G1, G2)]
        await asyncio.gather(*saves)

        assert storage.drive.syncs - before == 2

    run(main())


def test_promise_covers_entries_within_100_ms() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, term=1)
        await asyncio.sleep(1)
        image = storage.drive.image()
        await store.save(G1, None, entries(1, "1"))
        records = dict(storage.drive.image().records)
        await asyncio.sleep(0.11)
        assert storage.drive.image().records != records
        await asyncio.sleep(1)
        settled = storage.drive.syncs
        await asyncio.sleep(10)
        assert storage.drive.syncs == settled, "an idle node writes nothing"

        storage.cut(store)
        image.records.update(storage.drive.image().records)
        storage.drive.restore(image)
        with pytest.raises(DataUnusable, match=r"ends at write 3, .* records write 4"):
            await storage.open()

    run(main())


def test_closing_writes_the_last_promise() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, term=1)
        image = storage.drive.image()
        store.save(G1, None, entries(1, "1"))
        await store.close()
        storage.drive.crash()
        image.records.update(storage.drive.image().records)
        storage.drive.restore(image)
        with pytest.raises(DataUnusable, match="the promise file"):
            await storage.open()

    run(main())


def test_replacement_stays_readable_after_earlier_save_completes() -> None:
    """Completing the first save must not discard the entries of a later save in flight."""

    async def main() -> None:
        store = await one_group(Storage(), term=1)
        first = store.save(G1, None, entries(1, "1 1"))
        await asyncio.sleep(0)
        second = store.save(G1, vote(2), entries(1, "2 2"))
        await first

        assert not second.done()
        assert list(store.read(G1, Index(1), Index(3), EVERYTHING)) == entries(1, "2 2")
        await second
        assert list(store.read(G1, Index(1), Index(3), EVERYTHING)) == entries(1, "2 2")

    run(main())


def test_promise_covers_sweep_writes() -> None:
    """A sweep is a write like any other, so a log that has lost it has lost its tail."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, " ".join("1" * 2 * SWEEP_ROWS_MAX))
        await store.compact(G1, meta(2 * SWEEP_ROWS_MAX, 1))
        await asyncio.sleep(1.0)
        assert store.sweep(100)
        await store.close()

        stored = storage.drive.durable("log")[WRITE_NUMBER_KEY]
        storage.drive.crash()
        promise = find_promise([storage.drive.slot(name) for name in SLOTS]).promise
        assert promise is not None
        assert promise.write_number == decode_number("", WRITE_NUMBER_KEY, stored)

    run(main())


def test_closing_waits_for_the_promise_of_a_vote() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage)
        voting = store.save(G1, vote(3, 1), [])
        await store.close()
        assert voting.done() and voting.exception() is None

    run(main())


def test_close_promises_writes_synced_during_last_promise() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, term=1)
        await asyncio.sleep(1)
        voted = store.save(G1, vote(2, 1), [])
        await asyncio.sleep(0)
        store.save(G1, None, entries(1, "2"))
        await voted  # the promise is durable, and the entry was synced during its write
        await store.close()
        storage.drive.crash()
        promise = find_promise([storage.drive.slot(name) for name in SLOTS]).promise
        assert promise is not None
        number = storage.drive.durable("log")[WRITE_NUMBER_KEY]
        assert promise.write_number == decode_number("", WRITE_NUMBER_KEY, number)

    run(main())


def test_truncation_does_not_look_like_loss() -> None:
    """A legitimate truncation lowers the last index but still raises the write number."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1 1 1 1")
        await store.save(G1, vote(2), entries(2, "2"))
        store = await storage.reopen(store)
        assert held(store) == [(1, 1), (2, 2)]

    run(main())


Damage = Callable[[Storage], None]


def records_of(storage: Storage) -> dict[str, bytes]:
    return storage.drive._records


def tear(name: str) -> Damage:
    def damage(storage: Storage) -> None:
        records = records_of(storage)
        records[name] = records[name][:-3] + b"xyz"

    return damage


def empty(name: str) -> Damage:
    def damage(storage: Storage) -> None:
        records_of(storage).pop(name, None)

    return damage


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(tear("promise.0"), id="first torn"),
        pytest.param(tear("promise.1"), id="second torn"),
        pytest.param(empty("promise.0"), id="first gone"),
        pytest.param(empty("promise.1"), id="second gone"),
    ],
)
@pytest.mark.parametrize("more", [0, 1], ids=["even", "odd"])
def test_one_damaged_slot_is_repaired_from_the_other(damage: Damage, more: int) -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        for term in range(2, 2 + more):
            await store.save(G1, vote(term, 1), [])
        hard_state = store.hard_state(G1)
        await store.close()
        storage.drive.crash()

        damage(storage)
        store = await storage.open()
        assert store.hard_state(G1) == hard_state
        loaded(store)
        await store.save(G1, vote(9, 1), [])
        await asyncio.sleep(1)
        await store.close()
        storage.drive.crash()

        for other in ("promise.0", "promise.1"):
            whole = records_of(storage)[other]
            empty(other)(storage)
            store = await storage.open()
            assert store.hard_state(G1) == vote(9, 1), "both slots must be valid again"
            storage.cut(store)
            records_of(storage)[other] = whole

    run(main())


@pytest.mark.parametrize("how", [tear, empty])
def test_two_damaged_slots_are_refused(how: Callable[[str], Damage]) -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        await store.close()
        storage.drive.crash()
        how("promise.0")(storage)
        how("promise.1")(storage)
        with pytest.raises(DataUnusable, match="both slots"):
            await storage.open()
        storage.drive.crash()
        with pytest.raises(DataUnusable, match="already contains a node's data"):
            await storage.create()

    run(main())


def test_rolled_back_log_is_refused() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        old = storage.drive.image()
        await store.save(G1, vote(2, 1), entries(3, "2"))
        await store.close()
        storage.drive.crash()
        old.records.update(storage.drive.image().records)
        storage.drive.restore(old)
        with pytest.raises(DataUnusable, match="replaced by an older copy"):
            await storage.open()

    run(main())


@pytest.mark.parametrize(
    ("left", "said"),
    [
        pytest.param(vote(7, 1), "the record has term 7", id="a term"),
        pytest.param(vote(8), "the record has term 8, vote 0", id="a vote"),
        pytest.param(vote(8, 2), "the record has term 8, vote 2", id="another vote"),
    ],
)
def test_a_vote_missing_from_the_log_is_refused(left: HardState, said: str) -> None:
    """The write number is not sufficient, so each group's term and vote are compared too."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        await store.create_replica(record(2), SnapshotMeta())
        await store.save(G2, vote(8, 1), [])
        await store.close()
        storage.drive.crash()
        await storage.rewrite(group_key(HARD_STATE, G2), encode_hard_state(G2, left))
        with pytest.raises(DataUnusable, match=f"group 2, term and vote: {said}"):
            await storage.open()

    run(main())


# Validation at startup: each error names the record


FLIPPED = b"flip"


@pytest.mark.parametrize(
    ("key", "value", "said"),
    [
        pytest.param(IDENTITY_KEY, FLIPPED, "node identity", id="identity flipped"),
        pytest.param(IDENTITY_KEY, None, "it is empty", id="identity gone"),
        pytest.param(WRITE_NUMBER_KEY, FLIPPED, "write number", id="write number flipped"),
        pytest.param(WRITE_NUMBER_KEY, None, "write number", id="write number gone"),
        pytest.param(BOOT_KEY, FLIPPED, "boot number", id="boot number flipped"),
        pytest.param(BOOT_KEY, None, "boot number", id="boot number gone"),
        pytest.param(group_key(REPLICA, G1), FLIPPED, "replica record", id="replica flipped"),
        pytest.param(group_key(REPLICA, G1), None, "replica 1 is missing", id="replica gone"),
        pytest.param(group_key(HARD_STATE, G1), FLIPPED, "term and vote", id="hard state flipped"),
        pytest.param(group_key(HARD_STATE, G1), None, "term and vote", id="hard state gone"),
        pytest.param(group_key(START, G1), FLIPPED, "start of the log", id="start flipped"),
        pytest.param(group_key(START, G1), None, "start of the log", id="start gone"),
        pytest.param(group_key(TAIL, G1), FLIPPED, "end of the log", id="end flipped"),
        pytest.param(group_key(TAIL, G1), None, "end of the log", id="end gone"),
        pytest.param(entry_key(G1, 1), FLIPPED, "group 1, entry 1", id="first entry flipped"),
        pytest.param(entry_key(G1, 1), None, "group 1, entry 1", id="first entry gone"),
        pytest.param(entry_key(G1, 3), FLIPPED, "group 1, entry 3", id="middle entry flipped"),
        pytest.param(entry_key(G1, 3), None, "group 1, entry 3", id="middle entry gone"),
        pytest.param(entry_key(G1, 5), FLIPPED, "group 1, entry 5", id="last entry flipped"),
        pytest.param(entry_key(G1, 5), None, "group 1, entry 5", id="last entry gone"),
        pytest.param(entry_key(G1, 6), b"", "group 1, entry 6", id="an entry too many"),
    ],
)
def test_damaged_record_error_names_the_record(key: bytes, value: bytes | None, said: str) -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1 1 2 2")
        await store.close()
        storage.drive.crash()
        if value == FLIPPED:
            storage.drive.flip_bit("log", key)
        else:
            await storage.rewrite(key, value)

        with pytest.raises(DataUnusable, match=said) as refused:
            loaded(await storage.open())
        assert "add it again" in str(refused.value) or "newer version" in str(refused.value)

    run(main())


def test_any_bit_flip_in_an_entry_is_detected() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1 1")
        key = entry_key(G1, 2)
        raw = storage.drive.durable("log")[key]
        await store.close()
        storage.drive.crash()

        for bit in range(len(raw) * 8):
            damaged = bytearray(raw)
            damaged[bit // 8] ^= 1 << bit % 8
            await storage.rewrite(key, bytes(damaged))
            store = await storage.open()
            with pytest.raises(DataUnusable, match="group 1, entry 2"):
                loaded(store)
            with pytest.raises(DataUnusable, match="group 1, entry 2"):
                store.read(G1, Index(2), Index(3), EVERYTHING)
            storage.cut(store)

    run(main())


def test_entry_term_above_stored_term_is_refused() -> None:
    """The replica could otherwise vote a second time in the term of its own entries."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        await store.save(G1, None, entries(3, "2"))
        store = await storage.reopen(store)
        with pytest.raises(DataUnusable, match="term and vote: the stored term is 1, but entry 3"):
            loaded(store)

    run(main())


def test_entry_that_breaks_hash_chain_is_refused() -> None:
    """The row is intact, but was written after different predecessors."""

    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1 1")
        old = storage.drive.durable("log")[entry_key(G1, 3)]
        await store.save(G1, vote(2), entries(2, "2 2"))
        await store.close()
        storage.drive.crash()
        await storage.rewrite(entry_key(G1, 3), old)
        with pytest.raises(DataUnusable, match="entry 3: the hash chain breaks here"):
            loaded(await storage.open())

    run(main())


def test_row_copied_from_another_group_is_refused() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        await store.create_replica(record(2), SnapshotMeta(membership=ONE_VOTER))
        await store.save(G2, vote(1, 1), entries(1, "1 1"))
        rows = storage.drive.durable("log")
        await store.close()
        storage.drive.crash()

        for ours, others, said in (
            (group_key(HARD_STATE, G1), group_key(HARD_STATE, G2), "group 1, term and vote"),
            (group_key(TAIL, G1), group_key(TAIL, G2), "group 1, end of the log"),
            (entry_key(G1, 1), entry_key(G2, 1), "group 1, entry 1"),
        ):
            await storage.rewrite(ours, rows[others])
            with pytest.raises(DataUnusable, match=said):
                loaded(await storage.open())
            storage.drive.crash()
            await storage.rewrite(ours, rows[ours])
        assert held(await storage.open()) == [(1, 1), (2, 1)]

    run(main())


def test_newer_format_is_reported_as_unsupported_not_damaged() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        await store.close()
        storage.drive.crash()
        key = group_key(HARD_STATE, G1)
        await storage.rewrite(key, seal(key, b"\x02something new"))
        with pytest.raises(DataUnusable, match=r"has format 2, .* Start the newer version"):
            await storage.open()

    run(main())


def test_the_mark_of_users_survives_a_crash_and_changes_no_log() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        before = held(store)
        assert not store.has_users
        await store.mark_users()
        store.abandon()
        storage.drive.crash()

        again = await storage.open()

        assert held(again) == before
        assert again.identity == store.identity and again.has_users

    run(main())


def test_a_number_out_of_range_is_refused() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        await store.close()
        storage.drive.crash()
        await storage.rewrite(WRITE_NUMBER_KEY, encode_number(WRITE_NUMBER_KEY, 2**63))
        with pytest.raises(DataUnusable, match="write number: the number is out of range"):
            await storage.open()

    run(main())


@pytest.mark.parametrize(
    ("identity", "said"),
    [
        (NodeIdentity(b"x" * 16, NodeId("n1")), "not to node n1 of cluster 7878"),
        (NodeIdentity(b"c" * 16, NodeId("n2")), "not to node n2"),
    ],
)
def test_directory_of_another_node_is_refused(identity: NodeIdentity, said: str) -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        await store.close()
        storage.drive.crash()
        with pytest.raises(DataUnusable, match=said):
            await storage.open(identity)

    run(main())


def test_slots_of_another_node_are_refused() -> None:
    async def main() -> None:
        storage, other = Storage(), Storage()
        await (await one_group(storage, "1 1")).close()
        slots = (other.drive.slot("promise.0"), other.drive.slot("promise.1"))
        stranger = NodeIdentity(b"c" * 16, NodeId("n2"))
        await (await LogStore.create(other.log_disk(), slots, stranger)).close()
        storage.drive.crash()
        records_of(storage).update(records_of(other))
        with pytest.raises(DataUnusable, match="files were swapped"):
            await storage.open()

    run(main())


def test_opening_uninitialized_store_fails_and_writes_nothing() -> None:
    async def main() -> None:
        storage = Storage()
        with pytest.raises(DataUnusable, match="not initialized"):
            await storage.open()
        assert (storage.drive.syncs, dict(storage.drive.durable("log"))) == (0, {})

    run(main())


def test_creation_never_overwrites() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1")
        storage.cut(store)
        with pytest.raises(DataUnusable, match="already contains a node's data"):
            await storage.create()
        storage.drive.crash()
        assert held(await storage.open()) == [(1, 1), (2, 1)]

    run(main())


def test_interrupted_create_can_be_retried() -> None:
    async def attempt(seed: int, seconds: float) -> str:
        storage = Storage(seed)
        task = asyncio.ensure_future(storage.create())
        await asyncio.sleep(seconds)
        task.cancel()
        storage.drive.crash()
        try:
            store = await storage.open()
        except DataUnusable:
            storage.drive.crash()
            store = await storage.create()
            await store.close()
            storage.drive.crash()
            await storage.open()
            return "created again"
        return "opened"

    async def main() -> None:
        outcomes = [await attempt(seed, step * 0.00005) for seed in range(20) for step in range(16)]
        assert set(outcomes) == {"created again", "opened"}

    run(main())


@pytest.mark.parametrize("gid", [0, 2**63 - 1])
def test_smallest_and_largest_group_ids_work(gid: int) -> None:
    async def main() -> None:
        storage = Storage()
        store = await storage.create()
        await store.create_replica(record(1)._replace(gid=GroupId(gid)), SnapshotMeta())
        await store.save(GroupId(gid), vote(1), entries(1, "1"))
        store = await storage.crash(store)
        assert loaded(store, GroupId(gid)) == entries(1, "1")

    run(main())


def test_a_failed_sync_reaches_every_waiter() -> None:
    """If the process did not exit, the driver would see every later save fail too."""

    class Failing:
        def __init__(self, disk: object) -> None:
            self._disk = disk

        def __getattr__(self, name: str) -> object:
            return getattr(self._disk, name)

        def sync(self, batch: object) -> "asyncio.Future[None]":
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            future.set_exception(OSError("input/output error"))
            return future

    async def main() -> None:
        store = await one_group(Storage(), "1 1")
        store._disk = Failing(store._disk)  # type: ignore[assignment]
        saves: list[Awaitable[None]] = [
            store.save(G1, vote(3, 1), entries(3, "3")),
            store.save(G1, None, entries(4, "3")),
        ]
        for save in saves:
            with pytest.raises(OSError, match="input/output"):
                await save

    run(main())


def test_votes_are_stored_per_group() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1")
        await store.create_replica(record(2, replica=2), SnapshotMeta())
        await asyncio.gather(store.save(G1, vote(4, 1), []), store.save(G2, vote(9, 2), []))
        store = await storage.crash(store)
        assert (store.hard_state(G1), store.hard_state(G2)) == (vote(4, 1), vote(9, 2))
        assert store.last(G1) == entry_id(1, 1)
        assert store.record(G2).replica == ReplicaId(2)

    run(main())


def test_syncs_can_be_observed_and_a_probe_changes_no_log() -> None:
    async def main() -> None:
        storage = Storage()
        store = await one_group(storage, "1 1 2")
        before, started = loaded(store), store.next_sync()
        assert (store.running_sync, started.done()) == (None, False)

        store.probe()
        store.probe()

        sync = store.running_sync
        assert started.result() is sync
        await sync
        assert store.running_sync is None, "the second probe shared the fsync"
        assert loaded(await storage.crash(store)) == before

    run(main())
