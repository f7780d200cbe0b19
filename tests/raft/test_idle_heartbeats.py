"""Tests that the fast path for an idle group's heartbeats matches the general path.

The general path goes through `tick`, `step` and `ready`.
"""

from collections.abc import Callable
from inspect import isroutine
from typing import Any

import pytest

from raft.core.messages import AppendEntries, Heartbeat, HeartbeatReply, ReadRequest
from raft.core.progress import Progress
from raft.core.raft import Raft
from raft.host.deadlines import NEVER, DeadlineQueue
from raft.host.quiescence import QuiescentRaft
from raft.types import EntryId, Index, Role, Term
from tests.support.builders import (
    N1,
    N2,
    N3,
    NOW,
    PRODUCTION,
    ack,
    beat_reply,
    core,
    effects,
    entries,
    leader,
)

T1 = Term(1)
LATER = NOW + 10.2
BEAT = Heartbeat(N1, N2, T1, Index(2), 7)


def follower() -> QuiescentRaft:
    """Return a follower of replica 1 with two applied entries and no pending effects."""
    replica = core(2, "1 1", term=1)
    replica.step(Heartbeat(N1, N2, T1, Index(2), 6), NOW)
    effects(replica)
    return replica


def shape(replica: QuiescentRaft) -> dict[str, Any]:
    """Return all the state that a heartbeat may change."""
    state = replica._state
    followers = {
        progress.id: (progress.last_contact, progress.acked_round, progress.match, progress.next)
        for progress in replica.progress.values()
    }
    leads = replica._leader
    round_ = None if leads is None else (leads.replication.round, leads._heartbeat_at)
    times = (state.last_contact, state.election_deadline, replica.deadline, replica._now)
    return {
        "role": (state.role, state.term, state.leader, state.commit),
        "times": times,
        "followers": followers,
        "round": round_,
        "effects": (state.early_messages, state.messages, state.reads),
    }


@pytest.mark.parametrize("asks", [False, True])
def test_fast_heartbeat_reply_matches_general_path(asks: bool) -> None:
    short, long = follower(), follower()
    if asks:
        short.read_index(b"q", piggybacked=True)
        long.read_index(b"q", piggybacked=True)

    answer = short.try_idle_heartbeat(BEAT, LATER)
    long.step(BEAT, LATER)

    assert effects(long).messages == (answer,)
    assert shape(short) == shape(long)


def wait_for_a_read(replica: QuiescentRaft) -> Heartbeat:
    replica.read_index(b"r")
    effects(replica)
    return BEAT


def keep_something_unsaid(replica: QuiescentRaft) -> Heartbeat:
    replica.read_index(b"r")
    return BEAT


def grow(replica: QuiescentRaft) -> Heartbeat:
    replica.step(AppendEntries(N1, N2, T1, EntryId(Index(2), T1), entries("1", after=2)), LATER)
    return BEAT


KNOWN = pytest.mark.parametrize(
    "known",
    [
        pytest.param(False, id="looked at for the first time"),
        pytest.param(True, id="known to be at rest"),
    ],
)
"""The idle state found at one heartbeat is cached for the next, until an event invalidates it."""


@KNOWN
@pytest.mark.parametrize(
    "unrest",
    [
        pytest.param(lambda _: BEAT._replace(term=Term(2)), id="a newer term"),
        pytest.param(lambda _: BEAT._replace(term=Term(0)), id="an older term"),
        pytest.param(lambda _: BEAT._replace(source=N3), id="not of the leader that is known"),
        pytest.param(lambda _: BEAT._replace(target=N3), id="for another replica"),
        pytest.param(lambda _: BEAT._replace(read_context=b"q"), id="a question is answered"),
        pytest.param(lambda replica: replica.tick(LATER + 9) or BEAT, id="a pre-candidate"),
        pytest.param(lambda _: BEAT._replace(commit=Index(3)), id="something more is committed"),
        pytest.param(wait_for_a_read, id="a question waits"),
        pytest.param(keep_something_unsaid, id="something is not handed out"),
        pytest.param(grow, id="an entry is not saved"),
    ],
)
def test_fast_heartbeat_reply_is_skipped_when_not_idle(
    unrest: Callable[[QuiescentRaft], Heartbeat], known: bool
) -> None:
    replica = follower()
    if known:
        assert replica.try_idle_heartbeat(BEAT._replace(token=6), NOW) is not None
    beat = unrest(replica)
    before = shape(replica)

    assert replica.try_idle_heartbeat(beat, LATER) is None
    assert shape(replica) == before, "the fast path declined but changed the state"


def resting_leader() -> QuiescentRaft:
    """Return a leader whose followers have its whole log and have answered its first heartbeats."""
    replica = leader(1, now=NOW + 10)
    replica.tick(replica.deadline)
    effects(replica)
    for source in (2, 3):
        replica.step(beat_reply(source, replica, 1, 1), replica._now)
    assert not effects(replica)
    return replica


