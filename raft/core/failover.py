"""Fast failover: early elections after the leader's process or machine has died.

A follower normally waits for an election timeout before it campaigns. When the transport reports
that the leader's process is down (`labrpc.transport.Transport.on_peer_down`) or that its machine is
unreachable (`raft/host/silent_leaders.py`), the follower forgets the leader immediately, so it
grants pre-votes, and it soon requests pre-votes itself.

**Invariant: a report makes a pre-vote happen earlier, but never reduces what it takes to win.** The
report changes no term, vote or log entry, and the next message from the leader cancels it. The
leader and every voter in contact with it still reject pre-votes. So false reports at a minority of
the voters cannot depose a leader or raise a term, however often they occur. A connection that is
merely reset produces no report at all. `tests/raft/test_failover.py` checks both.

False reports at a majority cause one unnecessary election, as a short partition would. That is safe
because nothing depends on a voter waiting for its election timeout; leadership transfers and
restarts already cut that time short. A read lease depends only on the separate, shorter hold that a
voter grants explicitly (`leases.py`), and the turns below start when that hold ends. All other
reads, including those with bounded staleness, are confirmed by a quorum after they were requested;
TTLs and locks expire only through log entries; and CheckQuorum counts only the replies that the
leader receives.

All followers get the report at almost the same time, so random timeouts would have to be long to
make split votes rare. Instead the voters take turns, in the order of their node names. All groups
use the same order, which keeps their leaders together (see `election_timeout.py`). If a voter's log
is behind, its pre-vote fails and the next voter follows one turn later.

Pre-votes overlap when messages take longer than a turn, for example while two followers connect to
each other for the first time. If both succeeded, the votes could split and the group would have to
wait for an election timeout. A replica therefore either grants the other pre-vote and abandons its
own, or continues and ignores the other (`Failover.should_yield_to`). It cannot grant and continue,
because a late grant also counts toward the sender's next attempt.

This does not rule out a split vote. With five or more voters, two candidates can each get a
majority of pre-votes from the other voters before either hears from its rival. That is safe, and
costs one election timeout.

A leader that hangs is never reported, but the same schedule applies once a follower's election
timeout has fired, so that two similar timeouts do not split the votes. If that follower's log is
behind, a voter that has also gone without the leader for the minimum election timeout treats the
pre-vote as a report, and does not wait for its own timeout.
"""

from typing import Final

from raft.core.config import RaftConfig
from raft.core.messages import RequestVote
from raft.types import EntryId, Membership, ReplicaId

TURNS_PER_HEARTBEAT: Final = 5
"""A turn lasts 20 ms by default, and longer if the heartbeat interval is set for a slow network."""


class Failover:
    """One replica's schedule of early pre-votes. Times are event loop times, in seconds.

    The schedule ends when the replica receives a message from a leader or enters a new term, and at
    the latest after the minimum election timeout. The ordinary random timeouts then apply again.

    Args:
        id: This replica. If it is not a voter, it comes last in the order.
        leader: The leader that was reported down or has timed out.
    """

    def __init__(
        self,
        config: RaftConfig,
        membership: Membership,
        id: ReplicaId,
        leader: ReplicaId,
        now: float,
    ) -> None:
        voters = {(voter.node, voter.id) for voter in (*membership.voters, *membership.outgoing)}
        order = [voter for _, voter in sorted(voters) if voter != leader]
        self._voters_ahead = order[: order.index(id)] if id in order else order
        self._turn_seconds = config.heartbeat_seconds / TURNS_PER_HEARTBEAT
        self._retry_seconds = self._turn_seconds * max(len(order), 1)
        self.expires_at: Final = now + config.election_seconds_min

    def first_attempt(self, now: float) -> float:
        """Return when to hold the first pre-vote.

        The first voter waits half a turn, so that the others have their reports by then.
        """
        return now + (len(self._voters_ahead) + 0.5) * self._turn_seconds

    def next_attempt(self, now: float) -> float:
        """Return when to retry the pre-vote that starts now.

        A voter whose report arrived late will have rejected it. The interval doubles, because the
        group may also have lost its quorum.
        """
        seconds = self._retry_seconds
        self._retry_seconds *= 2
        return now + seconds

    def attempt_after_grant(self, now: float) -> float:
        """Return the earliest time for a pre-vote that lets another candidate finish first."""
        return now + (len(self._voters_ahead) + 1) * self._turn_seconds

    def should_yield_to(self, competitor: RequestVote, last: EntryId) -> bool:
        """Return whether to abandon this replica's pre-vote in favor of one that it could grant.

        The replica with the better log continues, or the earlier one if the logs are equal.

        Args:
            last: The last entry of this replica's log.
        """
        return competitor.last != last or competitor.source in self._voters_ahead
