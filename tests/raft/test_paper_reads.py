"""Tests for the rules of ReadIndex. Reference: dissertation, section 6.4."""

from dataclasses import replace

import pytest

from raft.core.messages import (
    AppendEntries,
    Heartbeat,
    HeartbeatReply,
    ReadReply,
    ReadRequest,
    RequestVote,
)
from raft.core.raft import Raft
from raft.core.ready import ReadState, Ready
from raft.types import NO_REPLICA, Index, ReplicaId, Role, Term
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
    entries,
    id_of,
    leader,
    membership,
)

T1, T2 = Term(1), Term(2)


def beats(done: Ready) -> list[Heartbeat]:
    return [m for m in done.early_messages if isinstance(m, Heartbeat)]


def reads(replica: Raft) -> tuple[ReadState, ...]:
    return effects(replica).reads


def test_read_waits_for_quorum_on_a_later_heartbeat() -> None:
    """Step 3: the heartbeat round must start after the read arrived (safeguard D01)."""
    replica = leader(1)

    replica.read_index(b"r")
    done = effects(replica)
    assert done.reads == ()
    assert beats(done) == [Heartbeat(N1, n, T1, Index(1), 1, urgent=True) for n in (N2, N3)]

    replica.step(beat_reply(2, replica, 1, 1), NOW + 10)
    assert reads(replica) == (ReadState(b"r", Index(1)),)


def test_reply_to_earlier_heartbeat_does_not_confirm_read() -> None:
    """The leadership may have been lost between that heartbeat and the read."""
    replica = leader(1)
    replica.tick(replica.deadline)
    (first, _) = beats(effects(replica))
    replica.read_index(b"r")
    effects(replica)

    replica.step(beat_reply(2, replica, first.token, 1), NOW + 11)
    assert reads(replica) == ()

    replica.step(beat_reply(3, replica, first.token + 1, 1), NOW + 11)
    assert reads(replica) == (ReadState(b"r", Index(1)),)


def test_only_read_heartbeats_request_immediate_reply() -> None:
    """Replies to other heartbeats may piggyback on the next frame (`raft/host/sender.py`)."""
    replica = leader(1)
    replica.tick(replica.deadline)
    assert [beat.urgent for beat in beats(effects(replica))] == [False, False]

    replica.read_index(b"r")
    assert [beat.urgent for beat in beats(effects(replica))] == [True, True]


def test_reply_from_earlier_term_does_not_confirm_read() -> None:
    replica = leader(1, "1")
    replica.read_index(b"r")
    effects(replica)

    replica.step(HeartbeatReply(N2, N1, T1, 1, Index(2)), NOW + 10)

    assert reads(replica) == ()


def test_learners_and_non_members_do_not_confirm_reads() -> None:
    replica = leader(1, voters=membership(1, 2, 3, learners=(4,)))
    replica.read_index(b"r")
    effects(replica)

    for source in (4, 9):
        replica.step(beat_reply(source, replica, 1, 1), NOW + 10)

    assert reads(replica) == ()


def test_no_read_before_an_entry_of_the_leaders_term_is_committed() -> None:
    """Step 1 (safeguard D02; etcd#7331, TiKV#6340): a new leader's commit index may be stale."""
    replica = core(1, "1 1")
    elect(replica)
    replica.read_index(b"r")
    done = effects(replica)
    assert (beats(done), done.reads) == ([], ())

    replica.tick(replica.deadline)
    (beat, _) = beats(effects(replica))
    replica.step(beat_reply(2, replica, beat.token, 2), NOW + 10)
    assert reads(replica) == (), "a round that started before the commit must not count"

    replica.step(ack(2, replica, 3), NOW + 10)
    (beat, _) = beats(effects(replica))
    replica.step(beat_reply(2, replica, beat.token, 3), NOW + 10)
    assert reads(replica) == (ReadState(b"r", Index(3)),)