def test_fast_heartbeats_match_general_path() -> None:
    short, long = resting_leader(), resting_leader()
    due = short.deadline

    beats = short.try_idle_tick(due)
    long.tick(due)

    assert tuple(beats or ()) == effects(long).early_messages != ()
    assert shape(short) == shape(long)


def let_a_follower_lag(replica: QuiescentRaft) -> float:
    replica.propose(b"x")
    effects(replica)
    replica.step(ack(2, replica, 2), replica._now)
    effects(replica)
    return replica.deadline


def ask(replica: QuiescentRaft) -> float:
    replica.step(ReadRequest(N2, N1, T1, b"r"), replica._now)
    return replica.deadline


def wait_for_a_round(replica: QuiescentRaft) -> float:
    replica.read_index(b"r")
    effects(replica)
    return replica.deadline


def lose_a_follower(replica: QuiescentRaft) -> float:
    replica.tick(replica.deadline)
    effects(replica)
    assert replica._leader is not None
    replica.step(beat_reply(3, replica, replica._leader.replication.round, 0), replica._now)
    assert replica.progress[N3].lost_data
    return replica.deadline


def hand_over(replica: QuiescentRaft) -> float:
    replica.transfer_leadership(N2)
    effects(replica)
    return replica.deadline


def remove(replica: QuiescentRaft) -> float:
    replica.change_members(remove=[N3])
    effects(replica)
    return replica.deadline


def have_removed_one(replica: QuiescentRaft) -> float:
    """Remove a voter. It has the removal entry, but may not know yet that it is committed."""
    replica.change_members(remove=[N3])
    for _ in range(3):
        effects(replica)
        for source in replica.progress:
            replica.step(ack(source, replica, replica.log.last.index), replica._now)
    effects(replica)
    assert replica.progress[N3].removal_index is not None
    assert N3 not in [member.id for member in replica.membership.voters]
    return replica.deadline


@KNOWN
@pytest.mark.parametrize(
    "unrest",
    [
        pytest.param(lambda replica: replica.deadline - 0.01, id="not due yet"),
        pytest.param(lambda replica: replica.deadline + 2, id="nobody was heard within E"),
        pytest.param(let_a_follower_lag, id="a follower lacks something"),
        pytest.param(ask, id="a question is answered"),
        pytest.param(wait_for_a_round, id="a read waits"),
        pytest.param(lose_a_follower, id="one lost what it promised"),
        pytest.param(hand_over, id="a hand-over is under way"),
        pytest.param(remove, id="members change"),
        pytest.param(have_removed_one, id="one is told that it was removed"),
    ],
)
def test_fast_heartbeats_are_skipped_when_not_idle(
    unrest: Callable[[QuiescentRaft], float], known: bool
) -> None:
    replica = resting_leader()
    if known:
        assert replica.try_idle_tick(replica.deadline) is not None
    moment = unrest(replica)
    before = shape(replica)

    assert replica.try_idle_tick(moment) is None
    assert {**shape(replica), "times": ()} == {**before, "times": ()}


def test_leader_with_unsaved_entries_skips_fast_path() -> None:
    replica = resting_leader()
    replica.propose(b"x")
    ready = replica.ready()
    assert ready.entries, "the entries are being saved but are not durable"

    assert replica.try_idle_tick(replica.deadline) is None


@pytest.mark.parametrize("question", [b"", b"q"])
def test_fast_reply_handling_matches_general_path(question: bytes) -> None:
    short, long = resting_leader(), resting_leader()
    for replica in (short, long):
        replica.try_idle_tick(replica.deadline)
    reply = beat_reply(2, short, 2, 1)._replace(read_context=question)

    assert short.try_idle_reply(reply, LATER)
    long.step(reply, LATER)

    assert not effects(long)
    assert shape(short) == shape(long)
    for name in Progress.__slots__[1:]:
        assert getattr(short.progress[N2], name) == getattr(long.progress[N2], name)


@KNOWN
@pytest.mark.parametrize(
    "unrest",
    [
        pytest.param(lambda r: beat_reply(2, r, 2, 1)._replace(term=Term(9)), id="another term"),
        pytest.param(lambda r: beat_reply(2, r, 2, 1)._replace(target=N3), id="for another"),
        pytest.param(lambda r: beat_reply(4, r, 2, 1), id="of no member"),
        pytest.param(lambda r: beat_reply(2, r, 9, 1), id="to a heartbeat that was never sent"),
        pytest.param(lambda r: beat_reply(2, r, 2, 0), id="of a log that lost what it promised"),
        pytest.param(lambda r: r.propose(b"x") and beat_reply(2, r, 2, 1), id="it lacks an entry"),
        pytest.param(lambda r: r.read_index(b"r") or beat_reply(2, r, 2, 1), id="a read waits"),
        pytest.param(
            lambda r: r.step(Heartbeat(N2, N1, Term(9)), LATER) or beat_reply(2, r, 2, 1),
            id="no leader any more",
        ),
    ],
)
def test_fast_reply_handling_is_skipped_when_not_idle(
    unrest: Callable[[QuiescentRaft], HeartbeatReply], known: bool
) -> None:
    replica = resting_leader()
    beats = replica.try_idle_tick(replica.deadline)
    assert beats is not None, "the idle state must now be cached"
    if not known:
        replica._idle = None
    reply = unrest(replica)
    before = shape(replica)

    assert not replica.try_idle_reply(reply, LATER)
    assert {**shape(replica), "times": ()} == {**before, "times": ()}


