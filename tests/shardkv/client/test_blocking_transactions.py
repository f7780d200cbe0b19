"""Tests that transactions from the calling thread are applied atomically and at most once."""

import asyncio
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import FrameType
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from labrpc.errors import Refused
from labrpc.grpc.client import blocking_pool
from shardkv import (
    KEEP,
    Add,
    Append,
    AtLeast,
    Closed,
    Delete,
    OutcomeUnknown,
    Put,
    ShardKVError,
    Store,
    Value,
    Version,
)
from shardkv.client import calling_thread
from shardkv.client.blocking import Transaction
from shardkv.client.clerk import Clerk
from shardkv.client.engine.tracing import SpanTracer
from shardkv.client.txn.transactions import Transactions
from shardkv.errors import Forked
from shardkv.limits import TRANSACTION_OPERATIONS_MAX
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    Commit,
    ExpireSessions,
    Prepare,
    RaiseFeatureLevel,
    ResolveOutcome,
)
from shardkv.routing import SlotRouting
from shardkv.types import Code
from tests.support.fake_store import Fate
from tests.support.processes import wait_for
from tests.support.socket_group import World
from tests.support.thread_handoffs import hand_offs
from tests.support.wire import until

pytestmark = pytest.mark.slow


def keys_in(shard: int) -> list[bytes]:
    return [key for number in range(40) if SlotRouting(2)(key := b"k%d" % number) == shard]


# B is in the home shard, so a group sees the keys in the opposite order.
A, OTHER_A, *_ = keys_in(0)
B, OTHER_B, *_ = keys_in(1)
TOGETHER, OTHER_LEAVES, HOME_LEAVES, BOTH_LEAVE = [1, 1], [2, 1], [1, 2], [2, 2]


@contextmanager
def opened(**options: Any) -> Iterator[World]:
    world = World(nshards=2, **options)
    world.store.configure(TOGETHER)
    for group in world.store.groups.values():
        for level in range(2, 7):
            assert group.apply(encode(RaiseFeatureLevel(level))).code is Code.OK
    with world.kv:
        warm(world)
        world.frames.clear()
        yield world


@pytest.fixture
def world() -> Iterator[World]:
    with opened() as made:
        yield made


def warm(world: World) -> None:
    """Wait until every engine has lent its session in the home shard. No key is written."""

    def calls() -> None:
        for ttl in (None, 60, KEEP):
            outcome(world.kv.txn, [Version(OTHER_B)], [Put(B, "", ttl=ttl)])
        outcome(world.kv.batch, [Put(OTHER_B, "", if_version=1)])

    wait_for(lambda: not hand_offs(calls), "a pooled connection")


def outcome(call: Callable[..., object], *arguments: object) -> object:
    try:
        return call(*arguments)
    except ShardKVError as error:
        return type(error), str(error), error.operation


def append_to_both(world: World, value: bytes = b"x", **options: Any) -> Any:
    return world.kv.txn([], [Append(A, value), Append(B, value)], **options)


def increment_both(transaction: Transaction) -> None:
    for key in (A, B):
        transaction[key] = str(int(transaction[key] or 0) + 1)


async def announce(world: World, owners: list[int]) -> None:
    """Move the shards, and let the client know."""
    world.store.configure(owners)
    engine = world.kv._wrapped._internals.engine

    def is_current() -> bool:
        if engine.config.number == world.store.config.number:
            return True
        engine.shared.view.refresh()
        return False

    await until(is_current)


async def silence() -> None:
    await asyncio.Event().wait()


# Agreement with the event loop

