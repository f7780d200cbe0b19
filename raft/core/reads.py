"""Linearizable reads without a log entry (ReadIndex; dissertation, section 6.4).

**Invariant: a read's index is at least the index of every write that was acknowledged before the
read arrived.** The leader uses its commit index as the read index, under two conditions:

1. An entry from the current term is committed. Until then, the leader's commit index may be behind
   that of its predecessor.
2. A quorum has acknowledged, in this term, a heartbeat that was sent after the read arrived. This
   proves that no later leader had been elected when the read arrived.

etcd#7331 and TiKV#6340 are examples of what goes wrong otherwise. One heartbeat round confirms all
reads that are pending when it starts. Later reads wait for the next round. A read lease can replace
the second condition (`leases.py`), but no read in this module uses one.

**Follower reads** need one acknowledgment fewer. The follower sent its `ReadRequest` in this term
and after the read arrived, so it had not voted in a later term by then. If the leader and that
follower form a quorum (two of three voters), no later leader had been elected when the read
arrived. Every write acknowledged by then was acknowledged by this leader or a predecessor, and is
therefore at or below this leader's commit index (`Leader.handle_read`). A delayed or duplicated
request proves the same, because the read still arrived before the request was sent.

The argument also holds if the voters changed after the request was sent. Voters change only through
a joint membership, which both the old and the new voters must commit. Any later leader would
therefore have needed the vote of this leader or that follower, in either the old or the new set.

**Piggybacked reads** need no extra messages. The follower attaches the request to its heartbeat
replies until a heartbeat returns the read index. The leader returns it only after a quorum has
acknowledged a round that started after the request arrived, so the same proof applies. Followers
use this to track their staleness at almost no cost (`raft/host/staleness.py`).
"""

from collections import deque
from typing import Final, NamedTuple

from raft.core.messages import ReadReply, ReadRequest
from raft.core.ready import ReadState
from raft.core.state import State
from raft.types import NO_REPLICA, Index, ReplicaId

RETRY_HEARTBEATS: Final = 2
"""Number of heartbeat intervals after which a follower resends an unanswered `ReadRequest`."""


class Read(NamedTuple):
    """A read request. `origin` is this replica, or a follower that expects a `ReadReply`."""

    context: bytes
    origin: ReplicaId


class ReadRound(NamedTuple):
    """Reads at `read_index`, confirmed once a quorum acknowledges round `token` or later."""

    token: int
    read_index: Index
    reads: list[Read]


class LeaderReads:
    """The leader's pending reads. They are discarded when the leader steps down."""

    __slots__ = ("__dict__", "_pending_count", "_queued", "_rounds", "_state")

    def __init__(self, state: State) -> None:
        self._state = state
        self._queued: list[Read] = []
        self._rounds: deque[ReadRound] = deque()
        self._pending_count = 0

    @property
    def is_empty(self) -> bool:
        """Whether no reads are pending."""
        return not (self._queued or self._rounds)

    @property
    def needs_round(self) -> bool:
        """Whether to start a round: reads are queued, and no earlier round is in flight."""
        return bool(self._queued) and not self._rounds

    @property
    def has_inflight(self) -> bool:
        """Whether any read is waiting for replies to heartbeats that were already sent."""
        return bool(self._rounds)

    def add(self, read: Read) -> None:
        """Queue a read, or reject it immediately if `reads_waiting_max` reads are pending."""
        if self._pending_count >= self._state.config.reads_waiting_max:
            respond_to_read(self._state, read, Index(0))
            return
        self._pending_count += 1
        self._queued.append(read)

    def start_round(self, token: int) -> None:
        """Assign the queued reads to heartbeat round `token`, which is about to be sent."""
        if self._queued:
            self._rounds.append(ReadRound(token, self._state.commit, self._queued))
            self._queued = []

    def confirm(self, token: int) -> None:
        """Release the reads of all rounds up to `token`, which a quorum has acknowledged."""
        while self._rounds and self._rounds[0].token <= token:
            round_ = self._rounds.popleft()
            self._pending_count -= len(round_.reads)
            for read in round_.reads:
                respond_to_read(self._state, read, round_.read_index)

    def reject_all(self) -> None:
        """Reject all pending reads, which cannot be confirmed after the leader steps down."""
        for round_ in self._rounds:
            for read in round_.reads:
                respond_to_read(self._state, read, Index(0))
        for read in self._queued:
            respond_to_read(self._state, read, Index(0))
        self._rounds.clear()
        self._queued = []


