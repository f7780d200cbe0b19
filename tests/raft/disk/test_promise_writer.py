"""Tests for when promises are written, to which slot, and when their waiters continue."""

import asyncio
from itertools import product

import pytest

from labrpc.sim.loop import run
from raft.disk.promise import PROMISE_LAG_SECONDS, PromiseWriter, encode_promise, find_promise
from tests.support.stepped_storage import SteppedStorage, settle
from tests.support.storage import G1, IDENTITY, vote


def new_writer(storage: SteppedStorage) -> PromiseWriter:
    return PromiseWriter(storage.slots, IDENTITY, find_promise(storage.slots), 1)


def record_term(writer: PromiseWriter, term: int) -> "asyncio.Future[None]":
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    writer.resolve_when_durable(writer.record_vote(G1, 1, vote(term)), done)
    return done


async def check_schedule(events: tuple[str, ...]) -> None:
    """Check that a promise starts exactly when one is due and no other is in flight.

    One is due after a vote, and two ticks after the first log write that no promise covers.
    """
    storage = SteppedStorage()
    writer, writes = new_writer(storage), storage.promise_writes
    writes.pause()
    waiters: list[asyncio.Future[None]] = []  # one for each term
    started: list[tuple[int, int]] = []  # the write number and the term of each promise
    write_number, durable_term, completed = 1, 0, 0
    now, due_at = 0, None
    for event in events:
        if event == "tick":
            await asyncio.sleep(0.6 * PROMISE_LAG_SECONDS)
            now += 1
        elif event in ("entries", "vote"):
            write_number += 1
            writer.on_log_synced(write_number)
            if event == "vote":
                waiters.append(record_term(writer, len(waiters) + 1))
                due_at = now
            elif due_at is None:
                due_at = now + 2
            await settle()
        elif completed < len(started):
            await writes.complete_next()
            number, durable_term = started[completed]
            votes = ((G1, 1, vote(durable_term)),) if durable_term else ()
            found = find_promise(storage.slots)
            assert found.promise == (completed + 1, IDENTITY, number, votes), events
            assert found.slot == completed % 2, events
            completed += 1

        if due_at is not None and due_at <= now and completed == len(started):
            started.append((write_number, len(waiters)))
            due_at = None
        assert writes.started == len(started), events
        for term, waiter in enumerate(waiters, 1):
            assert waiter.done() == (term <= durable_term), events


@pytest.mark.parametrize("first", ["entries", "vote"])
def test_promises_are_written_one_at_a_time_and_exactly_when_due(first: str) -> None:
    async def main() -> None:
        for events in product(["entries", "vote", "tick", "complete"], repeat=4):
            await check_schedule((first, *events, "complete", "tick", "tick", "complete"))

    run(main())


def test_restarted_writer_never_overwrites_the_newest_valid_promise() -> None:
    newest, older = encode_promise(7, IDENTITY, 1, []), encode_promise(6, IDENTITY, 1, [])

    async def main() -> None:
        for slot, other in product([0, 1], [b"", b"torn", older]):
            storage = SteppedStorage(other, other)
            storage.slots[slot].content = newest

            await new_writer(storage).write_now()

            assert storage.slots[slot].content == newest, (slot, other)
            assert storage.promise().sequence == 8, (slot, other)

    run(main())


def test_failed_promise_fails_every_waiter_and_leaves_the_other_slot_alone() -> None:
    async def main() -> None:
        storage, error = SteppedStorage(), OSError("input/output error")
        writer = new_writer(storage)
        storage.promise_writes.pause()
        canceled, current = record_term(writer, 1), record_term(writer, 2)
        await settle()
        later = record_term(writer, 3)
        writer.on_log_synced(2)
        canceled.cancel()

        await storage.promise_writes.fail_next(error)
        await asyncio.sleep(2 * PROMISE_LAG_SECONDS)

        assert (current.exception(), later.exception()) == (error, error)
        assert (writer.written, storage.promise_writes.started) == (0, 1)

    run(main())


def test_close_writes_a_promise_only_if_the_last_one_is_out_of_date() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        writer = new_writer(storage)

        for _ in range(2):
            await writer.close()
            assert (storage.promise().write_number, storage.promise_writes.started) == (1, 1)

    run(main())


@pytest.mark.parametrize("has_started", [False, True])
def test_close_waits_for_the_promise_of_a_recorded_vote(has_started: bool) -> None:
    async def main() -> None:
        storage = SteppedStorage()
        writer = new_writer(storage)
        await writer.write_now()
        done = record_term(writer, 1)
        if has_started:
            await asyncio.sleep(0)
        assert (storage.promise_writes.started, done.done()) == (1 + has_started, False)

        await writer.close()

        assert done.done()

    run(main())


def test_closed_writer_leaves_no_timer_that_writes_to_the_slots() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        writer = new_writer(storage)
        storage.promise_writes.pause()
        closing = asyncio.ensure_future(writer.close())
        await settle()
        writer.on_log_synced(2)
        await storage.promise_writes.complete_next()
        await closing

        await asyncio.sleep(2 * PROMISE_LAG_SECONDS)

        assert storage.promise_writes.started == 1

    run(main())


def test_abandoned_promise_is_not_revived_by_a_late_log_sync() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        writer = new_writer(storage)
        done = record_term(writer, 1)

        writer.abandon()
        writer.on_log_synced(2)
        await asyncio.sleep(2 * PROMISE_LAG_SECONDS)

        assert (storage.promise_writes.started, done.done()) == (0, False)

    run(main())


def test_votes_of_one_loop_iteration_share_one_promise() -> None:
    async def main() -> None:
        storage = SteppedStorage()
        writer = new_writer(storage)

        for gid in (1, 2, 3):
            writer.record_vote(gid, 1, vote(1))
        await settle()

        assert (len(storage.promise().promises), storage.promise_writes.started) == (3, 1)

    run(main())
