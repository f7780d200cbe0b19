"""Tests for the order in which a leader admits requests on a range."""

import pytest

from shardkv.common.limits import RESERVATION_SECONDS_MAX, RESERVED_RANGES_MAX
from shardkv.group.server import reservations as module
from shardkv.group.server.reservations import LEASE_SECONDS_MIN, Request, Reservations, key_span

SEATS = [(b"seat/", b"seat0")]


class Leader(Reservations):
    now = 100.0

    def __init__(self):
        super().__init__(lambda: self.now)

    def put(self, key=b"seat/1", meets_lock=False):
        return self.admit(Request(key, 0, (), [key_span(key)]), meets_lock=meets_lock)

    def list(self, ticket, exclusive=False, lease=0.0):
        request = Request(ticket, ticket, SEATS, SEATS if exclusive else ())
        return self.reserve(request, lease) is not False


@pytest.fixture
def leader():
    return Leader()


def test_a_reservation_defers_only_the_writers_of_its_range(leader):
    assert leader.list(5)

    assert leader.list(6)
    assert leader.put(b"seat0") and leader.put(b"seat")
    assert not leader.put(b"seat/")


def test_a_deferred_write_goes_before_younger_readers(leader):
    leader.list(5)
    assert not leader.put()

    assert not leader.list(6)
    leader.release(5)
    assert leader.put()
    assert not leader.list(6), "the write may still meet a lock"
    leader.remove(b"seat/1")
    assert leader.list(6)
    leader.release(6)
    assert leader.is_idle


def test_a_write_that_meets_a_lock_defers_every_new_reader(leader):
    assert not leader.put(meets_lock=True)

    assert not leader.list(1)


def test_deferred_writes_do_not_defer_each_other(leader):
    assert not leader.put(meets_lock=True)

    assert leader.admit(Request("other", 0, (), [key_span(b"seat/1")]), meets_lock=False)


def test_an_older_ticket_goes_first_in_every_group(leader):
    assert leader.list(6, exclusive=True)

    assert leader.list(5)
    assert not leader.list(6, exclusive=True)


def test_only_a_new_grant_must_wait_for_the_log(leader):
    request = Request(5, 5, SEATS, ())

    assert [leader.reserve(request, 0), leader.reserve(request, 0)] == [True, None]
    assert leader.reserve(request._replace(reads=[*SEATS, (b"a", b"b")]), 0) is True
    leader.now += 1
    assert leader.reserve(request, 0) is True


def test_a_crashed_client_defers_others_for_its_lease_at_most(leader):
    leader.list(5, lease=3600)

    leader.now += RESERVATION_SECONDS_MAX - 0.1
    assert not leader.put()
    leader.now += 0.2
    assert leader.put()


@pytest.mark.parametrize("absence", [0.6, 2.0, 4.5])
def test_a_slow_writer_loses_its_turn_only_once(leader, absence):
    leader.put(meets_lock=True)
    leader.now += absence
    assert leader.list(5, lease=10), "the writer's lease has lapsed"

    assert not leader.put(meets_lock=True)
    leader.now += absence

    assert not leader.list(6)
    assert leader.put(), "it has kept its age"


def test_a_clock_that_is_ahead_does_not_leave_a_write_behind(leader):
    leader.list(10**9)
    leader.list(5)
    assert not leader.put()
    leader.release(10**9)
    assert not leader.put()

    assert not leader.list(6)


def test_memory_is_bounded_and_lapsed_reservations_make_space(leader):
    keys = [key_span(b"seat/%d" % number) for number in range(100)]
    for owner in range(2 * module.RESERVATIONS_MAX):
        assert not leader.admit(Request(owner, 0, (), keys), meets_lock=True)

    assert len(leader._all) == module.RESERVATIONS_MAX
    assert all(len(each.writes) <= RESERVED_RANGES_MAX for each in leader._all.values())
    leader.now += LEASE_SECONDS_MIN + module.SWEEP_SECONDS
    assert leader.put()
    assert leader.is_idle