Call = Callable[[Store], object]
DIRECT: list[Call] = [
    lambda kv: kv.txn([Version(A, 0), Version(B, 0)], [Put(A, "1"), Put(B, "1"), Add(B, 4)]),
    lambda kv: kv.txn(checks=iter([Value(B, "5")]), writes=(Put(k, kv.get(k)) for k in (A, B))),
    lambda kv: kv.txn([AtLeast(A, 1), Version(B)]),
    lambda kv: kv.transact(increment_both),
    lambda kv: kv.txn([Version(A, 0), Version(B)], [Delete(B)]),
    lambda kv: kv.txn([Version(A), Value(B, "other")], [Delete(B)]),
    lambda kv: kv.txn([], [Put(A, "2", if_version=0), Put(B, "2")]),
    lambda kv: kv.txn([], [Put(A, "text"), Add(A), Put(B, "2")]),
    lambda kv: kv.txn([], [Put(A, "2", ttl=60), Put(B, "2")]),
    lambda kv: kv.txn([], [Put(A, "3", ttl=KEEP), Put(B, "3", ttl=60)]),
    lambda kv: kv.batch([Put(B, "4"), Append(B, "0")], once="plain"),
    lambda kv: kv.batch([Put(B, "4"), Append(B, "0")], idempotency_key="plain"),
    lambda kv: kv.batch([Append(B, "1", ttl=60)], once="ttl"),
    lambda kv: kv.batch([Append(B, "1", ttl=60)], idempotency_key="ttl"),
    lambda kv: kv.batch([Put(B, "5"), Delete(B, if_version=0)]),
    lambda kv: kv.batch([Put(A, "5"), Delete(B, if_version=0)]),
    lambda kv: kv.batch([Delete(A), Append(B, "2")]),
    lambda kv: kv.batch([Put(A, "6", ttl=60), Append(B, "3")]),
    lambda kv: kv.batch([Put(A, "7"), Put(B, "7")], once="two shards"),
    lambda kv: kv.batch([Put(A, "7", ttl=60), Put(B, "7")], once="two shards"),
]
OTHERS: list[Call] = [
    lambda kv: kv.txn([], [Put(b"%d" % n, "") for n in range(TRANSACTION_OPERATIONS_MAX + 1)]),
    lambda kv: kv.txn([], []),
    lambda kv: kv.txn(Version(A), "writes"),
    lambda kv: kv.txn([A], Put(A, "")),
    lambda kv: kv.txn([], [Put(A, ""), Put(B, 1)]),
    lambda kv: kv.txn([], [Put(A, "", ttl=0)]),
    lambda kv: kv.txn([Version(A), Version(B)], session="token"),
    lambda kv: kv.txn([Version(A), Version(B)], timeout=0),
    lambda kv: kv.txn([Version(A), Version(B)], timeout="1"),
    lambda kv: kv.txn([Version(A), Version(B)], timeout=float("nan")),
    lambda kv: kv.batch([]),
    lambda kv: kv.batch([Put(A, ""), Put(B, "")], timeout=0),
    lambda kv: kv.batch([Put(B, "")], once="a", idempotency_key="a"),
    lambda kv: kv.batch([Put(B, "other")], once="plain"),
    lambda kv: kv.transact(increment_both, timeout=0),
    lambda kv: (kv.get_row(A), kv.get_row(B), [*kv._wrapped._acknowledged]),
]


def tracing() -> tuple[InMemorySpanExporter, SpanTracer]:
    spans, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    return spans, SpanTracer(provider)


def test_transactions_within_a_group_need_no_hand_off(world: World) -> None:
    assert hand_offs(lambda: [outcome(call, world.kv) for call in DIRECT]) == 0


@pytest.mark.parametrize("owners", [TOGETHER, OTHER_LEAVES], ids=["one group", "two groups"])
def test_results_errors_and_spans_are_those_of_the_event_loop(owners: list[int]) -> None:
    def observe(path: str) -> list[object]:
        spans, tracer = tracing()
        with opened(tracer=tracer) as world, pytest.MonkeyPatch.context() as patch:
            world.on_loop(lambda: announce(world, owners))
            if path == "event loop":
                patch.setattr(Store, "_calling_thread", lambda _: None)
            elif path == "many threads":
                patch.setattr(calling_thread, "THREADS_MAX", 0)
            spans.clear()
            found = [outcome(call, world.kv) for call in DIRECT + OTHERS]
        return found + [(span.name, span.status.description) for span in spans.get_finished_spans()]

    expected = observe("event loop")
    assert observe("calling thread") == expected
    assert observe("many threads") == expected


