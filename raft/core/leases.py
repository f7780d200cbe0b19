"""Read leases: linearizable reads without a heartbeat round (dissertation, section 6.4.1).

**Invariant R19: while a leader holds a lease, no leader of a later term has been elected.** Once it
has committed an entry in its term, its commit index is then a valid read index (`reads.py`).

**Assumption.** Every node's lease clock runs within `DRIFT_MAX` of real time, even while its
process is paused or its machine is suspended. Clocks are never compared, so offsets do not matter.

**Protocol.** A lease consists only of explicit grants:

1. While it serves reads, the leader sends its voters a `LeaseRequest`, stamped with its clock. Only
   a read triggers a request, so an idle group sends none.
2. A follower of that leader that has leases enabled returns the stamp in a `LeaseGrant`. For
   `HOLD_SECONDS` by its own clock, it then neither votes nor campaigns (`VoteHold`). Nothing
   overrides the hold: not a later term, a report that the leader is down, or a transfer.
3. The leader counts a grant until `LEASE_SECONDS` after the stamp. It holds the lease while the
   grants that count, together with the leader itself, form a quorum (`ReadLease`).

**Safety.** A request is stamped before it is received, and `LEASE_SECONDS` on the slowest clock is
no longer than `HOLD_SECONDS` on the fastest. A grant therefore stops counting before its hold ends,
however long the messages take. The quorum that elects the first later leader shares a voter with
the lease's quorum. That voter cannot have voted before it granted, because it grants only in its
current term. So it voted after its hold, when its grant no longer counted. If that voter is the
leader itself, it discarded the lease when it stepped down.

- *Pauses.* The lease is checked against a new clock reading for each read, after the read arrived.
  A pause after the check is harmless, because the read may take effect at the time of the check.
  The event loop's time is never used: uvloop caches it, and it stops during a suspend.
- *Membership changes.* The grants are recounted whenever the leader appends a membership, with a
  majority of both sets during joint consensus. A candidate can win only under that membership or
  the previous one, whose quorums intersect (R11).
- *Leadership transfer.* So that the successor need not wait, the leader discards its grants,
  ignores those in flight, and then sends `LeaseRelease`. This ends a hold only if the follower has
  granted no later request. If the transfer is aborted and the leader gets a new lease, a delayed
  release or `TimeoutNow` therefore meets a hold like any other.
- *Restarts.* Grants are not persisted, so every replica starts with a hold, even if leases are now
  disabled. This includes a replica that disaster recovery makes the sole voter of its group.
- *Settings.* A replica that has leases disabled never grants, so it is in no lease's quorum.

A hold delays the early election after a leader's death (`failover.py`), which is why it is short.
"""

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from raft.core.messages import LeaseRelease, LeaseRequest, RequestVote, TimeoutNow
from raft.core.quorum import VoterConfig
from raft.types import ReplicaId, Term

HOLD_SECONDS: Final = 0.08
"""How long a grant binds the follower. All nodes must agree on it, so it is no setting."""
DRIFT_MAX: Final = 0.1
"""Maximum fraction of real time by which a lease clock is assumed to run fast or slow."""
LEASE_SECONDS: Final = HOLD_SECONDS * (1 - DRIFT_MAX) / (1 + DRIFT_MAX)
RENEW_SECONDS: Final = 0.025
"""Minimum time between two requests. The rest of the lease is left for the round trip."""
STAMPS_PER_SECOND: Final = 1_000_000
OWN_STAMP: Final = 2**61
"""The stamp of the leader's grant to itself, which lasts as long as it leads."""
TIMER_SLACK_SECONDS: Final = 0.001  # timers can fire early by the clock's resolution


class LeaseOptions(NamedTuple):
    """A node's part in read leases. Only a node that can never have granted one may omit this.

    Attributes:
        enabled: Whether the node requests and grants leases.
        clock: Returns a new reading of the lease clock, in seconds. It must not be negative.
    """

    enabled: bool
    clock: Callable[[], float]


