"""Tests for read leases. `LeaseCluster` checks R19 after every input, and R14 at every read."""

import asyncio
from collections.abc import Callable

import pytest

from labrpc.sim.loop import run
from raft.core import codec
from raft.core.leases import HOLD_SECONDS, LEASE_SECONDS, RENEW_SECONDS, LeaseOptions
from raft.core.messages import (
    AnyMessage,
    AppendReply,
    LeaseGrant,
    LeaseRelease,
    LeaseRequest,
    ReadReply,
    RequestVote,
    TimeoutNow,
)
from raft.core.raft import Raft
from raft.errors import NotLeader, ReplicaStopped, Unavailable
from raft.types import Index, ReplicaId, Role, Term
from tests.support import hosts
from tests.support.builders import member
from tests.support.lease_sim import FAST, SLOW, LeaseCluster
from tests.support.raft_sim import Node

LEASE_MESSAGES = (LeaseRequest, LeaseGrant, LeaseRelease)


def core(node: Node) -> Raft:
    assert node.core is not None
    return node.core


def group(size: int = 3, *, spare: int = 0) -> tuple[LeaseCluster, Node, list[Node]]:
    """Return an idle group, its leader with the slowest clock, and followers with the fastest."""
    cluster = LeaseCluster(size, spare=spare)
    cluster.commits(b"first")
    cluster.run(0.3)
    leader = cluster.led()
    cluster.rates = {number: SLOW if number == leader.id else FAST for number in cluster.nodes}
    return cluster, leader, [cluster.node(n) for n in cluster.numbers(leader.id) if n <= size]


def acquire(cluster: LeaseCluster, leader: Node) -> None:
    """Make the leader obtain a lease that has only just started."""
    cluster.run(HOLD_SECONDS + RENEW_SECONDS)
    cluster.read(leader)
    cluster.run(0.011)
    assert core(leader).holds_lease


def replace(cluster: LeaseCluster, leader: Node, seconds: float = 0.2) -> None:
    """Read from the old leader until another one is elected, which must happen in time."""
    end = cluster.now + seconds
    while cluster.leading()[-1:] in ([], [leader]):
        assert cluster.now < end, "no new leader in time"
        cluster.read(leader)
        cluster.run(0.001)


def of_type(*kinds: type) -> Callable[[AnyMessage], bool]:
    return lambda message: isinstance(message, kinds)


def transfer(cluster: LeaseCluster, leader: Node, to: Node) -> None:
    core(leader).transfer_leadership(to.id)
    cluster.turn(leader)


# Obtaining and keeping a lease


def test_steady_reads_are_all_leased_with_few_requests() -> None:
    cluster, leader, _ = group()
    assert not cluster.read(leader)
    cluster.run(0.011)

    for _ in range(500):
        assert cluster.read(leader) == core(leader).commit
        cluster.run(0.002)

    assert sum(map(of_type(LeaseRequest), cluster.sent)) <= 2 * (1 / RENEW_SECONDS + 1)


def test_without_reads_the_lease_expires_and_no_lease_message_is_sent() -> None:
    cluster, leader, _ = group()
    acquire(cluster, leader)
    cluster.sent.clear()

    cluster.run(2.0)

    assert not any(map(of_type(*LEASE_MESSAGES), cluster.sent))
    assert not cluster.read(leader)


def test_paused_leader_notices_the_expiry_without_any_timer_or_message() -> None:
    cluster, leader, _ = group()
    acquire(cluster, leader)

    cluster.now += HOLD_SECONDS  # the core is told nothing, as after a pause or a suspend

    assert not core(leader).leased_read_index()


def test_lease_counts_from_the_request_and_not_from_the_grant() -> None:
    cluster, _, _ = group()
    cluster.delayed = lambda message: HOLD_SECONDS * isinstance(message, LeaseGrant)

    cluster.keep_reading(0.5)

    assert any(map(of_type(LeaseGrant), cluster.sent))
    assert cluster.leased_reads == 0


def test_grant_that_was_never_requested_does_not_count() -> None:
    cluster, leader, followers = group()

    cluster.deliver(LeaseGrant(followers[0].id, leader.id, core(leader).term, 2**50))

    assert not core(leader).holds_lease


@pytest.mark.parametrize(("size", "disabled", "is_leased"), [(3, 1, 1), (3, 2, 0), (5, 3, 0)])
def test_lease_needs_a_quorum_with_the_setting_on(size: int, disabled: int, is_leased: int) -> None:
    cluster, _, followers = group(size)
    cluster.disabled = {node.id for node in followers[:disabled]}
    for node in followers[:disabled]:
        cluster.restart(node)

    cluster.keep_reading(0.5)

    assert bool(cluster.leased_reads) == is_leased


