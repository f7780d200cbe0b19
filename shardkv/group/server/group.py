"""The server for one group's replica: client requests, admission checks and shard transfers.

A write passes the admission checks (`ProposalFilter`) and is proposed unchanged; the state machine
decides its result. Concurrent reads share one read barrier (ReadIndex). After it, the reads of a
frame are served from one state, without yielding to the event loop (`StoreMachine.get`). Only the
leader accepts client frames, but any replica serves shard transfers to other groups.

Two kinds of requests are delayed before admission, for a bounded time: requests for a shard that is
about to be installed here (`IncomingShardWaiters`), and writes that an outgoing transfer cannot
keep up with (`transfer_source.py`).

**Admission.** Commands that would fail are rejected before they reach the log. For shard ownership
and key locks, this only saves log space, because the state machine checks both again on apply (S9).
Three conditions are checked only here: that each key belongs to the shard that the command names,
because the state machine does not know the routing, that the command spares the rows of indexes,
and that there is enough free disk space.
Commands that release key locks are always admitted, even with a full disk or under overload,
because other requests are waiting for those keys.

**Incoming shards.** No group serves a shard between its freeze and its install. The destination
holds a request that arrives in this window until the shard is installed, instead of redirecting the
client. The wait is bounded, so a source that fails after the freeze does not block clients. This
state exists only in the leader's memory.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf
from typing import Final

from labrpc.admission.time_slice import Shed
from labrpc.calls import CONTROL, UNKNOWN_CALLER, Caller
from labrpc.limits import BODY_BYTES_MAX
from raft.errors import NotLeader, OutcomeUnknown, Overloaded, RaftError, ReplicaStopped
from raft.host.replica import Replica
from raft.ports import Reader
from raft.types import GroupId, NodeId
from shardctrler.types import ShardId
from shardkv.group.server.check_costs import ChecksInFlight, weight_of
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.server.feature_levels import FeatureLevelUpgrader
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.index_costs import index_weight
from shardkv.group.server.key_expiry import KeyExpirer
from shardkv.group.server.key_index.index import KeyIndex
from shardkv.group.server.node_services import NodeServices, always
from shardkv.group.server.range_fairness import RangeFairness, Writer
from shardkv.group.server.transfer_source import TransferSource
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.limits import HOLD_SECONDS, KIB, MIB, VALUE_BYTES_MAX
from shardkv.protocol import (
    hinted_codec,
    index_writes,
    migration,
    range_codec,
    range_delete_codec,
    two_phase_codec,
)
from shardkv.protocol.command_codec import NEWEST_FORMAT, encode
from shardkv.protocol.commands import (
    Addition,
    Batch,
    BatchWrite,
    Check,
    CheckKind,
    ClientRequest,
    Commit,
    DeleteRange,
    Finish,
    HintedWrite,
    IndexStep,
    Mutation,
    Op,
    OpenSession,
    OpenSessionFor,
    Prepare,
    RenewTtls,
    Reserve,
    TransactionId,
    unlocks_keys,
)
from shardkv.protocol.indexes import CATALOG, ENTRY, INDEX_ROWS, decode_catalog, prefix_of, row_head
from shardkv.protocol.kv import (
    FailureReason,
    Frame,
    Get,
    GetTtl,
    GetWithTtl,
    Leader,
    Operation,
    Proposal,
    Reply,
    Result,
    Status,
    TtlResult,
    TtlRow,
)
from shardkv.protocol.ttl_codec import keys_keeping_ttl, oldest_format
from shardkv.routing import Routing
from shardkv.types import LOCKED, NO_TRANSFER, Answer, Code

_BAD_COMMAND = Answer(Code.BAD_COMMAND)
# Every frame needs these. A lookup in an enum class costs as much as a function call.
_ANSWERED: Final = Status.ANSWERED
_NOT_LEADER: Final = FailureReason.NOT_LEADER
_UNKNOWN: Final = FailureReason.UNKNOWN
_RANGE: Final = CheckKind.RANGE
_WRONG_GROUP: Final = Code.WRONG_GROUP
_new: Final = tuple.__new__  # half the cost of a NamedTuple's constructor


class ProposalFilter:
    """Rejects commands before they are proposed to the group's Raft log.

    Shard ownership and key locks are checked here only to save log space; the state machine checks
    them again on apply. Key-to-shard routing and free disk space are checked only here. The filter
    also rejects commands above the group's feature level, defers `Prepare` while a backup starts,
    and lets older requests on a range go first (`reservations.py`). Each replica has one instance.

    Args:
        replica: Provides the rows that the state machine has applied.
    """

    def __init__(self, machine: StoreMachine, routing: Routing, replica: Replica) -> None:
        self._machine = machine
        self._routing = routing
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self.fairness = RangeFairness(machine, lambda: replica.store.reader, self._loop.time)
        self._reservations = self.fairness.reservations
        self._paused_until = 0.0  # loop time in seconds
        self.on_prepare: Callable[[TransactionId], None] | None = None
        """Called for each `Prepare` that arrives, which shows that its client is alive."""

    def pause_transactions(self, seconds: float) -> None:
        """Block new cross-group transactions for `seconds` while a backup starts."""
        self._paused_until = self._loop.time() + seconds

    def check(self, command: ClientRequest, *, has_disk_space: bool = True) -> Result | None:
        """Return the rejection for a command, or None if it may be proposed.

        Args:
            has_disk_space: Whether there is enough free disk space for client writes.
        """
        machine = self._machine
        if isinstance(command, Mutation):
            if self._routing(command.key) != command.shard or command.shard >= machine.nshards:
                return _BAD_COMMAND
            if command.key.startswith(INDEX_ROWS):
                return _BAD_COMMAND
            if (
                has_disk_space
                and machine.can_fast_admit(command.shard)
                and self._reservations.is_idle
            ):
                return None  # the common case
        elif (
            command.shard >= machine.nshards
            or not self._is_routed_correctly(command)
            or not index_writes.are_allowed(command, machine.nshards)
        ):
            return _BAD_COMMAND
        refusal = machine.check_ownership(command.shard)
        if refusal is not None:
            return machine.with_owner_hint(refusal, command.shard)
        if machine.level < NEWEST_FORMAT and machine.level < _format_of(command):
            # A member that does not support the format would stop.
            return Answer(Code.FEATURE_LEVEL_TOO_LOW, (machine.level,))
        if isinstance(command, Reserve):
            return self.fairness.reserve(command)
        if isinstance(command, Prepare):
            if self.on_prepare is not None:
                self.on_prepare(command.id)
            if self._loop.time() < self._paused_until:
                return LOCKED  # only new parts are deferred; existing ones can still finish
        if isinstance(command, Mutation | HintedWrite | Batch | DeleteRange | Commit | Prepare):
            conflict = self._check_conflicts(command)
            if conflict is not None and machine.is_fresh(self._replica.store.reader, command):
                return conflict
        if isinstance(command, DeleteRange) and machine.is_unsafe_at_level(
            self._replica.store.reader, command
        ):
            return Answer(Code.FEATURE_LEVEL_TOO_LOW, (machine.level,))
        if has_disk_space:
            return None
        if isinstance(command, IndexStep):  # A cleanup frees space.
            head = row_head(ENTRY, command.prefix) + command.id
            is_allowed = head not in machine.shards[command.shard].indexes.by_head
        else:
            is_allowed = is_allowed_when_disk_full(command) and not self._adds_an_index(command)
        return None if is_allowed else FailureReason.DISK_FULL

    def _adds_an_index(self, command: ClientRequest) -> bool:
        """Return whether a command would start a build, which a full disk could not continue."""
        if not isinstance(command, Commit | Prepare):
            return False
        for shard, _, writes in command.parts if isinstance(command, Commit) else [command.part]:
            for write in writes:
                prefix = prefix_of(write.key) if write.key.startswith(CATALOG) else None
                if prefix is None or not isinstance(write, BatchWrite) or not self.serves(shard):
                    continue
                existing = self._machine.shards[shard].indexes.by_head
                written = decode_catalog(prefix, write.value if write.op is Op.PUT else None)
                if any(index.head not in existing for index in written):
                    return True
        return False

    def serves(self, shard: ShardId) -> bool:
        """Return whether `shard` is valid and served by this group."""
        return shard < self._machine.nshards and self._machine.serves(shard)

    def _check_conflicts(self, command: Writer) -> Answer | None:
        """Return a new command's rejection for a missing shard, a reservation or a lock, if any."""
        if isinstance(command, Commit):
            for part in command.parts[1:]:
                if not self._machine.serves(part.shard):
                    return Answer(Code.SHARD_NOT_LOCAL, (part.shard,))
        if self.fairness.is_relevant(command):
            if not self._machine.is_fresh(self._replica.store.reader, command):
                return None  # A duplicate must not leave a reservation that nobody ends.
            if (deferral := self.fairness.check(command)) is not None:
                return deferral
        if isinstance(command, Mutation | Batch | Commit):
            return None if self._machine.passes_lock_check(command) else LOCKED
        return None

    def _is_routed_correctly(self, command: ClientRequest) -> bool:
        """Return whether every key of a command routes to the shard named for it."""
        match command:
            case Batch():
                return self._all_route_to(command.shard, command.writes)
            case Prepare():
                return self._all_route_to(command.shard, command.writes) and self._all_route_to(
                    command.shard, command.checks
                )
            case Commit():
                nshards = self._machine.nshards
                for shard, checks, writes in command.parts:
                    if shard >= nshards or not self._all_route_to(shard, writes):
                        return False
                    if checks and not self._all_route_to(shard, checks):
                        return False
                return True
            case HintedWrite():
                return self._routing(command.key) == command.shard
            case RenewTtls():
                return all(self._routing(key) == command.shard for key, _ in command.keys)
            case _:
                return True

    def _all_route_to(self, shard: int, keyed: Sequence[BatchWrite | Addition | Check]) -> bool:
        for each in keyed:
            # A range check applies to the keys of whichever shard it is sent to.
            if each[0] is not _RANGE and self._routing(each.key) != shard:
                return False
        return True


