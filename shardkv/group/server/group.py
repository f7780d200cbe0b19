"""The server for one group's replica: it runs clients' frames and answers other groups.

A write passes the admission checks (`admission/`) and is proposed unchanged; the state machine
decides its result. Concurrent reads share one read barrier (ReadIndex). After it, the reads of a
frame are served from one state, without yielding to the event loop (`StoreMachine.get`). Only the
leader accepts client frames, but any replica serves shard transfers to other groups.

Two kinds of requests are delayed before admission, for a bounded time: requests for a shard that is
about to be installed here (`incoming_shards.py`), and writes that an outgoing transfer cannot
keep up with (`transfer_source.py`).
"""

import asyncio
from collections.abc import Callable, Sequence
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
from shardkv.common.limits import KIB, MIB, VALUE_BYTES_MAX
from shardkv.common.routing import Routing
from shardkv.common.types import NO_TRANSFER, Answer, Code
from shardkv.group.server.admission.proposal_filter import ProposalFilter
from shardkv.group.server.admission.weights import WeightLimit, may_have_weight
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.server.feature_levels import FeatureLevelUpgrader
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.incoming_shards import IncomingShardWaiters
from shardkv.group.server.key_expiry import KeyExpirer
from shardkv.group.server.node_services import NodeServices, always
from shardkv.group.server.transfer_source import TransferSource
from shardkv.group.server.version_raiser import VersionRaiser
from shardkv.group.server.wall_clocks import WallClocks
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol import migration
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Commit, Finish, OpenSession, OpenSessionFor, unlocks_keys
from shardkv.protocol.kv import (
    FailureReason,
    Frame,
    Get,
    GetTtl,
    GetVersioned,
    Leader,
    Operation,
    Proposal,
    Reply,
    Result,
    Status,
    TtlQuery,
    TtlResult,
    TtlRow,
)