def test_one_heartbeat_round_confirms_all_queued_reads() -> None:
    """Reads that arrive during a round wait for the next round."""
    replica = leader(1)
    for context in (b"a", b"b"):
        replica.read_index(context)
    assert len(beats(effects(replica))) == 2
    for context in (b"c", b"d"):
        replica.read_index(context)
    assert beats(effects(replica)) == [], "one round at a time"

    replica.step(beat_reply(2, replica, 1, 1), NOW + 10)
    done = effects(replica)
    assert done.reads == (ReadState(b"a", Index(1)), ReadState(b"b", Index(1)))
    assert [beat.token for beat in beats(done)] == [2, 2]

    replica.step(beat_reply(2, replica, 2, 1), NOW + 10)
    assert reads(replica) == (ReadState(b"c", Index(1)), ReadState(b"d", Index(1)))


def test_next_heartbeat_confirms_reads_of_a_lost_round() -> None:
    replica = leader(1)
    replica.read_index(b"a")
    effects(replica)
    replica.read_index(b"b")
    effects(replica)

    replica.tick(replica.deadline)
    (beat, _) = beats(effects(replica))
    replica.step(beat_reply(3, replica, beat.token, 1), NOW + 11)

    assert reads(replica) == (ReadState(b"a", Index(1)), ReadState(b"b", Index(1)))


def test_read_index_is_commit_index_at_round_start() -> None:
    replica = leader(1)
    replica.read_index(b"r")
    effects(replica)
    replica.propose(b"2/1")
    effects(replica)
    replica.step(ack(2, replica, 2), NOW + 10)
    assert replica.commit == 2

    replica.step(beat_reply(2, replica, 1, 2), NOW + 10)

    assert reads(replica) == (ReadState(b"r", Index(1)),)


def test_single_voter_confirms_reads_immediately() -> None:
    replica = leader(1, voters=membership(1))

    replica.read_index(b"r")

    assert reads(replica) == (ReadState(b"r", Index(1)),)


def test_replica_that_lost_acked_entries_does_not_confirm_reads() -> None:
    """The replica may also have lost its vote for another leader."""
    replica = leader(1)
    replica.step(beat_reply(2, replica, 0, 1), NOW + 10)
    replica.tick(replica.deadline)
    effects(replica)
    replica.step(beat_reply(2, replica, 1, 0), NOW + 10)
    assert replica.lost_replicas == (N2,)
    replica.read_index(b"r")
    effects(replica)

    replica.step(beat_reply(2, replica, 2, 1), NOW + 10)
    assert reads(replica) == ()
    replica.step(beat_reply(3, replica, 2, 1), NOW + 10)
    assert reads(replica) == (ReadState(b"r", Index(1)),)


def test_during_a_joint_change_both_majorities_confirm() -> None:
    replica = leader(1, voters=membership(1, 2, 3))
    replica.change_members(remove=[N3])
    effects(replica)
    assert replica.membership.outgoing
    replica.read_index(b"r")
    (beat, *_) = beats(effects(replica))

    replica.step(beat_reply(3, replica, beat.token, 1), NOW + 10)
    assert reads(replica) == (), "1 and 3 are a majority of the old voters alone"

    replica.step(beat_reply(2, replica, beat.token, 1), NOW + 10)
    assert reads(replica) == (ReadState(b"r", Index(1)),)


def test_follower_forwards_read_index_to_leader() -> None:
    """Section 6.4: followers can serve reads, but the leader confirms them. With five voters, the
    requester and the leader are only two, so one more voter must reply."""
    five = membership(1, 2, 3, 4, 5)
    follower, leads = core(2, "1", voters=five), leader(1, voters=five)
    follower.step(Heartbeat(N1, N2, T1), NOW)
    effects(follower)

    follower.read_index(b"r")
    (request,) = effects(follower).messages
    assert request == ReadRequest(N2, N1, T1, b"r")

    leads.step(request, NOW + 10)
    assert beats(effects(leads)) != []
    leads.step(beat_reply(3, leads, 1, 1), NOW + 10)
    assert effects(leads).messages == ()
    leads.step(beat_reply(4, leads, 1, 1), NOW + 10)
    (reply,) = effects(leads).messages
    assert reply == ReadReply(N1, N2, T1, b"r", Index(1))

    follower.step(reply, NOW)
    follower.step(reply, NOW)
    assert reads(follower) == (ReadState(b"r", Index(1)),), (
        "a duplicate reply must not complete the read twice"
    )


