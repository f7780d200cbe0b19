"""Tests of the limits of a membership change, and of when the leader takes each of its steps."""

from itertools import product

import pytest

from raft.core.leader import REMOVAL_NOTICE_ELECTIONS
from raft.core.membership import (
    ADDRESS_CHARACTERS_MAX,
    LEARNERS_MAX,
    VOTERS_MAX,
    begin_change,
    enter_joint,
    is_change_in_progress,
)
from raft.core.messages import Heartbeat, TimeoutNow
from raft.core.raft import Raft
from raft.errors import MembershipBusy, MembershipRefused, TransferRefused
from raft.types import Role
from tests.support.builders import ack, beat_reply, effects, member, membership
from tests.support.raft_roles import (
    BEAT,
    ELECTED,
    INSTANT,
    TIMEOUT_MAX,
    TIMEOUT_MIN,
    acknowledge,
    deliver,
    hear_from,
    new_leader,
    of_type,
    tick,
)

THREE = membership(1, 2, 3)


def nodes(*replicas: int) -> list[tuple[str, str]]:
    return [member(replica)[1:] for replica in replicas]


def is_joint(leader: Raft) -> bool:
    return bool(leader.membership.outgoing)


def test_change_is_accepted_only_within_the_limits_on_voters_and_learners() -> None:
    for case in product(
        (1, 2, VOTERS_MAX - 1), (0, 1, LEARNERS_MAX - 1), range(3), range(2), (0, 1)
    ):
        voters, learners, added, removed, promote = case
        before = membership(*range(1, voters + 1), learners=range(20, 20 + learners))
        add = nodes(*range(before.next_id, before.next_id + added))
        change = {"add": add, "remove": [1][:removed], "promote": bool(promote)}
        promoted = promote * (added if added or removed else learners)
        final_voters = voters + promoted - removed
        fits = 1 <= final_voters <= VOTERS_MAX and learners + added <= LEARNERS_MAX

        if fits and (added or removed or promoted):
            after = begin_change(before, **change)
            after = enter_joint(after) if promoted else after
            sizes = len(after.voters), len(after.learners)
            assert sizes == (final_voters, learners + added - promoted), case
            assert after.outgoing == (before.voters if promoted or removed else ()), case
            assert after.next_id == before.next_id + added, case
            assert all(each == member(each.id) for each in after.voters + after.learners), case
        else:
            with pytest.raises(MembershipRefused):
                begin_change(before, **change)


def test_every_added_and_removed_member_is_validated() -> None:
    valid = ("n4", "a" * ADDRESS_CHARACTERS_MAX)
    assert begin_change(THREE, add=[valid], remove=[1], promote=True).promote == (4,)

    for invalid in (valid, ("n2", "a"), ("", "a"), ("n5", ""), ("n5", valid[1] + "a")):
        with pytest.raises(MembershipRefused):
            begin_change(THREE, add=[valid, invalid], remove=[1], promote=True)
    for replica in (1, 9):
        with pytest.raises(MembershipRefused):
            begin_change(THREE, add=[], remove=[1, replica], promote=True)


def test_change_is_canceled_only_by_removing_learners_that_await_promotion() -> None:
    pending = membership(1, 2, 3, learners=[4, 5, 6], promote=[4, 5], leaving=[3])
    canceled = begin_change(pending, add=[], remove=[4], promote=True)
    assert canceled == membership(1, 2, 3, learners=[6])

    for before, add, remove in (
        (pending, [], []),
        (pending, [], [4, 6]),
        (pending, nodes(7), [4]),
        (pending._replace(outgoing=pending.voters), [], [4]),
    ):
        with pytest.raises(MembershipBusy):
            begin_change(before, add=add, remove=remove, promote=True)


@pytest.mark.parametrize("step", ["outgoing", "promote", "leaving"])
def test_any_remaining_step_means_that_a_change_is_in_progress(step: str) -> None:
    assert is_change_in_progress(membership(1, 2, 3, **{step: [3]}))


def test_change_without_further_steps_still_blocks_the_next_until_it_commits() -> None:
    leader = new_leader()
    leader.change_members(add=nodes(4), promote=False)
    with pytest.raises(MembershipBusy):
        leader.change_members(remove=[3])

    acknowledge(leader, 2)
    leader.change_members(remove=[3])

    assert is_joint(leader)


def leader_adding(*learners: int) -> Raft:
    """Return a leader that has committed the entry at index 2, which adds these learners."""
    leader = new_leader()
    leader.change_members(add=nodes(*learners))
    acknowledge(leader, 2)
    return leader


def commit_one(leader: Raft, now: float = ELECTED) -> None:
    leader.propose(b"x")
    acknowledge(leader, 2, now=now)


def test_learner_is_promoted_after_a_fast_round_or_with_all_committed_entries() -> None:
    for match, seconds in product((1, 2, 3), (TIMEOUT_MIN, TIMEOUT_MIN + INSTANT)):
        leader = leader_adding(4)
        commit_one(leader)
        leader.propose(b"uncommitted")

        deliver(leader, ack(4, leader, match), ELECTED + seconds)

        expected = match == 3 or (match == 2 and seconds == TIMEOUT_MIN)
        assert is_joint(leader) == expected, (match, seconds)


