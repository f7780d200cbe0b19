"""Tests that a write with `consistency="all"` is on the disk of every voter.

The tests search the durable contents of the simulated disks for the written value, so they do not
rely on what the leader believes.
"""

import asyncio
from itertools import combinations_with_replacement, product
from random import Random

import pytest

from labrpc.errors import Refused
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import HEALTHY
from raft.core.membership import VOTERS_MAX
from raft.types import GroupId
from shardkv import Add, NotEnoughReplicas, OutcomeUnknown, Put, Unavailable, VersionMismatch
from shardkv.client.replica_waits import CALLS_MAX
from shardkv.group.server.replica_waits import LAG_SECONDS_MAX
from shardkv.protocol.kv import Status
from shardkv.protocol.replica_waits import WAIT_FOR_REPLICAS, ReplicaReport, Voter
from shardkv.settings.table import TABLE
from simulator.cluster import SimCluster
from tests.support.seeds import some

ONE, TWO = GroupId(1), GroupId(2)
VALUE = b"a value that occurs nowhere else"


class World:
    def __init__(self, cluster, kv, admin):
        self.cluster, self.kv, self.admin = cluster, kv, admin
        self.loop = asyncio.get_running_loop()

    def follower(self, gid=ONE):
        nodes = [self.cluster.nodes[name] for name in self.cluster.placement[gid]]
        return next(node for node in nodes if node is not self.cluster.leader(gid))

    def holders(self, value=VALUE):
        """Return the names of the nodes on which the value would survive a power cut."""
        return {
            name
            for name, node in self.cluster.nodes.items()
            if any(value in row for d in ("log", "data") for row in node.drive.durable(d).values())
        }

    def stall(self, node, seconds):
        node.drive.stall()
        self.loop.call_later(seconds, node.drive.heal)

    async def timed(self, call):
        started = self.loop.time()
        await call
        return self.loop.time() - started

    async def key_of(self, gid):
        keys = [f"k{n}" for n in range(30)]
        owners = [
            self.kv._internals.config.shards[shard] for shard in await self.kv.shards_of(keys)
        ]
        return keys[owners.index(gid)]

    def count_waits(self):
        """Return a list that gets the node's name for each wait that a node serves from now on."""
        calls = []
        for name, node in self.cluster.nodes.items():
            handlers = node.transport._handlers

            def counted(body, name=name, handler=handlers[WAIT_FOR_REPLICAS]):
                calls.append(name)
                return handler(body)

            handlers[WAIT_FOR_REPLICAS] = counted
        return calls


def simulate(scenario, *, seed="all", nodes=3, groups=1, **options):
    async def main():
        cluster = SimCluster(RngStreams(seed), nodes=nodes, groups=groups, **options)
        kv, admin = await cluster.bootstrap()
        await kv.put("k", "old")
        await asyncio.sleep(1)
        await scenario(World(cluster, kv, admin))
        cluster.observer.finish()

    run(main(), seed=seed)


async def txn_then_wait(kv):
    await kv.txn((), [Put("k", VALUE), Add("n", 1)])
    assert await kv.wait_for_replicas(["k", "n"]) == 3


WRITES = {
    "put": lambda kv: kv.put("k", VALUE, consistency="all"),
    "ttl": lambda kv: kv.put("k", VALUE, ttl=60, consistency="all"),
    "conditional": lambda kv: kv.put("new", VALUE, if_version=0, consistency="all"),
    "idempotent": lambda kv: kv.put("k", VALUE, idempotency_key="a", consistency="all"),
    "session": lambda kv: kv.put("k", VALUE, session=kv.session(), consistency="all"),
    "delete": lambda kv: kv.delete(VALUE, consistency="all"),
    "transaction": txn_then_wait,
}


@pytest.mark.parametrize("write", WRITES.values(), ids=list(WRITES))
def test_write_waits_for_a_voter_with_a_slow_disk(write):
    async def scenario(world):
        world.stall(world.follower(), 2.0)

        assert await world.timed(write(world.kv)) < 2.1
        assert len(world.holders()) == 3

    simulate(scenario)


@pytest.mark.parametrize("level", [None, "linearizable", "quorum", "one"])
def test_other_writes_wait_only_for_a_majority_even_with_a_write_quorum(level):
    async def scenario(world):
        calls = world.count_waits()
        world.stall(world.follower(), 2.0)

        await world.kv.put("k", VALUE, consistency=level)

        assert (len(world.holders()), calls) == (2, [])

    simulate(scenario, write_quorum=3)


