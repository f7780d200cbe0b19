"""The leader's view of one follower's replication progress during one term.

    PROBE      The leader does not know where the logs match. It sends one message and waits for
               the reply, or for the reply to a later heartbeat.
    REPLICATE  The logs are known to match. The leader pipelines entries, so `next` runs ahead of
               `match` as far as the in-flight limits allow.
    SNAPSHOT   The entries that the follower needs are compacted. The leader sends none until the
               driver has streamed a snapshot and the follower has installed it. The follower does
               not respond while it installs.

Source: etcd-io/raft `tracker/progress.go`; Raft (extended), section 5.3.
"""

from collections import deque
from enum import Enum
from typing import NamedTuple

from raft.types import Index, ReplicaId


class ProgressState(Enum):
    """How the leader replicates to a follower. The module docstring describes each state."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class InflightAppend(NamedTuple):
    """An unacknowledged `AppendEntries` that carries entries."""

    prev: Index
    last: Index
    size: int  # total size of the entries, in bytes
    round: int  # the latest heartbeat round when it was sent


class Progress:
    """The leader's replication state for one follower.

    Attributes:
        match: The highest index that the follower has acknowledged as durable in this term
            (matchIndex). It never decreases, but must be ignored if `lost` is set.
        next: The index of the next entry to send (nextIndex). Invariant: match < next.
        heard: The event loop time of the follower's last response in this term.
        token: The latest heartbeat round that the follower acknowledged.
        removed_at: The index of the membership entry that removed the follower, or None.
        lost: Whether the follower reported fewer durable entries than it had acknowledged in this
            term. It then counts toward no quorum for the rest of the term.
    """

    __slots__ = (
        "__dict__",
        "bare",
        "caught_up",
        "flight_bytes",
        "flights",
        "heard",
        "id",
        "lost",
        "match",
        "next",
        "question",
        "question_at",
        "question_round",
        "recheck",
        "recheck_prev",
        "removal_round",
        "removed_at",
        "round_began",
        "round_target",
        "sampled_match",
        "sampled_round",
        "sending",
        "staged_round",
        "token",
        "waiting",
        "waiting_round",
    )  # fmt: skip

    def __init__(self, replica: ReplicaId, next_: Index, now: float) -> None:
        self.id = replica
        self.match = Index(0)
        self.next = next_
        self.sending = ProgressState.PROBE
        self.heard = now
        self.token = 0
        self.lost = False
        self.flights: deque[InflightAppend] = deque()
        self.flight_bytes = 0
        self.waiting = False  # PROBE: a probe is unanswered
        self.waiting_round = 0  # PROBE: the latest heartbeat round when the probe was sent
        self.bare = False  # PROBE: the next probe is a retry and carries no entries
        self.recheck = False  # REPLICATE: send an empty append to check for a lost message
        self.recheck_prev = Index(0)
        self.staged_round: int | None = None  # SNAPSHOT: the round when the stream completed
        self.sampled_round = 0  # a reply to this round or a later one is checked for lost data
        self.sampled_match = Index(0)  # the match index before `sampled_round` started
        self.removed_at: Index | None = None
        self.removal_round = 0  # the round that told the follower that `removed_at` is committed
        self.question = b""  # the piggybacked read context from the last heartbeat reply
        self.question_round = 0  # a round that started after `question` arrived, or 0
        self.question_at = Index(0)  # the commit index when `question_round` started
        self.round_target = Index(0)  # learner catch-up (dissertation, section 4.2.1)
        self.round_began = now
        self.caught_up = False

    def is_level(self, last: Index) -> bool:
        """Return whether the follower is a member, matches up to `last` and has nothing pending."""
        return (
            self.match == last
            and self.sending is ProgressState.REPLICATE
            and self.removed_at is None
            and not (self.flights or self.recheck or self.lost)
        )

    # Transitions

    def become_probe(self, next_: Index) -> None:
        assert next_ > self.match
        self.sending = ProgressState.PROBE
        self.next = next_
        self._reset_inflight()
        self.waiting = False
        self.bare = False
        self.staged_round = None

    def become_replicate(self) -> None:
        self.sending = ProgressState.REPLICATE
        self.next = Index(self.match + 1)
        self._reset_inflight()
        self.waiting = False
        self.staged_round = None

    def become_snapshot(self) -> None:
        self.sending = ProgressState.SNAPSHOT
        self._reset_inflight()
        self.waiting = False
        self.staged_round = None

    def _reset_inflight(self) -> None:
        self.flights.clear()
        self.flight_bytes = 0
        self.recheck = False
        self.recheck_prev = Index(0)

    # Events

    def pause(self, heartbeat_round: int) -> None:
        """Pause probing until the follower replies to the probe or to a later heartbeat."""
        self.waiting = True
        self.waiting_round = heartbeat_round

    def record_sent(self, flight: InflightAppend) -> None:
        """Record that entries up to `flight.last` were sent in the REPLICATE state."""
        self.flights.append(flight)
        self.flight_bytes += flight.size
        self.next = Index(flight.last + 1)

    def acknowledged(self, match: Index) -> bool:
        """Record an acknowledgment up to `match`, and return whether the match index rose."""
        while self.flights and self.flights[0].last <= match:
            self.flight_bytes -= self.flights.popleft().size
        advanced = match > self.match
        if advanced:
            self.match = match
        # A delayed stale-term rejection looks like a match of 0, and says nothing about the log.
        if self.sending is ProgressState.PROBE and match >= self.next - 1:
            self.become_replicate()
        elif self.next <= self.match:
            self.next = Index(self.match + 1)
        return advanced

    def expects_rejection(self, prev: Index) -> bool:
        """Return whether an append with this `prev` is in flight, so that a rejection is current.

        A delayed or duplicate rejection must be ignored. Acting on it would move `next` back and
        resend entries that have already arrived (etcd#1366, openraft#1501).
        """
        if prev <= self.match:
            return False
        if self.sending is ProgressState.PROBE:
            return self.waiting and prev == self.next - 1
        if self.sending is ProgressState.REPLICATE:
            return prev == self.recheck_prev or any(f.prev == prev for f in self.flights)
        return False

    def answered_heartbeat(self, heartbeat_round: int) -> None:
        """Handle a heartbeat reply. Unanswered appends sent before that heartbeat may be lost."""
        if (
            self.sending is ProgressState.PROBE
            and self.waiting
            and self.waiting_round < heartbeat_round
        ):
            self.waiting = False
            self.bare = True
        elif self.flights and self.flights[0].round < heartbeat_round:
            self.recheck = True
