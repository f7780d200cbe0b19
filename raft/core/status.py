"""A read-only view of a Raft core, consistent between any two steps."""

from typing import Final

from raft.core.config import RaftConfig
from raft.core.leader import Leader
from raft.core.log import Log
from raft.core.membership import members
from raft.core.progress import Progress
from raft.core.state import NEVER, State
from raft.types import NO_REPLICA, Index, Membership, NodeId, ReplicaId, Role, Term


class RaftStatus:
    """The read-only properties of `raft.core.raft.Raft`, which derives from this class."""

    __slots__ = ("_leader", "_state", "id", "log")

    def __init__(self, state: State) -> None:
        self._state = state
        self._leader: Leader | None = None
        # These never change and are read often, so they are attributes instead of properties.
        self.id: Final[ReplicaId] = state.id
        self.log: Final[Log] = state.log
        """The replica's log. Only the core may modify it."""

    @property
    def config(self) -> RaftConfig:
        return self._state.config

    @property
    def term(self) -> Term:
        return self._state.term

    @property
    def vote(self) -> ReplicaId:
        return self._state.vote

    @property
    def role(self) -> Role:
        return self._state.role

    @property
    def leader(self) -> ReplicaId:
        """The leader of the current term, or `NO_REPLICA` if unknown."""
        return self._state.leader

    @property
    def last_contact(self) -> float:
        """The event loop time of the last message from the current leader."""
        return self._state.last_contact

    @property
    def commit(self) -> Index:
        return self._state.commit

    @property
    def applied(self) -> Index:
        return self._state.applied

    @property
    def membership(self) -> Membership:
        """The latest membership in the log, committed or not."""
        return self._state.log.membership

    @property
    def progress(self) -> dict[ReplicaId, Progress]:
        """The progress of each follower, or empty on a non-leader. Do not modify it."""
        return self._leader.replication.followers if self._leader is not None else {}

    @property
    def lost_replicas(self) -> tuple[ReplicaId, ...]:
        """The followers that lost entries they acknowledged in this term. Empty on a non-leader."""
        return tuple(p.id for p in self.progress.values() if p.lost_data)

    @property
    def uncommitted_bytes(self) -> int:
        """The size of the leader's uncommitted commands, or 0 on a non-leader."""
        return self._leader.uncommitted_bytes if self._leader is not None else 0

    @property
    def slow_disk_at(self) -> float:
        """The last event loop time at which this replica, as leader, was limited by its own disk.

        It is kept after the replica steps down, so that leadership is not moved straight back.
        """
        return self._state.slow_disk_at

    @property
    def stall_tolerated_until(self) -> float:
        """The time that was last passed to `Raft.tolerate_disk_stall`."""
        return self._state.stall_tolerated_until

    @property
    def is_removed(self) -> bool:
        """Whether this replica's removal is committed. This is final, because IDs are not reused.

        Memberships from before the replica's ID was assigned are ignored. A new replica replays
        them while catching up, and must not conclude that it was removed.
        """
        state = self._state
        if state.voter_config.includes(self.id):
            return False  # the common case
        log = state.log
        membership = log.membership
        if log.membership_index > state.commit or self.id >= membership.next_id:
            return False
        return self.id not in members(membership)

    @property
    def transfer_target(self) -> ReplicaId:
        """The target of the current leadership transfer, or `NO_REPLICA`."""
        transfer = self._leader.transfer if self._leader is not None else None
        return transfer.to if transfer is not None else NO_REPLICA

    @property
    def deadline(self) -> float:
        """The event loop time at which `tick` must next be called, or infinity."""
        if self._leader is not None:
            return self._leader.deadline
        state = self._state
        deadline = state.election_deadline if state.promotable else NEVER
        hold = state.vote_hold
        return deadline if hold is None or deadline < hold.retry_at else hold.retry_at

    @property
    def uses_leases(self) -> bool:
        """Whether read leases are enabled on this replica."""
        return self._state.lease_clock is not None

    @property
    def holds_lease(self) -> bool:
        """Whether this replica is the leader and holds a read lease at this instant."""
        lease = self._leader.lease if self._leader is not None else None
        return lease is not None and lease.is_held(lease.clock())

    def is_failing_over(self, now: float) -> bool:
        """Return whether the leader was just reported down or timed out, so an election is near."""
        return self._state.active_failover(now) is not None

    def successors(self, now: float) -> dict[NodeId, ReplicaId]:
        """Return the voters that could take over immediately, by node. Empty on a non-leader."""
        return self._leader.successors(now) if self._leader is not None else {}

    def best_successor(self) -> ReplicaId | None:
        """Return the most up-to-date other voter, or None if there is none or on a non-leader."""
        return self._leader.best_successor() if self._leader is not None else None