def test_rejected_write_raises_its_own_error_without_waiting():
    async def scenario(world):
        calls = world.count_waits()
        with pytest.raises(VersionMismatch):
            await world.kv.put("k", VALUE, if_version=0, consistency="all")
        assert calls == []

    simulate(scenario)


@pytest.mark.long
@pytest.mark.parametrize("timeout", [0.05, 0.3, 0.7])
def test_short_timeout_does_not_give_up_on_a_silent_voter(timeout):
    async def scenario(world):
        kv, cluster, options = world.kv, world.cluster, {"consistency": "all", "timeout": timeout}
        cluster.network.isolate(
            world.follower().address, [n.address for n in cluster.nodes.values()]
        )
        await asyncio.sleep(0.05)
        await kv.txn((), [Put("k", VALUE, ttl=60), Add("n", 1)])

        outcomes = await asyncio.gather(
            kv.put("k", VALUE, **options),
            kv.put("k", VALUE, ttl=60, **options),
            kv.put("k", VALUE, idempotency_key="a", **options),
            kv.delete("k", **options),
            kv.wait_for_replicas(["k", "n"], timeout=timeout),
            return_exceptions=True,
        )

        assert {type(outcome) for outcome in outcomes} == {NotEnoughReplicas}

    simulate(scenario, write_quorum=2)


@pytest.mark.parametrize("timeout", [1.2, None])
def test_with_a_lower_write_quorum_a_node_that_is_down_delays_only_the_first_write(timeout):
    async def scenario(world):
        world.follower().crash()

        first = world.kv.put("k", VALUE, consistency="all", timeout=timeout)
        assert await world.timed(first) < 1.2
        await asyncio.sleep(1)

        assert await world.timed(world.kv.put("k", VALUE, consistency="all")) < 0.05
        assert await world.kv.wait_for_replicas(["k"]) == 2

    simulate(scenario, write_quorum=2)


def test_voter_that_keeps_lagging_is_skipped_until_it_has_caught_up():
    async def scenario(world):
        slow = world.follower()
        slow.drive.stall()
        first = await world.timed(world.kv.put("k", "1", consistency="all"))
        assert LAG_SECONDS_MAX <= first < LAG_SECONDS_MAX + 0.5
        assert await world.timed(world.kv.put("k", "2", consistency="all")) < 0.05

        slow.drive.heal()
        await asyncio.sleep(1)
        world.stall(slow, 1.0)
        await world.kv.put("k", VALUE, consistency="all")
        assert len(world.holders()) == 3

    simulate(scenario, write_quorum=2)


def test_timeout_while_a_responsive_voter_lags_is_an_error():
    async def scenario(world):
        slow = world.follower()
        world.stall(slow, 3.0)

        with pytest.raises(NotEnoughReplicas, match=f"{slow.name} is lagging") as raised:
            await world.kv.put("k", VALUE, consistency="all", timeout=1.0)

        assert (raised.value.confirmed, raised.value.required) == (2, 3)

    simulate(scenario)


@pytest.mark.parametrize("quorum", [0, 3])
def test_write_fails_if_too_few_replicas_confirm_it(quorum):
    async def scenario(world):
        assert await world.kv.put("k", "1", consistency="all")
        down = world.follower()
        down.crash()
        await asyncio.sleep(5)

        started = world.loop.time()
        with pytest.raises(NotEnoughReplicas, match="committed on a majority") as raised:
            await world.kv.put("k", VALUE, consistency="all", timeout=3.0)

        error = raised.value
        assert 2.5 < world.loop.time() - started <= 3.0
        assert f"{down.name} is not responding" in str(error)
        assert (error.confirmed, error.required, error.retriable) == (2, 3, False)
        assert isinstance(error, OutcomeUnknown), "no handler may conclude that nothing was written"
        assert await world.kv.get("k") == VALUE

        waiting = asyncio.ensure_future(world.kv.wait_for_replicas(["k"]))
        await asyncio.sleep(2)
        await down.start()
        assert await waiting == len(world.holders()) == 3

    simulate(scenario, write_quorum=quorum)


def test_write_quorum_may_be_as_high_as_a_group_is_large():
    """The settings do not import the limit, because clients must not load the Raft core."""
    assert TABLE["write_quorum"].high == VOTERS_MAX