def test_follower_request_completes_read_quorum_of_three() -> None:
    """The request is from this term and was sent after the read arrived, so its sender and the
    leader form a majority. No other leader was elected before the read, and any write that a later
    leader acknowledges comes after it."""
    leads = leader(1)

    leads.step(ReadRequest(N2, N1, T1, b"r"), NOW + 10)

    done = effects(leads)
    assert (beats(done), done.messages) == ([], (ReadReply(N1, N2, T1, b"r", Index(1)),))


def test_request_from_learner_or_lossy_voter_confirms_no_read() -> None:
    """A request confirms nothing if it comes from a learner, if it does not complete both
    majorities of a joint change, or if its sender lost acknowledged entries and so may have lost a
    vote."""
    learner = leader(1, voters=membership(1, 2, 3, learners=(4,)))
    learner.step(ReadRequest(N4, N1, T1, b"r"), NOW + 10)
    assert beats(effects(learner)) != []

    lossy = leader(1)
    lossy.progress[N2].lost_data = True
    lossy.step(ReadRequest(N2, N1, T1, b"r"), NOW + 10)
    assert beats(effects(lossy)) != []


def test_follower_retries_unanswered_read_request() -> None:
    """If the request or its reply is lost, the read must not wait for the next election."""
    replica = core(2, "1")
    replica.step(Heartbeat(N1, N2, T1), NOW)
    replica.read_index(b"r")
    effects(replica)

    replica.step(Heartbeat(N1, N2, T1), NOW + 0.1)
    first = effects(replica).messages
    replica.step(Heartbeat(N1, N2, T1), NOW + 0.2)
    second = effects(replica).messages
    replica.step(Heartbeat(N1, N2, T1), NOW + 0.3)
    third = effects(replica).messages

    again = ReadRequest(N2, N1, T1, b"r")
    assert [again in messages for messages in (first, second, third)] == [False, True, False]


def piggyback_read(replica: Raft, token: int, question: bytes = b"q") -> None:
    """Have follower 2 request a read index in its heartbeat reply."""
    replica.step(HeartbeatReply(N2, N1, T1, token, Index(1), read_context=question), NOW + 10)


def next_beats(replica: Raft) -> tuple[Heartbeat, Heartbeat]:
    """Return the next round's heartbeats to replicas 2 and 3."""
    replica.tick(replica.deadline)
    (to_second, to_third) = beats(effects(replica))
    return to_second, to_third


def test_piggybacked_read_uses_only_regular_heartbeats() -> None:
    """Such a read (`raft/host/staleness.py`) costs no message, and is confirmed like any other."""
    replica = leader(1)
    piggyback_read(replica, 0)
    assert beats(effects(replica)) == [], "the read must not start a round"

    (beat, _) = next_beats(replica)
    assert (beat.urgent, beat.read_context) == (False, b""), (
        "no follower has answered a later heartbeat"
    )
    replica.step(beat_reply(3, replica, beat.token, 1), NOW + 10)
    to_second, to_third = next_beats(replica)

    assert (to_second.read_context, to_second.read_index) == (b"q", Index(1))
    assert to_third.read_context == b"", "only the requester must get the read context"


def test_earlier_heartbeat_does_not_confirm_piggybacked_read() -> None:
    """The heartbeat predates the request, and another leader may have been elected in between."""
    replica = leader(1)
    (earlier, _) = next_beats(replica)
    piggyback_read(replica, 0)
    next_beats(replica)

    replica.step(beat_reply(3, replica, earlier.token, 1), NOW + 10)

    assert next_beats(replica)[0].read_context == b""


def test_each_piggybacked_read_needs_its_own_round() -> None:
    """An earlier round's index would miss entries that were committed before the new read
    arrived."""
    replica = leader(1)
    piggyback_read(replica, 0)
    (beat, _) = next_beats(replica)
    replica.step(beat_reply(3, replica, beat.token, 1), NOW + 10)
    (beat, _) = next_beats(replica)
    assert beat.read_context == b"q"

    replica.propose(b"x")
    effects(replica)
    replica.step(ack(3, replica, 2), NOW + 10)
    effects(replica)
    piggyback_read(replica, beat.token, b"p")
    (beat, _) = next_beats(replica)
    assert beat.read_context == b""
    replica.step(beat_reply(3, replica, beat.token, 2), NOW + 10)

    assert next_beats(replica)[0][-2:] == (b"p", Index(2))


