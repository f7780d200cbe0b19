"""Tests for PreVote, CheckQuorum and vote rejection, with one test per rule.

Reference: dissertation, sections 4.2.3 (disruptive servers), 6.2 (leader step-down) and 9.6
(PreVote), and etcd-io/raft for how the three interact.
"""

import pytest

from raft.core.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raft.core.ready import Ready
from raft.types import NO_REPLICA, HardState, Index, ReplicaId, Role, Term
from tests.support.builders import (
    LAB,
    N1,
    N2,
    N3,
    N4,
    NOW,
    PRODUCTION,
    ack,
    beat_reply,
    campaign,
    core,
    effects,
    id_of,
    leader,
    membership,
    sent_messages,
)

T1, T2, T3 = Term(1), Term(2), Term(3)
E_MIN, E_MAX = PRODUCTION.election_seconds_min, PRODUCTION.election_seconds_max


def pre_vote(source: int, term: int, index: int, last_term: int) -> RequestVote:
    return RequestVote(ReplicaId(source), N1, Term(term), id_of(index, last_term), pre=True)


# PreVote


def test_pre_vote_changes_no_durable_state() -> None:
    """Section 9.6: the term is not increased before a majority would vote."""
    replica = core(1, "1 1")
    replica.tick(replica.deadline)

    assert effects(replica) == Ready(
        messages=(
            RequestVote(N1, N2, T2, id_of(2, 1), pre=True),
            RequestVote(N1, N3, T2, id_of(2, 1), pre=True),
        )
    )
    assert (replica.role, replica.term, replica.vote) == (Role.PRE_CANDIDATE, 1, NO_REPLICA)


def test_granting_pre_vote_changes_neither_term_nor_vote() -> None:
    replica = core(1, "1", term=3, vote=2)
    before = replica.deadline

    replica.step(pre_vote(2, 4, 1, 1), NOW)
    replica.step(pre_vote(3, 4, 1, 1), NOW)

    assert effects(replica) == Ready(
        messages=(
            VoteReply(N1, N2, Term(4), True, pre=True),
            VoteReply(N1, N3, Term(4), True, pre=True),
        )
    )
    assert (replica.term, replica.vote, replica.deadline) == (3, 2, before)


def test_a_majority_of_pre_votes_starts_the_campaign() -> None:
    replica = core(1, "1")
    replica.tick(replica.deadline)
    effects(replica)

    replica.step(VoteReply(N2, N1, T2, True, pre=True), NOW)

    assert replica.role is Role.CANDIDATE
    assert effects(replica).hard_state == HardState(T2, N1)


def test_a_pre_candidate_that_cannot_win_keeps_its_term() -> None:
    """Section 9.6: a partitioned server does not disrupt the group when it reconnects."""
    replica = core(1, "1")
    for _ in range(5):
        replica.tick(replica.deadline)
        effects(replica)
        for voter in (N2, N3):
            replica.step(VoteReply(voter, N1, T1, False, pre=True), NOW)
        assert replica.role is Role.FOLLOWER

    assert replica.term == 1


def test_pre_votes_count_only_for_the_term_they_were_asked_for() -> None:
    """Neither a late grant from an earlier round nor a real vote counts in this round."""
    replica = core(1, "1", term=2)
    replica.tick(replica.deadline)
    effects(replica)

    replica.step(VoteReply(N2, N1, T2, True, pre=True), NOW)
    replica.step(VoteReply(N2, N1, T2, True), NOW)

    assert replica.role is Role.PRE_CANDIDATE


def test_a_pre_vote_is_refused_to_a_stale_log() -> None:
    replica = core(1, "1 2")

    replica.step(pre_vote(2, 9, 5, 1), NOW)

    assert sent_messages(replica) == [VoteReply(N1, N2, T2, False, pre=True)]


def test_lower_term_pre_vote_is_rejected_with_current_term() -> None:
    """openraft#1796: without a reply, the higher term never spreads and no leader is elected."""
    replica = core(1, "1", term=5)

    replica.step(pre_vote(2, 2, 1, 1), NOW)

    assert sent_messages(replica) == [VoteReply(N1, N2, Term(5), False, pre=True)]


def test_pre_candidate_adopts_higher_term_from_rejection() -> None:
    """The other half of openraft#1796."""
    replica = core(1, "1")
    replica.tick(replica.deadline)
    effects(replica)

    replica.step(VoteReply(N2, N1, Term(5), False, pre=True), NOW)

    assert (replica.role, replica.term) == (Role.FOLLOWER, 5)


