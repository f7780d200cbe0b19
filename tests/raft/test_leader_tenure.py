"""Tests of when a leader gives up its role, and of the successor that it chooses."""

from itertools import product

import pytest

from raft.core.disk_wait import HALF_LIFE_SECONDS, SAMPLES_MAX, FollowerDiskWait, LeaderDiskWait
from raft.core.leader import SLOW_DISK_ELECTIONS, STALLED_DISK_ELECTIONS, next_heartbeat_time
from raft.core.messages import Heartbeat, TimeoutNow, VoteReply
from raft.core.raft import Raft
from raft.errors import NotLeader
from raft.types import NO_REPLICA, Role
from tests.support.builders import ack, membership, sent_messages
from tests.support.raft_roles import (
    BEAT,
    ELECTED,
    INSTANT,
    TIMEOUT_MAX,
    acknowledge,
    deliver,
    hear_from,
    lose_data,
    new_follower,
    new_leader,
    new_replica,
    of_type,
    tick,
)

SAMPLED = ELECTED + BEAT
"""The first heartbeat, at which a leader starts to measure the wait for its disk."""
SLOW = SAMPLED + SLOW_DISK_ELECTIONS * TIMEOUT_MAX
STALLED = SAMPLED + STALLED_DISK_ELECTIONS * TIMEOUT_MAX


def test_next_heartbeat_is_one_interval_later_despite_rounding() -> None:
    now = 0.0
    for beat in range(1, 100):
        assert next_heartbeat_time(now + 0.05, 0.1) == pytest.approx(beat * 0.1)
        now = next_heartbeat_time((beat - 1) * 0.1, 0.1)
        assert now == pytest.approx(beat * 0.1)


def test_leader_sends_heartbeats_only_when_they_are_due() -> None:
    leader = new_leader()
    for token in (1, 2):
        now = ELECTED + token * BEAT
        assert tick(leader, now - INSTANT) == []
        assert tick(leader, now) == [Heartbeat(1, to, 1, 1, token) for to in (2, 3)]


def test_leader_stays_only_if_a_quorum_with_intact_logs_responded_in_time() -> None:
    now = ELECTED + 10
    silences = {"active": TIMEOUT_MAX, "silent": TIMEOUT_MAX + INSTANT, "lost data": 0}
    for conditions in product(silences, repeat=3):
        leader = new_leader(voters=membership(1, 2, 3, 4))
        for follower, condition in enumerate(conditions, 2):
            hear_from(leader, follower, now=now - silences[condition])
            leader.progress[follower].lost_data = condition == "lost data"
            assert leader.is_active(follower, now) == (condition == "active")

        heartbeats = tick(leader, now)

        stays = conditions.count("active") >= 2
        assert (leader.role is Role.LEADER, bool(heartbeats)) == (stays, stays), conditions


def test_follower_suspects_no_voter_and_cannot_transfer_leadership() -> None:
    follower = new_follower()

    assert follower.is_active(3, ELECTED)
    with pytest.raises(NotLeader):
        follower.transfer_leadership(3)


@pytest.mark.parametrize(
    "advance",
    [
        pytest.param(lambda leader, now: leader.tick(now), id="tick"),
        pytest.param(lambda leader, now: hear_from(leader, 2, now=now), id="heartbeat reply"),
        pytest.param(lambda leader, now: acknowledge(leader, 2, now=now), id="append reply"),
    ],
)
def test_transfer_expires_one_timeout_after_the_latest_input(advance) -> None:
    leader = new_leader()
    advance(leader, ELECTED + INSTANT)
    leader.transfer_leadership(3)

    tick(leader, ELECTED + TIMEOUT_MAX)
    leader.transfer_leadership(3)  # A repeated request does not extend the transfer.
    assert leader.deadline == ELECTED + TIMEOUT_MAX + INSTANT
    tick(leader, leader.deadline)

    assert leader.propose(b"x") is not None


def test_transfer_target_is_told_to_campaign_once_and_only_with_the_whole_log() -> None:
    leader = new_leader()
    leader.propose(b"x")
    leader.transfer_leadership(3)

    assert of_type(TimeoutNow, sent_messages(leader)) == []
    assert acknowledge(leader, 3) == [TimeoutNow(1, 3, 1)]
    assert acknowledge(leader, 2) == []


def test_successors_are_the_responsive_voters_with_every_committed_entry() -> None:
    leader = new_leader(voters=membership(1, 2, 3, 4, learners=[5]))
    leader.propose(b"committed")
    acknowledge(leader, 2, 3, 5)
    leader.propose(b"uncommitted")
    assert leader.successors(ELECTED) == {"n2": 2, "n3": 3}
    assert leader.best_successor() == 2

    hear_from(leader, 3, now=ELECTED + 9)
    hear_from(leader, 4, 5, now=ELECTED + 10)

    assert leader.successors(ELECTED + 10) == {"n3": 3}
    assert leader.best_successor() == 3


