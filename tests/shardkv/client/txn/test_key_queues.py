"""Tests that a client's callers that contend for keys neither wait needlessly nor starve."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Sequence
from random import Random

import pytest

from labrpc.sim.loop import run
from shardkv.client.txn.key_queues import OVERTAKEN_MAX, KeyQueues
from shardkv.client.txn.optimistic import RetryPolicy, Transaction, transact
from shardkv.client.write_plan import WriteRequest, Written
from shardkv.common.types import KeyVersion, Row
from shardkv.errors import CheckFailed, Unavailable


def test_only_callers_with_overlapping_keys_wait() -> None:
    async def main() -> None:
        turns = KeyQueues()
        assert not turns.is_contended([b"a"])
        first = await turns.acquire([b"a", b"b", b"a"])
        second = asyncio.ensure_future(turns.acquire([b"b", b"c"]))
        third = await turns.acquire([b"c", b"d"])
        assert turns.is_contended([b"x", b"a"])
        assert not second.done()

        turns.release(third)
        turns.release(first)
        turns.release(await second)

        assert not turns.is_contended([b"a", b"b", b"c", b"d"])

    run(main(), seed=1)


def test_repeatedly_bypassed_caller_goes_next() -> None:
    async def main() -> None:
        turns = KeyQueues()
        held = await turns.acquire([b"a"])
        both = asyncio.ensure_future(turns.acquire([b"a", b"b"]))
        await asyncio.sleep(0)
        for _ in range(OVERTAKEN_MAX):
            turns.release(await turns.acquire([b"b"]))
        late = asyncio.ensure_future(turns.acquire([b"b"]))
        await asyncio.sleep(0)
        assert not late.done(), "it must wait although its key is free"

        turns.release(held)

        turns.release(await both)
        turns.release(await late)

    run(main(), seed=1)


def test_cancellation_racing_with_grant_leaks_no_keys() -> None:
    """A waiter that is cancelled just as it is granted a key must not keep the key."""

    async def main() -> None:
        turns = KeyQueues()
        held = await turns.acquire([b"a"])
        waiting = asyncio.ensure_future(turns.acquire([b"a"]))
        await asyncio.sleep(0)

        waiting.cancel()
        turns.release(held)  # before the other task has woken

        assert not turns.is_contended([b"a"])
        with pytest.raises(asyncio.CancelledError):
            await waiting
        async with asyncio.timeout(1):
            turns.release(await turns.acquire([b"a"]))

    run(main(), seed=1)


def test_cancelled_waiter_releases_its_reserved_keys() -> None:
    """The keys must be released immediately, not only when another caller finishes."""

    async def main() -> None:
        turns = KeyQueues()
        await turns.acquire([b"a"])
        both = asyncio.ensure_future(turns.acquire([b"a", b"b"]))
        await asyncio.sleep(0)
        for _ in range(OVERTAKEN_MAX):
            turns.release(await turns.acquire([b"b"]))
        late = asyncio.ensure_future(turns.acquire([b"b"]))
        await asyncio.sleep(0)

        both.cancel()

        async with asyncio.timeout(1):
            await late

    run(main(), seed=1)


class _Clerk:
    def __init__(self, rng: Random) -> None:
        self._internals = self
        self.key_queues, self._rng = KeyQueues(), rng
        self.provisional_versions = itertools.count(1)

    def retry_policy(self, timeout: float) -> RetryPolicy:
        loop = asyncio.get_running_loop()
        return RetryPolicy(loop.time, round(loop.time() + timeout, 3), self._rng)


class _Row(_Clerk):
    """A store with one key. Its replies and its callers' timeouts both fall on whole milliseconds,
    so that they often coincide."""

    def __init__(self, rng: Random) -> None:
        super().__init__(rng)
        self.row = Row(b"0", KeyVersion(1))

    async def _work(self) -> None:
        now = asyncio.get_running_loop().time()
        await asyncio.sleep((int(now * 1000) + self._rng.randint(1, 5)) / 1000 - now)

    async def get_row(self, key: bytes, *, timeout: float) -> Row:
        await self._work()
        return self.row

    async def write(self, request: WriteRequest, timeout: float) -> Written:
        await self._work()
        (check,), (write,) = request.checks, request.writes
        if (check.key, check.operand) != (b"n", self.row.version):
            raise CheckFailed(0, self.row.version)
        self.row = Row(write.value, KeyVersion(self.row.version + 1))
        return Written((self.row.version,))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_reported_outcomes_match_writes_under_many_timeouts(seed: int) -> None:
    async def add(t: Transaction) -> None:
        t[b"n"] = b"%d" % (int(await t[b"n"] or 0) + 1)

    async def main() -> None:
        rng, loop = Random(seed), asyncio.get_running_loop()
        store, outcomes = _Row(rng), Counter[str]()

        async def client() -> None:
            for _ in range(20):
                until = (int(loop.time() * 1000) + rng.randint(10, 60)) / 1000
                try:
                    await transact(store, add, until - loop.time())  # type: ignore[arg-type]
                except Unavailable:
                    outcomes["not done"] += 1
                else:
                    outcomes["done"] += 1

        await asyncio.gather(*[client() for _ in range(20)])

        assert outcomes["done"] == int(store.row.value or 0)
        assert outcomes["done"] + outcomes["not done"] == 400
        assert outcomes["not done"], "the test needs some timeouts"
        assert not store._internals.key_queues.has_holders

    run(main(), seed=seed)


class _Changing(_Clerk):
    """A store in which another client always writes first."""

    async def get_row(self, key: bytes, *, timeout: float) -> Row:
        return Row(b"1", KeyVersion(1))

    async def write(self, request: WriteRequest, timeout: float) -> Written:
        raise CheckFailed(0, KeyVersion(2))


def test_timeout_waiting_for_more_keys_keeps_other_callers_turn() -> None:
    async def main() -> None:
        store, keys = _Changing(Random(1)), [b"a"]
        turns = store._internals.key_queues
        held = await turns.acquire([b"b"])

        async def function(t: Transaction) -> None:
            for key in keys:
                await t[key]
            t[b"a"] = b"2"
            keys.append(b"b")  # the next attempt needs this key too

        asking = asyncio.ensure_future(transact(store, function, 1.0))  # type: ignore[arg-type]
        await asyncio.sleep(0.5)
        assert len(keys) == 3, "it released its turn for the first key"
        other = await turns.acquire([b"a"])

        with pytest.raises(Unavailable):
            await asking

        assert turns.is_contended([b"a"]), "the other caller must still have its turn"
        turns.release(other)
        turns.release(held)

    run(main(), seed=1)


@pytest.mark.parametrize("seed", range(20))
def test_keys_stay_exclusive_when_waiters_are_cancelled(seed: int) -> None:
    async def main() -> None:
        rng, turns, busy = Random(seed), KeyQueues(), set[bytes]()
        done = 0

        async def call(keys: Sequence[bytes]) -> None:
            nonlocal done
            turn = await turns.acquire(keys)
            try:
                assert not busy & set(turn)
                busy.update(turn)
                await asyncio.sleep(rng.random())
            finally:
                busy.difference_update(turn)
                turns.release(turn)
            done += 1

        tasks = []
        for _ in range(100):
            keys = [b"%d" % number for number in rng.sample(range(6), rng.randint(1, 3))]
            tasks.append(asyncio.ensure_future(call(keys)))
            await asyncio.sleep(rng.random() / 4)
            if rng.random() < 0.2:
                rng.choice(tasks).cancel()
        ended = await asyncio.gather(*tasks, return_exceptions=True)
        gone = sum(isinstance(one, asyncio.CancelledError) for one in ended)
        assert done + gone == 100, ended
        assert not turns.is_contended([b"%d" % number for number in range(6)])

    run(main(), seed=seed)
