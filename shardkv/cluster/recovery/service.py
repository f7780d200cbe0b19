"""The node side of disaster recovery: report surviving replicas and re-create groups from them.

Replicas are re-created or deleted only on an operator's explicit command, and each step is
confirmed with the controller. A replica becomes the first member of the group `new_uuid` only if
the controller's log maps the group ID to `new_uuid` on this node. If two commands target different
survivors, one of them therefore fails that check and has no effect.

The controller group itself has no higher authority, so it is re-created on the operator's word
alone. Its superseded replicas are recognized by the replica IDs on other nodes
(`SurvivingReplica.descends_from`).
"""

import asyncio
import logging
from typing import Final, Protocol

from labrpc.errors import Refused
from labrpc.transport import Address, Transport
from raft.errors import LOST_DATA, NEEDS_REPLACEMENT, StopReplica
from raft.host.background import cancel_and_wait, start_background_task, start_supervised_task
from raft.host.host import Host
from raft.host.replica import Replica
from raft.types import NO_REPLICA, GroupId, GroupUuid
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import CONTROLLER, View
from shardkv.cluster.recovery.replay import ReplicaAdvanced
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.protocol.admin import SUPERSEDED, Empty, rpc_handler
from shardkv.protocol.recovery import (
    RECREATE_GROUP,
    RETIRE,
    SHARD_STATES,
    SURVIVOR,
    GroupRecreated,
    RecreateGroup,
    RetireReplica,
    ShardStates,
    ShardStatesQuery,
    SurvivingReplica,
    SurvivorQuery,
    voters_of,
)

log = logging.getLogger("shardkv.recovery_service")

CONTROLLER_SECONDS: Final = 5.0
SURVIVOR_QUERY_SECONDS: Final = 1.0
ALONE_SECONDS, LEADS_SECONDS = 2.0, 10.0
"""How often a controller replica checks for a successor group: without a leader, and as leader."""
INSTALLING_SECONDS: Final = 0.05
PAUSE_SECONDS: Final = 1.0


class Groups(Protocol):
    """The node's operations on its replicas."""

    async def recreate_group(self, gid: GroupId, uuid: GroupUuid) -> None:
        """Durably convert a replica into the first member of a new group, and start it."""
        ...

    async def retire(self, gid: GroupId) -> None:
        """Stop a replica and durably delete it."""
        ...

    async def redirect_controller_calls(self) -> None:
        """Redirect clients to other nodes after the local controller replica was superseded."""
        ...

    async def shard_states(self, gid: GroupId, *, whole: bool) -> ShardStates | None:
        """Return a local replica's shard states, as applied or, if `whole`, after its whole log."""
        ...


