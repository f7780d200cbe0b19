"""The `admin.*` RPCs: node status, group bootstrap, replica creation and membership changes.

These actions happen only on an explicit command, never in response to a Raft message. Each command
that creates something names the process incarnation that it is meant for (`boot`). A delayed
command therefore has no effect on a node that has restarted since, possibly with an empty disk.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Final

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.core.membership import members
from raft.disk.log_store import ReplicaRecord, ReplicaRefused
from raft.errors import MembershipBusy, MembershipRefused, NotLeader, RaftError, TransferRefused
from raft.host.host import Host
from raft.host.replica import Replica
from raft.types import (
    NO_REPLICA,
    EntryId,
    GroupId,
    GroupUuid,
    NodeId,
    ReplicaId,
)
from shardctrler.types import CONTROLLER
from shardkv.cluster.admin.replica_moves import quorum_risk
from shardkv.cluster.healing.heartbeats import member_statuses
from shardkv.cluster.healing.slow_disks import disk_speed
from shardkv.diagnosis.health import STALL_SECONDS
from shardkv.group.server.service import StoreService
from shardkv.node.assembly import GroupServices
from shardkv.node.placement_guard import check_placement
from shardkv.protocol import admin
from shardkv.protocol.admin import (
    AGE_MS_MAX,
    SUPERSEDED,
    Ack,
    ChangeMembers,
    CreateGroup,
    CreateReplica,
    Empty,
    GroupCreated,
    MemberChangeStarted,
    NodeStatus,
    ReplicaStatus,
    TransferLeadership,
    rpc_handler,
)
from shardkv.protocol.fields import GID_MAX
from shardkv.protocol.monitoring import (
    PROBE,
    REPORT,
    SET_MOVE_BUDGET,
    DebtReport,
    NodeReport,
    Probed,
    ReportRequest,
    SetMoveBudget,
)

log = logging.getLogger("shardkv.admin_service")

COMMIT_SECONDS: Final = 4.0
"""How long to wait for a membership change to commit before telling the caller to check again."""
POLL_SECONDS: Final = 0.005

AddStatistics = Callable[[NodeReport, ReportRequest], Awaitable[NodeReport]]


class AdminService:
    """Serves the `admin.*` RPCs of one node.

    Args:
        details: Returns the node's status without its replicas, which this service adds.
        boot: Identifies this incarnation of the node.
        rng: Generates UUIDs and incarnation numbers. It must be unpredictable and never repeat.
        siblings: See `NodeReport.siblings`.
        add_statistics: Completes a report with what only the node's process knows.
    """

    def __init__(
        self,
        details: Callable[[], NodeStatus],
        boot: int,
        host: Host,
        groups: GroupServices,
        rng: Random,
        siblings: Sequence[str] = (),
        add_statistics: AddStatistics | None = None,
    ) -> None:
        self._details = details
        self._boot = boot
        self._host = host
        self._groups = groups
        self._rng = rng
        self._siblings = tuple(siblings)
        self._add_statistics = add_statistics
        self._creating = asyncio.Lock()

    def serve(self, transport: Transport) -> None:
        """Register the RPC handlers on `transport`."""
        transport.serve(admin.STATUS, rpc_handler(Empty, self.status))
        transport.serve(REPORT, rpc_handler(ReportRequest, self._report))
        transport.serve(SET_MOVE_BUDGET, rpc_handler(SetMoveBudget, self._set_move_budget))
        transport.serve(PROBE, rpc_handler(Empty, self._probe))
        transport.serve(admin.CREATE_GROUP, rpc_handler(CreateGroup, self.create_group))
        transport.serve(admin.CREATE_REPLICA, rpc_handler(CreateReplica, self.create_replica))
        transport.serve(admin.CHANGE_MEMBERS, rpc_handler(ChangeMembers, self.change_members))
        transport.serve(admin.TRANSFER, rpc_handler(TransferLeadership, self.transfer_leadership))

    async def status(self, _: Empty) -> NodeStatus:
        """Return the node's status from local state only."""
        return self.full_status()

    def full_status(self) -> NodeStatus:
        """Return the node's status, including that of its replicas."""
        replicas = tuple(
            self._replica_status(replica) for _, replica in sorted(self._host.replicas.items())
        )
        return self._details()._replace(replicas=replicas)

    async def _report(self, request: ReportRequest) -> NodeReport:
        report = node_progress(self._host, self._groups.service)
        report = report._replace(siblings=self._siblings, moves=self._groups.moves())
        return await self._add_statistics(report, request) if self._add_statistics else report

    async def _set_move_budget(self, request: SetMoveBudget) -> NodeReport:
        if not 1 <= request.percent <= 100:
            raise Refused("INVALID_ARGUMENT", "the move budget must be from 1 to 100 percent")
        self._groups.service.throttle.budget.percent = request.percent
        return await self._report(ReportRequest())

    async def _probe(self, _: Empty) -> Probed:
        async def probe(replica: Replica) -> int | None:
            try:
                async with asyncio.timeout(STALL_SECONDS):
                    await replica.probe()
            except RaftError, TimeoutError:
                return None
            return replica.gid

        # A probe writes a few bytes, which must not use up the reserve of a full disk.
        replicas = self._host.replicas.values() if self._host.has_disk_space() else ()
        passed = await asyncio.gather(*map(probe, replicas))
        return Probed(tuple([gid for gid in passed if gid is not None]))

    async def create_group(self, command: CreateGroup) -> GroupCreated:
        """Bootstrap a group with this node as its only voter, under a new, durable UUID.

        If the group already exists here, return its UUID.
        """
        self._check_boot_id(command.boot)
        if command.gid > GID_MAX:
            raise Refused("INVALID_ARGUMENT", f"gid must be between 0 and {GID_MAX}")
        gid = GroupId(command.gid)
        if gid != CONTROLLER:  # Before the controller exists, no node can be cordoned.
            await check_placement(self._groups.client, [self._host.node])
        async with self._creating:
            for record in self._host.records():
                if record.gid == gid:
                    return GroupCreated(record.uuid)
            uuid = GroupUuid(self._rng.randbytes(16))
            try:
                await self._host.bootstrap_group(gid, uuid, self._rng.getrandbits(63))
            except ReplicaRefused as error:  # dropped here, so the group exists elsewhere
                raise Refused("ALREADY_EXISTS", str(error)) from None
            await self._groups.start(gid)
        log.info("group bootstrapped", extra={"gid": gid, "uuid": uuid.hex()})
        return GroupCreated(uuid)

    async def create_replica(self, command: CreateReplica) -> Ack:
        """Create an empty replica with an ID that the group's log has just assigned."""
        self._check_boot_id(command.boot)
        gid, uuid = GroupId(command.gid), GroupUuid(command.uuid)
        record = ReplicaRecord(gid, uuid, ReplicaId(command.replica), self._rng.getrandbits(63))
        await check_placement(self._groups.client, [self._host.node])
        async with self._creating:
            existing = next((held for held in self._host.records() if held.gid == gid), None)
            if existing is not None and (existing.uuid, existing.replica) == (uuid, record.replica):
                return Ack()
            if existing is not None:
                await self._delete_old_replica(existing, uuid)
            try:
                await self._host.create_replica(record)
            except ReplicaRefused as error:
                raise Refused("ALREADY_EXISTS", str(error)) from None
            await self._groups.start(gid)
        log.info("replica created", extra={"gid": gid, "replica": record.replica})
        return Ack()

    async def _delete_old_replica(self, existing: ReplicaRecord, uuid: GroupUuid) -> None:
        """Delete the local replica so that one with another ID can replace it.

        This is allowed only if the replica never participated in its group, and so has made no
        promises, or if the controller has reported that its group ID now refers to a different
        group (`recovery/service.py`).
        """
        replica = self._host.replicas.get(existing.gid)
        superseded = replica is not None and replica.stop_reason == SUPERSEDED
        blank = (superseded and existing.uuid != uuid) or (
            replica is not None
            and replica.core.term == 0
            and replica.core.log.last.index == 0
            and replica.applied == 0
        )
        if not blank:
            raise Refused(
                "ALREADY_EXISTS",
                f"this node already holds replica {existing.replica} of group {existing.gid}, "
                "which has participated in the group and cannot be replaced",
            )
        await self._host.drop_replica(existing.gid)

    async def change_members(self, command: ChangeMembers) -> MemberChangeStarted:
        """Start a membership change.

        New nodes join as learners and are promoted once they have caught up. Only then are the
        given voters removed. The call returns the new replica IDs when the first entry of the
        change is committed, and the rest proceeds automatically.

        A rejected change has no effect. The code is FAILED_PRECONDITION if the change is not
        allowed, and ABORTED if it should be retried later.
        """
        if command.add:
            nodes = [node for node, _ in command.add]
            await self._groups.check_new_members(GroupId(command.gid), nodes)
            await check_placement(self._groups.client, nodes)
        replica = self._require_replica(command.gid, command.uuid)
        if not replica.is_leader:
            raise Refused("ABORTED", str(NotLeader(replica.leader)))
        remove = [ReplicaId(id) for id in command.remove]
        membership = replica.core.membership
        voting = {member.id for member in (*membership.voters, *membership.outgoing)}
        if command.learners and not voting.isdisjoint(remove):
            # The learner was promoted before this request arrived, so it would remove a live voter.
            raise Refused(
                "ABORTED", "a learner to be removed has become a voter; check the status and retry"
            )
        self._check_quorum(replica, len(command.add), remove)
        first = membership.next_id
        add = [(NodeId(node), address) for node, address in command.add]
        try:
            entry = replica.change_members(add=add, remove=remove)
        except (NotLeader, MembershipBusy) as error:
            raise Refused("ABORTED", str(error)) from None
        except MembershipRefused as error:
            raise Refused("FAILED_PRECONDITION", str(error)) from None
        await self._wait_for_commit(replica, entry)
        ids = tuple(range(first, first + len(add)))
        # Check the committed membership: an ID from a truncated entry may go to another node.
        committed = members(replica.core.log.membership_at(replica.core.commit))
        learners = {member.id: member.node for member in committed.values()}
        if [learners.get(ReplicaId(id)) for id in ids] != [node for node, _ in add]:
            raise Refused(
                "ABORTED",
                "another membership change was committed first; check the status and retry",
            )
        return MemberChangeStarted(ids)

    def _check_quorum(self, replica: Replica, adding: int, remove: Sequence[ReplicaId]) -> None:
        """Reject a change that would leave the group without a quorum of live voters.

        A voter counts as live if it has responded to this leader within an election timeout.
        """
        core = replica.core
        voters = core.membership.voters
        remaining = [member.id for member in voters if member.id not in remove]
        if not remaining or (len(remaining) == len(voters) and not adding):
            return  # the voters do not change, or another check rejects the change
        active_since = asyncio.get_running_loop().time() - core.config.election_seconds_max
        # For each replica that may be live, whether it has responded in this term.
        responded = {replica.id: True}
        for id, progress in core.progress.items():
            if progress.last_contact >= active_since and not progress.lost_data:
                responded[id] = progress.acked_round > 0
        count = len(remaining) + adding
        reason = quorum_risk(count, sum(responded.get(id, False) for id in remaining) + adding)
        if reason and not quorum_risk(count, sum(id in responded for id in remaining) + adding):
            raise Refused(
                "ABORTED",
                "the leader was just elected and does not know yet which members are alive",
            )
        if reason:
            raise Refused("FAILED_PRECONDITION", f"{reason} in group {replica.gid}")

    async def _wait_for_commit(self, replica: Replica, entry: EntryId) -> None:
        try:
            async with asyncio.timeout(COMMIT_SECONDS):
                while replica.applied < entry.index:
                    if replica.core.term != entry.term or not replica.is_leader:
                        raise Refused(
                            "ABORTED",
                            "leadership was lost during the membership change; check the "
                            "status and retry",
                        )
                    await asyncio.sleep(POLL_SECONDS)
        except TimeoutError:
            raise Refused(
                "ABORTED",
                "the membership change was not committed in time; check the status and retry",
            ) from None

    async def transfer_leadership(self, command: TransferLeadership) -> Ack:
        """Transfer leadership to another voter, and return once this replica has stepped down.

        The response does not identify the new leader, so the caller must check.
        """
        replica = self._require_replica(command.gid, command.uuid)
        term = replica.core.term
        try:
            replica.transfer_leadership(ReplicaId(command.replica))
        except NotLeader as error:
            raise Refused("ABORTED", str(error)) from None
        except TransferRefused as error:
            raise Refused("FAILED_PRECONDITION", str(error)) from None
        while replica.is_leader and replica.core.term == term:
            if replica.core.transfer_target == NO_REPLICA:
                raise Refused("ABORTED", "timed out transferring leadership to the target")
            await asyncio.sleep(POLL_SECONDS)
        return Ack()

    def _check_boot_id(self, boot: int) -> None:
        if boot != self._boot:
            raise Refused(
                "ABORTED",
                "the node restarted after this request was made; check the status and retry",
            )

    def _require_replica(self, gid: int, uuid: bytes) -> Replica:
        replica = self._host.replicas.get(GroupId(gid))
        if replica is None:
            raise Refused("NOT_FOUND", f"this node has no replica of group {gid}")
        if replica.record.uuid != uuid:
            raise Refused("FAILED_PRECONDITION", f"group {gid} has a different UUID on this node")
        return replica

    def _replica_status(self, replica: Replica) -> ReplicaStatus:
        core, gid = replica.core, replica.gid
        membership = core.membership
        all_members = (*membership.learners, *membership.voters)
        leader = replica.leader if replica.has_leader_contact else None
        return ReplicaStatus(
            gid=gid,
            uuid=replica.record.uuid,
            replica=replica.id,
            role=core.role.value,
            stopped=replica.stop_reason or "",
            term=core.term,
            leader=leader.node if leader is not None else "",
            commit=core.commit,
            applied=replica.applied,
            last=core.log.last.index,
            log_bytes=self._host.log_bytes(gid),
            voters=member_statuses(membership.voters),
            outgoing=member_statuses(membership.outgoing),
            learners=member_statuses(membership.learners),
            config_number=self._groups.config_number(gid),
            shards=self._groups.shards(gid),
            lost=member_statuses(one for one in all_members if one.id in core.lost_replicas),
            promote=membership.promote,
            leaving=membership.leaving,
            membership_at=core.log.membership_index,
            next_id=membership.next_id,
            age_ms=int(min(1000 * replica.lag_seconds, AGE_MS_MAX)),
        )


def node_progress(host: Host, service: StoreService | None = None) -> NodeReport:
    """Return the evidence for the health diagnosis that `NodeStatus` lacks.

    Args:
        service: Needed only for warnings. Readiness does not depend on it.
    """
    led = [replica for replica in host.replicas.values() if replica.is_leader]
    waits = [(replica.gid, int(1000 * replica.measure_log_wait())) for replica in led]
    return NodeReport(
        int(host.has_disk_space()),
        tuple(waits),
        disk=disk_speed(host),
        is_shedding=int(service is not None and service.metrics.admission.is_shedding),
        pacing=DebtReport() if service is None else service.pacer.reason,
    )
