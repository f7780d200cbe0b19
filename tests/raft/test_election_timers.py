"""Tests of when a replica campaigns: random and shared timeouts, backoff, and fast failover."""

from dataclasses import replace
from itertools import product
from random import Random

import pytest

from raft.core.config import Mode
from raft.core.election_timeout import REDRAW_SECONDS, SharedElectionTimeout
from raft.core.failover import TURNS_PER_HEARTBEAT, Failover
from raft.core.messages import AppendReply, Heartbeat, RequestVote, TimeoutNow, VoteReply
from raft.core.raft import TERM_JUMP_MAX, Raft
from raft.core.state import BACKOFF_FACTOR_MAX
from raft.types import NO_REPLICA, ZERO, Member, Membership, Role
from tests.support.builders import NOW, elect, id_of, members, membership
from tests.support.raft_roles import (
    BEAT,
    ELECTED,
    EXACT,
    INSTANT,
    TIMEOUT_MAX,
    TIMEOUT_MIN,
    deliver,
    new_follower,
    new_leader,
    new_replica,
    tick,
)

TURN = BEAT / TURNS_PER_HEARTBEAT
LAB = replace(EXACT, mode=Mode.LAB)
FIVE = membership(1, 2, 3, 4, 5)


def timeout(draw: int, seed: int = 0) -> float:
    """Return the election timeout that the RNG yields at its given draw, counted from 1."""
    rng = Random(seed)
    return [rng.uniform(TIMEOUT_MIN, TIMEOUT_MAX) for _ in range(draw)][-1]


def has_ordinary_timeout(replica: Raft, now: float) -> bool:
    return now + TIMEOUT_MIN <= replica.deadline < now + TIMEOUT_MAX


def test_shared_timeout_is_redrawn_once_per_interval() -> None:
    shared, rng = SharedElectionTimeout(Random(1)), Random(1)
    for start in (0.0, REDRAW_SECONDS, 2 * REDRAW_SECONDS):
        drawn = rng.random()
        assert shared.fraction(start) == shared.fraction(start + REDRAW_SECONDS - INSTANT) == drawn


def test_shared_timeout_applies_after_a_heartbeat_but_not_after_a_vote() -> None:
    follower = new_follower(shared_timeout=SharedElectionTimeout(Random(1)))
    assert follower.deadline == pytest.approx(NOW + timeout(1, seed=1))

    deliver(follower, RequestVote(3, 2, 2, ZERO, transfer=True))

    assert follower.deadline == pytest.approx(NOW + timeout(2))


def test_timeout_backs_off_with_each_term_that_had_no_leader() -> None:
    factors = {2: 1, 3: 1.5, 4: 2, 99: BACKOFF_FACTOR_MAX}
    for config, term in product((EXACT, LAB), factors):
        replica = new_replica(2, "1", config=config)

        deliver(replica, RequestVote(3, 2, term, id_of(1, 1)))

        factor = factors[term] if config is EXACT else 1
        assert replica.deadline == pytest.approx(NOW + factor * timeout(2)), (config.mode, term)
        deliver(replica, Heartbeat(3, 2, term))
        assert replica.deadline == pytest.approx(NOW + timeout(3)), "a leader ends the backoff"


def test_deposed_leader_waits_a_whole_timeout_without_backoff() -> None:
    replica = new_replica()
    deliver(replica, AppendReply(2, 1, 9))
    elect(replica, ELECTED)

    deliver(replica, AppendReply(2, 1, 11), ELECTED + 50)

    assert has_ordinary_timeout(replica, ELECTED + 50)


def test_leader_that_loses_its_quorum_waits_a_whole_timeout() -> None:
    replica = new_leader()

    assert tick(replica, ELECTED + 50) == []

    assert has_ordinary_timeout(replica, ELECTED + 50)


def test_pre_vote_starts_exactly_at_each_deadline() -> None:
    replica = new_replica()
    for _ in range(2):
        now = replica.deadline
        assert tick(replica, now - INSTANT) == []
        assert tick(replica, now) == [RequestVote(1, voter, 1, ZERO, pre=True) for voter in (2, 3)]
        assert has_ordinary_timeout(replica, now)


def test_candidate_asks_the_silent_voters_again_until_one_rejects_it() -> None:
    replica = new_follower(voters=FIVE)
    replica.step(TimeoutNow(1, 2, 1), NOW + 1)
    replica.ready()  # The candidate's own vote is still waiting for its disk.
    deliver(replica, VoteReply(3, 2, 2, True), NOW + 1)
    assert has_ordinary_timeout(replica, NOW + 1)

    now = replica.deadline
    replica.tick(now)
    requests = tuple(RequestVote(2, voter, 2, ZERO, transfer=True) for voter in (1, 4, 5))
    assert replica.ready().messages == requests
    assert has_ordinary_timeout(replica, now)

    deliver(replica, VoteReply(4, 2, 2, False), now)
    tick(replica, replica.deadline)
    assert replica.role is Role.PRE_CANDIDATE