@pytest.mark.parametrize("cause", ["slow round", "silence"])
def test_new_catch_up_round_starts_at_the_current_time_and_last_index(cause: str) -> None:
    leader = leader_adding(4)
    now = ELECTED + 10
    commit_one(leader, now)
    commit_one(leader, now)
    if cause == "silence":
        tick(leader, now)
    else:
        deliver(leader, ack(4, leader, 2), now)
    commit_one(leader, now)

    deliver(leader, ack(4, leader, 3), now)
    assert not is_joint(leader)
    deliver(leader, ack(4, leader, 4), now)
    assert is_joint(leader)


def test_learner_stays_caught_up_while_it_waits_for_another() -> None:
    leader = leader_adding(4, 5)
    acknowledge(leader, 4)
    commit_one(leader)
    commit_one(leader)
    deliver(leader, ack(4, leader, 3), ELECTED + TIMEOUT_MAX)
    assert not is_joint(leader)

    acknowledge(leader, 5, now=ELECTED + TIMEOUT_MAX)

    assert is_joint(leader)


@pytest.mark.parametrize("silence", [TIMEOUT_MAX, TIMEOUT_MAX + INSTANT])
def test_silent_learner_is_promoted_only_after_it_responds_again(silence: float) -> None:
    leader = leader_adding(4, 5)
    acknowledge(leader, 5)
    now = ELECTED + silence
    hear_from(leader, 2, now=now)
    tick(leader, now)

    acknowledge(leader, 4, now=now)
    assert is_joint(leader) == (silence == TIMEOUT_MAX)

    hear_from(leader, 5, now=now)
    tick(leader, now + BEAT)
    assert is_joint(leader)


def test_permanent_learner_must_catch_up_after_its_promotion_is_requested() -> None:
    leader = new_leader(voters=membership(1, 2, 3, learners=[4]))
    leader.change_members()

    acknowledge(leader, 2)
    tick(leader, leader.deadline)
    assert not is_joint(leader)
    acknowledge(leader, 4)
    assert is_joint(leader)


def test_new_leader_continues_a_change_only_after_it_commits_in_its_term() -> None:
    leader = new_leader(voters=membership(1, 2, 3, learners=[4], promote=[4]), settled=False)

    acknowledge(leader, 4)
    assert not is_joint(leader)
    acknowledge(leader, 2)
    assert is_joint(leader)


def test_transfer_to_a_remaining_voter_continues_through_a_change() -> None:
    leader = leader_adding(4)
    leader.transfer_leadership(3)

    acknowledge(leader, 4)

    assert is_joint(leader)
    assert leader.transfer_target == 3


def leader_removing_learners() -> Raft:
    """Return a leader whose uncommitted entry at index 2 removes replicas 4 and 5."""
    leader = new_leader(voters=membership(1, 2, 3, learners=[4, 5]))
    leader.change_members(remove=[4, 5])
    effects(leader)
    return leader


def answer_next_round(leader: Raft, follower: int) -> None:
    """Start a heartbeat round, and deliver the follower's reply twice."""
    now = leader.deadline
    token = of_type(Heartbeat, tick(leader, now))[0].token
    for _ in range(2):
        deliver(leader, beat_reply(follower, leader, token, 2), now)


@pytest.mark.parametrize("acknowledged_by", [(2,), (5,), (2, 5)])
def test_removed_replica_is_dropped_only_after_it_heard_of_the_commit(acknowledged_by) -> None:
    leader = leader_removing_learners()
    acknowledge(leader, *acknowledged_by)

    answer_next_round(leader, 5)
    assert 5 in leader.progress
    answer_next_round(leader, 5)
    assert (5 not in leader.progress) == (acknowledged_by == (2, 5))


def test_removed_replica_does_not_wait_for_a_later_change() -> None:
    leader = leader_removing_learners()
    acknowledge(leader, 2, 5)
    leader.change_members(add=nodes(6))

    answer_next_round(leader, 5)
    answer_next_round(leader, 5)

    assert list(leader.progress) == [2, 3, 4, 6]


def test_only_removed_replicas_are_dropped_after_the_notice_period() -> None:
    leader = leader_removing_learners()
    end = ELECTED + REMOVAL_NOTICE_ELECTIONS * TIMEOUT_MAX
    acknowledge(leader, 2, now=end)

    assert [heartbeat.target for heartbeat in tick(leader, end)] == [2, 3, 4, 5]
    assert [heartbeat.target for heartbeat in tick(leader, end + BEAT)] == [2, 3]


def test_removed_leader_steps_down_with_the_acknowledgment_that_commits_its_removal() -> None:
    leader = new_leader()
    leader.change_members(remove=[1])
    acknowledge(leader, 2, 3)
    now = ELECTED + 10

    assert acknowledge(leader, 3, now=now) == []
    assert acknowledge(leader, 2, now=now) == [TimeoutNow(1, 2, 1)]
    assert leader.role is Role.FOLLOWER


def test_outgoing_voter_cannot_be_the_successor() -> None:
    leader = new_leader()
    leader.change_members(remove=[2])

    assert leader.best_successor() == 3
    with pytest.raises(TransferRefused):
        leader.transfer_leadership(2)


def test_duplicate_acknowledgment_does_not_promote_a_learner() -> None:
    leader = new_leader(voters=membership(1, 2, 3, learners=[4]))
    leader.change_members()
    acknowledge(leader, 2)

    deliver(leader, ack(4, leader, 1), ELECTED)

    assert not is_joint(leader)