STIRRING: dict[str, Callable[[QuiescentRaft], object]] = {
    "tick": lambda r: r.tick(r._now),
    "report_leader_down": lambda r: r.report_leader_down(r._now),
    "step": lambda r: r.step(beat_reply(2, r, 2, 1), r._now),
    "propose": lambda r: r.propose(b"x"),
    "read_index": lambda r: r.read_index(b"r"),
    "leased_read_index": lambda r: r.leased_read_index(),
    "change_members": lambda r: r.change_members(remove=[N3]),
    "transfer_leadership": lambda r: r.transfer_leadership(N2),
    "tolerate_disk_stall": lambda r: r.tolerate_disk_stall(r._now),
    "on_persisted": lambda r: r.on_persisted(Index(1), T1),
    "applied_to": lambda r: r.applied_to(Index(1)),
    "throttle_apply": lambda r: r.throttle_apply(on=True),
    "compact": lambda r: r.compact(Index(0)),
    "report_snapshot": lambda r: r.report_snapshot(N2, ok=True),
}
PUBLIC = [name for name, at in vars(Raft).items() if isroutine(at) and name[0] != "_"]
RESTFUL = ("ready", "release_cache", "is_active")


@pytest.mark.parametrize("name", PUBLIC)
def test_state_changing_calls_invalidate_idle_cache(name: str) -> None:
    """Otherwise a heartbeat would be answered from stale state."""
    replica = resting_leader()
    assert replica.try_idle_tick(replica.deadline) is not None and replica._idle is not None

    if name in RESTFUL:
        assert name not in STIRRING
    else:
        STIRRING[name](replica)
        assert replica._idle is None


def test_leader_steps_down_when_majority_lost_data() -> None:
    """Followers that lost data cannot form a quorum, even if they answer every heartbeat."""
    replica = resting_leader()
    for follower in (N2, N3):
        replica.progress[follower].lost_data = True

    replica.tick(replica.deadline)

    assert replica.role is Role.FOLLOWER


def test_leader_stays_when_one_follower_lost_data() -> None:
    replica = resting_leader()
    replica.progress[N3].lost_data = True

    replica.tick(replica.deadline)

    assert replica.role is Role.LEADER


@pytest.mark.parametrize("beats", [43, 81, 86, 91, 162])
def test_heartbeat_deadline_advances_despite_float_rounding(beats: int) -> None:
    """A multiple of the interval, divided by the interval, can round to just below the factor."""
    every = PRODUCTION.heartbeat_seconds
    assert (beats * every) / every < beats, "this value must provoke the rounding error"

    replica = leader(1, now=beats * every)

    assert replica.deadline == pytest.approx((beats + 1) * every)


# Deadlines


def test_deadlines_fire_once_in_order() -> None:
    deadlines: DeadlineQueue[str] = DeadlineQueue()
    deadlines.schedule("b", 2.0)
    deadlines.schedule("a", 1.0)
    deadlines.schedule("c", 3.0)

    assert deadlines.earliest == 1.0
    assert list(deadlines.pop_due(2.5)) == ["a", "b"]
    assert list(deadlines.pop_due(2.5)) == []
    assert deadlines.earliest == 3.0


def test_earliest_deadline_for_a_key_wins() -> None:
    deadlines: DeadlineQueue[str] = DeadlineQueue()
    deadlines.schedule("a", 5.0)
    deadlines.schedule("a", 3.0)
    deadlines.schedule("a", 7.0)

    assert list(deadlines.pop_due(3.0)) == ["a"]
    assert list(deadlines.pop_due(9.0)) == [], "the superseded deadline must be discarded"


def test_superseded_deadline_does_not_fire_a_newer_one_early() -> None:
    deadlines: DeadlineQueue[str] = DeadlineQueue()
    deadlines.schedule("a", 5.0)
    deadlines.schedule("a", 3.0)
    assert list(deadlines.pop_due(3.0)) == ["a"]
    deadlines.schedule("a", 8.0)

    assert list(deadlines.pop_due(5.0)) == []
    assert list(deadlines.pop_due(8.0)) == ["a"]


def test_infinite_deadline_never_fires() -> None:
    deadlines: DeadlineQueue[str] = DeadlineQueue()
    deadlines.schedule("a", NEVER)

    assert deadlines.earliest == NEVER
    assert list(deadlines.pop_due(1e9)) == []
