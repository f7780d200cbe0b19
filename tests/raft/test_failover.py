"""Tests for early elections after a leader's process dies, and for ignoring false alarms."""

import asyncio
from collections.abc import Iterable
from itertools import combinations, permutations

import pytest

from labrpc.sim.loop import run
from labrpc.sim.network import HEALTHY
from raft.core.config import RaftConfig
from raft.disk.records import ReplicaRecord
from raft.errors import NotLeader, Unavailable
from raft.types import NO_REPLICA, NodeId, Role
from tests.support.hosts import GID, UUID, Node, World, ledger

CONFIG = RaftConfig()
FAST_SECONDS = 0.15
"""Virtual seconds. An election timeout cannot fire until 0.4 s after the leader's death."""
SEEDS = range(5)


async def group(
    seed: int, voters: int, config: RaftConfig = CONFIG
) -> tuple[World, Node, list[Node]]:
    """Return an idle group, its leader, and its followers in the order of their turns."""
    world = World(seed, config=config)
    leader = await world.found("n1")
    followers = [await world.join(f"n{number}") for number in range(2, voters + 1)]
    await asyncio.sleep(1 + world.chance.rng("phase").random())
    assert leader.replica.is_leader
    return world, leader, followers


async def add_learner(world: World, leader: Node, name: str) -> Node:
    node = await world.add_node(name)
    core = leader.replica.core
    core.change_members(add=[(NodeId(name), node.address)], promote=False)
    assert node.host is not None
    await node.host.create_replica(ReplicaRecord(GID, UUID, core.membership.learners[-1].id, 1))
    await node.start_replica(GID)
    await asyncio.sleep(1)
    assert node.replica.core.leader == leader.replica.id
    return node


async def kill_and_write(world: World, leader: Node, seconds: float = FAST_SECONDS) -> Node:
    """Kill the leader and return its successor, which must commit in time and in the next term."""
    term = leader.replica.core.term
    leader.kill()
    async with asyncio.timeout(seconds):
        successor = await world.leader()
        await successor.rsm.submit(b"after")
    await asyncio.sleep(2 * CONFIG.election_seconds_max)
    assert successor.replica.is_leader
    assert successor.replica.core.term == term + 1, "the votes were split"
    return successor


async def flap(world: World, leader: Node, peers: Iterable[Node], *, rejects: bool) -> None:
    """Reset the leader's connections to `peers` together, 40 times."""
    rng = world.chance.rng("flapping")
    for _ in range(40):
        for peer in peers:
            world.network.reset(leader.address, peer.address, rejects=rejects)
        await asyncio.sleep(rng.uniform(0.21, 0.4))


def hang(node: Node) -> None:
    """Silence a node whose machine stays up."""
    assert node.host is not None
    node.host.stop("hung")


def terms(world: World) -> list[int]:
    return [node.replica.core.term for node in world.nodes.values()]


@pytest.mark.parametrize("voters", [3, 5])
@pytest.mark.parametrize("seed", SEEDS)
def test_an_idle_group_replaces_a_killed_leader_early(seed: int, voters: int) -> None:
    async def main() -> None:
        world, leader, _ = await group(seed, voters)

        await kill_and_write(world, leader)

    run(main())


@pytest.mark.parametrize(("voters", "behind"), [(3, 1), (5, 1), (5, 2)])
@pytest.mark.parametrize("seed", SEEDS)
def test_voters_whose_logs_are_behind_do_not_delay_the_election(
    seed: int, voters: int, behind: int
) -> None:
    async def main() -> None:
        world, leader, followers = await group(seed, voters)
        for follower in followers[:behind]:
            world.network.cut(leader.address, follower.address)
        await leader.rsm.submit(b"before")
        world.network.heal()

        successor = await kill_and_write(world, leader)

        assert successor not in followers[:behind]
        assert ledger(successor.replica) == [b"before", b"after"]

    run(main())


