"""Tests of the index that each kind of read gets, and of the voters that must confirm it."""

from raft.core.messages import (
    Heartbeat,
    HeartbeatReply,
    LeaseGrant,
    LeaseRequest,
    ReadReply,
    ReadRequest,
)
from raft.core.raft import Raft
from raft.core.ready import ReadState
from tests.support.builders import ack, beat_reply, core, elect, membership
from tests.support.raft_roles import ELECTED, LeaseClock, deliver, new_leader, of_type, tick

COMMIT = 3


def busy_leader() -> Raft:
    """Return a leader whose commit index differs from the other indexes of its log.

    It has applied entry 1, emitted entry 2 and saved entry 4. Replica 3 has only entry 1.
    """
    leader = new_leader(clock=LeaseClock())
    for _ in range(3):
        leader.propose(b"x")
    leader.ready()
    leader.on_persisted(4, 1)
    leader.throttle_apply(on=True)
    for match in (2, COMMIT):
        leader.step(ack(2, leader, match), ELECTED)
        leader.ready()
    assert (leader.applied, leader.commit) == (1, COMMIT)
    return leader


def test_local_read_gets_the_commit_index() -> None:
    leader = busy_leader()
    leader.read_index(b"read")
    leader.ready()

    leader.step(beat_reply(3, leader, 1, 1), ELECTED)

    assert leader.ready().reads == (ReadState(b"read", COMMIT),)


def test_forwarded_read_of_a_lagging_follower_gets_the_commit_index() -> None:
    leader = busy_leader()

    leader.step(ReadRequest(3, 1, 1, b"read"), ELECTED)

    assert leader.ready().messages == (ReadReply(1, 3, 1, b"read", COMMIT),)


def test_piggybacked_read_of_a_lagging_follower_gets_the_commit_index() -> None:
    leader = busy_leader()

    for token in (0, 1):
        leader.step(HeartbeatReply(3, 1, 1, token, 1, read_context=b"read"), ELECTED)
        leader.tick(leader.deadline)

    last = of_type(Heartbeat, leader.ready().early_messages)[-1]
    assert (last.target, last.read_context, last.read_index) == (3, b"read", COMMIT)


def test_leased_read_gets_the_commit_index() -> None:
    leader = busy_leader()
    leader.leased_read_index()
    stamp = leader.ready().early_messages[0].stamp

    leader.step(LeaseGrant(3, 1, 1, stamp), ELECTED)

    assert leader.leased_read_index() == COMMIT


def test_entries_committed_before_the_election_do_not_let_a_leader_serve_reads() -> None:
    for applied in range(3):
        leader = core(1, "1 1", applied=applied)
        elect(leader)

        assert deliver(leader, ReadRequest(2, 1, 2, b"read"), ELECTED) == [], applied


def test_forwarded_read_skips_the_round_only_if_both_replicas_are_a_joint_quorum() -> None:
    for removed, quorum_with in ((3, [2]), (1, [])):
        for origin in (2, 3):
            leader = new_leader()
            leader.change_members(remove=[removed])

            sent = deliver(leader, ReadRequest(origin, 1, 1, b"read"), ELECTED)

            assert bool(of_type(ReadReply, sent)) == (origin in quorum_with), (removed, origin)


def test_reads_during_a_joint_change_also_need_the_outgoing_voters() -> None:
    leader = new_leader(voters=membership(1, 2, 3, 4, 5), clock=LeaseClock())
    leader.change_members(remove=[4, 5])
    leader.leased_read_index()

    sent = deliver(leader, ReadRequest(2, 1, 1, b"read"), ELECTED)

    assert of_type(ReadReply, sent) == []
    requests = of_type(LeaseRequest, sent)
    assert [request.target for request in requests] == [2, 3, 4, 5]
    for voter, index in ((2, 0), (5, 1)):
        deliver(leader, LeaseGrant(voter, 1, 1, requests[0].stamp), ELECTED)
        assert leader.leased_read_index() == index


def test_heartbeat_carries_no_result_until_the_piggybacked_read_is_confirmed() -> None:
    leader = new_leader()

    for token, result in enumerate([(b"", 0), (b"read", 1)]):
        leader.step(HeartbeatReply(2, 1, 1, token, 1, read_context=b"read"), ELECTED)
        heartbeat = tick(leader, leader.deadline)[0]

        assert (heartbeat.read_context, heartbeat.read_index) == result
