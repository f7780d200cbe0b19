"""Tests of the work that waits in a core: reads, entries to apply, and the next `Ready`."""

from dataclasses import replace
from itertools import product

import pytest

from raft.core.config import Mode
from raft.core.log import entry_bytes
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    ReadReply,
    ReadRequest,
    TimeoutNow,
)
from raft.core.reads import RETRY_HEARTBEATS, LeaderReads, Read
from raft.core.ready import EMPTY_READY, ReadState, Ready
from raft.core.state import State
from raft.errors import Overloaded
from raft.types import HardState, SnapshotMeta
from tests.support.builders import NOW, ack, effects, entries, entry, membership, snapshot
from tests.support.raft_roles import (
    BEAT,
    ELECTED,
    EXACT,
    INSTANT,
    LeaseClock,
    deliver,
    membership_entry,
    new_follower,
    new_leader,
    new_replica,
    new_state,
    of_type,
    tick,
)


def emitted(state: State) -> list[int]:
    return [entry.index for page in iter(state.next_committed, ()) for entry in page]


def test_leader_answers_each_read_once_with_the_commit_index_of_its_round() -> None:
    for confirmed in range(4):
        state = new_state()
        reads = LeaderReads(state)
        for token in (1, 2, 3):
            reads.add(Read(b"a%d" % token, 1))
            reads.add(Read(b"b%d" % token, 1))
            assert (reads.is_empty, reads.needs_round) == (False, token == 1)
            state.commit_to(token + 2)
            if token < 3:  # The last two reads stay queued.
                reads.start_round(token)
                assert not reads.is_empty

        reads.confirm(confirmed)
        reads.reject_all()

        assert reads.is_empty
        assert state.reads == [
            ReadState(b"%b%d" % (name, token), token + 2 if token <= min(confirmed, 2) else 0)
            for token, name in product((1, 2, 3), (b"a", b"b"))
        ]


def test_confirmed_reads_no_longer_count_toward_the_limit() -> None:
    state = new_state(reads_waiting_max=2)
    state.commit_to(1)
    reads = LeaderReads(state)
    for token in (1, 2):
        for context in (b"a", b"b", b"excess"):
            reads.add(Read(context, 1))
        reads.start_round(token)
        reads.confirm(token)

    assert state.reads == 2 * [(b"excess", 0), (b"a", 1), (b"b", 1)]


def test_follower_forwards_reads_up_to_the_limit_and_completes_each_once() -> None:
    follower = new_follower(config=replace(EXACT, reads_waiting_max=2))
    for context in (b"a", b"b", b"excess"):
        follower.read_index(context)

    for context in (b"a", b"a", b"excess", b"b"):
        follower.step(ReadReply(1, 2, 1, context, 7), NOW)

    assert effects(follower).reads == ((b"excess", 0), (b"a", 7), (b"b", 7))


def test_follower_resends_every_overdue_read_once_per_interval() -> None:
    follower = new_follower()
    now = NOW + 1
    deliver(follower, Heartbeat(1, 2, 1), now)
    follower.read_index(b"a")
    follower.read_index(b"b")
    requests = [ReadRequest(2, 1, 1, b"a"), ReadRequest(2, 1, 1, b"b")]
    assert list(effects(follower).messages) == requests

    for _ in range(2):
        now += RETRY_HEARTBEATS * BEAT
        assert of_type(ReadRequest, deliver(follower, Heartbeat(1, 2, 1), now - INSTANT)) == []
        assert of_type(ReadRequest, deliver(follower, Heartbeat(1, 2, 1), now)) == requests


@pytest.mark.parametrize(
    "lose_leader",
    [
        pytest.param(lambda follower: follower.tick(follower.deadline), id="timeout"),
        pytest.param(lambda follower: follower.report_leader_down(NOW), id="report"),
        pytest.param(lambda follower: follower.step(TimeoutNow(1, 2, 1), NOW), id="transfer"),
        pytest.param(lambda follower: follower.step(Heartbeat(1, 2, 2), NOW), id="reelection"),
    ],
)
def test_follower_rejects_each_read_once_when_it_loses_its_leader(lose_leader) -> None:
    follower = new_follower()
    follower.read_index(b"a")
    follower.read_index(b"b")
    follower.read_index(b"c", piggybacked=True)

    lose_leader(follower)

    assert effects(follower).reads == ((b"a", 0), (b"b", 0), (b"c", 0))
    follower.step(Heartbeat(3, 2, 9), NOW)
    assert effects(follower).reads == ()


