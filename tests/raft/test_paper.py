"""Tests for the Raft paper's rules on terms, elections and the log, with one test per rule.

Reference: Raft (extended version), sections 5.1 to 5.4 and figure 2, and the dissertation where
cited. See also `test_paper_elections.py` (PreVote, CheckQuorum), `test_paper_members.py`,
`test_paper_reads.py`, `test_paper_snapshots.py` and `test_paper_transfer.py`.
"""

from dataclasses import replace

import pytest

from raft.core.messages import (
    AnyMessage,
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    VoteReply,
)
from raft.core.raft import TERM_JUMP_MAX, Raft
from raft.core.ready import Ready
from raft.types import NO_REPLICA, EntryId, HardState, Index, ReplicaId, Role, Term
from tests.support.builders import (
    LAB,
    N1,
    N2,
    N3,
    NOW,
    PRODUCTION,
    ack,
    beat_reply,
    campaign,
    core,
    effects,
    elect,
    empty,
    entries,
    entry,
    id_of,
    leader,
    membership,
    sent_messages,
    settle,
)
from tests.support.figure_8 import FIVE, T1, T2, T3, T9, check_figure_8, vote_request

# Section 5.1: terms


@pytest.mark.parametrize(
    "message",
    [
        vote_request(2, 5, id_of(9, 1)),
        VoteReply(N2, N1, Term(5), False),
        AppendEntries(N2, N1, Term(5), id_of(0, 0)),
        AppendReply(N2, N1, Term(5)),
        Heartbeat(N2, N1, Term(5)),
        HeartbeatReply(N2, N1, Term(5)),
    ],
    ids=lambda message: type(message).__name__,
)
@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE, Role.LEADER], ids=str)
def test_a_higher_term_in_any_message_makes_a_follower(role: Role, message: AnyMessage) -> None:
    """Section 5.1: "if a candidate or leader discovers that its term is out of date, it
    immediately reverts to follower state". In replies too (safeguard A16)."""
    replica = core(1, "1", config=LAB)
    if role is not Role.FOLLOWER:
        campaign(replica)
    if role is Role.LEADER:
        replica = leader(1, "1", config=LAB)
    assert replica.role is role

    replica.step(message, NOW + 11)

    assert (replica.role, replica.term) == (Role.FOLLOWER, 5)
    done = effects(replica)
    assert done.hard_state is not None and done.hard_state.term == 5, (
        "the new term must be saved (safeguard A17)"
    )


def test_append_from_stale_leader_is_rejected_with_current_term() -> None:
    """Section 5.1: "if a server receives a request with a stale term number, it rejects it"."""
    replica = core(1, "1 2", term=3)

    replica.step(AppendEntries(N2, N1, T2, id_of(1, 1), (entry(2, 1),)), NOW)

    assert effects(replica) == Ready(messages=(AppendReply(N1, N2, T3),))
    assert (replica.log.last, replica.leader) == (id_of(2, 2), NO_REPLICA)


def test_message_with_implausible_term_is_dropped_and_counted() -> None:
    replica = core(1, "1")

    replica.step(vote_request(2, TERM_JUMP_MAX + 2, id_of(1, 1)), NOW)
    replica.step(AppendReply(N2, N1, Term(TERM_JUMP_MAX + 2)), NOW)

    assert replica.dropped["implausible term"] == 2
    assert (replica.term, effects(replica)) == (1, Ready())


def test_a_message_for_another_replica_changes_nothing() -> None:
    replica = core(1, "1")

    replica.step(vote_request(2, 9, id_of(9, 9), target=3), NOW)

    assert (effects(replica), replica.dropped["for another replica"]) == (Ready(), 1)


# Section 5.2: leader election


def test_servers_start_as_followers() -> None:
    """Section 5.2."""
    replica = core(1)

    assert (replica.role, replica.leader, effects(replica)) == (Role.FOLLOWER, NO_REPLICA, Ready())


