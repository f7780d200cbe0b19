"""The messages that the replicas of a Raft group exchange.

Messages are NamedTuples, which are immutable and cheap to create at every hop. Each carries its
sender, its receiver, and the sender's term at the end of the step that produced it (invariant R17).

Source: Raft (extended), figure 2 and section 7; dissertation, sections 3.10, 6.4 and 9.6.
"""

from typing import NamedTuple

from raft.types import Entry, EntryId, Index, ReplicaId, SnapshotMeta, Term


class RequestVote(NamedTuple):
    """A candidate's request for a vote, or for a pre-vote if `pre` is set.

    A pre-vote carries the term that the candidate *would* enter, and changes nothing on the
    receiver. `transfer` marks a campaign started by a leadership transfer, which voters consider
    even if they have a live leader.
    """

    source: ReplicaId
    target: ReplicaId
    term: Term
    last: EntryId
    pre: bool = False
    transfer: bool = False


class VoteReply(NamedTuple):
    source: ReplicaId
    target: ReplicaId
    term: Term
    granted: bool
    pre: bool = False


class AppendEntries(NamedTuple):
    """The leader's entries after `prev`, and its commit index.

    `entries` are contiguous from `prev.index + 1`. A message without entries is a probe. `commit`
    may be past the last entry sent, so the receiver caps it at the last index that this message
    verifies.
    """

    source: ReplicaId
    target: ReplicaId
    term: Term
    prev: EntryId
    entries: tuple[Entry, ...] = ()
    commit: Index = Index(0)


class AppendReply(NamedTuple):
    """A follower's response to `AppendEntries` or `InstallSnapshot`.

    On success, the follower's log is durable and matches the leader's up to `match`. On rejection,
    the logs differ at `rejected`, and `hint` is the last entry at which they could match: the
    follower's last entry at or before `rejected` whose term is at most the term of the leader's
    `prev`.
    """

    source: ReplicaId
    target: ReplicaId
    term: Term
    match: Index = Index(0)
    rejected: Index = Index(0)  # the rejected `prev.index`, or 0 on success
    hint: EntryId = EntryId(Index(0), Term(0))


class Heartbeat(NamedTuple):
    """The leader's periodic liveness message, which also confirms reads.

    Attributes:
        commit: The commit index, capped at the target's match index.
        token: The number of the heartbeat round, which the reply echoes. 0 means no round.
        urgent: Whether reads are waiting for the reply. If not, the follower may delay the reply by
            up to one heartbeat interval to batch it with other messages.
        read_context: The context of a piggybacked read that is now confirmed, or empty.
        read_index: The read index for `read_context`.
    """

    source: ReplicaId
    target: ReplicaId
    term: Term
    commit: Index = Index(0)
    token: int = 0
    urgent: bool = False
    read_context: bytes = b""
    read_index: Index = Index(0)


class HeartbeatReply(NamedTuple):
    """A follower's response to a `Heartbeat`.

    Attributes:
        last: The follower's last durable index. If it is below an index that the follower
            acknowledged in this term, the follower has lost data and the leader stops counting it.
        urgent: The heartbeat's `urgent` flag.
        read_context: The context of a piggybacked read, or empty. The sender never reuses a context
            for another read. A later heartbeat returns the read index.
    """

    source: ReplicaId
    target: ReplicaId
    term: Term
    token: int = 0
    last: Index = Index(0)
    urgent: bool = False
    read_context: bytes = b""


class InstallSnapshot(NamedTuple):
    """A notification that a complete snapshot is staged on the receiver.

    The drivers stream the snapshot's data outside the core, and the receiver's driver steps this
    message after the last chunk. The response is an `AppendReply`. Its `match` is
    `snapshot.last.index` once the snapshot is durable, or the commit index if the snapshot is out
    of date.
    """

    source: ReplicaId
    target: ReplicaId
    term: Term
    snapshot: SnapshotMeta


class TimeoutNow(NamedTuple):
    """An order to campaign immediately, without a pre-vote (dissertation, section 3.10)."""

    source: ReplicaId
    target: ReplicaId
    term: Term


class ReadRequest(NamedTuple):
    """A follower's request for a read index. The sender never reuses `context` for another read."""

    source: ReplicaId
    target: ReplicaId
    term: Term
    context: bytes


class ReadReply(NamedTuple):
    """The read index for `context`, or 0 if the read was rejected, as by a former leader."""

    source: ReplicaId
    target: ReplicaId
    term: Term
    context: bytes
    index: Index  # type: ignore[assignment]  # shadows the unused tuple.index


class LeaseRequest(NamedTuple):
    """The leader's request for a read lease (`leases.py`). `stamp` is the time on its clock."""

    source: ReplicaId
    target: ReplicaId
    term: Term
    stamp: int


class LeaseGrant(NamedTuple):
    """A follower's assurance that it will not vote for a while. It echoes the request's stamp."""

    source: ReplicaId
    target: ReplicaId
    term: Term
    stamp: int


class LeaseRelease(NamedTuple):
    """The leader's notice that it no longer counts any grant up to `stamp`."""

    source: ReplicaId
    target: ReplicaId
    term: Term
    stamp: int


EarlyMessage = AppendEntries | Heartbeat | LeaseRequest | LeaseRelease
"""The messages that a leader may send while its own save is in flight."""

AnyMessage = (
    RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | TimeoutNow
    | ReadRequest
    | ReadReply
    | LeaseRequest
    | LeaseGrant
    | LeaseRelease
)
