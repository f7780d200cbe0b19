"""Tests for group commit in virtual time, where processes do not compete for the CPU."""

import asyncio
from random import Random
from statistics import mean

import pytest

from labrpc.sim.loop import run
from raft.host.batcher import Batcher
from raft.host.group_commit import CONCURRENCY_MIN, HOLD_SECONDS
from raft.host.rsm import ReplicatedStateMachine
from tests.support.fake_replica import FakeReplica
from tests.support.memory_rows import MemoryRows

ROUND = 0.002


class Echo:
    def apply(self, index, command, rows):
        return command


class Committing(FakeReplica):
    """Applies each entry one replication round after it was proposed."""

    seconds = ROUND

    def __init__(self, *args):
        super().__init__(*args)
        self.times = []

    def propose(self, data):
        placed = super().propose(data)
        self.times.append(asyncio.get_running_loop().time())
        asyncio.get_running_loop().call_later(
            self.seconds, self.rsm.apply, self.log[-1:], self.rows
        )
        return placed


def sharing(groups, round_seconds=ROUND):
    """Return the replicas of groups that share a batcher."""
    batcher = Batcher()
    rsms = [ReplicatedStateMachine(Echo(), batcher=batcher) for _ in range(groups)]
    replicas = [Committing(rsm, MemoryRows()) for rsm in rsms]
    for replica in replicas:
        replica.seconds = round_seconds
    return replicas


def latencies(load, round_seconds=ROUND, seconds=4, groups=1):
    """Run `load(write)` for `seconds`, and return the latency of each write in rounds."""
    found = []

    async def main():
        loop = asyncio.get_running_loop()
        rsms, rng = [replica.rsm for replica in sharing(groups, round_seconds)], Random(1)

        async def write():
            begun = loop.time()
            await rng.choice(rsms).submit(b"x")
            found.append((loop.time() - begun) / round_seconds)

        await load(write, loop.time() + seconds)

    run(main())
    return found


def clients(count, pause):
    """Each client writes, pauses for up to `pause` seconds, and writes again."""

    async def client(write, until, rng):
        while asyncio.get_running_loop().time() < until:
            await asyncio.sleep(rng.uniform(0, pause))
            await write()

    return lambda write, until: asyncio.gather(
        *(client(write, until, Random(number)) for number in range(count))
    )


def arrivals(per_second, evenly=False):
    """Writes arrive whether or not earlier ones have been answered."""

    async def load(write, until):
        rng, writes = Random(1), []
        while asyncio.get_running_loop().time() < until:
            await asyncio.sleep(1 / per_second if evenly else rng.expovariate(per_second))
            writes.append(asyncio.ensure_future(write()))
        await asyncio.gather(*writes)

    return load


@pytest.mark.parametrize("count", range(1, CONCURRENCY_MIN))
def test_a_few_clients_never_wait_for_each_other(count):
    assert max(latencies(clients(count, ROUND))) == pytest.approx(1)


@pytest.mark.parametrize("per_round", [0.8, 1.2, 2.5])
def test_steady_arrivals_at_a_low_rate_are_not_held(per_round):
    """Each arrival would otherwise be mistaken for a returning client, and delay the next entry."""
    assert max(latencies(arrivals(per_round / ROUND, evenly=True))) == pytest.approx(1)


def test_holding_ends_soon_after_a_burst():
    async def load(write, until):
        await asyncio.gather(arrivals(1 / ROUND, evenly=True)(write, until), burst(write))

    async def burst(write):
        await asyncio.sleep(10.5 * ROUND)
        await asyncio.gather(*(write() for _ in range(20)))

    found = latencies(load, seconds=1)

    assert max(found) > 1.1
    assert max(found[100:]) == pytest.approx(1)


@pytest.mark.parametrize("count", [CONCURRENCY_MIN, 8])
def test_clients_that_write_in_a_loop_share_each_round(count):
    """Two groups that take turns would wait for 1.9 rounds."""
    assert mean(latencies(clients(count, ROUND / 5))) < 1.15


@pytest.mark.long_except("100/s")
@pytest.mark.parametrize(
    "load",
    [arrivals(100), arrivals(500), arrivals(2000), clients(4, 10 * ROUND), clients(32, 20 * ROUND)],
    ids=["100/s", "500/s", "2000/s", "4 clients with pauses", "32 clients with pauses"],
)
def test_writes_do_not_wait_for_idle_clients(load):
    """A write waits for half of the round in flight on average, and then for its own."""
    assert mean(latencies(load, seconds=20)) < 1.6


@pytest.mark.parametrize(("round_seconds", "holds"), [(0.004, 2), (0.009, 2), (0.05, 1)])
def test_the_added_latency_is_bounded(round_seconds, holds):
    longest = max(latencies(clients(8, 0.01), round_seconds)) * round_seconds

    assert longest <= round_seconds + holds * HOLD_SECONDS + 1e-6


def test_groups_on_one_node_share_their_rounds():
    async def rounds(groups):
        replicas, rng = sharing(groups), Random(1)
        await clients(32, ROUND)(lambda: rng.choice(replicas).rsm.submit(b"x"), 0.5)
        return len({time for replica in replicas for time in replica.times})

    assert run(rounds(3)) <= 1.1 * run(rounds(1))


def test_a_lone_transaction_across_groups_waits_for_one_round_per_phase():
    async def main():
        first, second = [replica.rsm for replica in sharing(2)]
        for _ in range(20):
            prepared = first.submit(b"prepare")
            await asyncio.sleep(ROUND / 10)
            await asyncio.gather(prepared, second.submit(b"prepare"))
            await first.submit(b"commit")
        return asyncio.get_running_loop().time()

    assert run(main()) == pytest.approx(20 * 2.1 * ROUND)


@pytest.mark.parametrize("slow_seconds", [0.05, 1000])
def test_a_slow_group_does_not_delay_the_others(slow_seconds):
    async def main():
        loop, (quick, slow), found = asyncio.get_running_loop(), sharing(2), []
        slow.seconds = slow_seconds

        async def write():
            begun = loop.time()
            slow.rsm.submit(b"x").cancel()
            await quick.rsm.submit(b"x")
            found.append((loop.time() - begun) / ROUND)

        await clients(8, ROUND / 5)(write, 0.5)
        return mean(found)

    assert run(main()) < 2
