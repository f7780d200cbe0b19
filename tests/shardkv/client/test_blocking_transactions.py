"""Tests that the transactions of a blocking client are applied atomically and at most once."""

import asyncio
import itertools
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any

import pytest

from labrpc.errors import Refused
from shardkv import (
    Append,
    Closed,
    OutcomeUnknown,
    Version,
)
from shardkv.client.blocking import Transaction
from shardkv.common.routing import SlotRouting
from shardkv.common.types import Code
from shardkv.errors import Forked
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    Commit,
    ExpireSessions,
    Prepare,
    RaiseFeatureLevel,
    ResolveOutcome,
)
from tests.support.fake_store import Fate
from tests.support.socket_group import World
from tests.support.wire import until

pytestmark = pytest.mark.long


def keys_in(shard: int) -> list[bytes]:
    return [key for number in range(40) if SlotRouting(2)(key := b"k%d" % number) == shard]


# B is in the home shard, so a group sees the keys in the opposite order.
A, *_ = keys_in(0)
B, OTHER_B, *_ = keys_in(1)
TOGETHER, OTHER_LEAVES, HOME_LEAVES, BOTH_LEAVE = [1, 1], [2, 1], [1, 2], [2, 2]


@pytest.fixture
def world() -> Iterator[World]:
    world = World(nshards=2)
    world.store.configure(TOGETHER)
    for group in world.store.groups.values():
        for level in range(2, 7):
            assert group.apply(encode(RaiseFeatureLevel(level))).code is Code.OK
    with world.kv:
        world.kv.txn([Version(OTHER_B, 0)])  # This opens a session in the home shard.
        world.frames.clear()
        yield world


def append_to_both(world: World, value: bytes = b"x", **options: Any) -> Any:
    writes = [Append(key, value, ttl=None) for key in (A, B)]  # These use the open session.
    return world.kv.txn([], writes, **options)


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


@pytest.mark.parametrize("moves", [False, True], ids=["one group", "split after routing"])
def test_an_interrupt_at_any_line_applies_all_writes_or_none(world: World, moves: bool) -> None:
    lines: set[tuple[str, int]] = set()
    calls = itertools.count()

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
        before, value = sys.gettrace(), b"%d " % next(calls)
        sys.settrace(interrupt_at_new_line)
        try:
            append_to_both(world, value)
        except KeyboardInterrupt:
            return True
        finally:
            sys.settrace(before)
        return False

    while is_interrupted():
        pass
    while moves:
        world.on_loop(lambda: world.store.configure(OTHER_LEAVES))
        moves = is_interrupted()
        world.on_loop(lambda: announce(world, TOGETHER))

    first, second = world.kv.transact(lambda t: (t[A].split(), t[B].split()))
    assert first == second
    assert len(first) == len(set(first)) > 0
    assert len(lines) > 10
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