# Every frame needs these. A lookup in an enum class costs as much as a function call.
_ANSWERED: Final = Status.ANSWERED
_NOT_LEADER: Final = FailureReason.NOT_LEADER
_UNKNOWN: Final = FailureReason.UNKNOWN
_WRONG_GROUP: Final = Code.WRONG_GROUP
_new: Final = tuple.__new__  # half the cost of a NamedTuple's constructor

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
        routing: Maps keys to shards. It must match the routing of every client.
        has_disk_space: Returns whether this node and a majority of the group's voters have enough
            free disk space for client writes. Deletes are accepted regardless.
        full_members: Returns the responsive members, including this one, that are low on space.
        levels: Raises the group's feature level. If None, the level never rises.
        wall_clocks: Tells the time of day. If None, TTLs do not count downtime.
        versions: Raises the versions after a possible rollback. If None, they are never raised.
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
        wall_clocks: WallClocks | None = None,
        versions: VersionRaiser | None = None,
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
        self.versions = versions
        self.operation_count = 0  # number of client operations received
        self._feed = feed
        self._loop = asyncio.get_running_loop()
        self.routing = routing
        self.proposal_filter = ProposalFilter(
            machine,
            routing,
            lambda: replica.store.reader,
            lambda: 0 if levels is None else levels.cluster_level,
        )
        self._fairness = self.proposal_filter.fairness
        self._weights = WeightLimit(machine, replica)
        services = services or NodeServices()
        self.is_durable = services.is_durable
        self.reading = services.metrics.admission.reading
        self._is_saturated = services.is_saturated
        self._uses_leases = replica.core.uses_leases
        self.key_expirer = KeyExpirer(
            replica, rsm, machine, self._fairness, services.now, wall_clocks
        )
        rsm.listen_to_clocks(self.key_expirer.update_anchors)
        self.transfers = TransferSource(
            replica, rsm, machine, feed, rsm.notify_listeners, self.key_expirer.record_time
        )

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
            if self._must_catch_up() and not await self._catch_up():
                return Reply(Status.NOT_LEADER, self.machine.config_number, self.leader())
            writes, proposals = self._admit(frame, writes, results, is_full)
        if proposals and self.machine.migrating_count and not frame.is_urgent:
            await self._throttle_writes(proposals)
        is_timed = frame.needs_clock or (frame.is_urgent and _has_finish(proposals))
        keeping = self.key_expirer.may_be_due(proposals)
        if is_timed or keeping:
            try:
                await self._prepare_clocks(keeping)
            except RaftError:  # none of the frame's operations has run
                return Reply(Status.NOT_LEADER, self.machine.config_number, self.leader())
        may_expire = not frame.is_urgent and caller.priority != CONTROL
        if proposals and may_expire and caller.deadline < self._loop.time():
            return Reply(Status.BUSY, self.machine.config_number)
        weights = None
        if may_have_weight(self.machine, proposals):
            writes, proposals, weights = self._weights.admit(writes, proposals, results)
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
            newest = tuple(map(max, epochs, self._epochs(operations), strict=True))
            reply = reply._replace(applied=self.replica.applied, epochs=newest)
        elif reads and type(operations[0]) is GetVersioned:
            reply = reply._replace(applied=self.replica.applied)
        return reply

    def _must_catch_up(self) -> bool:
        versions = self.versions
        return (versions is not None and versions.is_needed()) or self.key_expirer.is_behind()

    async def _catch_up(self) -> bool:
        """Raise the versions and count the downtime. Return whether writes may be admitted."""
        if self.versions is not None and self.versions.is_needed():
            await self.versions.raise_versions()
            if self.versions.is_needed():
                return False
        try:
            if self.key_expirer.is_behind():
                await self.key_expirer.wait_ready()
        except RaftError:
            return False
        return True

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
                refused = FailureReason.DISK_FULL  # To a client, damaged files count as that.
            if refused is None and is_full and not unlocks_keys(proposal.command):
                refused = FailureReason.BUSY
            if refused is None:
                admitted.append(at)
                proposals.append(proposal)
            else:
                results[at] = refused
        return admitted, proposals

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
        return self._weights.track(outcomes, weights)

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

    async def _prepare_clocks(self, keeping: Sequence[tuple[ShardId, bytes]]) -> None:
        """Prepare to add timestamps to commands, and expire due keys whose TTL they would keep.

        Afterward, everything prepared under earlier leaders is applied here, so it is known which
        prepared parts set a TTL.

        Raises:
            RaftError: This replica is not the leader, or cannot confirm that it is.
        """
        await self.key_expirer.wait_ready()
        if keeping:
            await self.key_expirer.expire_if_due(keeping)
            await self.key_expirer.wait_ready()

    def _shards_of(self, operations: Sequence[Operation]) -> list[ShardId]:
        return [
            each.command.shard if isinstance(each, Proposal) else self.routing(each.key)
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
        how `ClientInternals.read_row` avoids it.
        """
        operations = frame.operations
        may_use_lease = self._uses_leases and len(operations) == 1 and not frame.wants_epochs
        try:
            if may_use_lease and isinstance(operations[0], Get):
                await self.rsm.read_with_lease()
            else:
                await self.rsm.read()
            if self.key_expirer.is_behind():
                await self.key_expirer.wait_ready()
            step = partial(self._read_rows, operations, reads, results)
            if due := await self.reading.run(step, caller):
                await self.key_expirer.expire_if_due(due)
                step()  # All rows of a frame must come from one state.
        except (RaftError, Shed) as error:  # The first means that leadership was not confirmed.
            reason = FailureReason.BUSY if isinstance(error, Shed) else FailureReason.NOT_LEADER
            for at in reads:
                results[at] = reason

    def _read_rows(
        self, operations: Sequence[Operation], reads: list[int], results: list[Result]
    ) -> list[tuple[ShardId, bytes]]:
        """Set the results of the reads at these positions from the applied state.

        Returns:
            The keys of TTL queries that are due. They must be expired and then read again.
        """
        if self.rsm.stop_reason is not None:  # It may have applied only part of an entry.
            raise ReplicaStopped(self.rsm.stop_reason)
        rows = self.replica.store.reader
        bytes_left = REPLY_BYTES_MAX
        due: list[tuple[ShardId, bytes]] = []
        for at in reads:
            operation = operations[at]
            assert not isinstance(operation, Proposal)
            if bytes_left <= 0 and not isinstance(operation, GetTtl):
                results[at] = FailureReason.REPLY_FULL
                continue
            shard = self.routing(operation.key)
            if not isinstance(operation, Get):
                found = self._get_ttl(rows, shard, operation)
                results[at], bytes_left = _fit_in_reply(found, bytes_left)
                if not isinstance(found, Answer) and found.left_ms == 0:
                    due.append((shard, operation.key))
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
        return due

    def _get_ttl(
        self, rows: Reader, shard: ShardId, query: TtlQuery
    ) -> TtlResult | TtlRow | Answer:
        """Return a key's remaining TTL, and its value if requested, from the applied state."""
        found: TtlResult | TtlRow | Answer
        if isinstance(query, GetTtl):
            found = self.key_expirer.remaining_ttl(shard, query.key)
        else:
            found = self.key_expirer.row_with_ttl(rows, shard, query.key)
        if type(query) is GetVersioned and type(found) is TtlRow:
            if found.value is None:
                found = _new(TtlRow, (None, self.machine.shards[shard].highest_deleted, None))
            elif not query.value:
                found = _new(TtlRow, (b"", found.version, found.left_ms))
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


def _opens_session(proposal: Proposal) -> bool:
    """A session holds no data, and a client needs one to learn why its write is rejected."""
    return isinstance(proposal.command, OpenSession | OpenSessionFor)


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