@pytest.mark.parametrize(("replica", "ahead"), [(4, []), (2, [4]), (3, [4, 2]), (5, [4, 2, 3])])
def test_failover_turns_follow_the_node_names_of_both_voter_sets(replica: int, ahead) -> None:
    joint = Membership(members(1, 2, 3), outgoing=(*members(1, 2), Member(4, "a", "a:1")))

    failover = Failover(EXACT, joint, replica, 1, NOW)

    assert failover.first_attempt(NOW) == pytest.approx(NOW + (len(ahead) + 0.5) * TURN)
    assert failover.attempt_after_grant(NOW) == pytest.approx(NOW + (len(ahead) + 1) * TURN)
    for turns in (3, 6, 12):
        assert failover.next_attempt(NOW) == pytest.approx(NOW + turns * TURN)
    for rival, last in product((2, 3, 4), (ZERO, id_of(1, 1))):
        request = RequestVote(rival, replica, 2, last, pre=True)
        assert failover.should_yield_to(request, ZERO) == (rival in ahead or last != ZERO), request


def test_failover_lasts_for_the_minimum_election_timeout() -> None:
    follower = new_follower()

    follower.report_leader_down(NOW)

    assert follower.leader == NO_REPLICA
    assert follower.deadline == pytest.approx(NOW + TURN / 2)
    assert follower.is_failing_over(NOW + TIMEOUT_MIN - INSTANT)
    assert not follower.is_failing_over(NOW + TIMEOUT_MIN)


def test_report_is_ignored_by_a_leader_without_a_leader_and_in_lab_mode() -> None:
    for replica in (new_leader(), new_replica(), new_follower(config=LAB)):
        before = replica.role, replica.leader, replica.deadline

        replica.report_leader_down(ELECTED)

        assert (replica.role, replica.leader, replica.deadline) == before


def test_failover_ends_with_a_leader_or_a_new_term() -> None:
    for message in (Heartbeat(1, 2, 1), AppendReply(3, 2, 2), TimeoutNow(1, 2, 1)):
        follower = new_follower()
        follower.report_leader_down(NOW)

        deliver(follower, message)

        assert not follower.is_failing_over(NOW), message
        assert has_ordinary_timeout(follower, NOW), message


def test_lost_pre_vote_is_retried_early_after_the_leader_timed_out() -> None:
    follower = new_follower()
    now = follower.deadline
    tick(follower, now)

    for voter in (1, 3):
        deliver(follower, VoteReply(voter, 2, 1, False, pre=True), now)

    assert follower.role is Role.FOLLOWER
    assert follower.deadline == pytest.approx(now + 2 * TURN)


def test_only_a_pre_vote_with_a_stale_log_counts_as_a_report() -> None:
    for pre, last in product((False, True), (ZERO, id_of(1, 1))):
        follower = new_follower(2, "1")
        now = NOW + TIMEOUT_MIN

        deliver(follower, RequestVote(3, 2, 2 if pre else 1, last, pre), now)

        assert follower.is_failing_over(now) == (pre and last == ZERO), (pre, last)


@pytest.mark.parametrize(
    ("request_", "grants", "role"),
    [
        (RequestVote(2, 3, 2, id_of(1, 1), pre=True), [True], Role.FOLLOWER),
        (RequestVote(4, 3, 2, id_of(2, 1), pre=True), [True], Role.FOLLOWER),
        (RequestVote(4, 3, 2, id_of(1, 1), pre=True), [], Role.PRE_CANDIDATE),
        (RequestVote(2, 3, 2, ZERO, pre=True), [False], Role.PRE_CANDIDATE),
        (RequestVote(4, 3, 1, id_of(1, 1)), [True], Role.PRE_CANDIDATE),
    ],
    ids=["earlier turn", "better log", "later turn", "stale log", "real vote"],
)
def test_pre_candidate_in_a_failover_grants_a_pre_vote_only_if_it_yields(
    request_: RequestVote, grants: list[bool], role: Role
) -> None:
    replica = new_follower(3, "1", voters=FIVE)
    now = replica.deadline
    tick(replica, now)
    retry = replica.deadline

    replies = deliver(replica, request_, now)

    assert ([reply.granted for reply in replies], replica.role) == (grants, role)
    assert replica.deadline >= retry


def test_follower_that_grants_a_pre_vote_postpones_its_own_turn() -> None:
    follower = new_follower()
    follower.report_leader_down(NOW)

    replies = deliver(follower, RequestVote(3, 2, 2, ZERO, pre=True))

    assert replies == [VoteReply(2, 3, 2, True, pre=True)]
    assert follower.deadline == pytest.approx(NOW + TURN)


def test_removed_voter_waits_between_pre_votes_even_if_the_leader_is_the_only_voter() -> None:
    failover = Failover(EXACT, membership(1), 2, 1, NOW)

    assert failover.next_attempt(NOW) == pytest.approx(NOW + TURN)


def test_heartbeat_with_an_implausible_term_does_not_postpone_the_election() -> None:
    replica = new_replica(2)
    deadline = replica.deadline

    assert deliver(replica, Heartbeat(1, 2, TERM_JUMP_MAX + 1), NOW + 1) == []

    assert (replica.leader, replica.deadline) == (NO_REPLICA, deadline)
