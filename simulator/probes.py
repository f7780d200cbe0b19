"""Coverage probes that count rare Raft states.

A simulation proves nothing about states that it never reaches. `RaftInvariants` calls these methods
only on events that are already infrequent.
"""

from collections.abc import Callable, Mapping, Sequence

from raft.core.messages import RequestVote, VoteReply
from raft.host.replica import Replica
from raft.host.snapshot_stream import SnapshotChunk
from raft.types import NO_REPLICA, HardState, Membership, ReplicaId, Term
from simulator.observer import Observer


class RaftProbes:
    """The Raft coverage probes of one group.

    Args:
        leaving: Returns the number of shards that are currently between two groups.
    """

    def __init__(self, observer: Observer, leaving: Callable[[], int] | None = None) -> None:
        self._probe = observer.probe
        self.count_unserved = leaving
        self.on_campaign: Callable[[ReplicaId], None] | None = None
        """Called with each replica that requests votes."""
        self.on_chunk: Callable[[SnapshotChunk], None] | None = None
        """Called with each snapshot chunk that is sent."""
        self._campaigns: dict[Term, ReplicaId] = {}
        self._split: dict[Term, None] = {}  # terms with two candidates and no leader yet
        # term and target of a transfer whose leader was deposed
        self._transfer: tuple[Term, ReplicaId] | None = None
        self._streams: dict[tuple[str, ReplicaId], int] = {}

    # Elections

    def on_vote_request(self, request: RequestVote, leaders: Mapping[Term, str]) -> None:
        if self.on_campaign is not None:
            self.on_campaign(request.source)
        for term in [term for term in self._split if term < request.term]:
            del self._split[term]
            if term not in leaders:
                self._probe("split vote")
        if self._campaigns.setdefault(request.term, request.source) != request.source:
            self._probe("two candidates in a term")
            self._split[request.term] = None

    def on_pre_vote_rejected(self, replica: Replica) -> None:
        self._probe("pre-vote refused")
        if replica.core.leader != NO_REPLICA:
            self._probe("pre-vote refused under a live leader")

    def on_vote_rejected(self, reply: VoteReply, start_term: Term, state: HardState) -> None:
        if reply.term == start_term == state.term and state.vote not in (NO_REPLICA, reply.target):
            self._probe("vote after restart in same term refused")

    def on_step_down(self, node: str, replica: ReplicaId, members: Membership) -> None:
        if replica not in [member.id for member in (*members.voters, *members.outgoing)]:
            self._probe("leader removed itself")
        if self.count_unserved is not None and self.count_unserved():
            self._probe("freeze crossed by leader change")
        if self._end_streams(node):
            self._probe("snapshot interrupted by leader change")

    def on_transfer_step_down(self, term: Term, to: ReplicaId) -> None:
        """Record that a leader was deposed during a transfer, usually by the target."""
        self._transfer = (term, to)

    def on_elected(self, term: Term, replica: ReplicaId) -> None:
        if self._transfer is not None and term > self._transfer[0]:
            if replica != self._transfer[1]:
                self._probe("transfer crossed by an election")
            self._transfer = None

    def on_overwritten(self, terms: Sequence[Term]) -> None:
        if len(set(terms)) >= 3:
            self._probe("uncommitted tail of three terms overwritten")

    def on_members_changed(self, members: Membership) -> None:
        before = [member.id for member in members.outgoing]
        if before and any(member.id not in before for member in members.voters):
            self._probe("learner promoted")

    # Snapshots

    def on_chunk_reply(self, replica: Replica) -> None:
        """Handle a chunk reply. The reply to the last chunk is sent before the core decides."""
        whole = replica.transfers.receiver.staged
        if whole is not None and whole.last.index <= replica.core.commit:
            self._probe("snapshot refused as old")

    def on_chunk_sent(self, node: str, chunk: SnapshotChunk) -> None:
        """Handle an outgoing chunk."""
        if self.on_chunk is not None:
            self.on_chunk(chunk)
        key = (node, chunk.target)
        if chunk.number == 0 and self._streams.get(key) != chunk.stream:
            self._probe("snapshot sent")
            if key in self._streams:
                self._probe("snapshot interrupted by a newer one")
            self._streams[key] = chunk.stream
        if chunk.done:
            self._streams.pop(key, None)

    def on_installed(self) -> None:
        self._probe("snapshot installed")
        if self.count_unserved is not None and self.count_unserved():
            self._probe("freeze crossed by snapshot")

    def on_exit(self, node: str) -> None:
        """Handle the exit of a node's process."""
        if self._end_streams(node):
            self._probe("snapshot interrupted by crash")

    def _end_streams(self, node: str) -> bool:
        ended = [key for key in self._streams if key[0] == node]
        for key in ended:
            del self._streams[key]
        return bool(ended)