def test_pre_candidate_forgets_leader_and_grants_pre_votes() -> None:
    """openraft#1796: otherwise two pre-candidates would reject each other forever."""
    replica = core(1, "1")
    replica.step(Heartbeat(N3, N1, T1), NOW)
    assert replica.leader == N3
    replica.tick(replica.deadline)
    effects(replica)

    replica.step(pre_vote(2, 2, 2, 1), NOW + 0.1)  # With equal logs, node names would decide.

    assert replica.leader == NO_REPLICA
    assert sent_messages(replica) == [VoteReply(N1, N2, T2, True, pre=True)]


# Rejecting votes while a leader is active


@pytest.mark.parametrize("pre", [True, False], ids=["pre-vote", "vote"])
def test_vote_is_refused_while_leader_is_active(pre: bool) -> None:
    """Section 4.2.3: "it does not update its term or grant its vote"."""
    replica = core(1, "1")
    replica.step(Heartbeat(N2, N1, T1), NOW)
    effects(replica)

    request = RequestVote(N3, N1, Term(7), id_of(9, 6), pre)
    replica.step(request, NOW + E_MIN - 0.01)

    refusal = [VoteReply(N1, N3, T1, False, pre=True)] if pre else []
    assert sent_messages(replica) == refusal
    assert (replica.term, replica.leader) == (1, N2)

    replica.step(request, NOW + E_MIN)
    (reply,) = sent_messages(replica)
    assert reply == VoteReply(N1, N3, Term(7), True, pre)


def test_a_leader_refuses_votes_as_long_as_it_leads() -> None:
    """CheckQuorum deposes a leader that has lost its quorum. Until then, a candidate only
    disrupts."""
    replica = leader(1)

    replica.step(RequestVote(N3, N1, Term(7), id_of(9, 6)), NOW + 10)

    assert (replica.role, replica.term, sent_messages(replica)) == (Role.LEADER, 1, [])


def test_leadership_transfer_bypasses_leader_stickiness() -> None:
    """Section 4.2.3: the vote request states that it results from a leadership transfer."""
    replica = core(1, "1")
    replica.step(Heartbeat(N2, N1, T1), NOW)
    effects(replica)

    replica.step(RequestVote(N3, N1, T2, id_of(1, 1), transfer=True), NOW + 0.01)

    assert sent_messages(replica) == [VoteReply(N1, N3, T2, True)]


def test_follower_with_known_leader_grants_no_vote_in_that_term() -> None:
    """The follower may not have voted itself, but a majority has already elected that leader."""
    replica = core(1, "1", config=LAB)
    replica.step(AppendEntries(N2, N1, T2, id_of(1, 1), (), Index(0)), NOW)
    effects(replica)
    before = replica.deadline

    replica.step(RequestVote(N3, N1, T2, id_of(9, 1)), NOW + 0.1)
    assert sent_messages(replica) == [VoteReply(N1, N3, T2, False)]
    assert (replica.vote, replica.deadline) == (NO_REPLICA, before)
    replica.step(RequestVote(N3, N1, T3, id_of(9, 1)), NOW + 0.1)
    assert sent_messages(replica) == [VoteReply(N1, N3, T3, True)]


@pytest.mark.parametrize(("first", "role"), [(False, Role.CANDIDATE), (True, Role.LEADER)])
def test_only_first_vote_reply_per_voter_counts(first: bool, role: Role) -> None:
    replica = core(1, "1", voters=membership(1, 2, 3, 4, 5))
    campaign(replica)
    for answer in (first, not first):
        replica.step(VoteReply(N2, N1, T2, answer), NOW)
    replica.step(VoteReply(N3, N1, T2, True), NOW)

    assert replica.role is role


def test_lab_mode_has_no_leader_stickiness() -> None:
    """In plain Raft, an active leader does not stop a voter from adopting a higher term."""
    replica = core(1, "1", config=LAB)
    replica.step(Heartbeat(N2, N1, T1), NOW)
    effects(replica)

    replica.step(RequestVote(N3, N1, T2, id_of(1, 1)), NOW + 0.01)

    assert sent_messages(replica) == [VoteReply(N1, N3, T2, True)]