def _format_of(command: ClientRequest) -> int:
    """Return a command's format, which is the feature level that a group needs to accept it."""
    if isinstance(command, Commit | Prepare | RenewTtls):
        return oldest_format(command)
    if isinstance(command, HintedWrite):
        return hinted_codec.FORMAT
    if isinstance(command, DeleteRange):
        return range_delete_codec.format_of(command)
    if isinstance(command, Reserve | IndexStep):
        return range_codec.FORMAT
    if isinstance(command, OpenSessionFor):
        return 1  # users require format 4 on every node, and older nodes are then rejected
    return 1 if isinstance(command, Mutation | Batch | OpenSession) else two_phase_codec.FORMAT


def is_allowed_when_disk_full(command: ClientRequest) -> bool:
    """Return whether a command frees space, uses almost none, or releases key locks."""
    if unlocks_keys(command):
        return True
    if isinstance(command, Commit):
        return all(_are_all_deletes(part.writes) for part in command.parts)
    if isinstance(command, Batch | Prepare):
        return _are_all_deletes(command.writes)
    return not (isinstance(command, Mutation | HintedWrite) and command.op is not Op.DELETE)


def _opens_session(proposal: Proposal) -> bool:
    """A session holds no data, and a client needs one to learn why its write is rejected."""
    return isinstance(proposal.command, OpenSession | OpenSessionFor)


