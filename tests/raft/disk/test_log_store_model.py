"""Compares the log store with a list of entries, for every pair of operations."""

from collections.abc import Callable
from itertools import product
from typing import NamedTuple

import pytest

from labrpc.sim.loop import run
from raft.disk.log_store import LogStore, ReplicaRecord
from raft.errors import Compacted, DataUnusable
from raft.types import Entry, EntryId, HardState, SnapshotMeta
from tests.support.stepped_storage import SteppedStorage, settle
from tests.support.storage import (
    G1,
    G2,
    TWO_VOTERS,
    entries,
    entry,
    loaded,
    meta,
    one_group,
    record,
    vote,
)

EVERYTHING = 1 << 30
NEIGHBOR_LOG = entries(1, "1 1")


class Model(NamedTuple):
    replica: ReplicaRecord
    hard_state: HardState
    start: SnapshotMeta
    log: tuple[Entry, ...] = ()

    @property
    def last(self) -> EntryId:
        return self.log[-1].id if self.log else self.start.last


Operation = Callable[[LogStore, Model], Model]
"""Starts a write, and returns the state that must result."""


def save(replaced: int, added: int) -> Operation:
    def operation(store: LogStore, model: Model) -> Model:
        kept = model.log[: max(0, len(model.log) - replaced)]
        first = model.start.last.index + len(kept) + 1
        state = vote(model.hard_state.term + 1, 2) if replaced else model.hard_state
        new = [entry(at, state.term, bytes(at + state.term)) for at in range(first, first + added)]
        store.save(G1, state if replaced else None, new)
        return model._replace(hard_state=state, log=(*kept, *new))

    return operation


def compact(count: int) -> Operation:
    def operation(store: LogStore, model: Model) -> Model:
        start = SnapshotMeta(model._replace(log=model.log[:count]).last, TWO_VOTERS)
        store.compact(G1, start)
        return model._replace(start=start, log=model.log[count:])

    return operation


def reset(distance: int, terms_ahead: int) -> Operation:
    def operation(store: LogStore, model: Model) -> Model:
        term = model.hard_state.term + terms_ahead
        start = meta(model.start.last.index + distance, term, TWO_VOTERS)
        store.reset(G1, start)
        return Model(model.replica, vote(term) if terms_ahead > 0 else model.hard_state, start)

    return operation


def cast_vote(store: LogStore, model: Model) -> Model:
    state = vote(model.hard_state.term + 1, 1)
    store.save(G1, state, [])
    return model._replace(hard_state=state)


def replace_replica(store: LogStore, model: Model) -> Model:
    model = Model(record(1, model.replica.replica + 1), vote(2, 2), meta(1, 1))
    store.drop_replica(G1)
    store.create_replica(model.replica, model.start, model.hard_state)
    return model


OPERATIONS = {
    "append": save(0, 2),
    "replace the last entry": save(1, 1),
    "replace with more entries": save(2, 3),
    "replace everything": save(EVERYTHING, 1),
    "vote": cast_vote,
    "compact one entry": compact(1),
    "compact everything": compact(EVERYTHING),
    "reset within the log": reset(1, 1),
    "reset to the end": reset(4, 0),
    "reset beyond the end": reset(9, -1),
    "replace the replica": replace_replica,
}
HISTORIES = [(*pair, "append") for pair in product(OPERATIONS, repeat=2)]


async def initial_state() -> tuple[SteppedStorage, LogStore, Model]:
    """Return a store in which group 1 has a compacted log, and group 2 must never change."""
    storage = SteppedStorage()
    store = await one_group(storage, "1 1 1 2 2 3")
    store.compact(G1, meta(2, 1))
    store.create_replica(record(2), meta(0, 0))
    await store.save(G2, vote(1), NEIGHBOR_LOG)
    return storage, store, Model(record(), vote(3, 1), meta(2, 1), tuple(entries(3, "1 2 2 3")))


