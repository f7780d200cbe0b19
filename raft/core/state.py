"""A replica's Raft state (figure 2) and the effects pending for the next `ready()`."""

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Final

from raft.core.config import RaftConfig
from raft.core.election_timeout import SharedElectionTimeout
from raft.core.failover import Failover
from raft.core.leases import LeaseOptions, VoteHold
from raft.core.log import Log, entry_bytes
from raft.core.messages import AnyMessage, EarlyMessage
from raft.core.quorum import VoterConfig
from raft.core.ready import ReadState
from raft.types import (
    NO_REPLICA,
    Entry,
    EntryId,
    HardState,
    Index,
    Membership,
    ReplicaId,
    Role,
    SnapshotMeta,
    Term,
)

NEVER: Final = float("inf")
BACKOFF_FACTOR_MAX: Final = 16
"""Maximum factor by which failed elections lengthen the election timeout."""


class State:
    """The state shared by all parts of the core. Only `raft.py` changes the role.

    Attributes:
        term, vote: The persistent state of figure 2. They are saved through `Ready.hard_state`
            before any message that depends on them is sent.
        leader: The leader of `term`, or `NO_REPLICA` if unknown. While it is live, this replica
            grants no votes.
        commit: The commit index. It never decreases.
        emitted: The index of the last entry passed to the driver to be applied.
        applied: The applied index. Invariant R7: applied <= emitted <= commit.
        last_contact: The event loop time of the last message from the leader of `term`.
        election_deadline: A message from the leader or a granted vote resets this deadline.
        failover: The schedule of early pre-votes, if the leader of `term` was just lost.
        lease_clock: The lease clock if read leases are enabled, or None.
        vote_hold: Keeps this replica from voting and campaigning after it granted a read lease.
        slow_disk_at: The last time that this replica, as leader, found its disk to be the
            bottleneck.
        stall_tolerated_until: Until this time, a stalled disk does not end its leadership.
        installing: The snapshot that is replacing the state and log, until `on_persisted` reports
            it durable.
        apply_throttled: Whether at most one page of emitted entries may be unapplied.
        leader_match: The log is known to match that of the leader of `leader_match.term` up to
            `leader_match.index`. This is meaningful only while `leader_match.term == term`. It
            remains true for the whole term, because a leader only appends.
    """

    __slots__ = (
        "__dict__",
        "_cached_membership",
        "_is_voter",
        "_unapplied",
        "_unapplied_bytes",
        "_voter_config",
        "applied",
        "commit",
        "config",
        "early_messages",
        "election_deadline",
        "emitted",
        "failover",
        "id",
        "installing",
        "last_contact",
        "leader",
        "leader_match",
        "lease_clock",
        "log",
        "messages",
        "reads",
        "rng",
        "role",
        "send_snapshot",
        "shared_timeout",
        "slow_disk_at",
        "stall_tolerated_until",
        "term",
        "vote",
        "vote_hold",
    )  # fmt: skip

    def __init__(
        self,
        config: RaftConfig,
        *,
        id: ReplicaId,
        log: Log,
        hard_state: HardState,
        applied: Index,
        rng: Random,
        shared_timeout: SharedElectionTimeout | None = None,
        leases: LeaseOptions | None = None,
    ) -> None:
        assert log.start.last.index <= applied <= log.last.index, (
            f"applied index {applied} is outside the log [{log.start.last.index}, {log.last.index}]"
        )
        self.config = config
        self.id = id
        self.log = log
        self.rng = rng
        self.shared_timeout = shared_timeout
        self.term, self.vote = hard_state
        assert self.term >= log.last.term, "the log is ahead of the term: hard state was lost"
        self.role = Role.FOLLOWER
        self.leader = NO_REPLICA
        self.commit = applied
        self.emitted = applied
        self.applied = applied
        self.last_contact = -NEVER
        self.election_deadline = NEVER
        self.failover: Failover | None = None
        self.last_leader_term = self.term  # the last term with a known leader
        self.slow_disk_at = -NEVER
        self.stall_tolerated_until = -NEVER
        self.installing: SnapshotMeta | None = None
        self.leader_match = EntryId(Index(0), Term(0))
        self.apply_throttled = False
        self.lease_clock: Callable[[], float] | None = None
        self.vote_hold: VoteHold | None = None
        if leases is not None:
            self.lease_clock = leases.clock if leases.enabled else None
            # A grant is sent only after its term is durable, so a new replica has made none.
            self.vote_hold = VoteHold(leases.clock, may_have_granted=self.term > 0)

        self.early_messages: list[EarlyMessage] = []
        self.messages: list[AnyMessage] = []
        self.reads: list[ReadState] = []
        self.send_snapshot: list[ReplicaId] = []

        self._unapplied: deque[tuple[Index, int]] = deque()  # (last index, bytes) per page
        self._unapplied_bytes = 0
        self._cached_membership: Membership | None = None
        self._voter_config = VoterConfig(())
        self._is_voter = False

    @property
    def voter_config(self) -> VoterConfig:
        """The voters of the latest membership in the log."""
        membership = self.log.membership
        if membership is not self._cached_membership:
            self._cached_membership = membership
            self._voter_config = VoterConfig.of(membership)
            self._is_voter = self._voter_config.includes(self.id)
        return self._voter_config

    @property
    def promotable(self) -> bool:
        """Whether this replica may campaign: it is a voter and is not installing a snapshot.

        A removed voter may also campaign until it knows that its removal is committed. It may be
        the only replica with the removal entry, and any other candidate may still need its vote
        under the previous membership (dissertation, section 4.2.2). It does not count its own vote
        in that case.
        """
        if self.installing is not None:
            return False
        if self.log.membership is not self._cached_membership:
            _ = self.voter_config
        return self._is_voter or self._is_removal_uncommitted

    @property
    def _is_removal_uncommitted(self) -> bool:
        at = self.log.membership_index
        if at <= self.commit:
            return False
        before = self.log.membership_at(Index(at - 1))
        return VoterConfig.of(before).includes(self.id)

    def renew_election_timer(self, now: float) -> None:
        """Reset the election timer after a message from the leader.

        This uses the node's shared timeout (see `election_timeout.py`).
        """
        if self.shared_timeout is None:
            self.restart_election_timer(now)
            return
        config = self.config
        span = config.election_seconds_max - config.election_seconds_min
        fraction = self.shared_timeout.fraction(now)
        self.election_deadline = now + config.election_seconds_min + fraction * span

    def restart_election_timer(self, now: float) -> None:
        """Reset the election timer with a new random timeout to avoid split votes (section 5.2).

        A vote waits for the disks of both the candidate and the voter. If they are slow, every
        election could time out before its votes arrive. The timeout therefore backs off with each
        term that ends without a leader. PreVote ensures that terms increase only with the support
        of a majority.
        """
        config = self.config
        span = config.election_seconds_max - config.election_seconds_min
        wait = config.election_seconds_min + self.rng.random() * span
        failed_elections = self.term - self.last_leader_term - 1
        if failed_elections > 0 and config.checks_quorum:
            wait *= min(1 + failed_elections / 2, BACKOFF_FACTOR_MAX)
        self.election_deadline = now + wait

    def active_failover(self, now: float) -> Failover | None:
        """Return the schedule of early pre-votes, unless there is none or it has expired."""
        failover = self.failover
        return failover if failover is not None and now < failover.expires_at else None

    def commit_to(self, index: Index) -> None:
        """Advance the commit index to `index`. A lower index is ignored."""
        if index > self.commit:
            assert index <= self.log.last.index, "commit index is past the last index (R7)"
            self.commit = index

    # Effects

    @property
    def has_effects(self) -> bool:
        """Whether any message, read result or snapshot request is pending."""
        return bool(self.messages or self.early_messages or self.reads or self.send_snapshot)

    def clear_effects(self) -> None:
        """Clear the pending effects after they have been put into a `Ready`."""
        self.early_messages, self.messages, self.reads, self.send_snapshot = [], [], [], []

    # Applying

    def next_committed(self) -> tuple[Entry, ...]:
        """Return the next size-limited page of entries to apply.

        The entries must be committed *and durable on this replica*, so that a crash never leaves
        the state machine ahead of its log (safeguard H10).
        """
        hi = self.commit
        if hi <= self.emitted:
            return ()
        hi = min(hi, self.log.durable)
        if hi <= self.emitted or self.installing is not None:
            return ()
        bytes_max = 1 if self.apply_throttled else self.config.unapplied_bytes_max
        if self._unapplied_bytes >= bytes_max:
            return ()
        lo = Index(self.emitted + 1)
        page = self.log.slice(lo, Index(hi + 1), self.config.append_bytes_max)
        # Advance only to the end of the page, or entries would be skipped (etcd-io/raft 8ecce32).
        self.emitted = page[-1].index
        size = sum(map(entry_bytes, page))
        self._unapplied.append((self.emitted, size))
        self._unapplied_bytes += size
        return page

    def applied_to(self, index: Index) -> None:
        """Record that the state machine has applied all entries up to `index`."""
        assert self.applied <= index <= self.emitted, (
            "applied index moved backward or past the emitted entries"
        )
        self.applied = index
        while self._unapplied and self._unapplied[0][0] <= index:
            self._unapplied_bytes -= self._unapplied.popleft()[1]

    def restored_to(self, index: Index) -> None:
        """Record that a snapshot covers the entries up to `index`, so they are never emitted."""
        self.commit = self.emitted = index
        self._unapplied.clear()
        self._unapplied_bytes = 0