def test_election_timeouts_are_drawn_from_the_interval_and_differ() -> None:
    """Section 5.2: "chosen randomly from a fixed interval"; so split votes are rare."""
    waits = {core(1, seed=seed).deadline - NOW for seed in range(50)}

    assert len(waits) == 50
    low, high = PRODUCTION.election_seconds_min, PRODUCTION.election_seconds_max
    assert all(low <= wait < high for wait in waits)
    assert max(waits) - min(waits) > 0.8 * (high - low)


def test_follower_campaigns_in_new_term_after_election_timeout() -> None:
    """Section 5.2: it increments its term, votes for itself and asks all others."""
    replica = core(2, "1 1", config=LAB)

    replica.tick(replica.deadline)
    done = effects(replica)

    assert replica.role is Role.CANDIDATE
    assert done.hard_state == HardState(T2, N2)
    assert done.messages == (
        RequestVote(N2, N1, T2, id_of(2, 1)),
        RequestVote(N2, N3, T2, id_of(2, 1)),
    )


def test_vote_requests_and_self_vote_wait_for_durable_vote() -> None:
    """Invariant R9, safeguard A01: the requests, and the candidate's own vote, are `messages` of
    the `Ready` that saves the term and vote."""
    replica = core(1, config=LAB)

    replica.tick(replica.deadline)
    ready = replica.ready()

    assert ready.hard_state == HardState(T1, N1) and ready.early_messages == ()
    assert VoteReply(N1, N1, T1, True) in ready.messages
    replica.step(VoteReply(N2, N1, T1, True), NOW)
    assert replica.role is Role.CANDIDATE, "its own vote is not on the disk yet"
    replica.step(VoteReply(N1, N1, T1, True), NOW)
    assert replica.role is Role.LEADER


def test_single_voter_leads_only_after_its_vote_is_durable() -> None:
    replica = core(1, voters=membership(1))

    replica.tick(NOW)
    ready = replica.ready()
    assert (replica.role, ready.hard_state) == (Role.CANDIDATE, HardState(T1, N1))

    for message in ready.messages:
        replica.step(message, NOW)
    assert replica.role is Role.LEADER


def test_follower_votes_for_one_candidate_a_term() -> None:
    """Section 5.2: "at most one candidate in a given term, first-come-first-served" (A03)."""
    replica = core(1)

    replica.step(vote_request(2, 1, id_of(0, 0)), NOW)
    replica.step(vote_request(3, 1, id_of(5, 1)), NOW)
    replica.step(vote_request(2, 1, id_of(0, 0)), NOW)

    assert effects(replica) == Ready(
        hard_state=HardState(T1, N2),
        messages=(
            VoteReply(N1, N2, T1, True),
            VoteReply(N1, N3, T1, False),
            VoteReply(N1, N2, T1, True),
        ),
    )


def test_a_restarted_voter_remembers_its_vote() -> None:
    """Figure 2: currentTerm and votedFor are persistent."""
    replica = core(1, term=4, vote=3)

    replica.step(vote_request(2, 4, id_of(9, 3)), NOW)

    assert effects(replica).messages == (VoteReply(N1, N2, Term(4), False),)


@pytest.mark.parametrize(
    ("size", "votes", "role"),
    [
        pytest.param(3, {2: True}, Role.LEADER, id="two of three win"),
        pytest.param(3, {}, Role.CANDIDATE, id="one of three waits"),
        pytest.param(4, {2: True}, Role.CANDIDATE, id="half of four is no majority"),
        pytest.param(4, {2: True, 3: True}, Role.LEADER, id="three of four win"),
        pytest.param(5, {2: True, 3: True}, Role.LEADER, id="three of five win"),
        pytest.param(5, {2: True, 3: False}, Role.CANDIDATE, id="two of five wait"),
        pytest.param(3, {2: False, 3: False}, Role.FOLLOWER, id="two refusals of three lose"),
        pytest.param(5, {2: False, 3: False, 4: False}, Role.FOLLOWER, id="three of five lose"),
    ],
)
def test_a_majority_of_votes_wins(size: int, votes: dict[int, bool], role: Role) -> None:
    """Section 5.2."""
    replica = core(1, voters=membership(*range(1, size + 1)), config=LAB)
    campaign(replica)

    for voter, granted in votes.items():
        replica.step(VoteReply(ReplicaId(voter), N1, T1, granted), NOW)

    assert replica.role is role


