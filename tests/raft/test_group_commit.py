"""Tests for group commit in virtual time, where processes do not compete for the CPU."""

import asyncio
from random import Random
from statistics import mean

import pytest

from labrpc.sim.loop import run
from raft.host.group_commit import HOLD_SECONDS
from raft.host.rsm import ReplicatedStateMachine
from tests.raft.test_rsm import FakeReplica
from tests.support.memory_rows import MemoryRows

ROUND = 0.002


class Echo:
    def apply(self, index, command, rows):
        return command


class Committing(FakeReplica):
    """Applies each entry one replication round after it was proposed."""

    seconds = ROUND

    def propose(self, data):
        placed = super().propose(data)
        asyncio.get_running_loop().call_later(
            self.seconds, self.rsm.apply, self.log[-1:], self.rows
        )
        return placed


def latencies(load, round_seconds=ROUND, seconds=4):
    """Run `load(write)` for `seconds`, and return the latency of each write in rounds."""
    found = []

    async def main():
        loop = asyncio.get_running_loop()
        rsm = ReplicatedStateMachine(Echo())
        Committing(rsm, MemoryRows()).seconds = round_seconds

        async def write():
            begun = loop.time()
            await rsm.submit(b"x")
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


def arrivals(per_second):
    """Writes arrive at random, whether or not earlier ones have been answered."""

    async def load(write, until):
        rng, writes = Random(1), []
        while asyncio.get_running_loop().time() < until:
            await asyncio.sleep(rng.expovariate(per_second))
            writes.append(asyncio.ensure_future(write()))
        await asyncio.gather(*writes)

    return load


def test_a_lone_client_waits_for_one_round():
    assert max(latencies(clients(1, ROUND))) == pytest.approx(1)


@pytest.mark.parametrize("count", [2, 8])
def test_clients_that_write_in_a_loop_share_each_round(count):
    """Two groups that take turns would wait for 1.9 rounds."""
    assert mean(latencies(clients(count, ROUND / 5))) < 1.15


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "load",
    [arrivals(100), arrivals(500), arrivals(2000), clients(4, 10 * ROUND), clients(32, 20 * ROUND)],
    ids=["100/s", "500/s", "2000/s", "4 clients with pauses", "32 clients with pauses"],
)
def test_writes_do_not_wait_for_clients_that_stay_away(load):
    """A write waits for half of the round in flight on average, and then for its own."""
    assert mean(latencies(load, seconds=20)) < 1.6


@pytest.mark.parametrize(("round_seconds", "holds"), [(0.004, 2), (0.009, 2), (0.05, 1)])
def test_the_added_latency_is_bounded(round_seconds, holds):
    longest = max(latencies(clients(8, 0.01), round_seconds)) * round_seconds

    assert longest <= round_seconds + holds * HOLD_SECONDS + 1e-6