def test_retry_with_an_idempotency_key_waits_again():
    async def scenario(world):
        world.follower().crash()
        for _ in range(2):
            with pytest.raises(NotEnoughReplicas):
                await world.kv.put("k", VALUE, idempotency_key="a", consistency="all", timeout=2)

    simulate(scenario, write_quorum=3)


@pytest.mark.parametrize("event", ["quorum lost", "client closed"])
def test_failure_after_the_commit_never_claims_that_nothing_was_written(event):
    async def scenario(world):
        world.follower().drive.stall()
        write = asyncio.ensure_future(world.kv.put("k", VALUE, consistency="all", timeout=4))
        await asyncio.sleep(0.5)
        if event == "quorum lost":
            for node in world.cluster.nodes.values():
                node.crash()
        else:
            await world.kv.close()

        with pytest.raises(NotEnoughReplicas, match="committed on a majority"):
            await write

    simulate(scenario)


def test_wait_continues_at_the_new_leader():
    async def scenario(world):
        slow, leader = world.follower(), world.cluster.leader(ONE)
        world.stall(slow, 3.0)
        write = asyncio.ensure_future(world.kv.put("k", VALUE, consistency="all"))
        await asyncio.sleep(0.3)
        leader.crash()
        await leader.start()

        await write

        assert len(world.holders()) == 3

    simulate(scenario, write_quorum=3)


def test_wait_follows_a_shard_to_the_voters_of_its_new_group():
    async def scenario(world):
        await world.kv.put("k", VALUE)
        (shard,) = await world.kv.shards_of(["k"])
        target = TWO if world.kv._internals.config.shards[shard] == ONE else ONE
        world.stall(world.follower(target), 3.0)
        await world.admin.move(shard, target)
        await asyncio.sleep(1.5)
        assert world.cluster.leader(target).assembly.groups[target].server.machine.serves(shard)

        assert await world.kv.wait_for_replicas(["k"]) == 3

        assert world.holders() >= set(world.cluster.placement[target])

    simulate(scenario, nodes=6, groups=2)


@pytest.mark.long
def test_wait_ends_although_a_distant_voter_always_trails_other_writes():
    async def scenario(world):
        distant, leader = world.follower(), world.cluster.leader(ONE)
        slow_link = HEALTHY.with_(delay_seconds_min=0.6, delay_seconds_max=0.6)
        world.cluster.network.set_faults(slow_link, distant.address, leader.address)

        async def write_forever():
            while True:
                await world.kv.put("other", "x")
                await asyncio.sleep(0.02)

        load = asyncio.ensure_future(write_forever())
        await asyncio.sleep(2)

        assert 0.6 <= await world.timed(world.kv.put("k", VALUE, consistency="all")) < 1.0
        load.cancel()

    simulate(scenario)


def test_concurrent_writes_share_their_waits():
    async def scenario(world):
        calls = world.count_waits()
        world.stall(world.follower(), 0.2)

        await asyncio.gather(*[world.kv.put(f"k{n}", "v", consistency="all") for n in range(200)])

        assert 1 <= len(calls) <= 3 * CALLS_MAX

    simulate(scenario)


def test_write_does_not_share_a_call_that_was_sent_before_it():
    async def scenario(world):
        distant, leader = world.follower(), world.cluster.leader(ONE)
        slow_link = HEALTHY.with_(delay_seconds_min=0.2, delay_seconds_max=0.2)
        world.cluster.network.set_faults(slow_link, leader.address, distant.address)
        earlier = asyncio.ensure_future(world.kv.put("k", "earlier", consistency="all"))
        await asyncio.sleep(0.1)

        await world.kv.put("k", VALUE, consistency="all")

        assert len(world.holders()) == 3
        await earlier

    simulate(scenario)


def test_reelected_leader_waits_for_a_voter_whose_progress_it_has_yet_to_learn():
    async def scenario(world):
        slow, leader = world.follower(), world.cluster.leader(ONE)
        (other,) = set(world.cluster.nodes.values()) - {slow, leader}
        await world.kv.put("k", "earlier", consistency="all")
        await asyncio.sleep(LAG_SECONDS_MAX)
        world.stall(slow, 0.7)
        for source, target in ((leader, other), (other, leader)):
            source.host.replicas[ONE].transfer_leadership(target.host.replicas[ONE].id)
            await asyncio.sleep(0.1)
            assert world.cluster.leader(ONE) is target

        await world.kv.put("k", VALUE, consistency="all")

        assert len(world.holders()) == 3

    simulate(scenario, write_quorum=2)  # By default, the leader waits even for a voter that lags.