def test_duplicate_votes_are_counted_once() -> None:
    """Safeguard A09: the network may duplicate messages."""
    replica = core(1, voters=FIVE, config=LAB)
    campaign(replica)

    for _ in range(5):
        replica.step(VoteReply(N2, N1, T1, True), NOW)

    assert replica.role is Role.CANDIDATE


def test_votes_of_an_earlier_term_do_not_count() -> None:
    replica = core(1, config=LAB)
    campaign(replica)
    campaign(replica, NOW + 20)
    assert replica.term == 2

    replica.step(VoteReply(N2, N1, T1, True), NOW + 20)

    assert replica.role is Role.CANDIDATE


def test_a_candidate_yields_to_the_leader_of_its_term() -> None:
    """Section 5.2: "recognizes the leader as legitimate and returns to follower state"."""
    replica = core(1, config=LAB)
    campaign(replica)

    replica.step(AppendEntries(N3, N1, T1, id_of(0, 0)), NOW)

    assert (replica.role, replica.leader, replica.term) == (Role.FOLLOWER, N3, 1)


def test_candidate_retries_in_new_term_after_timeout() -> None:
    """Section 5.2: split votes time out."""
    replica = core(1, config=LAB)
    campaign(replica)

    replica.tick(replica.deadline)

    assert (replica.role, replica.term) == (Role.CANDIDATE, 2)


def test_new_leader_sends_append_immediately() -> None:
    """Section 5.2, and figure 2: an empty AppendEntries "upon election"."""
    replica = core(1, "1 1")

    done = elect(replica)

    first = empty(3, 2)
    assert done.entries == (first,)
    assert done.early_messages == (
        AppendEntries(N1, N2, T2, id_of(2, 1), (first,), Index(0)),
        AppendEntries(N1, N3, T2, id_of(2, 1), (first,), Index(0)),
    )


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(AppendEntries(N2, N1, T1, id_of(0, 0)), id="an append of the leader"),
        pytest.param(Heartbeat(N2, N1, T1), id="a heartbeat of the leader"),
        pytest.param(vote_request(2, 2, id_of(9, 1)), id="a vote given"),
    ],
)
def test_leader_message_or_granted_vote_resets_election_timer(message: AnyMessage) -> None:
    """Figure 2, rules for servers: an AppendEntries from the current leader, or a vote given."""
    replica = core(1, "1")
    before = replica.deadline

    replica.step(message, before - 0.01)

    assert replica.deadline >= before - 0.01 + PRODUCTION.election_seconds_min


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(vote_request(2, 9, id_of(0, 0)), id="a vote refused: the log is stale"),
        pytest.param(AppendEntries(N2, N1, T1, id_of(0, 0)), id="an append of an old leader"),
        pytest.param(Heartbeat(N2, N1, T1), id="a heartbeat of an old leader"),
        pytest.param(VoteReply(N2, N1, T3, False), id="somebody's answer"),
    ],
)
def test_other_messages_do_not_reset_election_timer(message: AnyMessage) -> None:
    """Safeguard A14: a replica that cannot win must not stop the others from campaigning."""
    replica = core(1, "3 3")
    before = replica.deadline

    replica.step(message, before - 0.01)

    assert replica.deadline == before


# Section 5.4.1: election restriction