def test_piggybacked_read_does_not_wait_for_uncommitted_entries() -> None:
    replica = leader(1)
    replica.propose(b"x")
    effects(replica)
    piggyback_read(replica, 0)
    (beat, _) = next_beats(replica)
    replica.step(beat_reply(3, replica, beat.token, 1), NOW + 10)

    assert next_beats(replica)[0][-2:] == (b"q", Index(1))


def test_piggybacked_read_waits_for_commit_in_current_term() -> None:
    """This applies to every read (dissertation, section 6.4, step 1)."""
    replica = leader(1, settled=False)
    piggyback_read(replica, 0)
    (beat, _) = next_beats(replica)
    replica.step(beat_reply(3, replica, beat.token, 0), NOW + 10)
    assert next_beats(replica)[0].read_context == b"", "the commit index is not known yet"

    for follower in (2, 3):
        replica.step(ack(follower, replica, 1), NOW + 10)
    (beat, _) = next_beats(replica)
    replica.step(beat_reply(3, replica, beat.token, 1), NOW + 10)

    assert (next_beats(replica)[0].read_context, replica.commit) == (b"q", 1)


def test_piggybacked_read_is_resent_until_answered() -> None:
    replica = core(2, "1")
    replica.step(Heartbeat(N1, N2, T1, Index(1)), NOW)
    effects(replica)
    replica.read_index(b"q", piggybacked=True)

    asked = []
    for token in (1, 2):
        replica.step(Heartbeat(N1, N2, T1, Index(1), token), NOW)
        asked += effects(replica).messages
    replica.step(Heartbeat(N1, N2, T1, Index(1), 3, read_context=b"q", read_index=Index(1)), NOW)
    done = effects(replica)

    assert asked == [HeartbeatReply(N2, N1, T1, t, Index(1), read_context=b"q") for t in (1, 2)]
    assert done.reads == (ReadState(b"q", Index(1)),)
    assert done.messages == (HeartbeatReply(N2, N1, T1, 3, Index(1)),)


def test_reply_with_other_read_context_is_ignored() -> None:
    """The reply may be for a request from before a restart. Read contexts are never reused."""
    replica = core(2, "1")
    replica.step(Heartbeat(N1, N2, T1, Index(1)), NOW)
    effects(replica)
    replica.read_index(b"q", piggybacked=True)

    replica.step(Heartbeat(N1, N2, T1, Index(1), 3, read_context=b"p", read_index=Index(1)), NOW)

    assert reads(replica) == ()


def test_newer_piggybacked_read_replaces_older_one() -> None:
    replica = core(2, "1")
    replica.step(Heartbeat(N1, N2, T1, Index(1)), NOW)
    effects(replica)
    replica.read_index(b"p", piggybacked=True)

    replica.read_index(b"q", piggybacked=True)

    assert reads(replica) == (ReadState(b"p", Index(0)),)
    replica.step(Heartbeat(N1, N2, T1, Index(1), 3, read_context=b"q", read_index=Index(1)), NOW)
    assert reads(replica) == (ReadState(b"q", Index(1)),)


def test_piggybacked_read_fails_on_leader_change() -> None:
    replica = core(2, "1")
    replica.step(Heartbeat(N1, N2, T1, Index(1)), NOW)
    effects(replica)
    replica.read_index(b"q", piggybacked=True)

    replica.step(Heartbeat(N3, N2, T2), NOW)
    done = effects(replica)

    assert done.reads == (ReadState(b"q", Index(0)),)
    assert done.messages == (HeartbeatReply(N2, N3, T2, 0, Index(1)),)


def test_piggybacked_read_without_leader_is_rejected() -> None:
    replica = core(2, "1")

    replica.read_index(b"q", piggybacked=True)

    assert reads(replica) == (ReadState(b"q", Index(0)),)


def test_read_reply_advances_commit_up_to_matched_index() -> None:
    """A follower read need not wait for the next heartbeat to learn the commit index."""
    replica = core(2, "1")
    replica.step(AppendEntries(N1, N2, T1, id_of(1, 1), entries("1", after=1)), NOW)
    effects(replica)
    replica.read_index(b"r")
    effects(replica)

    replica.step(ReadReply(N1, N2, T1, b"r", Index(3)), NOW)

    assert replica.commit == 2, "entry 3 is not in this log"