def test_pre_vote_is_retried_for_voter_with_late_peer_down_report() -> None:
    """Only the first voter has the whole log, and the other refuses its first pre-vote."""

    async def main() -> None:
        world, leader, (first, second) = await group(1, 3)
        world.network.cut(leader.address, second.address)  # It loses the report as well.
        await leader.rsm.submit(b"before")
        assert second.host is not None
        asyncio.get_running_loop().call_later(0.06, second.host.on_peer_down, leader.address)

        assert await kill_and_write(world, leader, 0.25) is first

    run(main())


@pytest.mark.parametrize("seed", SEEDS)
def test_pre_votes_that_cross_on_a_slow_link_do_not_split_the_votes(seed: int) -> None:
    async def main() -> None:
        world, leader, (first, second) = await group(seed, 3)
        slow = HEALTHY.with_(delay_seconds_min=0.04, delay_seconds_max=0.041)
        world.network.set_faults(slow, first.address, second.address)
        world.network.set_faults(slow, second.address, first.address)

        assert await kill_and_write(world, leader, 0.39) is first

    run(main())


@pytest.mark.parametrize("from_second", [0.001, 0.03, 0.06, 0.09, 0.12])
@pytest.mark.parametrize("from_first", [0.001, 0.03, 0.06, 0.09, 0.12])
def test_pre_votes_that_are_retried_before_their_replies_do_not_split_the_votes(
    from_first: float, from_second: float
) -> None:
    """Followers first connect to each other when the leader dies, which can take several turns."""

    async def main() -> None:
        world, leader, (first, second) = await group(1, 3)
        for source, target, delay in ((first, second, from_first), (second, first, from_second)):
            slow = HEALTHY.with_(delay_seconds_min=delay, delay_seconds_max=delay + 0.001)
            world.network.set_faults(slow, source.address, target.address)

        await kill_and_write(world, leader, 5)

    run(main())


def test_five_voters_fail_over_early_with_first_candidate_down() -> None:
    async def main() -> None:
        world, leader, followers = await group(1, 5)
        followers[0].kill()

        await kill_and_write(world, leader)

    run(main())


def test_learner_does_not_campaign_and_follows_new_leader() -> None:
    async def main() -> None:
        world, leader, followers = await group(1, 3)
        learner = await add_learner(world, leader, "a-learner")

        successor = await kill_and_write(world, leader)

        assert successor in followers
        assert learner.replica.core.leader == successor.replica.id

    run(main())


@pytest.mark.parametrize("seed", SEEDS)
def test_simultaneous_election_timeouts_do_not_split_the_votes(seed: int) -> None:
    async def main() -> None:
        config = RaftConfig(election_seconds_max=CONFIG.election_seconds_min + 0.0001)
        world, leader, followers = await group(seed, 3, config)
        term = leader.replica.core.term
        slow = HEALTHY.with_(delay_seconds_min=0.01, delay_seconds_max=0.015)
        for source, target in permutations(followers):
            world.network.set_faults(slow, source.address, target.address)

        hang(leader)

        await world.until(lambda: any(node.replica.is_leader for node in followers), 0.6)
        assert terms(world)[1:] == [term + 1] * 2

    run(main())


@pytest.mark.parametrize("seed", SEEDS)
def test_a_hung_leader_is_replaced_at_the_first_timeout_even_if_that_log_is_behind(
    seed: int,
) -> None:
    async def main() -> None:
        world, leader, followers = await group(seed, 3)
        behind, ahead = sorted(followers, key=lambda node: node.replica.core.deadline)
        world.network.cut(leader.address, behind.address)
        await leader.rsm.submit(b"before")
        hang(leader)
        world.network.heal()
        silent_at = ahead.replica.core.last_contact + CONFIG.election_seconds_min
        due_at = max(behind.replica.core.deadline, silent_at) + FAST_SECONDS

        await asyncio.sleep(due_at - asyncio.get_running_loop().time())

        assert ahead.replica.is_leader

    run(main())