@pytest.mark.parametrize(
    ("voter_log", "candidate_last", "granted"),
    [
        pytest.param("1 1", id_of(2, 1), True, id="equal"),
        pytest.param("1 1", id_of(3, 1), True, id="same term, longer"),
        pytest.param("1 1", id_of(1, 1), False, id="same term, shorter"),
        pytest.param("1 1 1", id_of(1, 2), True, id="later term beats length"),
        pytest.param("1 2", id_of(9, 1), False, id="length does not beat a later term"),
        pytest.param("", id_of(0, 0), True, id="both empty"),
    ],
)
def test_a_vote_is_given_only_to_a_log_at_least_as_up_to_date(
    voter_log: str, candidate_last: EntryId, granted: bool
) -> None:
    """Section 5.4.1; safeguards A06 and A07."""
    replica = core(1, voter_log)

    replica.step(vote_request(2, 9, candidate_last), NOW)

    assert effects(replica).messages == (VoteReply(N1, N2, T9, granted),)
    assert replica.term == 9, "the term is adopted in either case"


# Section 5.3: log replication


def test_leader_batches_proposals_into_one_append() -> None:
    """Section 5.3. All proposals since the last `ready` are sent together."""
    replica = leader(1)

    ids = [replica.propose(b"2/1"), replica.propose(b"3/1")]
    done = effects(replica)

    assert ids == [id_of(2, 1), id_of(3, 1)]
    assert done.entries == entries("1 1", after=1)
    assert done.early_messages == tuple(
        AppendEntries(N1, follower, T1, id_of(1, 1), entries("1 1", after=1), Index(1))
        for follower in (N2, N3)
    )


def test_only_a_leader_takes_proposals() -> None:
    replica = core(1)
    assert replica.propose(b"x") is None
    campaign(replica)
    assert replica.propose(b"x") is None


def test_leader_commits_on_majority_and_piggybacks_commit_index() -> None:
    """Section 5.3: "keeps track of the highest index it knows to be committed, and includes that
    index in future AppendEntries RPCs". No message is sent just for the commit index."""
    replica = leader(1)
    replica.propose(b"2/1")
    effects(replica)

    replica.step(ack(2, replica, 2), NOW + 10)
    done = effects(replica)
    assert (replica.commit, done.committed, done.early_messages, done.messages) == (
        2, entries("1", after=1), (), (),
    )  # fmt: skip

    replica.propose(b"3/1")
    assert [m.commit for m in effects(replica).early_messages] == [2, 2]


def test_a_leader_counts_itself_only_once_its_own_disk_has_the_entry() -> None:
    """Dissertation, section 10.2.1; safeguard B03. The followers alone may commit it earlier."""
    replica = leader(1)
    replica.propose(b"2/1")
    ready = replica.ready()
    assert ready.early_messages, "the appends overlap the leader's own save"

    replica.step(ack(2, replica, 2), NOW + 10)
    assert replica.commit == 1, "one follower and an unfinished save are one of three"

    replica.on_persisted(*ready.entries[-1].id)
    assert replica.commit == 2


def test_followers_can_commit_without_their_leaders_disk() -> None:
    """Dissertation, section 10.2.1. The leader applies only entries on its own disk (H10)."""
    replica = leader(1)
    replica.propose(b"2/1")
    ready = replica.ready()
    for follower in (2, 3):
        replica.step(ack(follower, replica, 2), NOW + 10)

    assert replica.commit == 2
    assert replica.ready().committed == ()

    replica.on_persisted(*ready.entries[-1].id)
    assert replica.ready().committed == entries("1", after=1)


def test_a_persisted_report_of_replaced_entries_does_not_count() -> None:
    """Safeguard H09: the save of (2, term 1) completes after (2, term 2) has replaced it."""
    replica = core(1, "1")
    replica.step(AppendEntries(N2, N1, T1, id_of(1, 1), (entry(2, 1),)), NOW)
    assert replica.ready().entries == (entry(2, 1),)
    replica.step(AppendEntries(N3, N1, T2, id_of(1, 1), (entry(2, 2),), Index(2)), NOW)
    assert replica.ready().committed == (entry(1, 1),)

    replica.on_persisted(Index(2), T1)
    assert replica.ready().committed == ()

    replica.on_persisted(Index(2), T2)
    assert replica.ready().committed == (entry(2, 2),)


