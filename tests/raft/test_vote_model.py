"""Check every kind of vote request and reply against the rules for voters and candidates."""

from dataclasses import replace
from itertools import product
from math import inf

import pytest

from raft.core.config import Mode
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    VoteReply,
)
from raft.core.quorum import VoterConfig, VoteResult
from raft.core.raft import TERM_JUMP_MAX
from raft.types import NO_REPLICA, ZERO, HardState, Role
from tests.support.builders import NOW, campaign, core, effects, entries, id_of, membership
from tests.support.raft_roles import (
    ELECTED,
    EXACT,
    INSTANT,
    TIMEOUT_MIN,
    deliver,
    membership_entry,
    new_leader,
    new_replica,
    tick,
)

BOTH = (False, True)
TERM = 4
IS_UP_TO_DATE = {id_of(3, 1): False, id_of(1, 2): False, id_of(2, 2): True, id_of(1, 3): True}
"""Whether a log with each last entry is as up to date as the voter's, which ends at (2, 2)."""


def expected_response(
    request: RequestVote, vote: int, leader: int, is_live: bool
) -> tuple[list[VoteReply], HardState]:
    """Return the replies of a voter in `TERM`, and its term and vote afterward."""
    unchanged = HardState(TERM, vote)
    rejection = VoteReply(1, 2, TERM, False, request.pre)
    if request.term < TERM:
        return [rejection], unchanged
    if is_live and not request.transfer:
        return [rejection] if request.pre else [], unchanged
    if request.term > TERM:
        vote = leader = NO_REPLICA
    bound_to = vote if request.pre else vote or leader
    granted = bound_to in (NO_REPLICA, 2) and IS_UP_TO_DATE[request.last]
    reply = VoteReply(1, 2, request.term, granted, request.pre)
    if request.pre:
        return [reply if granted else rejection], unchanged
    return [reply], HardState(request.term, 2 if granted else vote)


@pytest.mark.parametrize("silence", [TIMEOUT_MIN - INSTANT, TIMEOUT_MIN])
def test_follower_answers_and_persists_every_vote_request_by_the_rules(silence: float) -> None:
    requests = [
        RequestVote(2, 1, term, last, **kind)
        for term, last in product((TERM - 1, TERM, TERM + 1), IS_UP_TO_DATE)
        for kind in ({}, {"pre": True}, {"transfer": True})
    ]
    for request, vote, leader in product(requests, (NO_REPLICA, 2, 3), (NO_REPLICA, 2, 3)):
        voter = core(1, "2 2", term=TERM, vote=vote, config=EXACT)
        if leader:
            deliver(voter, Heartbeat(leader, 1, TERM))

        voter.step(request, NOW + silence)

        done = effects(voter)
        found = list(done.messages), done.hard_state or HardState(TERM, vote)
        is_live = bool(leader) and silence < TIMEOUT_MIN
        assert found == expected_response(request, vote, leader, is_live), (request, vote, leader)


@pytest.mark.parametrize("pre", BOTH)
def test_leader_in_lab_mode_grants_a_pre_vote_but_no_vote_in_its_term(pre: bool) -> None:
    leader = new_leader(config=replace(EXACT, mode=Mode.LAB))
    term = 2 if pre else 1

    replies = deliver(leader, RequestVote(2, 1, term, leader.log.last, pre), ELECTED)

    assert (replies, leader.role) == ([VoteReply(1, 2, term, pre, pre)], Role.LEADER)