def test_voter_that_lost_data_is_never_the_best_successor() -> None:
    leader = new_leader()

    lose_data(leader, 2)
    assert leader.best_successor() == 3
    lose_data(leader, 3)
    assert leader.best_successor() is None


def stall_disk(leader: Raft, *followers: int) -> None:
    """Propose an entry that these followers store, but the leader's disk never does."""
    proposed = leader.propose(b"stalled")
    leader.ready()
    for follower in followers:
        leader.step(ack(follower, leader, proposed.index), ELECTED)


def run_until(leader: Raft, end: float) -> None:
    """Run the leader's timers while all followers stay alive and no save completes."""
    while (now := leader.deadline) <= end:
        hear_from(leader, *leader.progress, now=now)
        leader.tick(now)
        leader.ready()


def test_leader_with_a_stalled_disk_tries_a_transfer_and_then_steps_down() -> None:
    leader = new_leader()
    stall_disk(leader, 2, 3)

    run_until(leader, SLOW)
    assert leader.transfer_target == NO_REPLICA
    run_until(leader, SLOW + BEAT)
    assert (leader.transfer_target, leader.slow_disk_at) == (2, SLOW + BEAT)
    run_until(leader, STALLED)
    assert leader.role is Role.LEADER
    run_until(leader, STALLED + BEAT)
    assert leader.role is Role.FOLLOWER


def test_leader_with_a_stalled_disk_stays_if_the_followers_alone_are_no_quorum() -> None:
    leader = new_leader()
    stall_disk(leader, 2)

    run_until(leader, ELECTED + 15 * TIMEOUT_MAX)

    assert (leader.role, leader.transfer_target) == (Role.LEADER, NO_REPLICA)


def test_leader_stays_while_its_followers_were_recently_about_as_slow() -> None:
    """The leader's own copy of the first entry must not hide how long the followers took."""
    leader = new_leader()
    leader.propose(b"slow on one follower")
    acknowledge(leader, 2)
    run_until(leader, ELECTED + 10)
    stall_disk(leader, 2, 3)

    run_until(leader, STALLED + BEAT + 10)

    assert (leader.role, leader.transfer_target) == (Role.LEADER, NO_REPLICA)


def test_leader_tolerates_a_stalled_disk_for_exactly_as_long_as_it_is_told_to() -> None:
    leader = new_leader()
    stall_disk(leader, 2, 3)
    leader.tolerate_disk_stall(STALLED + 2 * BEAT)

    run_until(leader, STALLED + BEAT)
    assert (leader.role, leader.transfer_target) == (Role.LEADER, NO_REPLICA)
    assert leader.slow_disk_at < ELECTED
    run_until(leader, leader.stall_tolerated_until)
    assert leader.role is Role.FOLLOWER


def test_slow_disk_does_not_redirect_a_requested_transfer() -> None:
    leader = new_leader()
    stall_disk(leader, 2, 3)
    run_until(leader, SLOW)
    leader.transfer_leadership(3)

    run_until(leader, SLOW + BEAT)

    assert leader.transfer_target == 3


def test_disk_wait_is_the_age_of_the_oldest_entry_that_is_not_durable() -> None:
    for durable in range(SAMPLES_MAX + 2):
        wait = LeaderDiskWait()
        last = SAMPLES_MAX + 1
        for index in range(1, last + 1):  # Each entry is first seen at the time of its index.
            wait.measure(0, index, float(index))
            wait.measure(0, index, index + 0.5)

        expected = 100 - (durable + 1) if durable < SAMPLES_MAX else 0
        assert wait.measure(durable, last, 100.0) == expected, durable
        assert wait.is_idle == (durable == last)


def test_longest_wait_of_the_followers_is_capped_and_then_decays() -> None:
    wait = FollowerDiskWait(8.0)

    assert [wait.measure(0, 1, now) for now in (10.0, 13.0, 30.0)] == [0, 3, 8]
    assert [wait.measure(1, 1, 30 + n * HALF_LIFE_SECONDS) for n in (1, 2)] == [4, 2]


def test_leader_whose_first_save_stalls_stays_if_the_followers_alone_are_no_quorum() -> None:
    leader = new_replica()
    tick(leader, ELECTED)
    deliver(leader, VoteReply(2, 1, 1, True, pre=True), ELECTED)
    leader.step(VoteReply(2, 1, 1, True), ELECTED)
    leader.ready()
    leader.step(ack(2, leader, 1), ELECTED)

    run_until(leader, STALLED + BEAT)

    assert leader.log.durable == 0
    assert (leader.role, leader.transfer_target) == (Role.LEADER, NO_REPLICA)
    assert leader.slow_disk_at < ELECTED