def test_new_leader_confirms_no_read_before_it_commits_in_its_term() -> None:
    leader = new_leader("1", settled=False)
    assert deliver(leader, ReadRequest(2, 1, 2, b"read"), ELECTED) == []

    assert not any(heartbeat.urgent for heartbeat in tick(leader, leader.deadline))


def test_applied_pages_make_room_for_as_many_new_ones() -> None:
    state = new_state(append_bytes_max=1, unapplied_bytes_max=2 * entry_bytes(entry(1, 1)))
    state.commit_to(6)
    assert emitted(state) == [1, 2]
    state.applied_to(2)
    assert emitted(state) == [3, 4]
    state.applied_to(3)
    assert emitted(state) == [5]


def test_pages_from_before_a_snapshot_neither_use_nor_free_capacity() -> None:
    state = new_state(append_bytes_max=1, unapplied_bytes_max=1)
    state.commit_to(1)
    assert emitted(state) == [1]

    state.restored_to(3)
    state.commit_to(6)

    assert emitted(state) == [4]
    state.applied_to(4)
    assert emitted(state) == [5]


def test_no_entry_is_emitted_while_a_snapshot_is_being_installed() -> None:
    state = new_state()
    state.commit_to(6)

    state.installing = snapshot(3, 1, membership(1))

    assert emitted(state) == []


def test_proposals_fill_the_limit_exactly_and_committed_ones_free_it() -> None:
    leader = new_leader(config=replace(EXACT, uncommitted_bytes_max=7))
    for size in (1, 2, 4):
        leader.propose(bytes(size))
    with pytest.raises(Overloaded):
        leader.propose(b"x")
    effects(leader)

    deliver(leader, ack(2, leader, 3), ELECTED)

    assert leader.uncommitted_bytes == 4


@pytest.mark.parametrize(
    ("build", "act"),
    [
        (new_replica, lambda core: core.step(AppendReply(2, 1, 5), NOW)),
        (new_replica, lambda core: core.read_index(b"rejected")),
        (new_follower, lambda core: core.read_index(b"forwarded")),
        (new_leader, lambda core: core.propose(b"x")),
        (lambda: new_leader(clock=LeaseClock()), lambda core: core.leased_read_index()),
        (lambda: new_leader(settled=False), lambda core: core.step(ack(2, core, 1), ELECTED)),
    ],
    ids=["term", "read", "message", "entry", "early message", "commit"],
)
def test_core_is_not_quiet_while_any_single_effect_is_pending(build, act) -> None:
    core = build()

    act(core)

    assert not core.is_quiet
    assert effects(core)
    assert core.is_quiet
    assert core.ready() is EMPTY_READY


def test_ready_must_be_saved_if_it_has_any_persistent_state() -> None:
    assert Ready(hard_state=HardState()).must_save
    assert Ready(entries=entries("1")).must_save
    assert Ready(snapshot=SnapshotMeta()).must_save
    assert not Ready(committed=entries("1")).must_save


def test_stopped_core_releases_its_cached_entries() -> None:
    replica = new_replica(1, "1 1")

    replica.release_cache()

    assert replica.log.cached_bytes == 0


def test_voter_sets_are_rebuilt_only_when_the_membership_changes() -> None:
    state = new_state()
    before = state.voter_config
    state.log.append([entry(7, 1)])
    assert state.voter_config is before

    state.log.append([membership_entry(8, 1, membership(1, 2))])

    assert state.voter_config.voters == (1, 2)


def test_ignored_report_still_tells_the_follower_the_time_of_its_next_read() -> None:
    follower = new_follower(config=replace(EXACT, mode=Mode.LAB))
    follower.report_leader_down(NOW + 1)
    follower.read_index(b"read")

    sent = deliver(follower, Heartbeat(1, 2, 1), NOW + 1)

    assert of_type(ReadRequest, sent) == [ReadRequest(2, 1, 1, b"read")]


def test_ready_without_a_snapshot_starts_no_save_that_could_claim_a_report() -> None:
    follower = new_replica(2)
    start = follower.log.start.last
    for message in (AppendEntries(1, 2, 1, start, entries("1"), 0), Heartbeat(1, 2, 1)):
        follower.step(message, NOW)
        assert follower.ready().snapshot is None

        follower.on_persisted(*start)

        assert follower.log.durable == 0