@pytest.mark.parametrize("seed", some(range(40)))
def test_strict_write_is_on_every_disk_under_random_faults_and_shard_moves(seed):
    """Whenever a write returns, all three voters of some group have it."""

    async def scenario(world):
        rng, cluster, outcomes = Random(seed), world.cluster, []
        until = world.loop.time() + 12

        async def inject_faults():
            while world.loop.time() < until:
                node = rng.choice([*cluster.nodes.values()])
                fault, seconds = rng.choice(["crash", "stall", "cut", "move"]), rng.uniform(0.1, 2)
                if fault == "move":
                    (shard,) = await world.kv.shards_of([rng.choice("abc")])
                    await world.admin.move(shard, rng.choice([ONE, TWO]))
                elif fault == "crash":
                    node.crash()
                elif fault == "stall":
                    node.drive.stall()
                else:
                    cluster.network.isolate(
                        node.address, [n.address for n in cluster.nodes.values()]
                    )
                await asyncio.sleep(seconds)
                node.drive.heal()
                cluster.network.heal()
                if fault == "crash":
                    await node.start()

        async def write(key):
            while world.loop.time() < until:
                value = rng.randbytes(16)
                try:
                    await world.kv.put(key, value, consistency="all", timeout=rng.choice([1, 8]))
                except OutcomeUnknown, Unavailable:
                    continue
                holders = world.holders(value)
                assert any(holders >= set(cluster.placement[gid]) for gid in (ONE, TWO)), holders
                outcomes.append(value)
                await asyncio.sleep(rng.uniform(0, 0.4))

        await asyncio.gather(inject_faults(), *map(write, "abc"))
        assert len(outcomes) > 10

    simulate(scenario, seed=seed, nodes=4, groups=2, write_quorum=3)


def test_wait_needs_a_majority_the_write_quorum_and_every_voter_that_is_in_sync():
    index = 7
    kinds = [Voter("n", match, 0, in_sync) for match in (6, 7, 8) for in_sync in (False, True)]
    for size, write_quorum in product(range(1, 6), range(7)):
        for voters in combinations_with_replacement(kinds, size):
            report = ReplicaReport(Status.ANSWERED, "", index, write_quorum, voters)
            behind = [voter for voter in voters if voter.match < index]
            stored = size - len(behind)
            is_enough = 2 * stored > size and stored >= write_quorum
            is_over = is_enough and not any(voter.is_in_sync for voter in behind)

            assert report.confirmed(index) == stored
            assert (stored >= report.required(index)) == is_over, report


def test_write_quorum_between_a_majority_and_all_voters_is_a_lower_bound():
    async def scenario(world):
        leader = world.cluster.leader(ONE)
        first, second, *_ = [node for node in world.cluster.nodes.values() if node is not leader]
        world.stall(first, 0.5)
        await world.kv.put("k", VALUE, consistency="all")
        assert len(world.holders()) == 5

        first.crash()
        await world.kv.put("k", "on four", consistency="all")
        second.crash()
        with pytest.raises(NotEnoughReplicas) as raised:
            await world.kv.put("k", "on three", consistency="all", timeout=1.5)
        assert (raised.value.confirmed, raised.value.required) == (3, 4)

    simulate(scenario, nodes=5, replicas=5, write_quorum=4)


def test_learner_does_not_count_toward_the_write_quorum():
    async def scenario(world):
        with pytest.raises(NotEnoughReplicas, match="write_quorum exceeds the group's 3 voters"):
            await world.kv.put("k", VALUE, consistency="all", timeout=0.5)
        assert len(world.holders()) == 4

    simulate(scenario, nodes=4, learners={ONE: ["n3"]}, write_quorum=4)


def test_voter_that_lost_its_data_does_not_count():
    async def scenario(world):
        core = world.cluster.leader(ONE).host.replicas[ONE].core
        core.progress[world.follower().host.replicas[ONE].id].lost_data = True
        with pytest.raises(NotEnoughReplicas):
            await world.kv.wait_for_replicas(["k"], timeout=0.5)

    simulate(scenario, write_quorum=3)