def _are_all_deletes(writes: Sequence[BatchWrite | Addition]) -> bool:
    """A change of a catalog counts as a delete, so that an index can be dropped."""
    return all(
        isinstance(write, BatchWrite) and (write.op is Op.DELETE or write.key.startswith(CATALOG))
        for write in writes
    )


class IncomingShardWaiters:
    """The shards that are about to be installed here, and the requests waiting for them."""

    def __init__(self) -> None:
        self.requests = 0
        """The number of client frames that have waited here since startup."""
        self._shards: dict[ShardId, asyncio.Event] = {}

    def __bool__(self) -> bool:
        return bool(self._shards)

    def hold(self, shard: ShardId) -> None:
        """Start holding requests for a shard whose source was asked to freeze it."""
        self._shards.setdefault(shard, asyncio.Event())

    def release(self, shard: ShardId) -> None:
        """Release a shard's requests, because its install is done or delayed indefinitely."""
        event = self._shards.pop(shard, None)
        if event is not None:
            event.set()

    def release_all(self) -> None:
        """Release all requests, because this replica is no longer the leader."""
        for shard in list(self._shards):
            self.release(shard)

    async def wait(self, shards: Iterable[ShardId]) -> None:
        """Wait until none of the shards is held, or for at most `HOLD_SECONDS`."""
        events = [self._shards[shard] for shard in dict.fromkeys(shards) if shard in self._shards]
        if not events:
            return
        self.requests += 1
        try:
            async with asyncio.timeout(HOLD_SECONDS):
                for event in events:
                    await event.wait()
        except TimeoutError:
            pass  # the rejection names the shard's source group