def test_entries_are_durable_before_they_are_acknowledged() -> None:
    """Invariant R9, safeguard B04: one `Ready` has both, and its entries are saved first."""
    replica = core(1)

    replica.step(AppendEntries(N2, N1, T1, id_of(0, 0), entries("1 1")), NOW)
    ready = replica.ready()

    assert ready == Ready(
        hard_state=HardState(T1, NO_REPLICA),
        entries=entries("1 1"),
        messages=(AppendReply(N1, N2, T1, Index(2)),),
    )


@pytest.mark.parametrize(
    ("prev", "rejected", "hint"),
    [
        pytest.param(id_of(5, 4), 5, id_of(3, 2), id="the log is too short"),
        pytest.param(id_of(3, 3), 3, id_of(3, 2), id="another term: the last not above it"),
        pytest.param(id_of(3, 1), 3, id_of(1, 1), id="another term: skips the whole term 2"),
    ],
)
def test_mismatched_append_is_rejected_with_conflict_hint(
    prev: EntryId, rejected: int, hint: EntryId
) -> None:
    """Section 5.3: the consistency check, and the conflicting term for fast backtracking."""
    replica = core(1, "1 2 2", term=5)

    replica.step(AppendEntries(N2, N1, Term(5), prev, (entry(prev.index + 1, 5),)), NOW)

    assert sent_messages(replica) == [
        AppendReply(N1, N2, Term(5), rejected=Index(rejected), hint=hint)
    ]
    assert replica.log.last == id_of(3, 2)


@pytest.mark.parametrize(
    ("before", "prev", "new", "after"),
    [
        pytest.param("1 1", id_of(2, 1), "2", "1 1 2", id="what follows is appended"),
        pytest.param("1 1 1", id_of(1, 1), "2", "1 2", id="a conflict cuts what follows it"),
        pytest.param("1 1 1", id_of(0, 0), "2 2", "2 2", id="even the whole log"),
        pytest.param("1 1 1", id_of(0, 0), "1 1", "1 1 1", id="an old message cuts nothing"),
        pytest.param("1 1 1", id_of(1, 1), "1 1 1", "1 1 1 1", id="an overlap is no conflict"),
        pytest.param("1 1 1", id_of(3, 1), "", "1 1 1", id="a probe changes nothing"),
    ],
)
def test_follower_log_is_overwritten_to_match_leader(
    before: str, prev: EntryId, new: str, after: str
) -> None:
    """Section 5.3, figure 2 steps 3 and 4; safeguard B07 is the fourth row."""
    replica = core(1, before, term=3)
    sent = entries(new, after=prev.index) if new else ()

    replica.step(AppendEntries(N2, N1, T3, prev, sent), NOW)
    done = effects(replica)

    expected = entries(after)
    assert replica.log.slice(Index(1), Index(len(expected) + 1), 1 << 20) == expected
    assert done.messages == (AppendReply(N1, N2, T3, Index(prev.index + len(sent))),)
    if done.entries:
        assert done.entries[-1] == expected[-1], "saving must resume at the truncation point"


def test_follower_commit_is_clamped_to_last_matched_index() -> None:
    """Figure 2 step 5, and safeguard B06: the follower's tail may come from another leader."""
    replica = core(1, "1 1 1", term=2)

    replica.step(AppendEntries(N2, N1, T2, id_of(1, 1), (), Index(3)), NOW)

    assert (replica.commit, effects(replica).committed) == (1, entries("1"))


def test_a_committed_entry_is_never_touched_by_a_late_message() -> None:
    """By Leader Completeness, a follower can skip committed entries, which may be compacted."""
    replica = core(1, "1 1 1", term=2)
    replica.step(AppendEntries(N2, N1, T2, id_of(3, 1), (entry(4, 2),), Index(4)), NOW)
    effects(replica)
    replica.compact(Index(3))

    replica.step(AppendEntries(N2, N1, T2, id_of(0, 0), entries("1 1")), NOW)
    replica.step(AppendEntries(N2, N1, T2, id_of(1, 1), (*entries("1 1", 1), entry(4, 2))), NOW)

    assert sent_messages(replica) == [AppendReply(N1, N2, T2, Index(4))] * 2
    assert replica.log.last == id_of(4, 2)


