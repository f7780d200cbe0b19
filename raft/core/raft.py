"""The Raft state machine for one replica of one group.

The core is synchronous and performs no I/O. It receives messages and the current time, and returns
effects as `Ready` values, which a *driver* (`raft/host/replica.py`) executes. It uses no clock,
disk, socket or global RNG, so its behavior depends only on its inputs. For read leases, these
include the readings of a clock that the driver provides (`leases.py`).

Roles change only in the `_become_*` methods. Candidate state lives in a `Candidacy` and leader
state in a `Leader`, and each is discarded when the role ends. Hosts run a subclass with fast paths
for idle groups (`raft/host/quiescence.py`), which you can ignore on a first reading.

Source: Raft (extended version), figure 2, and the dissertation, chapters 3, 4, 6, 9 and 10.

Comments in this and the other packages use three kinds of references:

- R1, S3, C2, L4 and similar IDs are invariants, defined in `simulator/invariants.py`.
- "Safeguard B06" is a rule with a mutation test. `tests/scorecard/README.md` says which files
  hold the mutations.
- `etcd#8501` is a bug in another implementation. `tests/raft/field-bugs.md` lists those that have
  regression tests here.
"""

from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Final, assert_never

from raft.core import election
from raft.core.config import RaftConfig
from raft.core.election import Candidacy
from raft.core.election_timeout import SharedElectionTimeout
from raft.core.failover import Failover
from raft.core.leader import Leader
from raft.core.leases import LeaseOptions, VoteHold
from raft.core.log import Log
from raft.core.messages import (
    AnyMessage,
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LeaseGrant,
    LeaseRelease,
    LeaseRequest,
    ReadReply,
    ReadRequest,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raft.core.quorum import VoteResult
from raft.core.reads import ForwardedReads, Read, respond_to_read
from raft.core.ready import EMPTY_READY, Ready
from raft.core.replication import handle_append_entries
from raft.core.snapshots import handle_install_snapshot
from raft.core.state import State
from raft.core.status import RaftStatus
from raft.errors import NotLeader
from raft.types import (
    NO_REPLICA,
    EntryId,
    EntryKind,
    HardState,
    Index,
    NodeId,
    ReplicaId,
    Role,
    SnapshotMeta,
    Term,
)

TERM_JUMP_MAX: Final = 2**32
"""Maximum plausible term increase while a replica is disconnected. A message with a larger increase
is treated as corrupt.
"""


class Raft(RaftStatus):
    """One replica of a Raft group.

    Args:
        config: Timeouts and limits.
        id: This replica's ID. If it is not yet a member, it follows but never campaigns.
        log: The log as loaded from the log store. All of it must be durable.
        hard_state: The persisted term and vote. They must not be older than any message that this
            replica has sent.
        applied: The state machine's applied index. It must be within the log or at its start.
        rng: This replica's RNG, used for election timeouts.
        now: The event loop's time, in seconds.
        shared_timeout: The election timeout shared by the node's replicas, or None to use only
            `rng`.
        leases: The node's part in read leases, or None if it has never had any.
    """

    __slots__ = (
        "__dict__",
        "_candidacy",
        "_forwarded_reads",
        "_now",
        "_pending_snapshot",
        "_reported_hard_state",
        "dropped",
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
        now: float,
        shared_timeout: SharedElectionTimeout | None = None,
        leases: LeaseOptions | None = None,
    ) -> None:
        super().__init__(
            State(
                config,
                id=id,
                log=log,
                hard_state=hard_state,
                applied=applied,
                rng=rng,
                shared_timeout=shared_timeout,
                leases=leases,
            )
        )
        self._reported_hard_state = hard_state
        self._pending_snapshot: SnapshotMeta | None = None  # accepted, but not yet in a `Ready`
        self._candidacy: Candidacy | None = None
        self._forwarded_reads = ForwardedReads(self._state)
        self.dropped: Counter[str] = Counter()  # counts invalid messages by reason
        self._now = now  # the latest time passed in by the driver
        self._state.restart_election_timer(now)
        if self._state.voter_config.all_voters == (id,):
            self._state.election_deadline = now  # a sole voter campaigns immediately

    # Timers

    def tick(self, now: float) -> None:
        """Fire any timers that are due. Calls before `deadline` do nothing."""
        self._now = now
        if self._leader is not None:
            self._leader.tick(now)
            self._maybe_step_down()
            return
        if self._state.vote_hold is not None:
            self._tick_vote_hold(self._state.vote_hold, now)
        if now >= self._state.election_deadline and self._state.promotable:
            if not self._state.config.checks_quorum:
                self._become_candidate(now, transfer=False)
            elif self._candidacy is not None and self._candidacy.should_keep_waiting:
                self._candidacy.resend_requests(self._state)
                self._state.restart_election_timer(now)
            else:
                self._become_pre_candidate(now)

    def _tick_vote_hold(self, hold: VoteHold, now: float) -> None:
        """Retry the deferred messages, and postpone a campaign until the hold has ended."""
        if now >= hold.retry_at:
            for message in hold.take_deferred():
                self.step(message, now)
        if now >= self._state.election_deadline:
            self._state.election_deadline = now + hold.remaining()

    def _defer_if_held(self, message: RequestVote | TimeoutNow, now: float) -> bool:
        hold = self._state.vote_hold
        return hold is not None and hold.defer(message, now)

    def report_leader_down(self, now: float) -> None:
        """Forget the leader, whose process was reported down, and schedule an early pre-vote.

        A false report is safe; `raft/core/failover.py` states the invariant.
        """
        self._now = now
        state = self._state
        leader = state.leader
        if (
            state.role is not Role.FOLLOWER
            or leader == NO_REPLICA
            or not state.config.checks_quorum
        ):
            return
        self._become_follower(state.term, NO_REPLICA, now)
        if state.vote_hold is not None:
            now += state.vote_hold.remaining()  # the voters take their turns after the hold
        state.failover = Failover(state.config, state.log.membership, state.id, leader, now)
        state.election_deadline = state.failover.first_attempt(now)

    # Messages

    def step(self, message: AnyMessage, now: float) -> None:
        """Process a message from a peer. The resulting effects appear in `ready()`.

        A message that no correct peer would send is counted in `dropped` and otherwise ignored.
        """
        self._now = now
        state = self._state
        if message.target != state.id:
            self.dropped["for another replica"] += 1
            return
        if isinstance(message, RequestVote):
            self._on_request_vote(message, now)
            return
        # Compare terms once, so that the handlers below never see a stale term (section 5.1).
        if message.term != state.term and not self._handle_term_mismatch(message, now):
            return
        match message:
            case AppendReply():
                self._on_append_reply(message, now)
            case AppendEntries():
                self._on_append_entries(message, now)
            case HeartbeatReply():
                if self._leader is not None:
                    self._leader.handle_heartbeat_reply(message, now)
            case Heartbeat():
                self._on_heartbeat(message, now)
            case VoteReply():
                self._on_vote_reply(message, now)
            case InstallSnapshot():
                self._on_install_snapshot(message, now)
            case TimeoutNow():
                # The leader requested this election, so it bypasses PreVote and the live-leader
                # check.
                if self._defer_if_held(message, now):
                    return
                if state.role is not Role.LEADER and state.promotable:
                    self._become_candidate(now, transfer=True)
            case ReadRequest():
                self._on_read_request(message)
            case ReadReply():
                self._forwarded_reads.handle_reply(message)
            case LeaseRequest():
                self._on_lease_request(message)
            case LeaseGrant():
                if self._leader is not None:
                    self._leader.handle_lease_grant(message)
            case LeaseRelease():
                if state.vote_hold is not None:
                    state.vote_hold.release(message, now)
            case _:
                assert_never(message)

    def _handle_term_mismatch(self, message: AnyMessage, now: float) -> bool:
        """Handle a message whose term differs from ours. Return whether to process it further."""
        state = self._state
        if message.term > state.term:
            if message.term - state.term > TERM_JUMP_MAX:
                self.dropped["implausible term"] += 1
                return False
            if isinstance(message, VoteReply) and message.pre and message.granted:
                return True  # a granted pre-vote echoes a term that has not started yet
            # Replies count too, or a deposed leader might never step down (safeguard A16).
            self._become_follower(message.term, NO_REPLICA, now)
            return True
        if isinstance(message, AppendEntries | Heartbeat | InstallSnapshot):
            # Reply with the current term so that the stale leader steps down. This also covers a
            # follower whose term rose during a partition, which would otherwise ignore the leader
            # forever (etcd#8501).
            state.messages.append(AppendReply(state.id, message.source, state.term))
        return False

    def _on_request_vote(self, request: RequestVote, now: float) -> None:
        state = self._state
        if request.term < state.term:
            election.reject_vote_request(state, request)
            return
        if request.term - state.term > TERM_JUMP_MAX:
            self.dropped["implausible term"] += 1
            return
        if not request.transfer and election.has_live_leader(state, now):
            # While the leader is live, neither grant the vote nor adopt its term (dissertation,
            # section 4.2.3).
            if request.pre:
                election.reject_vote_request(state, request)
            return
        if self._defer_if_held(request, now):
            return
        if request.pre and not request.last.is_up_to_date_with(state.log.last):
            self.report_leader_down(now)  # the sender timed out first, but its log is behind
        if request.term > state.term and not request.pre:
            self._become_follower(request.term, NO_REPLICA, now)
        if state.role is Role.LEADER and not request.pre:
            election.reject_vote_request(state, request)
            return
        failover = state.active_failover(now)
        if failover is not None and request.pre and election.can_grant_vote(state, request):
            if failover.should_yield_to(request, state.log.last):
                self._become_follower(state.term, NO_REPLICA, now)
            elif state.role is Role.PRE_CANDIDATE:
                return  # A grant could let both pre-votes succeed, which would split the votes.
            # The sender may win, so do not compete with it.
            state.election_deadline = max(
                state.election_deadline, failover.attempt_after_grant(now)
            )
        election.handle_vote_request(state, request, now)

    def _on_vote_reply(self, reply: VoteReply, now: float) -> None:
        state, candidacy = self._state, self._candidacy
        if candidacy is None or reply.pre is not candidacy.pre:
            return  # a reply to an earlier campaign
        if reply.pre and reply.granted and reply.term != state.term + 1:
            return
        match candidacy.record_vote(state, reply):
            case VoteResult.WON:
                if candidacy.pre:
                    self._become_candidate(now, transfer=False)
                else:
                    self._become_leader(now)
            case VoteResult.LOST:
                self._become_follower(state.term, NO_REPLICA, now)
            case VoteResult.PENDING:
                pass

    def _record_leader_contact(self, leader: ReplicaId, now: float) -> None:
        """Record a message from the current term's leader and reset the election timer."""
        state = self._state
        assert state.role is not Role.LEADER, "two leaders in one term (R1)"
        if state.role is not Role.FOLLOWER or state.leader != leader:
            assert state.leader in (NO_REPLICA, leader), "two leaders in one term (R1)"
            self._become_follower(state.term, leader, now)
        state.last_contact = now
        state.renew_election_timer(now)

    def _on_append_entries(self, append: AppendEntries, now: float) -> None:
        self._record_leader_contact(append.source, now)
        if self._state.installing is None:  # do not reply while a snapshot replaces the log
            handle_append_entries(self._state, append)

    def _on_append_reply(self, reply: AppendReply, now: float) -> None:
        if self._leader is None:
            return
        if reply.match > self._state.log.last.index:
            self.dropped["acknowledges what was never sent"] += 1
            return
        self._leader.handle_append_reply(reply, now)
        self._maybe_step_down()

    def _on_heartbeat(self, heartbeat: Heartbeat, now: float) -> None:
        self._record_leader_contact(heartbeat.source, now)
        self._forwarded_reads.resend_overdue(now)
        state = self._state
        if heartbeat.read_context:
            self._forwarded_reads.on_heartbeat_result(heartbeat.read_context, heartbeat.read_index)
        if state.installing is not None:
            return  # a reply would describe a log that is being replaced
        if heartbeat.commit <= state.log.last.index:  # otherwise this log has lost entries
            state.commit_to(heartbeat.commit)
        state.messages.append(self._build_heartbeat_reply(heartbeat))

    def _build_heartbeat_reply(self, beat: Heartbeat) -> HeartbeatReply:
        state, durable = self._state, self._state.log.durable
        context = self._forwarded_reads.piggybacked
        fields = (state.id, beat.source, state.term, beat.token, durable, beat.urgent, context)
        return tuple.__new__(HeartbeatReply, fields)  # three times as fast as the constructor

    def _on_install_snapshot(self, install: InstallSnapshot, now: float) -> None:
        self._record_leader_contact(install.source, now)
        if self._state.installing is None and handle_install_snapshot(self._state, install):
            self._pending_snapshot = install.snapshot

    def _on_read_request(self, request: ReadRequest) -> None:
        read = Read(request.context, request.source)
        if self._leader is not None:
            self._leader.handle_read(read)
        else:
            respond_to_read(self._state, read, Index(0))

    def _on_lease_request(self, request: LeaseRequest) -> None:
        """Grant a lease to the current leader.

        A replica that has forgotten the leader grants none, because its pre-vote may yet succeed.
        """
        state, hold = self._state, self._state.vote_hold
        if hold is not None and state.lease_clock is not None and state.leader == request.source:
            hold.grant(request)
            state.messages.append(LeaseGrant(state.id, request.source, state.term, request.stamp))

    # Driver interface

    def is_active(self, voter: ReplicaId, now: float) -> bool:
        """Return whether `voter` is responding to this leader. Always true on a non-leader."""
        return self._leader is None or self._leader.is_active(voter, now)

    def propose(self, data: bytes) -> EntryId | None:
        """Append a command to the log and return its entry ID.

        Return None if this replica is not the leader or is transferring leadership.

        Raises:
            Overloaded: The command would exceed `config.uncommitted_bytes_max`.
        """
        return self._leader.propose(data) if self._leader is not None else None

    def read_index(self, context: bytes, *, piggybacked: bool = False) -> None:
        """Request the index for a linearizable read. The result arrives as a `ReadState`.

        Args:
            context: Identifies the request. This replica must never reuse it, even after a restart.
            piggybacked: On a follower, piggyback the request and its result on regular heartbeats.
                Only one such request can be pending, so a new one rejects the previous one.
        """
        if self._leader is not None:
            self._leader.handle_read(Read(context, self._state.id))
        elif piggybacked:
            self._forwarded_reads.piggyback_read(context)
        else:
            self._forwarded_reads.forward(context, self._now)

    def leased_read_index(self) -> Index:
        """Return the index for a read that has already arrived, or 0 without a valid read lease.

        A leader may also queue requests for a lease, which appear in `ready()`.
        """
        return self._leader.leased_read_index() if self._leader is not None else Index(0)

    @property
    def has_early_messages(self) -> bool:
        """Whether the next `Ready` has any `early_messages` so far."""
        return bool(self._state.early_messages)

    def change_members(
        self,
        *,
        add: Sequence[tuple[NodeId, str]] = (),
        remove: Sequence[ReplicaId] = (),
        promote: bool = True,
    ) -> EntryId:
        """Start a membership change. See `raft.core.membership.begin_change` for the arguments.

        Raises:
            NotLeader: This replica is not the leader.
            MembershipRefused: The change is not allowed. The message gives the reason.
        """
        if self._leader is None:
            raise NotLeader()
        return self._leader.change_members(add, remove, promote)

    def transfer_leadership(self, to: ReplicaId) -> None:
        """Transfer leadership to `to`. Proposals are rejected meanwhile, for at most E.

        Raises:
            NotLeader, TransferRefused: The transfer was not started.
        """
        if self._leader is None:
            raise NotLeader()
        self._leader.start_transfer(to)

    def tolerate_disk_stall(self, until: float) -> None:
        """Keep leading despite a stalled disk until this time, because the peers' stall too."""
        self._state.stall_tolerated_until = until

    def on_persisted(self, index: Index, term: Term) -> None:
        """Report that the save ending at (index, term) is durable.

        Call this in `Ready` order for each save that contained entries, and for each installed
        snapshot with the ID of its last entry.
        """
        state = self._state
        state.log.on_persisted(index, term)
        if state.installing is not None and state.log.durable >= state.installing.last.index:
            state.applied = max(state.applied, state.installing.last.index)
            state.installing = None
        if self._leader is not None:
            self._leader.on_persisted()
            self._maybe_step_down()

    def applied_to(self, index: Index) -> None:
        """Report that the state machine has applied all entries up to `index`."""
        self._state.applied_to(index)

    def throttle_apply(self, *, on: bool) -> None:
        """Switch apply backpressure on or off. While on, only one page may be unapplied."""
        self._state.apply_throttled = on

    def compact(self, index: Index) -> SnapshotMeta:
        """Discard the log up to `index` and return its new start for the log store.

        The effects of these entries must already be durable in the state machine. An index that is
        already compacted is ignored.
        """
        assert index <= self._state.applied, "cannot compact entries that are not applied (R7)"
        return self._state.log.compact(index)

    def report_snapshot(self, to: ReplicaId, ok: bool) -> None:
        """Report that the snapshot stream to `to` ended. `ok` means that all of it is staged."""
        if self._leader is not None:
            self._leader.on_snapshot_sent(to, ok)

    @property
    def is_quiet(self) -> bool:
        """Whether no effects are waiting to be returned by `ready`."""
        state = self._state
        return not (
            state.commit > state.emitted
            or (state.term, state.vote) != self._reported_hard_state
            or state.messages
            or state.early_messages
            or state.reads
            or state.send_snapshot
            or state.log.has_unsaved
        )

    def release_cache(self) -> None:
        """Release the log's cached entries. Call this when the replica stops."""
        self._state.log.release_cache()

    def ready(self) -> Ready:
        """Return the effects since the last call. `Ready` defines the order of execution."""
        state = self._state
        if self._leader is not None:
            self._leader.flush()
        committed = state.next_committed() if state.commit > state.emitted else ()
        hard_state: HardState | None = None
        reported = self._reported_hard_state
        if state.term != reported.term or state.vote != reported.vote:
            hard_state = self._reported_hard_state = HardState(state.term, state.vote)
        if not (committed or hard_state or state.has_effects or state.log.has_unsaved):
            return EMPTY_READY
        install, self._pending_snapshot = self._pending_snapshot, None
        if install is not None:
            state.log.begin_reset_save()
        ready = Ready(  # positional arguments are twice as fast as keywords
            tuple(state.early_messages),
            hard_state,
            install,
            state.log.take_unsaved(),
            tuple(state.messages),
            committed,
            tuple(state.reads),
            tuple(state.send_snapshot),
        )
        state.clear_effects()
        assert install is None or not ready.entries, (
            "entries were appended during a snapshot install"
        )
        return ready

    # Role transitions

    def _become_follower(self, term: Term, leader: ReplicaId, now: float) -> None:
        state = self._state
        assert term >= state.term, "the term must not decrease (R12)"
        leader_state, self._leader = self._leader, None
        self._candidacy = None
        previous_leader = state.leader
        if state.failover is not None and (term > state.term or leader != NO_REPLICA):
            state.failover = None
            state.restart_election_timer(now)
        if term > state.term:
            state.term, state.vote = term, NO_REPLICA
        state.role, state.leader = Role.FOLLOWER, leader
        if leader != NO_REPLICA:
            state.last_leader_term = term
        if leader_state is not None:
            leader_state.reads.reject_all()
            state.restart_election_timer(now)
        if previous_leader != leader:
            self._forwarded_reads.reject_all()

    def _become_pre_candidate(self, now: float) -> None:
        """Start a pre-vote, which changes no persistent state (dissertation, section 9.6)."""
        state = self._state
        self._forwarded_reads.reject_all()
        if state.leader != NO_REPLICA:  # another follower may time out at the same moment
            state.failover = Failover(
                state.config, state.log.membership, state.id, state.leader, now
            )
        # Forget the leader, so that this replica can vote for other candidates (openraft#1796).
        state.role, state.leader = Role.PRE_CANDIDATE, NO_REPLICA
        state.restart_election_timer(now)
        if (failover := state.active_failover(now)) is not None:
            state.election_deadline = min(state.election_deadline, failover.next_attempt(now))
        self._candidacy = Candidacy(pre=True)
        election.request_votes(state, pre=True, transfer=False)
        own_vote = VoteReply(state.id, state.id, Term(state.term + 1), granted=True, pre=True)
        self._on_vote_reply(own_vote, now)

    def _become_candidate(self, now: float, *, transfer: bool) -> None:
        """Start an election in a new term. The candidate's own vote counts once it is durable."""
        state = self._state
        assert state.role is not Role.LEADER, "a leader cannot become a candidate"
        self._forwarded_reads.reject_all()
        state.term = Term(state.term + 1)
        state.vote = state.id
        state.failover = None
        state.role, state.leader = Role.CANDIDATE, NO_REPLICA
        state.restart_election_timer(now)
        self._candidacy = Candidacy(pre=False, transfer=transfer)
        election.request_votes(state, pre=False, transfer=transfer)

    def _become_leader(self, now: float) -> None:
        """Become leader and append an empty entry to commit earlier terms (section 5.4.2)."""
        state = self._state
        assert state.role is Role.CANDIDATE and state.vote == state.id
        assert state.log.last.term < state.term, "the log already has an entry from the new term"
        state.role, state.leader, state.last_leader_term = Role.LEADER, state.id, state.term
        self._candidacy = None
        self._leader = self._new_leader(now)
        if state.config.empty_entry_at_start:
            self._leader.append(EntryKind.EMPTY, b"")

    def _new_leader(self, now: float) -> Leader:
        return Leader(self._state, now)

    def _maybe_step_down(self) -> None:
        if self._leader is not None and self._leader.step_down_reason is not None:
            self._become_follower(self._state.term, NO_REPLICA, self._now)