def test_read_reply_ignores_match_with_previous_leader() -> None:
    """A previous leader had matched more of the log, which says nothing about this leader's log."""
    replica = core(2, "1 1 1")
    replica.step(AppendEntries(N3, N2, T1, id_of(3, 1)), NOW)
    replica.step(AppendEntries(N1, N2, T2, id_of(2, 1)), NOW)
    effects(replica)
    replica.read_index(b"r")
    effects(replica)

    replica.step(ReadReply(N1, N2, T2, b"r", Index(3)), NOW)

    assert replica.commit == 2


def test_read_reply_does_not_commit_unmatched_entries() -> None:
    """Safeguard B06: only entries from this term's leader are known to match its log."""
    replica = core(2, "1 1 1")
    replica.step(Heartbeat(N1, N2, T2), NOW)
    replica.read_index(b"r")
    effects(replica)

    replica.step(ReadReply(N1, N2, T2, b"r", Index(3)), NOW)

    assert replica.commit == 0


def test_without_a_leader_a_read_is_refused_at_once() -> None:
    replica = core(1)

    replica.read_index(b"r")

    assert reads(replica) == (ReadState(b"r", Index(0)),)


def test_non_leader_rejects_read_request() -> None:
    replica = core(1, "1")

    replica.step(ReadRequest(N2, N1, T1, b"r"), NOW)

    assert effects(replica).messages == (ReadReply(N1, N2, T1, b"r", Index(0)),)


@pytest.mark.parametrize("confirming", [True, False], ids=["round under way", "gathering"])
def test_step_down_rejects_all_pending_reads(confirming: bool) -> None:
    five = membership(1, 2, 3, 4, 5)
    replica = leader(1, voters=five) if confirming else core(1, "1")
    if not confirming:
        elect(replica)
    replica.read_index(b"own")
    replica.step(ReadRequest(N2, N1, replica.term, b"other"), NOW + 10)
    effects(replica)

    replica.step(HeartbeatReply(N3, N1, Term(9)), NOW + 10)
    done = effects(replica)

    assert replica.role is Role.FOLLOWER
    assert done.reads == (ReadState(b"own", Index(0)),)
    assert ReadReply(N1, N2, Term(9), b"other", Index(0)) in done.messages


def test_follower_rejects_pending_reads_when_leader_is_lost() -> None:
    replica = core(2, "1")
    replica.step(Heartbeat(N1, N2, T1), NOW)
    replica.read_index(b"r")
    effects(replica)

    replica.step(RequestVote(N3, N2, T2, id_of(9, 1), transfer=True), NOW)

    assert (reads(replica), replica.leader) == ((ReadState(b"r", Index(0)),), NO_REPLICA)


def test_pending_reads_are_bounded() -> None:
    few = replace(PRODUCTION, reads_waiting_max=2)
    replica = leader(1, config=few)
    for context in (b"a", b"b", b"c"):
        replica.read_index(context)
    assert reads(replica) == (ReadState(b"c", Index(0)),)

    replica.step(beat_reply(2, replica, 1, 1), NOW + 10)
    effects(replica)
    replica.read_index(b"d")
    assert reads(replica) == ()

    follower = core(2, "1", config=few)
    follower.step(Heartbeat(N1, N2, T1), NOW)
    for context in (b"a", b"b", b"c"):
        follower.read_index(context)
    assert reads(follower) == (ReadState(b"c", Index(0)),)


def test_a_lab_leader_confirms_reads_the_same_way() -> None:
    replica = leader(1, config=LAB)
    replica.read_index(b"r")
    effects(replica)

    replica.step(beat_reply(N2, replica, 1, 1), NOW + 10)

    assert reads(replica) == (ReadState(b"r", Index(1)),)


def test_heartbeat_reply_with_unissued_token_is_ignored() -> None:
    """A token that the leader never issued confirms nothing."""
    replica = leader(1, voters=membership(1, 2, 3, learners=(4,)))
    replica.step(beat_reply(2, replica, 99, 1), NOW + 10)
    replica.read_index(b"r")

    assert reads(replica) == ()
    assert replica.progress[N4].acked_round == replica.progress[ReplicaId(2)].acked_round == 0
