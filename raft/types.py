"""Basic Raft types: IDs, terms, log entries, roles and memberships.

Log indexes start at 1, and 0 means "before the first entry". Index ranges are half-open:
`[lo, hi)`.

Source: Raft (extended version), figure 2, and the dissertation, chapters 4 and 6.
"""

from enum import Enum, IntEnum
from random import Random
from typing import Final, NamedTuple, NewType

Term = NewType("Term", int)
Index = NewType("Index", int)
GroupId = NewType("GroupId", int)
"""A group's number in configurations (its gid). Group 0 is the shard controller."""
GroupUuid = NewType("GroupUuid", bytes)
"""16 random bytes generated when a group is bootstrapped. Only recovery changes a gid's UUID."""
ReplicaId = NewType("ReplicaId", int)
"""A member's ID within its group, starting from 1. 0 is `NO_REPLICA`.

The entry that adds a member assigns its ID, which is never reused once that entry is committed. The
replica must not be created before then, because the entry could be truncated and the ID reassigned.
"""
NodeId = NewType("NodeId", str)
"""The name of a process that hosts replicas, such as `n1`."""

NO_REPLICA: Final = ReplicaId(0)


class EntryId(NamedTuple):
    """An entry's index and term. Logs that share one are identical up to it (section 5.3)."""

    index: Index  # type: ignore[assignment]  # shadows the unused tuple.index
    term: Term

    def is_up_to_date_with(self, other: "EntryId") -> bool:
        """Return whether a log ending here is at least as up to date as one ending at `other`.

        Terms are compared first, then indexes. Source: Raft (extended), section 5.4.1.
        """
        return (self.term, self.index) >= (other.term, other.index)


ZERO: Final = EntryId(Index(0), Term(0))


class EntryKind(IntEnum):
    """The type of an entry's data. The values are stored on disk."""

    EMPTY = 0  # a new leader's no-op entry, which commits entries from earlier terms
    COMMAND = 1  # for the state machine
    MEMBERSHIP = 2  # an encoded `Membership`, which takes effect when appended


class Entry(NamedTuple):
    """A log entry. The proposer encodes `data` once, and followers store it without decoding."""

    index: Index  # type: ignore[assignment]  # shadows the unused tuple.index
    term: Term
    kind: EntryKind
    data: bytes

    @property
    def id(self) -> EntryId:
        return tuple.__new__(EntryId, self[:2])  # twice as fast as the constructor


class HardState(NamedTuple):
    """The term and vote, which must survive a crash (figure 2, persistent state)."""

    term: Term = Term(0)
    vote: ReplicaId = NO_REPLICA


class Role(Enum):
    """A replica's role in its current term. A learner is a follower that is not a voter."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Member(NamedTuple):
    """A member of a group, with the node and address where it currently runs."""

    id: ReplicaId
    node: NodeId
    address: str  # the node's peer address: host:port, or a name in the simulator


class Membership(NamedTuple):
    """The members of a group (the paper's "configuration"). Each tuple is sorted by replica ID.

    While `outgoing` is not empty, the group is in joint consensus, and a decision needs a majority
    of `voters` *and* a majority of `outgoing`. `promote` and `leaving` record the requested change
    in the log, so that a new leader can complete it.

    Source: Raft (extended), section 6; dissertation, sections 4.2.1 and 4.3.
    """

    voters: tuple[Member, ...] = ()
    outgoing: tuple[Member, ...] = ()  # the old voters during joint consensus
    learners: tuple[Member, ...] = ()  # receive the log but count toward no quorum
    promote: tuple[ReplicaId, ...] = ()  # learners that become voters once they have caught up
    leaving: tuple[ReplicaId, ...] = ()  # voters that leave in the same joint change
    next_id: ReplicaId = ReplicaId(1)  # the ID for the next added replica; never decreases


class SnapshotMeta(NamedTuple):
    """A snapshot's last included entry and the membership at that entry."""

    last: EntryId = ZERO
    membership: Membership = Membership()


def draw_first_seq(rng: Random) -> int:
    """Return the first sequence number of a new client session. See `host/sessions.py`.

    All numbers in the range have the same encoded size.
    """
    return rng.randrange(2**16, 2**31)
