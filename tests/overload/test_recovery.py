"""The Python client recovers after a spike, even if rounds of replication are expensive.

That is so on a node with a CPU quota, as in `bench.overload`. It reaches its capacity only with
large frames, and half of that load keeps it busy, so a client must not take the wait for the next
frame as overload, nor answer it with smaller frames.
"""

import asyncio
from itertools import count
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import process_context, run
from raft.host.host import CompactionConfig
from raft.host.replica import Replica
from shardkv import ShardKVError
from simulator.cluster import SimCluster
from simulator.spikes.loads import Load
from simulator.spikes.report import SUCCESS_MIN
from simulator.spikes.service_rate import Cost, Costs, finite_service_rate
from simulator.spikes.traffic import Traffic

pytestmark = pytest.mark.long

COSTS = Costs(
    receive=Cost(0.004, 0.0),
    respond=Cost(0.018, 0.0),
    decode=Cost(0.0002, 0.0),
    run=Cost(0.0002, 0.0),
    apply=Cost(0.0006, 0.0),
    read=Cost(0.0, 0.0),
)
PROPOSAL_SECONDS = 0.03
"""With this, a round costs the leader as much as 60 puts."""
SPIKE_SECONDS = 3
CALM_SECONDS = 7
PAUSE_AT = 4
PAUSE_SECONDS = 0.3
"""A pause of the leader after the spike, as for a garbage collection."""


async def successes_after_a_spike(seed, monkeypatch):
    """Return the share of successes in each second at half of the capacity."""
    loop, numbers, propose = asyncio.get_running_loop(), count(), Replica.propose
    for node in ("n1", "n2", "n3"):
        loop.limit_cpu(node)
    cluster = SimCluster(
        RngStreams(f"r{seed}"), nodes=3, groups=1, nshards=4, compaction=CompactionConfig()
    )
    kv, _ = await cluster.bootstrap()

    async def put(clerk, timeout):
        try:
            await clerk.put(f"k{next(numbers) % 4000}", b"v" * 256, timeout=timeout)
        except ShardKVError:
            return False
        return True

    def propose_slowly(replica, data):
        loop.spend(PROPOSAL_SECONDS)
        return propose(replica, data)

    await asyncio.gather(*[put(kv, 10) for _ in range(600)])  # This opens the sessions.
    leader = process_context(cluster.leader(cluster.gids[0]).name)
    traffic = Traffic([kv], put, Load(concurrency=250), Random(seed))
    monkeypatch.setattr(Replica, "propose", propose_slowly)
    with finite_service_rate(cluster.nodes, COSTS):
        _, capacity = await traffic.run_closed_loop(2)
        await asyncio.sleep(10)
        ended = loop.time() + SPIKE_SECONDS
        loop.call_at(ended + PAUSE_AT, loop.spend, PAUSE_SECONDS, context=leader)
        await asyncio.gather(
            traffic.offer(4 * capacity, SPIKE_SECONDS),
            traffic.offer(capacity / 2, CALM_SECONDS, after=SPIKE_SECONDS),
        )
    return [traffic.success_share(ended + at, ended + at + 1) for at in range(CALM_SECONDS)]


@pytest.mark.parametrize("seed", range(1, 9))
def test_a_client_recovers_within_two_seconds_and_a_pause_causes_no_relapse(seed, monkeypatch):
    shares = run(successes_after_a_spike(seed, monkeypatch))

    assert min(shares[2 : PAUSE_AT - 1] + shares[PAUSE_AT + 1 :]) >= SUCCESS_MIN, shares