@pytest.mark.parametrize("role", [Role.PRE_CANDIDATE, Role.CANDIDATE])
def test_campaign_counts_only_the_replies_to_its_own_requests(role: Role) -> None:
    outcomes = {
        (Role.PRE_CANDIDATE, TERM + 1, True, True): (Role.CANDIDATE, TERM + 1),
        (Role.PRE_CANDIDATE, TERM, False, True): (Role.FOLLOWER, TERM),
        (Role.CANDIDATE, TERM, True, False): (Role.LEADER, TERM),
        (Role.CANDIDATE, TERM, False, False): (Role.FOLLOWER, TERM),
    }
    for term, granted, pre in product(range(TERM - 1, TERM + 3), BOTH, BOTH):
        if role is Role.CANDIDATE:
            replica = core(term=TERM - 1)
            campaign(replica)
        else:
            replica = core(term=TERM)
            tick(replica, ELECTED)

        for voter in (2, 3):
            deliver(replica, VoteReply(voter, 1, term, granted, pre), ELECTED)

        has_started = term > TERM and not (pre and granted)
        otherwise = (Role.FOLLOWER, term) if has_started else (role, TERM)
        expected = outcomes.get((role, term, granted, pre), otherwise)
        assert (replica.role, replica.term) == expected, (term, granted, pre)


def test_pre_vote_that_was_granted_is_not_undone_by_a_late_rejection() -> None:
    replica = new_replica(voters=membership(1, 2, 3, 4, 5))
    tick(replica, ELECTED)

    for voter, granted in ((2, True), (2, False), (3, False), (4, False)):
        deliver(replica, VoteReply(voter, 1, int(granted), granted, pre=True), ELECTED)
    assert replica.role is Role.PRE_CANDIDATE

    deliver(replica, VoteReply(3, 1, 1, True, pre=True), ELECTED)
    assert replica.role is Role.CANDIDATE


def test_joint_election_is_lost_as_soon_as_either_majority_is_out_of_reach() -> None:
    sets = (1, 2, 3), (3, 4)
    for ballots in product((None, False, True), repeat=4):
        votes = {voter: vote for voter, vote in enumerate(ballots, 1) if vote is not None}
        is_won, is_possible = (
            all(2 * sum(votes.get(voter, missing) for voter in each) > len(each) for each in sets)
            for missing in BOTH
        )

        result = VoterConfig(*sets).tally(votes)

        assert (result is VoteResult.WON, result is not VoteResult.LOST) == (is_won, is_possible)


@pytest.mark.parametrize("excess", [0, 1])
def test_term_is_adopted_up_to_the_largest_plausible_jump(excess: int) -> None:
    term = TERM + TERM_JUMP_MAX + excess
    for message in (RequestVote(2, 1, term, ZERO), AppendReply(2, 1, term)):
        replica = core(term=TERM)

        deliver(replica, message)

        assert replica.term == (TERM if excess else term), message
        assert replica.dropped["implausible term"] == excess


def test_replica_campaigns_if_it_is_a_voter_or_its_removal_is_uncommitted() -> None:
    memberships = {True: membership(1, 2, 3), False: membership(1, 3, learners=[2])}
    for was_voter, is_voter, commit in product(BOTH, BOTH, (0, 1)):
        replica = new_replica(2, voters=memberships[was_voter])
        change = membership_entry(1, 1, memberships[is_voter])

        deliver(replica, AppendEntries(1, 2, 1, ZERO, (change,), commit))

        expected = is_voter or (was_voter and not commit)
        assert (replica.deadline < inf) == expected, (was_voter, is_voter, commit)
        assert bool(tick(replica, ELECTED)) == expected, (was_voter, is_voter, commit)


def test_entries_that_are_still_being_saved_count_for_votes_but_not_as_durable() -> None:
    voter = new_replica(2)
    voter.step(AppendEntries(1, 2, 1, ZERO, entries("1")), NOW)
    voter.ready()

    voter.step(Heartbeat(1, 2, 1), NOW)
    voter.step(RequestVote(3, 2, 2, ZERO, transfer=True), NOW)

    assert voter.ready().messages == (HeartbeatReply(2, 1, 1, last=0), VoteReply(2, 3, 2, False))


def test_outgoing_voter_campaigns_and_keeps_asking_both_voter_sets() -> None:
    replica = new_replica(voters=membership(3, 4, outgoing=[1, 2, 3]))
    campaign(replica)

    assert tick(replica, replica.deadline) == [RequestVote(1, to, 1, ZERO) for to in (2, 3, 4)]