def test_follower_that_lost_data_does_not_count() -> None:
    cluster, leader, followers = group()
    cluster.cut_off(followers[0].id)
    core(leader).progress[followers[1].id].lost_data = True

    cluster.keep_reading(0.2)

    assert cluster.leased_reads == 0


def test_new_leader_serves_no_leased_read_before_it_commits_in_its_term() -> None:
    cluster, leader, followers = group()
    cluster.lost = of_type(AppendReply)
    transfer(cluster, leader, followers[0])
    replace(cluster, leader)

    cluster.keep_reading(0.2)

    assert core(followers[0]).holds_lease
    assert cluster.leased_reads == 0


# The followers' hold


def test_lease_on_the_slowest_clock_ends_before_the_hold_on_the_fastest() -> None:
    cluster, leader, (voter, rival) = group()
    acquire(cluster, leader)
    cluster.cut_off(leader.id)
    term = core(leader).term

    request = RequestVote(rival.id, voter.id, Term(term + 1), core(rival).log.last, transfer=True)
    while core(voter).term == term:
        cluster.run(0.0002)
        cluster.deliver(request)

    assert core(voter).vote == rival.id
    assert not core(leader).holds_lease


def test_early_election_waits_for_the_hold_and_no_longer() -> None:
    cluster, leader, followers = group()
    acquire(cluster, leader)
    cluster.cut_off(leader.id)
    term = core(leader).term

    for node in followers:
        cluster.report_leader_down(node)
    attempts = sorted(core(node).deadline for node in followers)

    assert attempts[0] > cluster.now + HOLD_SECONDS / 2 and attempts[1] - attempts[0] > 0.01
    replace(cluster, leader, HOLD_SECONDS + 0.08)
    assert core(cluster.led()).term == term + 1


def test_follower_that_forgot_its_leader_grants_nothing() -> None:
    cluster, leader, (follower, _) = group()
    cluster.report_leader_down(follower)

    cluster.deliver(LeaseRequest(leader.id, follower.id, core(leader).term, 1))

    assert not any(map(of_type(LeaseGrant), cluster.sent))


def test_election_timeout_does_not_start_a_campaign_during_the_hold() -> None:
    cluster, leader, (follower, _) = group()
    acquire(cluster, leader)

    core(follower).tick(core(follower).deadline)  # the loop's clock need not match the lease clock

    assert core(follower).role is Role.FOLLOWER


@pytest.mark.parametrize("is_disabled", [False, True])
def test_restarted_follower_keeps_the_hold_that_it_may_have_granted(is_disabled: bool) -> None:
    cluster, leader, (voter, rival) = group()
    cluster.lost = lambda message: isinstance(message, LeaseRequest) and message.target == rival.id
    acquire(cluster, leader)
    cluster.disabled = {voter.id} if is_disabled else set()

    cluster.restart(voter)
    cluster.deliver(LeaseRelease(leader.id, voter.id, core(leader).term, 1))  # delayed
    cluster.deliver(TimeoutNow(leader.id, rival.id, core(leader).term))
    cluster.cut_off(leader.id)
    cluster.run(LEASE_SECONDS - 0.011)

    assert core(voter).term == core(leader).term < core(rival).term
    replace(cluster, leader)


# Leadership transfer


@pytest.mark.parametrize("size", [3, 5])
def test_transfer_releases_the_hold(size: int) -> None:
    cluster, leader, followers = group(size)
    acquire(cluster, leader)

    transfer(cluster, leader, followers[0])

    assert not core(leader).holds_lease
    cluster.run(0.006)
    assert core(followers[0]).role is Role.CANDIDATE
    cluster.cut_off(leader.id, [node.id for node in followers])
    replace(cluster, leader, 0.1)


def test_transfer_succeeds_after_the_hold_if_the_release_is_lost() -> None:
    cluster, leader, followers = group()
    acquire(cluster, leader)
    cluster.lost = of_type(LeaseRelease)

    transfer(cluster, leader, followers[0])
    replace(cluster, leader)

    assert cluster.led() is followers[0]


def test_grant_that_crosses_the_release_does_not_count() -> None:
    cluster, leader, followers = group()
    cluster.delayed = lambda message: 0.02 * isinstance(message, LeaseGrant)
    cluster.lost = of_type(TimeoutNow)
    cluster.read(leader)
    cluster.run(0.006)

    transfer(cluster, leader, followers[0])
    cluster.run(0.025)

    assert not core(leader).holds_lease


def test_messages_of_an_aborted_transfer_do_not_break_a_later_lease() -> None:
    cluster, leader, followers = group()
    acquire(cluster, leader)
    cluster.lost = of_type(LeaseRelease, TimeoutNow)
    transfer(cluster, leader, followers[0])
    cluster.run(cluster.config.election_seconds_max + 0.1)
    acquire(cluster, leader)

    for message in list(filter(cluster.lost, cluster.sent)):
        cluster.deliver(message)
    cluster.cut_off(leader.id)

    assert core(followers[0]).role is Role.FOLLOWER
    replace(cluster, leader)


