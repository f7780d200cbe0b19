"""Quorum arithmetic. This is the only module that counts voters.

Joint consensus has two voter sets, and every decision needs a majority of each, counted separately.
A single count over their union would let the old voters decide alone (async-raft#62).

Source: Raft (extended), sections 5.2, 5.4 and 6.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from typing import NamedTuple

from raft.types import Membership, ReplicaId


class VoteResult(Enum):
    """The outcome of an election so far."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def committed_index(acked: Iterable[int]) -> int:
    """Return the highest number that a majority of voters has acknowledged.

    Args:
        acked: One number per voter, in any order, with 0 for a voter that has not responded. Must
            not be empty.

    Returns:
        A number in [0, max(acked)]. Before committing it, the caller must check that the entry is
        from the current term (Raft (extended), section 5.4.2 and figure 8).
    """
    ordered = sorted(acked, reverse=True)
    return ordered[len(ordered) // 2]  # this voter and those before it are a strict majority


def tally(voters: Iterable[ReplicaId], votes: Mapping[ReplicaId, bool]) -> VoteResult:
    """Return the outcome of an election among `voters`, ignoring votes from other replicas."""
    yes = no = size = 0
    for voter in voters:
        size += 1
        vote = votes.get(voter)
        if vote is True:
            yes += 1
        if vote is False:
            no += 1
    majority = size // 2 + 1
    if yes >= majority:
        return VoteResult.WON
    return VoteResult.LOST if size - no < majority else VoteResult.PENDING


class VoterConfig(NamedTuple):
    """The voters of a group: one set, or two during joint consensus."""

    voters: tuple[ReplicaId, ...]
    outgoing: tuple[ReplicaId, ...] = ()

    @classmethod
    def of(cls, membership: Membership) -> "VoterConfig":
        return cls(
            tuple(member.id for member in membership.voters),
            tuple(member.id for member in membership.outgoing),
        )

    def includes(self, replica: ReplicaId) -> bool:
        """Return whether `replica` is a voter in either set."""
        return replica in self.voters or replica in self.outgoing

    @property
    def all_voters(self) -> tuple[ReplicaId, ...]:
        """The union of both voter sets, in ID order."""
        return tuple(sorted({*self.voters, *self.outgoing})) if self.outgoing else self.voters

    def quorum_acked(self, acked: Callable[[ReplicaId], int]) -> int:
        """Return the highest number acknowledged by a majority of each set, or 0 without voters."""
        if not self.voters:
            return 0
        agreed = committed_index(map(acked, self.voters))
        if self.outgoing:
            agreed = min(agreed, committed_index(map(acked, self.outgoing)))
        return agreed

    def tally(self, votes: Mapping[ReplicaId, bool]) -> VoteResult:
        """Return WON with a majority of each set, and LOST once either majority is out of reach."""
        if not self.voters:
            return VoteResult.LOST
        results = {tally(self.voters, votes)}
        if self.outgoing:
            results.add(tally(self.outgoing, votes))
        if VoteResult.LOST in results:
            return VoteResult.LOST
        return VoteResult.PENDING if VoteResult.PENDING in results else VoteResult.WON

    def has_quorum(self, predicate: Callable[[ReplicaId], bool]) -> bool:
        """Return whether `predicate` is true for a majority of each set."""
        return self.tally({voter: predicate(voter) for voter in self.all_voters}) is VoteResult.WON