def test_a_follower_stuck_in_a_higher_term_makes_its_leader_step_down() -> None:
    """etcd#8501: the leader rejects the follower's vote requests, and the follower rejects the
    leader's appends. Replying with the higher term breaks the deadlock."""
    replica = core(3, "1", term=6)

    replica.step(Heartbeat(N1, N3, T1), NOW)
    (answer,) = sent_messages(replica)
    assert answer == AppendReply(N3, N1, Term(6))

    old = leader(1)
    old.step(answer, NOW + 10)
    assert (old.role, old.term) == (Role.FOLLOWER, 6)


def test_pre_vote_protects_leader_under_partial_connectivity() -> None:
    """Howard and Abraham 2020: if 4-2 and 5-3 are the only links to 4 and 5, PreVote stops those
    two from deposing a leader that reaches the majority 1-2-3."""
    follower = core(2, "1", voters=membership(1, 2, 3, 4, 5))
    follower.step(Heartbeat(N1, N2, T1), NOW)
    effects(follower)

    follower.step(RequestVote(N4, N2, T2, id_of(1, 1), pre=True), NOW + 0.1)

    assert sent_messages(follower) == [VoteReply(N2, N4, T1, False, pre=True)]
    assert (follower.term, follower.leader) == (1, N1)


# CheckQuorum


def run_leader(replica_now: float, until: float, answers: bool) -> tuple[Role, float]:
    """Advance a leader's time, with or without replies from one of its two followers."""
    replica = leader(1, now=replica_now)
    while replica.role is Role.LEADER and replica.deadline <= until:
        now = replica.deadline
        replica.tick(now)
        for message in sent_messages(replica, now):
            if answers and isinstance(message, Heartbeat) and message.target == N2:
                replica.step(beat_reply(2, replica, message.token, 1), now)
    return replica.role, now


def test_leader_without_quorum_steps_down_within_election_timeout() -> None:
    """Section 6.2: "if an election timeout elapses without a successful round of heartbeats"."""
    role, at = run_leader(NOW, NOW + 5, answers=False)

    assert role is Role.FOLLOWER
    assert at - NOW <= E_MAX + 2 * PRODUCTION.heartbeat_seconds


def test_leader_with_quorum_stays_leader() -> None:
    role, _ = run_leader(NOW, NOW + 5, answers=True)

    assert role is Role.LEADER


def test_a_paused_leader_steps_down_by_the_clock_and_not_by_ticks() -> None:
    """etcd#20418: ticks stand still while a process is stopped."""
    replica = leader(1)

    replica.tick(NOW + 30)

    assert replica.role is Role.FOLLOWER


def test_learners_do_not_count_toward_check_quorum() -> None:
    replica = leader(1, voters=membership(1, 2, 3, learners=(4, 5)))
    for now in (NOW + 10.5, NOW + 11, NOW + 11.5):
        replica.tick(now)
        for learner in (4, 5):
            replica.step(beat_reply(learner, replica, 1, 1), now)

    assert replica.role is Role.FOLLOWER


def test_a_lab_leader_stays_without_a_quorum() -> None:
    """The labs' partition tests need an isolated leader that keeps its callers waiting."""
    replica = leader(1, config=LAB)

    for step in range(100):
        replica.tick(NOW + 10 + step)

    assert replica.role is Role.LEADER


def test_leader_with_stalled_disk_transfers_leadership() -> None:
    """Gray failure: a majority of followers is ahead of the leader's disk. After 2 E, the leader
    sends `TimeoutNow`. That message is lost, so after 3 E it steps down without a successor."""
    replica = leader(1)
    replica.propose(b"2/1")
    assert replica.ready().entries, "the save starts but never completes"
    for follower in (2, 3):
        replica.step(ack(follower, replica, 2), NOW + 10)

    now = NOW + 10
    ordered_at = None
    while replica.role is Role.LEADER and now < NOW + 20:
        now = replica.deadline
        replica.tick(now)
        orders = [said for said in replica.ready().messages if isinstance(said, TimeoutNow)]
        if orders and ordered_at is None:
            ordered_at = now
        for follower in (2, 3):
            if replica.role is Role.LEADER:
                token = replica.progress[N2].acked_round + 1
                replica.step(beat_reply(follower, replica, token, 2), now)

    assert ordered_at is not None
    assert 2 * E_MAX < ordered_at - (NOW + 10) < 2 * E_MAX + 0.5
    assert replica.role is Role.FOLLOWER
    assert 3 * E_MAX < now - (NOW + 10) < 3 * E_MAX + 0.5