REPLY_BYTES_MAX: Final = 3 * MIB - 64 * KIB
"""Limit on the values in one reply.

The value that crosses the limit is still included. Even then, the reply and its envelope fit in a
message body.
"""
assert REPLY_BYTES_MAX + VALUE_BYTES_MAX + 64 * KIB <= BODY_BYTES_MAX


class GroupServer:
    """Serves the requests for one group from its replica on this node.

    Args:
        replica: The Raft replica, with `rsm` already attached.
        machine: The state machine of `rsm`.
        feed: The source of new configurations.
        routing: Maps keys to shards. It must match the routing of every clerk.
        has_disk_space: Returns whether this node and a majority of the group's voters have enough
            free disk space for client writes. Deletes are accepted regardless.
        full_members: Returns the responsive members, including this one, that are low on space.
        levels: Raises the group's feature level. If None, the level never rises.
        services: Provides the node's clocks. If None, the defaults are used.
    """

    def __init__(
        self,
        replica: Replica,
        rsm: GroupStateMachine,
        machine: StoreMachine,
        feed: ConfigFeed,
        routing: Routing,
        *,
        has_disk_space: Callable[[], bool] = always,
        full_members: Callable[[], Sequence[NodeId]] = tuple,
        levels: FeatureLevelUpgrader | None = None,
        services: NodeServices | None = None,
    ) -> None:
        self.replica = replica
        self.rsm = rsm
        self.machine = machine
        self.incoming = IncomingShardWaiters()
        self.has_disk_space = has_disk_space
        self.full_members = full_members
        self.has_import_headroom = True
        self.may_use_reserve_until = -inf
        """The loop time until which shards are pulled although members are low on space."""
        self.levels = levels
        self.operation_count = 0  # number of client operations received
        self._feed = feed
        self._loop = asyncio.get_running_loop()
        self._routing = routing
        self.proposal_filter = ProposalFilter(machine, routing, replica)
        self._fairness = self.proposal_filter.fairness
        self._checks = ChecksInFlight()
        services = services or NodeServices()
        self.is_durable = services.is_durable
        self.reading = services.metrics.admission.reading
        self._is_saturated = services.is_saturated
        self._uses_leases = replica.core.uses_leases
        self.key_index = KeyIndex(replica, rsm, machine, services.key_indexes)
        self.key_expirer = KeyExpirer(
            replica, rsm, machine, self._fairness, services.now, services.wall
        )
        rsm.listen_to_clocks(self.key_expirer.update_anchors)
        self.transfers = TransferSource(
            replica, rsm, machine, feed, rsm.notify_listeners, self.key_expirer.record_time
        )

    @property
    def routing(self) -> Routing:
        """The mapping from keys to shards."""
        return self._routing

    @property
    def has_current_uuid(self) -> bool:
        """Whether the group ID still refers to this replica's group, according to the latest view.

        If not, the group was recovered without this replica and may have lost state that is applied
        here.
        """
        uuid, view = self.machine.uuid, self._feed.view
        if uuid is None:
            return True  # groups have no UUIDs in this setup
        known = view.directory.groups.get(self.gid) if view is not None else None
        return known is not None and known.uuid == uuid

    @property
    def should_pull_shards(self) -> bool:
        """Whether incoming shards should be transferred now.

        A node exits when its disk is full, and every member stores what the leader pulls. Transfers
        therefore pause while any member is low on space, and the sources keep serving the shards.
        `migration/reserve.py` stops them earlier, and describes the exception.
        """
        if not self.has_import_headroom:
            return False
        return not self.full_members() or self._loop.time() < self.may_use_reserve_until

    def refresh_config(self, config_number: int) -> None:
        """Query the controller if this group has not applied `config_number` yet."""
        if config_number > self.machine.config_number:
            self._feed.refresh()

    @property
    def gid(self) -> GroupId:
        return self.machine.gid

    # Client requests

    async def handle_frame(
        self, frame: Frame, *, is_full: bool = False, caller: Caller = UNKNOWN_CALLER
    ) -> Reply:
        """Run the operations of a client's frame. Cancellation does not stop proposed writes.

        A blocking client sends one operation per frame, so the fixed cost of this method matters as
        much as its cost per operation. Steps that few frames need are in methods of their own.

        Args:
            is_full: Whether the node is at its limit and accepts only commands that unlock keys.
            caller: After its deadline, writes that had to wait are no longer proposed.
        """
        operations = frame.operations
        if self.incoming:
            await self.incoming.wait(self._shards_of(operations))
        if not self.rsm.is_leader:
            return Reply(Status.NOT_LEADER, self.machine.config_number, self.leader())
        self.refresh_config(frame.config_number)
        # Sample the epochs now as well: a shard that leaves before the reply may report a lower one
        # by then.
        epochs = self._epochs(operations) if frame.wants_epochs else None
        results: list[Result] = [_UNKNOWN] * len(operations)
        reads: list[int] = []
        writes: list[int] = []
        for at, operation in enumerate(operations):
            (writes if isinstance(operation, Proposal) else reads).append(at)

        proposals: list[Proposal] = []
        if writes:
            writes, proposals = self._admit(frame, writes, results, is_full)
        if proposals and self.machine.migrating_count and not frame.is_urgent:
            await self._throttle_writes(proposals)
        is_timed = frame.needs_clock or (frame.is_urgent and _has_finish(proposals))
        if is_timed:
            try:
                await self._prepare_clocks(proposals)
            except RaftError:  # none of the frame's operations has run
                return Reply(Status.NOT_LEADER, self.machine.config_number, self.leader())
        may_expire = not frame.is_urgent and caller.priority != CONTROL
        if proposals and may_expire and caller.deadline < self._loop.time():
            return Reply(Status.BUSY, self.machine.config_number)
        weights = None
        if self._may_have_weight(proposals):
            writes, proposals, weights = self._admit_checks(writes, proposals, results)
        is_urgent = frame.is_urgent
        proposed = self._propose(proposals, weights, is_timed, is_urgent) if proposals else None
        if reads:
            await self._serve_reads(frame, reads, results, caller)
        if proposed is not None:
            outcomes = await proposed
            is_durable = self.is_durable()  # If not, the results stay unknown.
            for index, at in enumerate(writes):
                if is_durable or _opens_session(proposals[index]):
                    results[at] = self._to_result(outcomes[index], proposals[index])

        # Finding the leader's address is expensive, and only a client that must retry needs it. In
        # the reply to a single read, it also tells a blocking client to use the followers.
        must_retry = _NOT_LEADER in results or _UNKNOWN in results
        should_spread = len(reads) == len(operations) == 1 and self._is_saturated()
        leader = self.leader() if must_retry or should_spread else None
        reply = _new(
            Reply, (_ANSWERED, self.machine.config_number, leader, tuple(results), 0, (), 0)
        )
        if epochs is not None:
            newest = tuple(map(max, epochs, self._epochs(operations)))
            reply = reply._replace(applied=self.replica.applied, epochs=newest)
        return reply

    def _admit(
        self, frame: Frame, writes: list[int], results: list[Result], is_full: bool
    ) -> tuple[list[int], list[Proposal]]:
        """Return the positions and proposals of the admitted writes; set the others' results."""
        has_disk_space, is_durable = self.has_disk_space(), self.is_durable()
        admitted: list[int] = []
        proposals: list[Proposal] = []
        for at in writes:
            proposal = frame.operations[at]
            assert isinstance(proposal, Proposal)
            refused = self.proposal_filter.check(proposal.command, has_disk_space=has_disk_space)
            if refused is None and not is_durable and not _opens_session(proposal):
                refused = FailureReason.DISK_FULL  # Released clients know no more specific reason.
            if refused is None and is_full and not unlocks_keys(proposal.command):
                refused = FailureReason.BUSY
            if refused is None:
                admitted.append(at)
                proposals.append(proposal)
            else:
                results[at] = refused
        return admitted, proposals

    def _may_have_weight(self, proposals: Sequence[Proposal]) -> bool:
        """Return whether any of the commands may check a range or do much work for indexes."""
        machine = self.machine
        for _, command in proposals:  # A generator would cost every frame more.
            if (type(command) is Commit or type(command) is Prepare) and command.ticket:
                return True
            if type(command) is Mutation and not machine.shards[command.shard].indexes.prefixes:
                continue  # the common case
            if type(command) is IndexStep or index_weight(machine, command, None):
                return True
        return False

    def _admit_checks(
        self, writes: list[int], proposals: list[Proposal], results: list[Result]
    ) -> tuple[list[int], list[Proposal], list[int]]:
        """Like `_admit`, for the limit on the weight in flight. Also return the weights."""
        admitted: list[int] = []
        kept: list[Proposal] = []
        weights: list[int] = []
        total = 0
        for at, proposal in zip(writes, proposals, strict=True):
            command = proposal.command
            fits = self._checks.has_capacity(total) or unlocks_keys(command)
            rows = self.replica.store.reader if fits else None  # A rejection reads nothing.
            weight = weight_of(command) + index_weight(self.machine, command, rows)
            if fits or not weight:
                admitted.append(at)
                kept.append(proposal)
                weights.append(weight)
                total += weight
            else:
                results[at] = FailureReason.BUSY
        return admitted, kept, weights

    async def _throttle_writes(self, proposals: Sequence[Proposal]) -> None:
        """Delay writes that a shard transfer in progress cannot keep up with."""
        sizes: list[tuple[ShardId, int]] = []
        for data, command in proposals:
            if isinstance(command, Commit):  # any of its shards may be the one that is moving
                shards = [part.shard for part in command.parts for _ in part.writes]
                sizes += [(shard, len(data) // len(shards)) for shard in shards]
            else:
                sizes.append((command.shard, len(data)))
        await self.transfers.throttle(sizes)

    def _propose(
        self,
        proposals: Sequence[Proposal],
        weights: Sequence[int] | None,
        is_timed: bool,
        is_urgent: bool,
    ) -> "asyncio.Future[list[object]]":
        """Submit the commands unchanged, except that those with a TTL get the shard's time."""
        commands: list[bytes] = []
        decoded: list[object] = []
        for proposal in proposals:
            command = self.key_expirer.add_timestamps(proposal) if is_timed else proposal.command
            commands.append(proposal.data if command is proposal.command else encode(command))
            decoded.append(command)
        if weights is None:
            return self.rsm.submit_frame(commands, decoded, urgent=is_urgent)
        outcomes = self.rsm.submit_frame(commands, decoded, urgent=is_urgent, weights=weights)
        return self._checks.track(outcomes, weights)

    def _to_result(self, outcome: object, proposal: Proposal) -> Result:
        """Convert an outcome of `ReplicatedStateMachine.submit_frame` to a client's result."""
        if isinstance(outcome, Answer):
            if not self._fairness.reservations.is_idle:
                self._fairness.on_applied(proposal.command, outcome)
            if outcome.code is _WRONG_GROUP:
                return self.machine.with_owner_hint(outcome, proposal.command.shard)
            return outcome
        if isinstance(outcome, Overloaded):
            return FailureReason.BUSY
        if isinstance(outcome, NotLeader | ReplicaStopped):
            return FailureReason.NOT_LEADER  # definitely not applied
        assert isinstance(outcome, OutcomeUnknown), outcome
        return FailureReason.UNKNOWN

    async def _prepare_clocks(self, proposals: Sequence[Proposal]) -> None:
        """Prepare to add timestamps to commands, and expire due keys whose TTL they would keep.

        Afterward, everything prepared under earlier leaders is applied here, so it is known which
        prepared parts set a TTL.

        Raises:
            RaftError: This replica is not the leader, or cannot confirm that it is.
        """
        await self.key_expirer.wait_ready()
        if keys := [key for proposal in proposals for key in keys_keeping_ttl(proposal.command)]:
            await self.key_expirer.expire_if_due(keys)

    def _shards_of(self, operations: Sequence[Operation]) -> list[ShardId]:
        return [
            each.command.shard if isinstance(each, Proposal) else self._routing(each.key)
            for each in operations
        ]

    def _epochs(self, operations: Sequence[Operation]) -> list[int]:
        """Return the current epochs of the operations' shards (`protocol/causal_tokens.py`)."""
        shards = shards_with_epochs(operations, self._shards_of(operations))
        nshards = self.machine.nshards
        return [self.machine.epoch(shard) if shard < nshards else 0 for shard in shards]

    def leader(self) -> Leader | None:
        """Return the current leader and its address, or None if this replica knows of none."""
        member = self.replica.leader
        if member is None:
            return None
        return Leader(member.node, self._feed.address(self.gid, member.node))

    async def _serve_reads(
        self, frame: Frame, reads: list[int], results: list[Result], caller: Caller
    ) -> None:
        """Wait for a read barrier, then set the results of the reads at these positions.

        Only a get that is alone in its frame may rely on a read lease, and thus on clocks. Several
        gets may be a transaction's snapshot (`shardkv/client/txn/snapshots.py`), and they share the
        cost of a ReadIndex round anyway. A get in a session does not use the lease either, which is
        how `ClientInternals.read_row` avoids it in a frame that all versions understand.
        """
        operations = frame.operations
        may_use_lease = self._uses_leases and len(operations) == 1 and not frame.wants_epochs
        try:
            if may_use_lease and isinstance(operations[0], Get):
                await self.rsm.read_with_lease()
            else:
                await self.rsm.read()
            step = partial(self._read_rows, operations, reads, results)
            due, bytes_left = await self.reading.run(step, caller)
        except (RaftError, Shed) as error:  # The first means that leadership was not confirmed.
            reason = FailureReason.BUSY if isinstance(error, Shed) else FailureReason.NOT_LEADER
            for at in reads:
                results[at] = reason
            return
        if due:
            await self.key_expirer.expire_if_due([(shard, query.key) for _, shard, query in due])
        for at, shard, query in due:
            found = self._get_ttl(self.replica.store.reader, shard, query)
            results[at], bytes_left = _fit_in_reply(found, bytes_left)

    def _read_rows(
        self, operations: Sequence[Operation], reads: list[int], results: list[Result]
    ) -> tuple[list[tuple[int, ShardId, GetTtl | GetWithTtl]], int]:
        """Set the results of the reads at these positions from the applied state.

        Returns:
            The TTL queries whose keys must first be expired, and the bytes left in the reply.
        """
        if self.rsm.stop_reason is not None:  # It may have applied only part of an entry.
            raise ReplicaStopped(self.rsm.stop_reason)
        rows = self.replica.store.reader
        bytes_left = REPLY_BYTES_MAX
        due: list[tuple[int, ShardId, GetTtl | GetWithTtl]] = []
        for at in reads:
            operation = operations[at]
            assert not isinstance(operation, Proposal)
            if bytes_left <= 0 and not isinstance(operation, GetTtl):
                results[at] = FailureReason.REPLY_FULL
                continue
            shard = self._routing(operation.key)
            if not isinstance(operation, Get):
                found = self._get_ttl(rows, shard, operation)
                # A key that is due is reported only after the attempt to expire it.
                if isinstance(found, Answer) or found.left_ms != 0:
                    results[at], bytes_left = _fit_in_reply(found, bytes_left)
                else:
                    due.append((at, shard, operation))
                continue
            result = self.machine.get(rows, shard, operation.key)
            if isinstance(result, Answer):
                result = self.machine.with_owner_hint(result, shard)
            else:
                if result.value is not None:
                    bytes_left -= len(result.value)
                if self.rsm.row_observer is not None:
                    self.rsm.row_observer.on_read(operation.key, result)
            results[at] = result
        return due, bytes_left

    def _get_ttl(
        self, rows: Reader, shard: ShardId, query: GetTtl | GetWithTtl
    ) -> TtlResult | TtlRow | Answer:
        """Return a key's remaining TTL, and its value if requested, from the applied state."""
        found: TtlResult | TtlRow | Answer
        if isinstance(query, GetWithTtl):
            found = self.key_expirer.row_with_ttl(rows, shard, query.key)
        else:
            found = self.key_expirer.remaining_ttl(shard, query.key)
        return self.machine.with_owner_hint(found, shard) if isinstance(found, Answer) else found

    # Requests from other groups

    def report_takeover(self, request: migration.TakeoverRequest) -> migration.TakeoverReply:
        """Report from the applied state whether this group has installed a shard."""
        if request.number > self.machine.config_number:
            self._feed.refresh()
        # A positive reply makes the source drop its copy, which may be the only one.
        is_live = self.rsm.stop_reason is None and self.has_current_uuid
        taken_over = is_live and self.machine.has_taken_over(request.shard, request.number)
        shard = request.shard
        # Report no transfer while pulls are paused, so that the source does not freeze the shard.
        is_pulling = shard < self.machine.nshards and self.should_pull_shards
        staged = self.machine.record(shard).transfer_id if is_pulling else NO_TRANSFER
        leader = self.leader() if is_live else None
        address = "" if leader is None else leader.address
        return migration.TakeoverReply(taken_over, self.machine.config_number, staged, address)


def _has_finish(proposals: Sequence[Proposal]) -> bool:
    return any(type(proposal.command) is Finish for proposal in proposals)


def shards_with_epochs(operations: Sequence[Operation], shards: Sequence[ShardId]) -> list[ShardId]:
    """Return the shards whose epochs a reply carries, one per operation or transaction part."""
    found: list[ShardId] = []
    for operation, shard in zip(operations, shards, strict=True):
        if isinstance(operation, Proposal) and isinstance(operation.command, Commit):
            found += [part.shard for part in operation.command.parts]
        else:
            found.append(shard)
    return found


def _fit_in_reply(result: Result, bytes_left: int) -> tuple[Result, int]:
    """Return a TTL query's result or `REPLY_FULL`, and the bytes that then remain in the reply."""
    if not isinstance(result, TtlRow) or not result.value:
        return result, bytes_left
    return result if bytes_left > 0 else FailureReason.REPLY_FULL, bytes_left - len(result.value)