def test_the_death_of_a_follower_starts_no_election() -> None:
    async def main() -> None:
        _, leader, (dead, other) = await group(1, 3)
        assert other.host is not None

        other.host.on_peer_down(dead.address)

        assert other.replica.core.leader == leader.replica.id

    run(main())


def test_early_pre_votes_stop_when_there_is_no_quorum() -> None:
    async def main() -> None:
        _, leader, (dead, survivor) = await group(1, 3)
        assert survivor.host is not None
        term = survivor.replica.core.term
        dead.kill()
        leader.kill()
        await asyncio.sleep(0.1)
        assert survivor.replica.core.role is Role.PRE_CANDIDATE
        before = survivor.host.messages_sent

        await asyncio.sleep(5)

        assert survivor.host.messages_sent - before <= 2 * (4 + 5 / CONFIG.election_seconds_min)
        assert survivor.replica.core.term == term

    run(main())


# A flapping connection cannot depose a healthy leader.


@pytest.mark.long_except("False-3")
@pytest.mark.parametrize("voters", [3, 5])
@pytest.mark.parametrize("busy", [False, True])
def test_false_reports_at_a_minority_never_depose_the_leader(voters: int, busy: bool) -> None:
    async def main() -> None:
        world, leader, followers = await group(voters, voters)
        before = terms(world)

        async def write() -> None:
            while busy:
                await leader.rsm.submit(b"x")
                await asyncio.sleep(0.2)

        writing = asyncio.create_task(write())
        for minority in combinations(followers[:3], voters // 2):
            await flap(world, leader, minority, rejects=True)
            await asyncio.sleep(CONFIG.heartbeat_seconds)

        assert not (busy and writing.done())
        writing.cancel()
        assert leader.replica.is_leader and terms(world) == before

    run(main())


def test_false_reports_at_learners_do_not_add_up_to_a_majority() -> None:
    async def main() -> None:
        world, leader, followers = await group(1, 3)
        learners = [await add_learner(world, leader, name) for name in ("l1", "l2")]
        before = terms(world)

        await flap(world, leader, [followers[0], *learners], rejects=True)

        assert leader.replica.is_leader and terms(world) == before

    run(main())


@pytest.mark.parametrize("voters", [3, 5])
def test_resetting_every_connection_at_once_never_deposes_the_leader(voters: int) -> None:
    async def main() -> None:
        world, leader, followers = await group(1, voters)
        before = terms(world)

        await flap(world, leader, followers, rejects=False)

        assert leader.replica.is_leader and terms(world) == before

    run(main())


def test_a_message_from_the_leader_cancels_a_report() -> None:
    """Both followers of an idle group get a false report, one heartbeat apart."""

    async def main() -> None:
        world, leader, followers = await group(1, 3)
        before = terms(world)

        for node in followers * 3:
            assert node.host is not None
            node.host.on_peer_down(leader.address)
            assert node.replica.core.leader == NO_REPLICA
            await asyncio.sleep(CONFIG.heartbeat_seconds + 0.005)
            assert node.replica.core.leader == leader.replica.id
            assert not node.replica.core.is_failing_over(asyncio.get_running_loop().time())

        assert leader.replica.is_leader and terms(world) == before

    run(main())


def test_a_leader_deposed_by_false_reports_serves_no_stale_read() -> None:
    """The old leader still believes that it leads, so a lease would serve the old state here."""

    async def main() -> None:
        world, leader, followers = await group(1, 3)
        loop = asyncio.get_running_loop()
        await leader.replica.read_barrier()
        for node in followers:
            assert node.host is not None
            world.network.partition([leader.address], [node.address])
            loop.call_later(0.005, node.host.on_peer_down, leader.address)
        await world.until(lambda: any(node.replica.is_leader for node in followers), FAST_SECONDS)
        await (await world.leader()).rsm.submit(b"new")
        written_at = loop.time()
        await asyncio.sleep(0.05)

        assert leader.replica.is_leader
        assert leader.replica.age >= loop.time() - written_at
        with pytest.raises((NotLeader, Unavailable)):
            await leader.replica.read_barrier()

    run(main())
