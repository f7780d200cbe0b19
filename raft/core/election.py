"""Leader election: requesting, granting and counting votes.

A pre-vote only tests whether an election could be won. It changes no state on the voter and no
persistent state on the candidate.

Source: Raft (extended), sections 5.2 and 5.4.1; dissertation, sections 4.2.3 (disruptive servers)
and 9.6 (PreVote).
"""

from raft.core.messages import RequestVote, VoteReply
from raft.core.quorum import VoteResult
from raft.core.state import State
from raft.types import NO_REPLICA, ReplicaId, Role, Term


class Candidacy:
    """The state of one campaign. It exists only while the replica is a candidate or pre-candidate.

    Votes are recorded per voter, so a duplicate response is not counted twice (octo-im#43).
    """

    def __init__(self, *, pre: bool, transfer: bool = False) -> None:
        self.pre = pre
        self.transfer = transfer
        self.votes: dict[ReplicaId, bool] = {}

    @property
    def should_keep_waiting(self) -> bool:
        """Whether to retry in the current term instead of starting a new election.

        This is true while no voter has rejected the candidate, so the missing votes are either in
        flight or belong to voters that are down. A vote costs two fsyncs on the candidate and two
        on the voter. On slow disks, starting a new term at every timeout would discard the votes
        before they arrive, and no election would ever be won.
        """
        return not self.pre and all(self.votes.values())

    def resend_requests(self, state: State) -> None:
        """Resend `RequestVote` in the same term to the voters that have not responded.

        A voter that already granted its vote grants it again.
        """
        for voter in state.voter_config.all_voters:
            if voter != state.id and voter not in self.votes:
                last = state.log.last
                request = RequestVote(state.id, voter, state.term, last, False, self.transfer)
                state.messages.append(request)

    def record_vote(self, state: State, reply: VoteReply) -> VoteResult:
        """Record a reply and return the result so far. Only current voters are counted.

        A voter's first reply is final, except that a granted pre-vote overrides a rejected one. The
        rejection may be left over from an earlier pre-vote round in the same term, when the voter
        still had a live leader. Real votes have no such ambiguity, because each round has its own
        term.
        """
        if reply.pre and reply.granted:
            self.votes[reply.source] = True
        else:
            self.votes.setdefault(reply.source, reply.granted)
        return state.voter_config.tally(self.votes)


def request_votes(state: State, *, pre: bool, transfer: bool) -> None:
    """Send `RequestVote` to all other voters in ID order, including outgoing voters.

    The candidate sends its own vote to itself through `messages`, so that it counts only once it is
    durable, like every other vote. A pre-vote is not binding and needs no disk write.
    """
    term = Term(state.term + 1) if pre else state.term
    for voter in state.voter_config.all_voters:
        if voter != state.id:
            request = RequestVote(state.id, voter, term, state.log.last, pre, transfer)
            state.messages.append(request)
        elif not pre:
            state.messages.append(VoteReply(state.id, state.id, term, granted=True))


def has_live_leader(state: State, now: float) -> bool:
    """Return whether this replica knows of a live leader (dissertation, section 4.2.3).

    A leader counts itself as live, because CheckQuorum makes it step down if it loses its quorum. A
    pre-candidate has forgotten its leader, so it never rejects a vote on these grounds
    (openraft#1796).
    """
    if not state.config.checks_quorum or state.leader == NO_REPLICA:
        return False
    if state.role is Role.LEADER:
        return True
    return now - state.last_contact < state.config.election_seconds_min


def can_grant_vote(state: State, request: RequestVote) -> bool:
    """Return whether the vote may be granted. `request.term` must not be below the current term.

    The replica does not check whether it or the candidate is a voter, because its view of the
    membership may be out of date (etcd#12359).
    """
    can_vote = request.term > state.term or state.vote in (NO_REPLICA, request.source)
    if request.term == state.term and not request.pre and state.vote == NO_REPLICA:
        # A replica that knows this term's leader must not vote for another candidate in the term.
        can_vote = state.leader in (NO_REPLICA, request.source)
    return can_vote and request.last.is_up_to_date_with(state.log.last)


def handle_vote_request(state: State, request: RequestVote, now: float) -> None:
    """Respond to a request in the current term, or to a pre-vote for this or a later term."""
    granted = can_grant_vote(state, request)
    if request.pre:
        # A grant echoes the requested term. A rejection carries the voter's term, which the
        # pre-candidate adopts if it is higher, so that it eventually learns the current term
        # (openraft#1796).
        term = request.term if granted else state.term
        state.messages.append(VoteReply(state.id, request.source, term, granted, pre=True))
        return
    if granted:
        state.vote = request.source
        # Reset the election timer only when granting a vote. Otherwise a candidate that cannot win
        # could keep the other replicas from campaigning (safeguard A14).
        state.restart_election_timer(now)
    state.messages.append(VoteReply(state.id, request.source, state.term, granted))


def reject_vote_request(state: State, request: RequestVote) -> None:
    """Send a rejection that carries the current term.

    This is used for requests with a stale term and for pre-votes while the leader is live.
    """
    state.messages.append(VoteReply(state.id, request.source, state.term, False, request.pre))