class ForwardedReads:
    """Reads that a follower has forwarded to its leader. They fail if the leader changes.

    Attributes:
        piggybacked: The context of the piggybacked read to attach to heartbeat replies, or empty.
    """

    __slots__ = ("__dict__", "_requested_at", "_state", "piggybacked")

    def __init__(self, state: State) -> None:
        self._state = state
        self._requested_at: dict[bytes, float] = {}  # context -> time of the last request
        self.piggybacked = b""

    @property
    def has_pending(self) -> bool:
        """Whether any `ReadRequest` is unanswered. Piggybacked reads do not count."""
        return bool(self._requested_at)

    def forward(self, context: bytes, now: float) -> None:
        """Forward a read to the leader. Reject it if there is no leader or too many are pending."""
        state = self._state
        full = len(self._requested_at) >= state.config.reads_waiting_max
        if state.leader == NO_REPLICA or full:
            state.reads.append(ReadState(context, Index(0)))
            return
        self._requested_at[context] = now
        state.messages.append(ReadRequest(state.id, state.leader, state.term, context))

    def piggyback_read(self, context: bytes) -> None:
        """Piggyback a read on heartbeat replies, and reject the previous piggybacked read."""
        if self.piggybacked:
            self._state.reads.append(ReadState(self.piggybacked, Index(0)))
        self.piggybacked = context
        if self._state.leader == NO_REPLICA:
            self.reject_all()

    def resend_overdue(self, now: float) -> None:
        """Resend requests that have been unanswered for `RETRY_HEARTBEATS` intervals.

        Duplicates are safe, because either reply is confirmed after the read arrived.
        """
        state = self._state
        for context, requested_at in self._requested_at.items():
            if requested_at <= now - RETRY_HEARTBEATS * state.config.heartbeat_seconds:
                self._requested_at[context] = now
                state.messages.append(ReadRequest(state.id, state.leader, state.term, context))

    def handle_reply(self, reply: ReadReply) -> None:
        """Handle the leader's reply. Duplicate and unsolicited replies are ignored."""
        if reply.context in self._requested_at:
            del self._requested_at[reply.context]
            self._complete_read(reply.context, reply.index)

    def on_heartbeat_result(self, context: bytes, index: Index) -> None:
        """Handle the result of a piggybacked read, as delivered by a heartbeat."""
        if context == self.piggybacked:
            self.piggybacked = b""
            self._complete_read(context, index)

    def _complete_read(self, context: bytes, index: Index) -> None:
        """Emit a read's result and advance the commit index toward its read index.

        The read index is committed on this term's leader, so the follower may commit as far as its
        log is known to match the leader's. The read then need not wait for the next heartbeat.
        """
        state = self._state
        state.reads.append(ReadState(context, index))
        if state.leader_match.term == state.term and state.installing is None:
            state.commit_to(min(index, state.leader_match.index, state.log.last.index))

    def reject_all(self) -> None:
        """Reject all forwarded reads, because the leader has changed or is unknown."""
        for context in (*self._requested_at, *([self.piggybacked] if self.piggybacked else ())):
            self._state.reads.append(ReadState(context, Index(0)))
        self._requested_at, self.piggybacked = {}, b""


def respond_to_read(state: State, read: Read, index: Index) -> None:
    """Deliver the read index to the read's origin. Index 0 rejects the read."""
    if read.origin == state.id:
        state.reads.append(ReadState(read.context, index))
    else:
        reply = ReadReply(state.id, read.origin, state.term, read.context, index)
        state.messages.append(reply)
