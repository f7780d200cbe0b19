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
            (matchIndex). It never decreases, but must be ignored if `lost_data` is set.
        next: The index of the next entry to send (nextIndex). Invariant: match < next.
        last_contact: The event loop time of the follower's last response in this term.
        acked_round: The latest heartbeat round that the follower acknowledged.
        removal_index: The index of the membership entry that removed the follower, or None.
        lost_data: Whether the follower reported fewer durable entries than it had acknowledged in
            this term. It then counts toward no quorum for the rest of the term.
    """

    __slots__ = (
        "__dict__",
        "acked_round",
        "catch_up_index",
        "catch_up_start",
        "caught_up",
        "empty_probe",
        "id",
        "inflight",
        "inflight_bytes",
        "last_contact",
        "lost_data",
        "match",
        "next",
        "probe_round",
        "probe_sent",
        "read_context",
        "read_index",
        "read_round",
        "recheck",
        "recheck_prev",
        "removal_index",
        "removal_round",
        "sampled_match",
        "sampled_round",
        "staged_round",
        "state",
    )  # fmt: skip

    def __init__(self, replica: ReplicaId, next_: Index, now: float) -> None:
        self.id = replica
        self.match = Index(0)
        self.next = next_
        self.state = ProgressState.PROBE
        self.last_contact = now
        self.acked_round = 0
        self.lost_data = False
        self.inflight: deque[InflightAppend] = deque()
        self.inflight_bytes = 0
        self.probe_sent = False  # PROBE: a probe is unanswered
        self.probe_round = 0  # PROBE: the latest heartbeat round when the probe was sent
        self.empty_probe = False  # PROBE: the next probe is a retry and carries no entries
        self.recheck = False  # REPLICATE: send an empty append to check for a lost message
        self.recheck_prev = Index(0)
        self.staged_round: int | None = None  # SNAPSHOT: the round when the stream completed
        self.sampled_round = 0  # a reply to this round or a later one is checked for lost data
        self.sampled_match = Index(0)  # the match index before `sampled_round` started
        self.removal_index: Index | None = None
        self.removal_round = 0  # the round that told the follower that `removal_index` is committed
        self.read_context = b""  # the piggybacked read context from the last heartbeat reply
        self.read_round = 0  # a round that started after `read_context` arrived, or 0
        self.read_index = Index(0)  # the commit index when `read_round` started
        self.catch_up_index = Index(0)  # learner catch-up (dissertation, section 4.2.1)
        self.catch_up_start = now
        self.caught_up = False

    def is_in_sync(self, last: Index) -> bool:
        """Return whether the follower is a member, matches up to `last` and has nothing pending."""
        return (
            self.match == last
            and self.state is ProgressState.REPLICATE
            and self.removal_index is None
            and not (self.inflight or self.recheck or self.lost_data)
        )

    # Transitions

    def become_probe(self, next_: Index) -> None:
        assert next_ > self.match
        self.state = ProgressState.PROBE
        self.next = next_
        self._reset_inflight()
        self.probe_sent = False
        self.empty_probe = False
        self.staged_round = None

    def become_replicate(self) -> None:
        self.state = ProgressState.REPLICATE
        self.next = Index(self.match + 1)
        self._reset_inflight()
        self.probe_sent = False
        self.staged_round = None

    def become_snapshot(self) -> None:
        self.state = ProgressState.SNAPSHOT
        self._reset_inflight()
        self.probe_sent = False
        self.staged_round = None

    def _reset_inflight(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0
        self.recheck = False
        self.recheck_prev = Index(0)

    # Events

    def pause(self, heartbeat_round: int) -> None:
        """Pause probing until the follower replies to the probe or to a later heartbeat."""
        self.probe_sent = True
        self.probe_round = heartbeat_round

    def record_sent(self, append: InflightAppend) -> None:
        """Record that entries up to `append.last` were sent in the REPLICATE state."""
        self.inflight.append(append)
        self.inflight_bytes += append.size
        self.next = Index(append.last + 1)

    def maybe_update(self, match: Index) -> bool:
        """Record an acknowledgment up to `match`, and return whether the match index rose."""
        while self.inflight and self.inflight[0].last <= match:
            self.inflight_bytes -= self.inflight.popleft().size
        advanced = match > self.match
        if advanced:
            self.match = match
        # A delayed stale-term rejection looks like a match of 0, and says nothing about the log.
        if self.state is ProgressState.PROBE and match >= self.next - 1:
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
        if self.state is ProgressState.PROBE:
            return self.probe_sent and prev == self.next - 1
        if self.state is ProgressState.REPLICATE:
            return prev == self.recheck_prev or any(f.prev == prev for f in self.inflight)
        return False

    def on_heartbeat_reply(self, heartbeat_round: int) -> None:
        """Handle a heartbeat reply. Unanswered appends sent before that heartbeat may be lost."""
        if (
            self.state is ProgressState.PROBE
            and self.probe_sent
            and self.probe_round < heartbeat_round
        ):
            self.probe_sent = False
            self.empty_probe = True
        elif self.inflight and self.inflight[0].round < heartbeat_round:
            self.recheck = True