@pytest.mark.parametrize("name", ["txn", "batch"])
def test_the_calls_keep_the_signatures_of_the_clerk(world: World, name: str) -> None:
    def parameters(owner: type) -> list[object]:
        found = inspect.signature(getattr(owner, name)).parameters.values()
        return [(one.name, one.kind, one.default) for one in found]

    assert parameters(type(world.kv._calling_thread().transactions)) == parameters(Clerk)


def test_a_transaction_that_is_known_to_span_groups_takes_one_hand_off(world: World) -> None:
    world.on_loop(lambda: announce(world, OTHER_LEAVES))

    assert hand_offs(lambda: append_to_both(world)) == 1
    assert all(commit.participants for commit in world.commands(Commit))


# Lost replies and shard moves


@pytest.mark.parametrize("is_announced", [False, True], ids=["stale client", "informed client"])
@pytest.mark.parametrize("owners", [TOGETHER, OTHER_LEAVES, HOME_LEAVES, BOTH_LEAVE], ids=str)
@pytest.mark.parametrize("is_applied", [True, False], ids=["reply lost", "request delayed"])
def test_an_unanswered_transaction_is_applied_once_wherever_its_shards_move(
    world: World, is_applied: bool, owners: list[int], is_announced: bool
) -> None:
    async def move_and_fail() -> None:
        if is_announced:
            await announce(world, owners)
        else:
            world.store.configure(owners)
        raise Refused("INTERNAL", "the handler failed")

    if not is_applied:
        world.fates.append(Fate.NOT_APPLIED)
    world.hooks.append(move_and_fail)

    result = append_to_both(world)

    expected = [(b"x", version) for version in result.versions]
    assert [world.kv.get_row(key) for key in (A, B)] == expected
    needs_two_phases = not is_applied and owners[0] != owners[1]
    assert bool(world.commands(Prepare)) == needs_two_phases
    assert world.commands(ResolveOutcome) or not needs_two_phases

    # The first attempt arrives after all, when the shards are together again.
    world.on_loop(lambda: world.store.configure(TOGETHER))
    world.on_loop(lambda: world.store.groups[1].apply(encode(world.commands(Commit)[0])))
    assert [world.kv.get_row(key) for key in (A, B)] == expected


def test_two_phase_commit_continues_the_span_and_the_deadline_of_the_first_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spans, tracer = tracing()
    times: list[float] = []

    async def record_arrival() -> None:
        times.append(asyncio.get_running_loop().time())
        await asyncio.sleep(0.05)

    def record_deadline(engine: Transactions, pending: Any, deadline: float) -> Any:
        times.append(deadline)
        return coordinate(engine, pending, deadline)

    coordinate = Transactions.coordinate
    monkeypatch.setattr(Transactions, "coordinate", record_deadline)
    with opened(tracer=tracer) as world:
        world.store.configure(OTHER_LEAVES)
        world.hooks.append(record_arrival)
        spans.clear()

        append_to_both(world, timeout=30)

    (span,), (arrival, deadline) = spans.get_finished_spans(), times
    assert span.name == "clerk.txn" and span.status.is_ok
    assert arrival + 20 < deadline < arrival + 30.02


def test_a_late_reply_completes_a_transaction_whose_shards_have_been_split(world: World) -> None:
    was_retried = asyncio.Event()

    async def move_and_reply_late() -> None:
        await announce(world, HOME_LEAVES)
        await was_retried.wait()

    async def ignore_retry() -> None:
        was_retried.set()
        await silence()

    world.hooks.extend([move_and_reply_late, *[ignore_retry] * 100])
    append_to_both(world)
    world.hooks.clear()

    assert was_retried.is_set()
    assert world.kv.get(A) == world.kv.get(B) == b"x"