class ReadLease:
    """The leader's lease during one term."""

    __slots__ = (
        "__dict__",
        "_expires_at",
        "_grants",
        "_id",
        "_released",
        "_renew_at",
        "_requested",
        "clock",
    )  # fmt: skip

    def __init__(self, id: ReplicaId, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._id = id
        self._grants: dict[ReplicaId, int] = {}  # the latest stamp that each follower returned
        self._requested = 0  # the stamp of the latest request
        self._released = 0  # grants up to this stamp do not count
        self._renew_at = -inf
        self._expires_at = -inf

    def is_held(self, time: float) -> bool:
        """Return whether the lease is valid at `time`, a reading of `clock`."""
        return time < self._expires_at

    def next_request(self, time: float) -> int:
        """Return the stamp of a request to send now, or 0 if the last one is recent enough."""
        if time < self._renew_at:
            return 0
        self._renew_at = time + RENEW_SECONDS
        self._requested = int(time * STAMPS_PER_SECOND)
        return self._requested

    def record_grant(self, follower: ReplicaId, stamp: int, voters: VoterConfig) -> None:
        """Count a grant, unless it is out of date, was released or was never requested."""
        if max(self._released, self._grants.get(follower, 0)) < stamp <= self._requested:
            self._grants[follower] = stamp
            self.recount(voters)

    def recount(self, voters: VoterConfig) -> None:
        """Compute the lease's expiry from the grants of these voters."""
        stamp = voters.quorum_acked(self._stamp_of)
        self._expires_at = stamp / STAMPS_PER_SECOND + LEASE_SECONDS if stamp else -inf

    def _stamp_of(self, voter: ReplicaId) -> int:
        return OWN_STAMP if voter == self._id else self._grants.get(voter, 0)

    def release(self, voters: VoterConfig) -> int:
        """Give up all grants so far, and return the stamp of the last request, or 0 if none."""
        self._released = self._requested
        self._grants.clear()
        self.recount(voters)
        return self._released


class VoteHold:
    """The time during which a replica neither votes nor campaigns, because of its grants.

    Messages that ask for either are deferred until the hold ends. To the rest of Raft, that is no
    different from a delay in the network.

    Args:
        may_have_granted: Whether the replica may have granted a lease before it started.

    Attributes:
        retry_at: The event loop time at which to process the deferred messages, or infinity.
    """

    __slots__ = (
        "__dict__",
        "_clock",
        "_deferred",
        "_granted",
        "_granted_until",
        "_startup_until",
        "retry_at",
    )  # fmt: skip

    def __init__(self, clock: Callable[[], float], *, may_have_granted: bool) -> None:
        self._clock = clock
        self._startup_until = clock() + HOLD_SECONDS if may_have_granted else -inf
        self._granted_until = -inf
        self._granted: tuple[Term, int] = (Term(0), 0)  # the latest request that was granted
        self._deferred: dict[ReplicaId, RequestVote | TimeoutNow] = {}  # the latest by sender
        self.retry_at = inf

    def remaining(self) -> float:
        """Return how many seconds to wait for the end of the hold, or 0 if there is no hold."""
        seconds = max(self._startup_until, self._granted_until) - self._clock()
        return seconds + TIMER_SLACK_SECONDS if seconds > 0 else 0.0

    def grant(self, request: LeaseRequest) -> None:
        """Start or extend the hold. The leader is alive, so deferred messages are obsolete."""
        self._granted_until = self._clock() + HOLD_SECONDS
        self._granted = max(self._granted, (request.term, request.stamp))
        self.take_deferred()

    def release(self, release: LeaseRelease, now: float) -> None:
        """End the hold, unless a later request was granted or may have been before the start."""
        if (release.term, release.stamp) >= self._granted:
            self._granted_until = -inf
            if self._deferred:
                self.retry_at = now

    def defer(self, message: RequestVote | TimeoutNow, now: float) -> bool:
        """Keep the message for later if there is a hold, and return whether there is."""
        seconds = self.remaining()
        if seconds:
            self._deferred[message.source] = message
            self.retry_at = now + seconds
        return seconds > 0

    def take_deferred(self) -> list[RequestVote | TimeoutNow]:
        """Return and forget the deferred messages."""
        messages = list(self._deferred.values())
        self._deferred.clear()
        self.retry_at = inf
        return messages
