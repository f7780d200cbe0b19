"""Tests of exactly which grants make up a read lease, and of when a voter's hold ends."""

from itertools import product
from math import inf

import pytest

from raft.core.failover import TURNS_PER_HEARTBEAT
from raft.core.leases import (
    HOLD_SECONDS,
    LEASE_SECONDS,
    RENEW_SECONDS,
    STAMPS_PER_SECOND,
    TIMER_SLACK_SECONDS,
    ReadLease,
    VoteHold,
)
from raft.core.messages import (
    LeaseGrant,
    LeaseRelease,
    LeaseRequest,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raft.core.quorum import VoterConfig
from raft.core.raft import Raft
from raft.types import ZERO, Role
from tests.support.builders import NOW, membership, sent_messages
from tests.support.raft_roles import (
    BEAT,
    ELECTED,
    INSTANT,
    LeaseClock,
    deliver,
    new_follower,
    new_leader,
    of_type,
    tick,
)

THREE = VoterConfig((1, 2, 3))
FIVE = VoterConfig((1, 2, 3, 4, 5))
WAIT = HOLD_SECONDS + TIMER_SLACK_SECONDS
STAMP = STAMPS_PER_SECOND
"""The stamp of a request at time 1, at which a `LeaseClock` starts."""


def held_follower(clock: LeaseClock) -> Raft:
    follower = new_follower(clock=clock)
    assert deliver(follower, LeaseRequest(1, 2, 1, STAMP)) == [LeaseGrant(2, 1, 1, STAMP)]
    return follower


def test_lease_runs_from_the_latest_request_that_a_quorum_granted() -> None:
    """Requests are sent at times 1 and 2, but not 3. Replica 6 is not a voter."""
    for grants in product(product((2, 3, 6), (1, 2, 3)), repeat=3):
        lease = ReadLease(1, LeaseClock())
        lease.next_request(1.0)
        lease.next_request(2.0)

        for follower, time in grants:
            lease.record_grant(follower, time * STAMP, FIVE)

        start = min(
            max((time for follower, time in grants if follower == voter and time < 3), default=0)
            for voter in (2, 3)
        )
        assert lease.is_held(start + LEASE_SECONDS - INSTANT) == bool(start), grants
        assert not lease.is_held(start + LEASE_SECONDS), grants


def test_lease_is_requested_once_per_renewal_interval() -> None:
    lease = ReadLease(1, LeaseClock())

    assert lease.next_request(1.0) == STAMP
    assert lease.next_request(1.0 + RENEW_SECONDS - INSTANT) == 0
    assert lease.next_request(1.0 + RENEW_SECONDS) > STAMP


def test_release_ends_the_lease_and_voids_the_grants_in_flight() -> None:
    lease = ReadLease(1, LeaseClock())
    lease.record_grant(2, lease.next_request(1.0), THREE)

    assert lease.release(THREE) == STAMP
    lease.record_grant(3, STAMP, THREE)

    assert not lease.is_held(1.0)
    lease.record_grant(3, lease.next_request(2.0), THREE)
    assert lease.is_held(2.0)


def test_release_ends_a_hold_only_if_it_covers_every_granted_request() -> None:
    for first, second, released in product(product((1, 2), (5, 6)), repeat=3):
        hold = VoteHold(LeaseClock(), may_have_granted=False)
        hold.grant(LeaseRequest(1, 2, *first))
        hold.grant(LeaseRequest(1, 2, *second))

        hold.release(LeaseRelease(1, 2, *released), NOW)

        expected = 0 if released >= max(first, second) else WAIT
        assert hold.remaining() == pytest.approx(expected), (first, second, released)
        assert hold.retry_at == inf


def test_hold_after_a_restart_ends_on_time_and_cannot_be_released() -> None:
    clock = LeaseClock()
    hold = VoteHold(clock, may_have_granted=True)
    hold.release(LeaseRelease(1, 2, 9, STAMP), NOW)
    assert hold.remaining() == pytest.approx(WAIT)

    clock.time += HOLD_SECONDS

    assert not hold.defer(TimeoutNow(1, 2, 1), NOW)
    assert (hold.retry_at, hold.take_deferred()) == (inf, [])


@pytest.mark.parametrize(("terms", "role"), [("", Role.CANDIDATE), ("1", Role.FOLLOWER)])
def test_only_a_replica_that_has_seen_a_term_starts_with_a_hold(terms: str, role: Role) -> None:
    follower = new_follower(2, terms, clock=LeaseClock())

    deliver(follower, TimeoutNow(1, 2, 1))

    assert follower.role is role


def test_new_grant_discards_the_deferred_messages() -> None:
    hold = VoteHold(LeaseClock(), may_have_granted=True)
    assert hold.defer(TimeoutNow(1, 2, 1), NOW)

    hold.grant(LeaseRequest(1, 2, 1, STAMP))

    assert (hold.retry_at, hold.take_deferred()) == (inf, [])


@pytest.mark.parametrize("released", [False, True])
def test_every_deferred_request_is_answered_when_the_hold_ends(released: bool) -> None:
    clock = LeaseClock()
    follower = held_follower(clock)
    for candidate in (3, 1):
        assert deliver(follower, RequestVote(candidate, 2, 2, ZERO, transfer=True)) == []

    if released:
        deliver(follower, LeaseRelease(1, 2, 1, STAMP))
    else:
        clock.time += HOLD_SECONDS

    assert follower.deadline == pytest.approx(NOW if released else NOW + WAIT)
    replies = tick(follower, follower.deadline)
    assert replies == [VoteReply(2, 3, 2, True), VoteReply(2, 1, 2, False)]


def test_campaign_and_failover_turns_wait_for_the_end_of_the_hold() -> None:
    follower = held_follower(LeaseClock())
    now = follower.deadline

    assert tick(follower, now) == []
    assert follower.deadline == pytest.approx(now + WAIT)

    follower.report_leader_down(now)
    assert follower.deadline == pytest.approx(now + WAIT + BEAT / TURNS_PER_HEARTBEAT / 2)


def test_leader_requests_and_releases_its_lease_at_every_other_voter() -> None:
    clock = LeaseClock()
    leader = new_leader(voters=membership(1, 2, 3, learners=[4]), clock=clock)
    assert leader.leased_read_index() == 0
    assert leader.ready().early_messages == tuple(LeaseRequest(1, to, 1, STAMP) for to in (2, 3))
    leader.propose(b"uncommitted")
    for source, index in ((9, 0), (4, 0), (2, 1)):
        deliver(leader, LeaseGrant(source, 1, 1, STAMP), ELECTED)
        assert leader.leased_read_index() == index

    leader.transfer_leadership(2)
    clock.time += RENEW_SECONDS

    assert leader.leased_read_index() == 0
    assert leader.ready().early_messages == tuple(LeaseRelease(1, to, 1, STAMP) for to in (2, 3))


def test_leader_that_requested_no_lease_releases_none() -> None:
    leader = new_leader(clock=LeaseClock())

    leader.transfer_leadership(2)

    assert of_type(LeaseRelease, sent_messages(leader)) == []


def test_replica_without_leases_ignores_lease_messages() -> None:
    for kind in (LeaseRequest, LeaseGrant, LeaseRelease):
        for replica, source in ((new_leader(), 2), (new_follower(), 1)):
            assert deliver(replica, kind(source, replica.id, 1, STAMP), ELECTED) == []
            assert replica.leased_read_index() == 0


def test_grant_with_the_smallest_stamp_counts() -> None:
    lease, time = ReadLease(1, LeaseClock()), 1 / STAMPS_PER_SECOND
    assert lease.next_request(time) == 1

    lease.record_grant(2, 1, THREE)

    assert lease.is_held(time)


def test_tick_before_the_deadline_does_not_reschedule_a_deferred_message() -> None:
    follower = held_follower(LeaseClock())
    deliver(follower, TimeoutNow(1, 2, 1))
    deadline = follower.deadline

    assert tick(follower, deadline - INSTANT) == []

    assert follower.deadline == deadline
