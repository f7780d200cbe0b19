"""Raft cores in each role, with timeouts that floating point represents exactly.

Tests can therefore act at the very instant of a deadline, and `INSTANT` before or after it.
"""

from dataclasses import dataclass, replace
from random import Random
from typing import Final

from raft.core.codec import encode_membership
from raft.core.config import RaftConfig
from raft.core.election_timeout import SharedElectionTimeout
from raft.core.leases import LeaseOptions
from raft.core.messages import AnyMessage, Heartbeat
from raft.core.raft import Raft
from raft.core.state import State
from raft.types import Entry, EntryKind, HardState, Membership
from tests.support.builders import (
    NOW,
    ack,
    beat_reply,
    effects,
    elect,
    log_of,
    sent_messages,
    settle,
)

BEAT: Final = 0.25
TIMEOUT_MIN: Final = 1.5
TIMEOUT_MAX: Final = 2.0
EXACT: Final = RaftConfig(
    heartbeat_seconds=BEAT, election_seconds_min=TIMEOUT_MIN, election_seconds_max=TIMEOUT_MAX
)
INSTANT: Final = 2**-10
ELECTED: Final = NOW + 10
"""The time at which `new_leader` wins its election."""


@dataclass
class LeaseClock:
    """A lease clock that moves only when a test sets it."""

    time: float = 1.0

    def __call__(self) -> float:
        return self.time


def new_state(**limits: int) -> State:
    """Return the state of replica 1, with six durable entries that are not yet committed."""
    config, log = replace(EXACT, **limits), log_of("1 1 1 1 1 1")
    return State(config, id=1, log=log, hard_state=HardState(1), applied=0, rng=Random(0))


def new_replica(
    replica: int = 1,
    terms: str = "",
    *,
    voters: Membership | None = None,
    config: RaftConfig = EXACT,
    shared_timeout: SharedElectionTimeout | None = None,
    clock: LeaseClock | None = None,
) -> Raft:
    """Start a replica at `NOW` with `Random(0)`. A clock enables read leases."""
    log = log_of(terms, at=voters)
    return Raft(
        config,
        id=replica,
        log=log,
        hard_state=HardState(log.last.term),
        applied=0,
        rng=Random(0),
        now=NOW,
        shared_timeout=shared_timeout,
        leases=None if clock is None else LeaseOptions(True, clock),
    )


def new_follower(replica: int = 2, terms: str = "", **options) -> Raft:
    """Build a replica that heard from replica 1, the leader of term 1, at `NOW`."""
    follower = new_replica(replica, terms, **options)
    deliver(follower, Heartbeat(1, replica, 1))
    return follower


def new_leader(terms: str = "", *, settled: bool = True, **options) -> Raft:
    """Elect replica 1 at `ELECTED`. With `settled`, all followers acknowledge its log."""
    leader = new_replica(1, terms, **options)
    elect(leader, ELECTED)
    if settled:
        settle(leader, ELECTED)
    return leader


def membership_entry(index: int, term: int, membership: Membership) -> Entry:
    return Entry(index, term, EntryKind.MEMBERSHIP, encode_membership(membership))


def deliver(replica: Raft, message: AnyMessage, now: float = NOW) -> list[AnyMessage]:
    """Deliver a message, and return those that the replica sends."""
    replica.step(message, now)
    return sent_messages(replica, now)


def tick(replica: Raft, now: float) -> list[AnyMessage]:
    """Fire the timers that are due, and return the messages that the replica sends."""
    replica.tick(now)
    return sent_messages(replica, now)


def of_type(kind: type, messages: list[AnyMessage]) -> list:
    return [message for message in messages if isinstance(message, kind)]


def acknowledge(leader: Raft, *followers: int, now: float = ELECTED) -> list[AnyMessage]:
    """Let these followers acknowledge the leader's whole log, and return what it then sends."""
    effects(leader, now)
    last = leader.log.last.index
    for follower in followers:
        leader.step(ack(follower, leader, last), now)
    return sent_messages(leader, now)


def hear_from(leader: Raft, *followers: int, now: float) -> None:
    """Show that these followers are alive, without acknowledging an entry or a round."""
    for follower in followers:
        leader.step(beat_reply(follower, leader, 0, leader.progress[follower].match), now)


def lose_data(leader: Raft, follower: int) -> float:
    """Let a follower report an empty log in the next two heartbeat rounds, and return the time."""
    for _ in range(2):
        now = leader.deadline
        token = of_type(Heartbeat, tick(leader, now))[0].token
        deliver(leader, beat_reply(follower, leader, token, 0), now)
    assert follower in leader.lost_replicas
    return now