def assert_reads_match(store: LogStore, model: Model, history: tuple[str, ...]) -> None:
    first, end = model.start.last.index + 1, model.last.index + 1
    log = store.read(G1, first, end, EVERYTHING)
    assert (store.find(G1), store.hard_state(G1), store.start(G1), log) == model, history
    assert (store.last(G1), store.tombstone(G1)) == (model.last, model.replica.replica - 1), history
    assert store.term_at(G1, first - 1) == model.start.last.term, history
    sizes = [16 + len(item.data) for item in log]
    assert store.bytes(G1) == 16 + sum(sizes), history
    for count, item in enumerate(log, 1):
        assert store.term_at(G1, item.index) == item.term, history
        assert store.read(G1, item.index, item.index + 1, EVERYTHING) == (item,), history
        assert store.bytes_up_to(G1, item.index) == sum(sizes[:count]), history
        assert store.tail_start(G1, EVERYTHING, sum(sizes[count:])) == item.index, history


@pytest.mark.parametrize("restarts", [False, True])
def test_store_matches_the_model_after_each_completed_write(restarts: bool) -> None:
    async def main() -> None:
        for history in HISTORIES:
            storage, store, model = await initial_state()
            for name in history:
                if restarts:
                    store = await storage.restart(store)
                model = OPERATIONS[name](store, model)
                await settle()
                assert_reads_match(store, model, history)
                assert storage.stored_indexes() == [item.index for item in model.log], history
                promised = (G1, model.replica.replica, model.hard_state)
                assert promised in storage.promise().promises, history

            assert not store.sweep(EVERYTHING), history
            assert (loaded(store), loaded(store, G2)) == (list(model.log), NEIGHBOR_LOG), history
            assert_reads_match(store, model, history)

    run(main())


def test_reads_see_writes_in_flight_and_a_crash_leaves_whole_operations() -> None:
    """The promise file is stalled, so the node must also accept a log that is ahead of it."""

    async def main() -> None:
        for history in HISTORIES:
            storage, store, model = await initial_state()
            storage.log_writes.pause()
            storage.promise_writes.pause()
            after_each_write: list[Model | None] = []
            for name in history:
                model = OPERATIONS[name](store, model)
                after_each_write += [None, model] if name == "replace the replica" else [model]
            assert len(storage.log_writes.in_flight) == len(after_each_write), history

            for durable in after_each_write:
                assert_reads_match(store, model, history)
                await storage.log_writes.complete_next()
                recovered = await storage.after_crash().open()
                if durable is None:
                    assert recovered.find(G1) is None, history
                else:
                    *header, log = recovered.load(G1)
                    assert (*header, tuple(log)) == durable, history

    run(main())


def test_compacted_entries_are_unreadable_before_their_rows_are_deleted() -> None:
    async def main() -> None:
        storage, store, _ = await initial_state()
        storage.log_writes.pause()
        store.save(G1, None, entries(7, "3 3"))
        store.compact(G1, meta(7, 3))

        for index in range(1, 8):
            with pytest.raises(Compacted) as raised:
                store.read(G1, index, 9, EVERYTHING)
            assert (raised.value.index, raised.value.first) == (index, 8)
            with pytest.raises(Compacted):
                store.term_at(G1, index - 1)

    run(main())


@pytest.mark.parametrize("name", ["replace everything", "reset within the log"])
def test_entries_that_are_discarded_in_flight_are_forgotten(name: str) -> None:
    async def main() -> None:
        storage, store, model = await initial_state()
        storage.log_writes.pause()
        model = OPERATIONS["append"](store, model)

        OPERATIONS[name](store, model)

        with pytest.raises(DataUnusable, match="missing"):
            store.term_at(G1, model.last.index)

    run(main())


def test_terms_at_both_ends_of_the_log_need_no_disk_read() -> None:
    async def main() -> None:
        storage, store, _ = await initial_state()
        before = storage.disk.gets

        assert (store.term_at(G1, 2), store.term_at(G1, 6)) == (1, 3)
        assert storage.disk.gets == before

    run(main())


def test_read_of_the_whole_log_needs_no_point_reads() -> None:
    async def main() -> None:
        storage, store, _ = await initial_state()
        before = storage.disk.gets

        assert [each.index for each in store.read(G1, 3, 7, 10_000)] == [3, 4, 5, 6]
        assert storage.disk.gets == before

    run(main())
