"""Figure 2's fields, and what the core wants done since the last `ready()`."""

from collections import deque
from random import Random
from typing import Final

from raft.core.config import RaftConfig
from raft.core.election_timeout import SharedElectionTimeout
from raft.core.failover import Failover
from raft.core.log import Log, entry_bytes
from raft.core.messages import AnyMessage, AppendEntries, Heartbeat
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
WAIT_FACTOR_MAX: Final = 16
"""However many campaigns failed, the next one waits at most this many times as long as usual."""


class State:
    """What every part of the core shares. Roles change in `raft.py` alone.

    Attributes:
        term, vote: Figure 2, persistent; they leave through `Ready.hard_state` before any
            message that shows them.
        leader: Who leads `term`, NOBODY when unknown. While it is heard, others get no vote here.
        commit: Entries up to here are committed. Never falls.
        emitted: Entries up to here were handed out to be applied.
        applied: Entries up to here were applied. Invariant R7: applied <= emitted <= commit.
        heard_at: When the leader of `term` was last heard, in loop seconds.
        election_at: When this replica will campaign unless it hears a leader or votes.
        failover: The schedule of early pre-votes, if the leader of `term` was reported down.
        slow_disk_at: When this replica, leading, was last held up by its own disk alone.
        installing: A snapshot that is replacing state and log; durable when `persisted` says so.
        holds_back: Whether one page at a time is handed out to be applied, and no more.
        agreed: Up to its index this log equals that of the leader of its term, by what that leader
            sent; of another term than `term` it says nothing. A leader only appends, so it stays
            true while the term lasts.
    """

    __slots__ = (
        "__dict__",
        "_counted", "_electorate", "_is_counted", "_unapplied", "_unapplied_bytes", "agreed",
        "applied", "commit", "config", "early", "election_at", "emitted", "failover", "heard_at",
        "id", "installing", "leader", "log", "messages", "patience", "reads", "rng", "role",
        "send_snapshot", "slow_disk_at", "term", "vote",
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
        patience: SharedElectionTimeout | None = None,
    ) -> None:
        assert log.start.last.index <= applied <= log.last.index, (
            f"applied index {applied} is outside the log [{log.start.last.index}, {log.last.index}]"
        )
        self.config, self.id, self.log, self.rng = config, id, log, rng
        self.patience = patience
        self.term, self.vote = hard_state
        assert self.term >= log.last.term, "the log is ahead of the term: hard state was lost"
        self.role = Role.FOLLOWER
        self.leader = NO_REPLICA
        self.commit = applied
        self.emitted = applied
        self.applied = applied
        self.heard_at = -NEVER
        self.election_at = NEVER
        self.failover: Failover | None = None
        self.led_term = self.term  # the last one in which a leader was known
        self.slow_disk_at = -NEVER
        self.installing: SnapshotMeta | None = None
        self.agreed = EntryId(Index(0), Term(0))
        self.holds_back = False

        self.early: list[AppendEntries | Heartbeat] = []
        self.messages: list[AnyMessage] = []
        self.reads: list[ReadState] = []
        self.send_snapshot: list[ReplicaId] = []

        self._unapplied: deque[tuple[Index, int]] = deque()  # (last index, bytes) a batch
        self._unapplied_bytes = 0
        self._counted: Membership | None = None
        self._electorate = VoterConfig(())
        self._is_counted = False

    @property
    def electorate(self) -> VoterConfig:
        """Who is counted now: the membership in force is the last in the log."""
        membership = self.log.membership
        if membership is not self._counted:
            self._counted = membership
            self._electorate = VoterConfig.of(membership)
            self._is_counted = self._electorate.includes(self.id)
        return self._electorate

    @property
    def promotable(self) -> bool:
        """Whether this replica may campaign: a voter whose state is whole.

        Or one whose removal is not known to be committed: it may be the only one that holds the
        entry, and a voter of the electorate before that must agree to any other candidate
        (dissertation, section 4.2.2). It then asks for votes without counting its own.
        """
        if self.installing is not None:
            return False
        if self.log.membership is not self._counted:
            _ = self.electorate
        return self._is_counted or self._may_not_be_removed

    @property
    def _may_not_be_removed(self) -> bool:
        at = self.log.membership_index
        if at <= self.commit:
            return False
        before = self.log.membership_at(Index(at - 1))
        return VoterConfig.of(before).includes(self.id)

    def wait_for_leader(self, now: float) -> None:
        """It was just heard. All replicas of a node wait equally long (`election_timeout.py`)."""
        if self.patience is None:
            self.restart_election_timer(now)
            return
        config = self.config
        span = config.election_seconds_max - config.election_seconds_min
        self.election_at = now + config.election_seconds_min + self.patience.share(now) * span

    def restart_election_timer(self, now: float) -> None:
        """Drawn anew each time, so that two candidates do not split votes for ever (5.2).

        A vote waits for two disks, the candidate's and the voter's, and where those are slow it may
        take longer than the wait. The next campaign would begin before it comes, for ever: so each
        one that ended without a leader makes the next ones longer. PreVote sees to it that only a
        majority raises terms.
        """
        config = self.config
        span = config.election_seconds_max - config.election_seconds_min
        wait = config.election_seconds_min + self.rng.random() * span
        in_vain = self.term - self.led_term - 1
        if in_vain > 0 and config.checks_quorum:
            wait *= min(1 + in_vain / 2, WAIT_FACTOR_MAX)
        self.election_at = now + wait

    def failover_at(self, now: float) -> Failover | None:
        """Return the schedule of early pre-votes, unless there is none or it has expired."""
        failover = self.failover
        return failover if failover is not None and now < failover.until else None

    def commit_to(self, index: Index) -> None:
        """Raise the commit index; a lower one is old news."""
        if index > self.commit:
            assert index <= self.log.last.index, "commit index is past the last index (R7)"
            self.commit = index

    # Effects

    @property
    def has_effects(self) -> bool:
        """Whether something waits to be sent or told."""
        return bool(self.messages or self.early or self.reads or self.send_snapshot)

    def forget_effects(self) -> None:
        """They were handed out."""
        self.early, self.messages, self.reads, self.send_snapshot = [], [], [], []

    # Applying

    def take_committed(self) -> tuple[Entry, ...]:
        """The next entries to apply: committed *and durable here*, so that a crash never leaves
        a state machine ahead of its log (safeguard H10); a bounded page at a time."""
        hi = self.commit
        if hi <= self.emitted:
            return ()
        hi = min(hi, self.log.durable)
        if hi <= self.emitted or self.installing is not None:
            return ()
        if self._unapplied_bytes >= (1 if self.holds_back else self.config.unapplied_bytes_max):
            return ()
        lo = Index(self.emitted + 1)
        page = self.log.slice(lo, Index(hi + 1), self.config.append_bytes_max)
        # Only what the page holds was handed out (etcd-io/raft 8ecce32 lost the rest).
        self.emitted = page[-1].index
        size = sum(map(entry_bytes, page))
        self._unapplied.append((self.emitted, size))
        self._unapplied_bytes += size
        return page

    def applied_to(self, index: Index) -> None:
        """The state machine shows everything up to `index`."""
        assert self.applied <= index <= self.emitted, (
            "applied index moved backward or past the emitted entries"
        )
        self.applied = index
        while self._unapplied and self._unapplied[0][0] <= index:
            self._unapplied_bytes -= self._unapplied.popleft()[1]

    def restored_to(self, index: Index) -> None:
        """A snapshot stands for everything up to `index`: nothing before it is applied again."""
        self.commit = self.emitted = index
        self._unapplied.clear()
        self._unapplied_bytes = 0