class RecoveryService:
    """The handler of a node's `recover.*` RPCs. It also stops superseded replicas.

    Args:
        boot: The boot ID of this process, which commands must match.
        client: The controller client.
        feed: The source of configuration updates.
    """

    def __init__(
        self,
        host: Host,
        groups: Groups,
        client: ControllerClient,
        feed: ConfigFeed,
        boot: int,
    ) -> None:
        self._host = host
        self._groups = groups
        self._client = client
        self._feed = feed
        self._boot = boot
        self._transport: Transport | None = None
        self._change_lock = asyncio.Lock()
        self._superseded_task: asyncio.Task[None] | None = None
        self._successor_task: asyncio.Task[None] | None = None

    def serve(self, transport: Transport) -> None:
        """Register the RPC handlers and start checking for superseded replicas."""
        self._transport = transport
        transport.serve(SURVIVOR, rpc_handler(SurvivorQuery, self._handle_survivor_query))
        transport.serve(SHARD_STATES, rpc_handler(ShardStatesQuery, self._handle_shard_states))
        transport.serve(RECREATE_GROUP, rpc_handler(RecreateGroup, self._handle_recreate))
        transport.serve(RETIRE, rpc_handler(RetireReplica, self._handle_retire))
        self._feed.listen(self._on_config_update)
        self._successor_task = start_supervised_task(
            self._poll_for_successors, "a superseded controller replica may keep running"
        )

    async def close(self) -> None:
        await cancel_and_wait(self._superseded_task, self._successor_task)

    # Queries

    async def _handle_survivor_query(self, request: SurvivorQuery) -> SurvivingReplica:
        replica = self._host.replicas.get(GroupId(request.gid))
        if replica is None:
            raise Refused("NOT_FOUND", f"this node has no replica of group {request.gid}")
        core = replica.core
        leader = replica.leader
        return SurvivingReplica(
            node=self._host.node,
            boot=self._boot,
            gid=replica.gid,
            uuid=replica.record.uuid,
            replica=replica.id,
            term=core.term,
            last_index=core.log.last.index,
            last_term=core.log.last.term,
            commit=core.commit,
            applied=replica.applied,
            leads=int(replica.is_leader),
            leader=leader.node if leader is not None else "",
            stopped=replica.stop_reason or "",
            voters=voters_of(core.membership.voters),
            outgoing=voters_of(core.membership.outgoing),
        )

    async def _handle_shard_states(self, request: ShardStatesQuery) -> ShardStates:
        gid = GroupId(request.gid)
        try:
            shard_states = await self._groups.shard_states(gid, whole=bool(request.whole))
        except ReplicaAdvanced:
            raise Refused(
                "ABORTED", f"this node's replica of group {gid} has advanced; retry"
            ) from None
        except StopReplica as error:
            raise Refused("FAILED_PRECONDITION", str(error)) from None
        if shard_states is None:
            raise Refused("NOT_FOUND", f"this node has no replica of group {gid}")
        return shard_states

    # Commands

    async def _handle_recreate(self, command: RecreateGroup) -> GroupRecreated:
        gid, uuid = GroupId(command.gid), GroupUuid(command.new_uuid)
        if len(uuid) != 16:
            raise Refused("INVALID_ARGUMENT", "a UUID must be 16 bytes")
        async with self._change_lock:
            replica = self._require_replica(gid, command.boot, command.uuid, command.replica, uuid)
            if replica.record.uuid == uuid:
                return GroupRecreated(replica.id)  # a retry of a completed command
            if gid != CONTROLLER:
                await self._confirm_with_controller(gid, uuid)
            self._check_unchanged(replica, command)
            replica.stop("it is being re-created as a new group by recovery")
            log.warning(
                "re-creating group %d from this node's replica with UUID %s", gid, uuid.hex()
            )
            await self._groups.recreate_group(gid, uuid)
            return GroupRecreated(self._host.replicas[gid].id)

    def _require_replica(
        self, gid: GroupId, boot: int, uuid: bytes, id: int, new: bytes = b""
    ) -> Replica:
        if boot != self._boot:
            raise Refused("ABORTED", "this node has restarted in the meantime; retry")
        replica = self._host.replicas.get(gid)
        if replica is None:
            raise Refused("NOT_FOUND", f"this node has no replica of group {gid}")
        if replica.record.uuid == new:
            return replica
        if (replica.record.uuid, replica.id) != (uuid, id):
            raise Refused("ABORTED", f"this node holds a different replica of group {gid}; retry")
        return replica

    async def _confirm_with_controller(self, gid: GroupId, uuid: GroupUuid) -> None:
        record = (await self._newest_view()).directory.groups.get(gid)
        if record is None or record.uuid != uuid:
            raise Refused(
                "FAILED_PRECONDITION", f"the controller has a different UUID for group {gid}"
            )
        if [member.node for member in record.members] != [self._host.node]:
            raise Refused(
                "FAILED_PRECONDITION", f"the controller chose another node to re-create group {gid}"
            )

    async def _newest_view(self) -> View:
        try:
            return await self._client.newest(timeout=CONTROLLER_SECONDS)
        except ShardCtrlerError as error:
            raise Refused(
                "UNAVAILABLE", f"cannot confirm the request with the controller: {error}"
            ) from None

    def _check_still_here(self, replica: Replica) -> None:
        """Check that the replica was not removed or replaced while the controller was queried.

        Self-healing, another operator or the group itself may have done so.
        """
        if self._host.replicas.get(replica.gid) is not replica:
            raise Refused(
                "ABORTED", f"this node holds a different replica of group {replica.gid}; retry"
            )

    def _check_unchanged(self, replica: Replica, command: RecreateGroup) -> None:
        """Check that the replica matches the command. Do not await between this and stopping it."""
        self._check_still_here(replica)
        core = replica.core
        if replica.stop_reason not in (None, SUPERSEDED, LOST_DATA):
            raise Refused("FAILED_PRECONDITION", f"the replica has stopped: {replica.stop_reason}")
        if replica.installing:
            raise Refused("ABORTED", "the replica is installing a snapshot; retry")
        if replica.stop_reason is None and (replica.is_leader or core.leader != NO_REPLICA):
            raise Refused(
                "FAILED_PRECONDITION", f"group {replica.gid} has a leader and needs no recovery"
            )
        if core.log.last != (command.last_index, command.last_term):
            raise Refused("ABORTED", "the replica's log has changed in the meantime; retry")

    async def _handle_retire(self, command: RetireReplica) -> Empty:
        gid = GroupId(command.gid)
        async with self._change_lock:
            replica = self._require_replica(gid, command.boot, command.uuid, command.replica)
            if gid == CONTROLLER:
                requests = (self._has_successor_at(to, replica) for to in self._client.endpoints)
                if not any(await asyncio.gather(*requests)):
                    raise Refused(
                        "FAILED_PRECONDITION",
                        "no responding node has a newer incarnation of group 0",
                    )
            else:
                record = (await self._newest_view()).directory.groups.get(gid)
                if record is None or record.uuid == replica.record.uuid:
                    raise Refused(
                        "FAILED_PRECONDITION", f"this replica of group {gid} is not superseded"
                    )
            self._check_still_here(replica)
            log.warning("deleting replica %d of group %d at an operator's request", replica.id, gid)
            await self._groups.retire(gid)
        return Empty()

    async def _has_successor_at(self, to: Address, replica: Replica) -> bool:
        """Return whether a node reports a replica that supersedes this one."""
        assert self._transport is not None, "serve() must be called first"
        request = SurvivorQuery(replica.gid)
        survivor = await try_call(
            self._transport, to, SURVIVOR, SurvivingReplica, request, seconds=SURVIVOR_QUERY_SECONDS
        )
        return survivor is not None and survivor.descends_from(replica.record.uuid, replica.id)

    # Superseded replicas

    def _on_config_update(self) -> None:
        """On a configuration update, check whether a local replica's group has been superseded."""
        is_running = self._superseded_task is not None and not self._superseded_task.done()
        if not is_running and any(self._has_other_uuid(gid) for gid in self._host.replicas):
            self._superseded_task = start_background_task(
                self._stop_superseded(), "replicas of superseded groups may keep running"
            )

    def _has_other_uuid(self, gid: GroupId) -> bool:
        replica, view = self._host.replicas[gid], self._feed.view
        record = view.directory.groups.get(gid) if view is not None else None
        return (
            record is not None
            and record.uuid != replica.record.uuid
            and _can_be_superseded(replica)
        )

    async def _stop_superseded(self) -> None:
        """Stop the replicas of superseded groups.

        The cached view may be older than a replica that was just created. The replicas are
        therefore listed first and then checked with a linearizable controller read. That is
        sufficient because a new UUID is in the controller's log before its first replica exists.
        """
        replicas = {
            gid: replica for gid, replica in self._host.replicas.items() if gid != CONTROLLER
        }
        while True:
            try:
                view = await self._client.newest(timeout=CONTROLLER_SECONDS)
                break
            # Retry, since no further update may trigger this check.
            except ShardCtrlerError as error:
                log.info("cannot check whether a group was recovered: %s", error)
                await asyncio.sleep(PAUSE_SECONDS)
        for gid, replica in sorted(replicas.items(), key=lambda item: item[1].installing):
            record = view.directory.groups.get(gid)
            if record is not None and record.uuid != replica.record.uuid:
                # A replica stopped during a snapshot installation would never finish it, and cannot
                # be re-created until it has.
                while replica.installing and replica.stop_reason is None:  # noqa: ASYNC110
                    await asyncio.sleep(INSTALLING_SECONDS)
                _stop_replica(replica)

    # No directory records the current UUID of the controller group itself. If a quorum of a
    # superseded controller came back, it would serve alongside the new one and issue configuration
    # numbers twice. A controller replica that is the leader or knows no leader therefore polls the
    # known nodes. One replica of a later group is sufficient evidence, even if that group currently
    # has no leader, because it shows that an operator has decided. Polling starts with the process,
    # so prompt responses arrive before an election can finish. Known limitation: a quorum that was
    # partitioned rather than lost keeps serving until it reaches such a node.

    async def _poll_for_successors(self) -> None:
        while True:
            replica = self._host.replicas.get(CONTROLLER)
            if (
                replica is not None
                and _can_be_superseded(replica)
                and (replica.is_leader or replica.stop_reason or replica.core.leader == NO_REPLICA)
            ):
                nodes = self._client.endpoints
                await asyncio.gather(*(self._stop_if_superseded(to, replica) for to in nodes))
            leads = replica is not None and replica.is_leader
            await asyncio.sleep(LEADS_SECONDS if leads else ALONE_SECONDS)

    async def _stop_if_superseded(self, to: Address, replica: Replica) -> None:
        """Handle one node's response independently, without waiting for nodes that are down."""
        if await self._has_successor_at(to, replica) and _can_be_superseded(replica):
            _stop_replica(replica)
            await self._groups.redirect_controller_calls()


def _can_be_superseded(replica: Replica) -> bool:
    return replica.stop_reason in (None, *NEEDS_REPLACEMENT)


def _stop_replica(replica: Replica) -> None:
    log.warning("group %d: stopping replica %d: %s", replica.gid, replica.id, SUPERSEDED)
    replica.stop(SUPERSEDED)
    if replica.stop_reason in NEEDS_REPLACEMENT:  # No group waits for its repair any longer.
        replica.stop_reason = SUPERSEDED