# Membership changes


def test_grants_are_recounted_when_the_voters_change() -> None:
    cluster, leader, _ = group(1, spare=2)
    assert cluster.read(leader), "a sole voter needs no grant"
    cluster.lost = of_type(LeaseGrant)

    core(leader).change_members(add=[member(n)[1:] for n in (2, 3)])
    cluster.turn(leader)
    while not core(leader).membership.outgoing:
        cluster.run(0.0002)

    assert not cluster.read(leader), "joint consensus needs a majority of the new voters too"


def test_leader_that_removes_itself_releases_the_hold() -> None:
    cluster, leader, _ = group()
    cluster.keep_reading(0.1)

    core(leader).change_members(remove=[leader.id])
    cluster.turn(leader)
    replace(cluster, leader, 0.5)

    kinds = [type(message) for message in cluster.sent]
    assert kinds.index(LeaseRelease) < kinds.index(TimeoutNow)


# Older versions


@pytest.mark.parametrize("kind", LEASE_MESSAGES)
def test_lease_message_is_an_unsolicited_read_reply_to_older_versions(
    kind: Callable[[ReplicaId, ReplicaId, Term, int], AnyMessage],
) -> None:
    cluster, leader, (follower, _) = group()
    head = (leader.id, follower.id, core(leader).term)
    encoded = codec.encode_message(kind(*head, 7))
    reply = ReadReply(*head, encoded[-2], Index(7))

    core(follower).step(reply, cluster.now)

    assert encoded == codec.encode_message(reply)
    assert not core(follower).ready()


# Randomized


@pytest.mark.parametrize(
    "seed",
    [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(1, 40))],
    ids=lambda seed: f"seed{seed}",
)
def test_no_leader_is_elected_during_a_lease_under_faults(seed: int) -> None:
    cluster = LeaseCluster(3 + 2 * (seed % 2), seed=seed, spare=2)

    cluster.provoke_elections(30.0 if seed else 10.0)

    assert cluster.elections >= 3 and cluster.leased_reads >= 50


# On hosts


async def hosted_group() -> tuple[hosts.World, hosts.Node]:
    """Return three hosts and their leader, which holds a lease."""
    world = hosts.World(1, leases=LeaseOptions(True, asyncio.get_running_loop().time))
    leader = await world.found("n1")
    await world.join("n2")
    await world.join("n3")
    await asyncio.sleep(0.5)
    await leader.rsm.read_with_lease()
    assert leader.replica.leased_reads == 0
    await world.until(lambda: leader.replica.core.holds_lease, 0.02)
    return world, leader


def test_leased_reads_need_no_future_and_renew_the_lease() -> None:
    async def main() -> None:
        _, leader = await hosted_group()

        for _ in range(100):
            assert leader.replica.leased_read_barrier() is None
            await asyncio.sleep(0.005)

        assert leader.replica.leased_reads == 100

    run(main())


def test_leased_read_waits_until_the_commit_index_is_applied() -> None:
    async def main() -> None:
        _, leader = await hosted_group()
        replica, waited = leader.replica, asyncio.get_running_loop().create_future()
        apply = replica.apply

        def read_then_apply() -> None:
            waited.set_result(replica.leased_read_barrier())
            apply()

        vars(replica)["apply"] = read_then_apply
        await leader.rsm.submit(b"write")

        assert replica.leased_reads == 1
        assert waited.result() is not None and waited.result().done()

    run(main())


def test_ordinary_read_needs_a_quorum_despite_the_lease() -> None:
    async def main() -> None:
        world, leader = await hosted_group()
        for name in ("n2", "n3"):
            world.nodes[name].crash()

        await leader.rsm.read_with_lease()
        with pytest.raises((NotLeader, Unavailable)):
            await leader.rsm.read()

    run(main())


def test_stopped_replica_serves_no_leased_read() -> None:
    async def main() -> None:
        _, leader = await hosted_group()

        leader.replica.stop("removed")

        barrier = leader.replica.leased_read_barrier()
        assert barrier is not None and isinstance(barrier.exception(), ReplicaStopped)

    run(main())


def test_writes_resume_soon_after_a_leader_with_a_lease_is_killed() -> None:
    async def main() -> None:
        world, leader = await hosted_group()
        await asyncio.sleep(RENEW_SECONDS)
        await leader.rsm.read_with_lease()
        await asyncio.sleep(0.005)

        leader.kill()

        async with asyncio.timeout(0.2):
            await (await world.leader()).rsm.submit(b"after")

    run(main())