def test_a_transaction_is_not_restarted_if_its_outcome_is_lost_with_its_session(
    world: World,
) -> None:
    async def expire_and_move() -> None:
        (commit,) = world.commands(Commit)
        expire = ExpireSessions(commit.shard, ((commit.session, commit.seq),))
        assert world.store.groups[1].apply(encode(expire)).code is Code.OK
        await announce(world, HOME_LEAVES)
        raise Refused("INTERNAL", "the handler failed")

    world.hooks.append(expire_and_move)
    with pytest.raises(OutcomeUnknown):
        append_to_both(world)

    assert world.kv.get(A) == world.kv.get(B) == b"x"


def test_a_timeout_after_sending_is_an_unknown_outcome(world: World) -> None:
    world.hooks.append(silence)
    with pytest.raises(OutcomeUnknown):
        append_to_both(world, timeout=0.05)


# Interrupts, forks and threads


@pytest.mark.release
@pytest.mark.parametrize("moves", [False, True], ids=["one group", "split after routing"])
def test_an_interrupt_at_any_line_applies_all_writes_or_none(
    world: World, moves: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines: set[tuple[str, int]] = set()

    def interrupt_at_new_line(frame: FrameType, event: str, _: object) -> Any:
        line = frame.f_code.co_filename, frame.f_lineno
        if (
            event == "line"
            and "/shardkv/client/" in line[0]
            and line[0] != __file__
            and line not in lines
        ):
            lines.add(line)
            raise KeyboardInterrupt
        return interrupt_at_new_line

    def is_interrupted() -> bool:
        before, value = sys.gettrace(), b"%d " % len(lines)
        sys.settrace(interrupt_at_new_line)
        try:
            append_to_both(world, value)
        except KeyboardInterrupt:
            return True
        finally:
            sys.settrace(before)
        return False

    monkeypatch.setattr("shardkv.client.engine.operation.LOAN_SECONDS_MAX", 0)
    monkeypatch.setattr(blocking_pool, "MISSES_PER_DIAL", 1)
    while is_interrupted():
        warm(world)
    while moves:
        world.on_loop(lambda: world.store.configure(OTHER_LEAVES))
        moves = is_interrupted()
        world.on_loop(lambda: announce(world, TOGETHER))
        warm(world)

    first, second = world.kv.transact(lambda t: (t[A].split(), t[B].split()))
    assert first == second
    assert len(first) == len(set(first)) > 10
    assert world.kv._wrapped._internals.engine.shared.budget.operations == 0


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_child_that_forks_inside_the_function_does_not_commit(world: World) -> None:
    parent, statuses = os.getpid(), []

    def add_and_fork(transaction: Transaction) -> None:
        transaction[B] = "x"
        if child := os.fork():
            statuses.append(os.waitpid(child, 0)[1])

    status = 1
    try:
        world.kv.transact(add_and_fork)
    except Forked:
        status = 0
    finally:
        if os.getpid() != parent:
            os._exit(status)

    assert statuses == [0]
    assert len(world.commands(Commit)) == 1


@pytest.mark.parametrize("reads", [False, True])
def test_a_function_whose_store_is_closed_does_not_commit(world: World, reads: bool) -> None:
    def close_and_write(transaction: Transaction) -> None:
        world.kv.close()
        transaction[B] = transaction.get(B, "x") if reads else "x"

    with pytest.raises(Closed):
        world.kv.transact(close_and_write)
    assert not world.frames


@pytest.mark.parametrize("threads", [4, 24])
def test_threads_lose_no_update_while_shards_move(world: World, threads: int) -> None:
    def work(number: int) -> None:
        if number % 12 == 11:
            owners = TOGETHER if number % 24 == 23 else HOME_LEAVES
            world.on_loop(lambda: world.store.configure(owners))
        world.kv.transact(increment_both, timeout=60)

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(work, range(72)))

    assert world.kv.get(A) == world.kv.get(B) == b"72"