def test_replacing_a_committed_entry_stops_the_replica() -> None:
    """State Machine Safety. This would violate an invariant, so it fails an assertion."""
    replica = core(1, "1 1")
    replica.step(AppendEntries(N2, N1, T1, id_of(2, 1), (), Index(1)), NOW)

    with pytest.raises(AssertionError, match="R8"):
        replica.step(AppendEntries(N3, N1, T2, id_of(0, 0), (entry(1, 2), entry(2, 2))), NOW)


def test_two_leaders_in_one_term_stop_the_replica() -> None:
    """Election Safety."""
    replica = leader(1)

    with pytest.raises(AssertionError, match="R1"):
        replica.step(AppendEntries(N2, N1, T1, id_of(0, 0)), NOW + 10)


def test_leader_never_truncates_its_own_log() -> None:
    """Leader Append-Only. Only another leader's message can truncate the log, and the replica
    becomes a follower before it handles that message."""
    replica = leader(1, "1 1", settled=False)
    replica.propose(b"4/2")

    replica.step(AppendEntries(N2, N1, T1, id_of(0, 0), entries("1")), NOW + 10)
    assert (replica.role, replica.log.last) == (Role.LEADER, id_of(4, 2))

    replica.step(AppendEntries(N2, N1, T3, id_of(2, 1), (entry(3, 3),)), NOW + 10)
    assert (replica.role, replica.log.last) == (Role.FOLLOWER, id_of(3, 3))


# Conflict back-tracking


def rejections(leader_log: str, follower_log: str) -> int:
    """Return how many appends from a new leader a follower rejects before their logs match."""
    leads = core(1, leader_log, term=10)
    follows = core(2, follower_log, term=10)
    count = 0
    outgoing = [m for m in elect(leads).early_messages if m.target == N2]
    for _ in range(200):
        if not outgoing:
            break
        for message in outgoing:
            follows.step(message, NOW)
        replies = sent_messages(follows)
        count += sum(isinstance(m, AppendReply) and m.rejected > 0 for m in replies)
        for reply in replies:
            leads.step(reply, NOW + 10)
        outgoing = [m for m in sent_messages(leads) if m.target == N2]
    assert follows.log.last == leads.log.last
    assert all(follows.log.term(Index(n)) == leads.log.term(Index(n)) for n in range(1, 5))
    return count


@pytest.mark.parametrize(
    ("leader_log", "follower_log", "most"),
    [
        pytest.param("1 1 1 4 4 5 5 6 6 6", "1 1 1 4 4 5 5 6 6", 1, id="7a: missing one"),
        pytest.param("1 1 1 4 4 5 5 6 6 6", "1 1 1 4", 1, id="7b: missing many"),
        pytest.param("1 1 1 4 4 5 5 6 6 6", "1 1 1 4 4 5 5 6 6 6 6", 1, id="7c: one too many"),
        pytest.param("1 1 1 4 4 5 5 6 6 6", "1 1 1 4 4 5 5 6 6 6 7 7", 1, id="7d: two of term 7"),
        pytest.param("1 1 1 4 4 5 5 6 6 6", "1 1 1 4 4 4 4", 2, id="7e: an old leader's tail"),
        pytest.param("1 1 1 4 4 5 5 6 6 6", "1 1 1 2 2 2 3 3 3 3 3", 2, id="7f: two old tails"),
        pytest.param("1 1 1 1 " + "9 " * 60, "1 1 1 1 " + "8 " * 60, 2, id="one long conflict"),
        pytest.param("1 1 1 1 " + "9 " * 60, "1 1 1 1 " + "2 3 4 5 6 7 " + "8 " * 50, 2,
                     id="many terms that the leader never saw"),
    ],
)  # fmt: skip
def test_logs_of_figure_7_agree_after_few_rejections(
    leader_log: str, follower_log: str, most: int
) -> None:
    """Figure 7, and "one AppendEntries RPC will be required for each term with conflicting entries,
    rather than one RPC per entry". Here both sides skip terms, so at most two appends are
    rejected."""
    assert rejections(leader_log, follower_log) <= most


