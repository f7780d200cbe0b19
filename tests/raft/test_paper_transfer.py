"""Tests for the rules of leadership transfer. Reference: dissertation, section 3.10."""

import pytest

from raft.core.messages import AppendEntries, Heartbeat, RequestVote, TimeoutNow
from raft.errors import NotLeader, TransferRefused
from raft.types import NO_REPLICA, HardState, Index, Role, Term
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
    core,
    effects,
    elect,
    id_of,
    leader,
    membership,
    sent_messages,
)

T1, T2 = Term(1), Term(2)
E_MAX = PRODUCTION.election_seconds_max


def test_up_to_date_target_gets_timeout_now_immediately() -> None:
    """Section 3.10, step 3."""
    replica = leader(1)

    replica.transfer_leadership(N2)

    assert sent_messages(replica) == [TimeoutNow(N1, N2, T1)]
    assert replica.transfer_target == N2


def test_a_target_that_lags_is_brought_up_to_date_first() -> None:
    """Section 3.10, step 2."""
    replica = leader(1)
    replica.propose(b"2/1")
    effects(replica)
    replica.transfer_leadership(N2)
    assert sent_messages(replica) == []

    replica.step(ack(3, replica, 2), NOW + 10)
    assert sent_messages(replica) == []

    replica.step(ack(2, replica, 2), NOW + 10)
    replica.step(ack(2, replica, 2), NOW + 10)
    assert sent_messages(replica) == [TimeoutNow(N1, N2, T1)], "TimeoutNow must be sent only once"


def test_proposals_are_rejected_during_transfer() -> None:
    """Section 3.10, step 1: otherwise the target might never catch up."""
    replica = leader(1)

    replica.transfer_leadership(N2)

    assert replica.propose(b"x") is None
    assert replica.log.last == id_of(1, 1)


@pytest.mark.parametrize("config", [PRODUCTION, LAB], ids=["production", "lab"])
def test_the_target_campaigns_at_once_and_without_a_pre_vote(config: object) -> None:
    replica = core(2, "1", config=config)  # type: ignore[arg-type]
    replica.step(Heartbeat(N1, N2, T1), NOW)
    effects(replica)

    replica.step(TimeoutNow(N1, N2, T1), NOW + 0.01)
    done = effects(replica)

    assert replica.role is Role.CANDIDATE
    assert done.hard_state == HardState(T2, N2)
    assert done.messages == tuple(
        RequestVote(N2, voter, T2, id_of(1, 1), transfer=True) for voter in (N1, N3)
    )


def test_the_old_leader_votes_for_its_successor() -> None:
    replica = leader(1)
    replica.transfer_leadership(N2)
    effects(replica)

    replica.step(RequestVote(N2, N1, T2, id_of(1, 1), transfer=True), NOW + 10)

    assert (replica.role, replica.vote) == (Role.FOLLOWER, N2)


def test_transfer_aborts_after_election_timeout() -> None:
    """Section 3.10: "if leadership transfer does not complete after about an election timeout,
    the prior leader aborts" (invariant R16)."""
    replica = leader(1, config=LAB)
    replica.transfer_leadership(N2)
    effects(replica)
    expires = NOW + 10 + E_MAX

    while replica.deadline < expires:
        replica.tick(replica.deadline)
        assert replica.propose(b"x") is None
    replica.tick(expires)

    assert replica.transfer_target == NO_REPLICA
    assert replica.propose(b"2/1") == id_of(2, 1)


def test_transfer_is_cleared_on_step_down() -> None:
    """Safeguard D13 (hashicorp/raft#696): a transfer flag that outlived the leadership would reject
    all proposals once the same replica led again."""
    replica = leader(1)
    replica.transfer_leadership(N2)
    effects(replica)

    replica.step(AppendEntries(N3, N1, T2, id_of(1, 1)), NOW + 10)
    assert replica.transfer_target == NO_REPLICA
    effects(replica)
    elect(replica, NOW + 20)

    assert replica.transfer_target == NO_REPLICA
    assert replica.propose(b"x") is not None


def test_repeated_transfer_to_same_target_is_a_no_op() -> None:
    replica = leader(1)
    replica.transfer_leadership(N2)
    effects(replica)

    replica.transfer_leadership(N2)

    assert sent_messages(replica) == []
    with pytest.raises(TransferRefused, match="to replica 2 is already in progress"):
        replica.transfer_leadership(N3)


@pytest.mark.parametrize(
    "target", [pytest.param(N1, id="itself"), pytest.param(N4, id="a learner")]
)
def test_transfer_target_must_be_another_voter(target: int) -> None:
    replica = leader(1, voters=membership(1, 2, 3, learners=(4,)))

    with pytest.raises(TransferRefused, match="not another voter"):
        replica.transfer_leadership(target)  # type: ignore[arg-type]

    with pytest.raises(NotLeader):
        core(1).transfer_leadership(N2)


def test_timeout_now_from_stale_leader_is_ignored() -> None:
    replica = core(2, "1 2")

    replica.step(TimeoutNow(N1, N2, T1), NOW)

    assert (replica.role, sent_messages(replica)) == (Role.FOLLOWER, [])


def test_learner_and_leader_ignore_timeout_now() -> None:
    learner = core(4, "1", voters=membership(1, 2, 3, learners=(4,)))
    learner.step(TimeoutNow(N1, N4, T1), NOW)
    assert learner.role is Role.FOLLOWER

    leads = leader(1)
    leads.step(TimeoutNow(N2, N1, T1), NOW)
    assert leads.role is Role.LEADER


def test_best_successor_is_most_up_to_date_voter() -> None:
    replica = leader(1, voters=membership(1, 2, 3, learners=(4,)))
    replica.propose(b"2/1")
    effects(replica)
    for follower in (4, 3):
        replica.step(ack(follower, replica, 2), NOW + 10)
    replica.propose(b"3/1")
    effects(replica)
    replica.step(ack(4, replica, 3), NOW + 10)

    assert replica.best_successor() == N3, "a learner is never chosen, however long its log"
    assert leader(1, voters=membership(1)).best_successor() is None
    assert core(1).best_successor() is None


def test_reads_are_confirmed_during_transfer() -> None:
    """Only proposals stop. The replica remains leader until it is deposed."""
    replica = leader(1)
    replica.transfer_leadership(N2)
    replica.read_index(b"r")
    effects(replica)

    replica.step(beat_reply(3, replica, 1, 1), NOW + 10)

    assert [read.index for read in effects(replica).reads] == [Index(1)]