def test_wait_covers_every_group_and_returns_the_lowest_count():
    async def scenario(world):
        keys = {gid: await world.key_of(gid) for gid in (ONE, TWO)}
        for gid, key in keys.items():
            world.stall(world.follower(gid), 0.6)
            await world.kv.put(key, value := VALUE + b"%d" % gid)
            with pytest.raises(NotEnoughReplicas, match=f"group {gid}"):
                await world.kv.wait_for_replicas(keys.values(), timeout=0.4)
            assert await world.kv.wait_for_replicas(keys.values()) == len(world.holders(value)) == 3

        world.follower(TWO).crash()
        await world.kv.put(keys[TWO], "on two")
        assert await world.kv.wait_for_replicas(keys.values()) == 2

    simulate(scenario, nodes=6, groups=2, write_quorum=2)


def test_write_and_wait_share_one_timeout():
    async def scenario(world):
        world.follower().crash()
        world.stall(world.cluster.leader(ONE), 0.4)
        started = world.loop.time()
        with pytest.raises(NotEnoughReplicas):
            await world.kv.put("k", VALUE, consistency="all", timeout=1)
        assert world.loop.time() - started == pytest.approx(1, abs=0.1)

    simulate(scenario, write_quorum=3)


@pytest.mark.parametrize("code", ["UNAVAILABLE", "RESOURCE_EXHAUSTED", "INTERNAL"])
def test_refused_wait_is_not_taken_for_an_older_version(code):
    async def refuse(_):
        raise Refused(code, "not now")

    async def scenario(world):
        world.cluster.leader(ONE).transport._handlers[WAIT_FOR_REPLICAS] = refuse
        with pytest.raises(NotEnoughReplicas):
            await world.kv.put("k", VALUE, consistency="all", timeout=0.5)

    simulate(scenario, nodes=1, replicas=1)


def test_isolated_leader_confirms_nothing():
    async def scenario(world):
        cluster, old = world.cluster, world.cluster.leader(ONE)
        await world.kv.put("k", "earlier", consistency="all")
        others = [node.address for node in cluster.nodes.values() if node is not old]
        cluster.network.isolate(old.address, others)

        # For all that it knows, the others have elected a leader and accepted more writes.
        with pytest.raises(NotEnoughReplicas):
            await world.kv.wait_for_replicas(["k"], timeout=0.3)

    simulate(scenario, write_quorum=3)


async def lengthen_log(world, gid):
    key = await world.key_of(gid)
    for _ in range(40):
        await world.kv.put(key, "v")


@pytest.mark.long
def test_wait_does_not_use_the_index_of_a_group_that_the_shard_has_left():
    async def scenario(world):
        key = await world.key_of(ONE)
        await lengthen_log(world, TWO)
        world.follower(ONE).drive.stall()
        world.stall(world.follower(TWO), 1.0)
        write = asyncio.ensure_future(world.kv.put(key, VALUE, consistency="all"))
        await asyncio.sleep(0.3)
        await world.admin.move(*await world.kv.shards_of([key]), TWO)
        while not write.done():  # The reads make the client learn of the move before the wait does.
            await world.kv.get(key)
            await asyncio.sleep(0.03)

        await write
        assert world.holders() >= set(world.cluster.placement[TWO])

    simulate(scenario, nodes=6, groups=2)


def test_lag_is_measured_separately_for_each_group_of_a_leader():
    async def scenario(world):
        assert world.cluster.leader(ONE) is world.cluster.leader(TWO)
        await lengthen_log(world, TWO)
        await world.kv.wait_for_replicas([await world.key_of(TWO)])
        await asyncio.sleep(LAG_SECONDS_MAX)
        world.stall(world.follower(), 0.5)

        await world.kv.put(await world.key_of(ONE), VALUE, consistency="all")

        assert len(world.holders()) == 3

    simulate(scenario, groups=2)


def test_shared_call_returns_in_time_for_the_shortest_timeout():
    async def scenario(world):
        world.stall(world.follower(), 0.5)
        await world.kv.put("k", VALUE)
        waits = [world.kv.wait_for_replicas(["k"], timeout=seconds) for seconds in (5, 0.1, 5)]

        first, hurried, last = await asyncio.gather(*waits, return_exceptions=True)

        assert (first, hurried.confirmed, last) == (3, 2, 3)

    simulate(scenario, write_quorum=3)