# Section 5.4.2: committing entries from previous terms


def test_an_entry_of_an_earlier_term_is_never_committed_by_counting() -> None:
    """Section 5.4.2 and figure 8 (safeguard B01)."""
    replica = core(1, "1 2", config=LAB, term=3)
    elect(replica)
    assert replica.term == 4

    for follower in (2, 3):
        replica.step(ack(follower, replica, 2), NOW + 10)
    assert replica.commit == 0

    replica.step(ack(2, replica, 3), NOW + 10)
    assert replica.commit == 3, "committing an entry of its own term commits all earlier ones"


def test_figure_8() -> None:
    check_figure_8()


def test_new_leader_commits_earlier_terms_with_no_op_entry() -> None:
    """Section 8: "each leader commit a blank no-op entry at the start of its term" (A19)."""
    replica = core(1, "1 1")
    elect(replica)

    done = settle(replica)

    assert done.committed == (*entries("1 1"), empty(3, 2))


def test_raft_lab_mode_appends_no_initial_no_op() -> None:
    """With `empty_entry_at_start` off, the first entry is the first command. A new leader still
    contacts its followers at once."""
    replica = core(1, config=replace(LAB, empty_entry_at_start=False))
    done = elect(replica)

    assert done.entries == ()
    assert done.early_messages == (
        AppendEntries(N1, N2, T1, id_of(0, 0)),
        AppendEntries(N1, N3, T1, id_of(0, 0)),
    )
    assert replica.propose(b"first") == id_of(1, 1)


# Stale and duplicate replies


def test_acknowledgements_of_an_earlier_term_do_not_count() -> None:
    """Safeguard B13 (openraft a80579ef): entries acknowledged to an earlier leader may be gone."""
    replica = leader(1, "1")
    replica.propose(b"3/2")
    effects(replica)

    replica.step(AppendReply(N2, N1, T1, Index(3)), NOW + 10)

    assert replica.commit == 2


def test_late_reply_never_lowers_match_index() -> None:
    """etcd#1366: replies can be reordered."""
    replica = leader(1)
    for n in (2, 3, 4):
        replica.propose(b"%d/1" % n)
    effects(replica)

    replica.step(ack(2, replica, 4), NOW + 10)
    replica.step(ack(2, replica, 2), NOW + 10)
    replica.step(AppendReply(N2, N1, T1, rejected=Index(3), hint=id_of(1, 1)), NOW + 10)

    assert (replica.progress[N2].match, replica.progress[N2].next) == (4, 5)
    assert effects(replica).early_messages == (), "nothing is sent again"


def test_ack_beyond_sent_index_is_dropped() -> None:
    replica = leader(1)

    replica.step(ack(2, replica, 99), NOW + 10)

    assert replica.dropped["acknowledges what was never sent"] == 1
    assert replica.commit == 1


def test_replies_from_non_members_are_ignored() -> None:
    """A removed replica may still answer."""
    replica = leader(1)
    replica.propose(b"2/1")
    effects(replica)

    replica.step(ack(9, replica, 2), NOW + 10)
    replica.step(beat_reply(9, replica, 0, 2), NOW + 10)

    assert (replica.commit, effects(replica)) == (1, Ready())


def test_repeated_messages_have_no_effect() -> None:
    """Section 5.5: "Raft RPCs are idempotent"."""
    replica = core(1)
    append = AppendEntries(N2, N1, T1, id_of(0, 0), entries("1 1"), Index(1))
    replica.step(append, NOW)
    first = effects(replica)

    replica.step(append, NOW)

    assert effects(replica) == Ready(messages=first.messages)


def test_ready_is_empty_when_nothing_happened() -> None:
    replica: Raft = leader(1)

    assert not replica.ready()