# Heartbeats


def test_heartbeats_of_all_groups_are_aligned() -> None:
    """Alignment lets a node wake once for all groups and send their heartbeats in shared frames."""
    every = PRODUCTION.heartbeat_seconds
    for began in (NOW + 10.01, NOW + 10.07, NOW + 10.0999):
        replica = leader(1, now=began)
        beats = replica.deadline / every
        assert abs(beats - round(beats)) < 1e-6
        assert began < replica.deadline <= began + every + 1e-9


def test_heartbeat_commit_is_clamped_to_match_index() -> None:
    """The follower's log may diverge after the match index. The paper's clamp needs `prev`, which a
    heartbeat does not have."""
    replica = leader(1)
    replica.propose(b"2/1")
    effects(replica)
    replica.step(ack(2, replica, 2), NOW + 10)
    assert replica.commit == 2

    replica.tick(replica.deadline)

    beats = {m.target: m.commit for m in sent_messages(replica) if isinstance(m, Heartbeat)}
    assert beats == {N2: 2, N3: 1}


def test_heartbeat_advances_follower_commit_and_gets_reply() -> None:
    replica = core(1, "1 1")

    replica.step(Heartbeat(N2, N1, T1, Index(2), 7), NOW)
    done = effects(replica)

    assert replica.commit == 2
    (reply,) = done.messages
    assert (reply.token, reply.last) == (7, 2)  # type: ignore[union-attr]


def test_follower_ignores_commit_index_beyond_its_log() -> None:
    replica = core(1, "1 1")

    replica.step(Heartbeat(N2, N1, T1, Index(9)), NOW)

    assert replica.commit == 0


def test_replica_that_lost_acked_entries_is_excluded_from_quorum() -> None:
    """A restarted replica reports its last index. If it acknowledged a higher index in this term,
    the leader stops counting it."""
    replica = leader(1)
    for n in (2, 3):
        replica.propose(b"%d/1" % n)
    effects(replica)
    replica.step(ack(2, replica, 3), NOW + 10)
    replica.step(beat_reply(2, replica, 0, 3), NOW + 10)
    replica.tick(replica.deadline)
    effects(replica)

    replica.step(beat_reply(2, replica, 1, 1), NOW + 11)
    assert replica.lost_replicas == (N2,)

    assert replica.propose(b"4/1") == id_of(4, 1)
    effects(replica)
    replica.step(ack(2, replica, 4), NOW + 11)
    assert replica.commit == 3, "its acknowledgements no longer count in this term"
    replica.step(ack(3, replica, 4), NOW + 11)
    assert replica.commit == 4


def test_late_heartbeat_reply_is_not_treated_as_data_loss() -> None:
    """A reply sent before the acknowledgement reports a lower index, although nothing was lost."""
    replica = leader(1)
    replica.tick(replica.deadline)
    effects(replica)
    replica.propose(b"2/1")
    effects(replica)
    replica.step(ack(2, replica, 2), NOW + 11)

    replica.step(beat_reply(2, replica, 1, 1), NOW + 11)

    assert replica.lost_replicas == ()


# Which replicas campaign


def test_a_learner_never_campaigns_but_votes() -> None:
    """It may have been promoted already in the candidate's view (etcd#12359)."""
    replica = core(4, "1", voters=membership(1, 2, 3, learners=(4,)))
    assert replica.deadline == float("inf")

    replica.tick(NOW + 100)
    replica.step(RequestVote(N1, N4, T2, id_of(1, 1)), NOW)

    assert sent_messages(replica) == [VoteReply(N4, N1, T2, True)]


def test_the_only_voter_campaigns_at_once() -> None:
    """A group is bootstrapped with one voter, which has no reason to wait."""
    assert core(1, voters=membership(1)).deadline == NOW


def test_candidate_steps_down_on_append_and_ignores_late_votes() -> None:
    replica = core(1, "1")
    campaign(replica)
    assert replica.role is Role.CANDIDATE

    replica.step(AppendEntries(N2, N1, T2, id_of(1, 1)), NOW + 10)
    replica.step(VoteReply(N3, N1, T2, True), NOW + 10)

    assert (replica.role, replica.leader) == (Role.FOLLOWER, N2)
