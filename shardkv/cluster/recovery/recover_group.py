"""Unsafe recovery: re-create a group from a surviving replica after it has lost its quorum.

Every step can be interrupted and run again. The decision is recorded in the controller's log, so a
second `apply` finds the new UUID and the chosen node there and resumes.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Final

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.core.membership import IDS_SKIPPED
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.client import ControllerClient
from shardctrler.commands import Recover
from shardctrler.errors import ShardCtrlerError
from shardctrler.machine import VERSIONS_SKIPPED
from shardctrler.old_settings import restore_command
from shardctrler.setting_types import ClusterSettings
from shardctrler.settings import settings_command
from shardctrler.types import (
    CONTROLLER,
    RETIRED,
    ConfigNumber,
    GroupMember,
    View,
)
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.recovery.assessment import (
    RecoveryRefused,
    choose_survivor,
    decided_survivor,
    sole_leader,
)
from shardkv.cluster.recovery.controller_history import (
    MissedChanges,
    find_missing_history,
    newest_users,
)
from shardkv.cluster.recovery.survivors import PAUSE_SECONDS, RPC_SECONDS, STEP_SECONDS, Survivors
from shardkv.errors import Unavailable
from shardkv.protocol.admin import SUPERSEDED, Empty
from shardkv.protocol.recovery import (
    RECREATE_GROUP,
    RETIRE,
    SURVIVOR,
    GroupRecreated,
    RecreateGroup,
    RetireReplica,
    SurvivingReplica,
    SurvivorQuery,
)
from shardkv.util.text import quoted

UUID_BYTES: Final = 16


class RecoveryProcedure(Survivors):
    """The procedure that creates a new group from the survivors of one that lost its quorum.

    Args:
        rng: The source of UUIDs. It must be unpredictable and must not repeat.
    """

    def __init__(
        self,
        transport: Transport,
        nodes: Mapping[str, str],
        rng: Random,
        progress: Callable[[str], None],
    ) -> None:
        super().__init__(transport, nodes, progress)
        self._rng = rng

    async def apply(
        self,
        client: ControllerClient,
        gid: int,
        *,
        directories: Sequence[SurvivingReplica] = (),
        although_former: bool = False,
        deadline: float,
    ) -> tuple[str, ConfigNumber]:
        """Re-create a group from its best surviving replica.

        Args:
            although_former: Whether to use replicas that predate an earlier recovery if the newer
                group has no survivors. All writes to the newer group are then lost.

        Returns:
            The node on which the group was re-created, and the number of the configuration that
            records it (0 for the controller group).

        Raises:
            RecoveryRefused: A quorum is alive, no replica survives, or a node that is not running
                has a longer log.
            ChangeRefused, ShardCtrlerError: A controller request failed.
            Unavailable: The decision is committed but the recovery timed out. Call `apply` again to
                resume.
        """
        if gid == CONTROLLER:
            node = await self._apply_controller(client, directories, although_former, deadline)
            return node, ConfigNumber(0)
        view = await client.newest()
        record = view.directory.groups.get(GroupId(gid))
        if record is None or record.uuid == RETIRED:
            raise RecoveryRefused(f"the controller has no record of group {gid}")
        found = await self.plan(gid, record, directories)
        decided = decided_survivor(found.survivors, record)
        if decided is None:
            choice = choose_survivor(found, although_former=although_former)
            uuid = GroupUuid(self._rng.randbytes(UUID_BYTES))
            member = GroupMember(NodeId(choice.node), self._nodes[choice.node])
            number = await client.change(
                Recover(GroupId(gid), record.uuid, uuid, member), expect=view.config.number
            )
            self._progress(f"configuration {number}: group {gid} now has UUID {uuid.hex()[:8]}")
        else:
            choice = decided
            uuid = record.uuid
            number = view.config.number
            self._progress(f"resuming: group {gid} will be re-created on {choice.node}")
        await self._bootstrap_survivor(choice, uuid)
        await self._wait_for_group(gid, choice.node, uuid, number, deadline)
        return choice.node, number

    async def _apply_controller(
        self,
        client: ControllerClient,
        directories: Sequence[SurvivingReplica],
        although_former: bool,
        deadline: float,
    ) -> str:
        """Recover the controller group, on the operator's authority alone.

        No other group can confirm this decision. Once re-created, the controller serves clients and
        issues the next configuration number, so all the history it missed must be available
        beforehand and is restored immediately. If the command is interrupted in between, the
        controller has a leader that is unaware of the missing history. The next `apply` detects
        this (`_restore_history`).
        """
        found = await self.plan(CONTROLLER, None, directories)
        leader = next((one.node for one in found.survivors if one.leads), "")
        if leader and await self.resume_controller_recovery(client):
            return leader
        choice = choose_survivor(found, although_former=although_former)
        check_history(choice, await self.missed_configs(found))
        uuid = GroupUuid(self._rng.randbytes(UUID_BYTES))
        await self._bootstrap_survivor(choice, uuid)
        await self._wait_for_group(CONTROLLER, choice.node, uuid, 0, deadline)
        await self._restore_history(client, None)
        return choice.node

    async def resume_controller_recovery(self, client: ControllerClient) -> bool:
        """Resume a controller recovery that was interrupted after the group was re-created.

        Returns:
            Whether there was anything left to do.

        Raises:
            RecoveryRefused: The superseded group also has a leader, which the client might reach.
        """
        found, _ = await self.find_survivors(CONTROLLER)
        leader = sole_leader(CONTROLLER, found)
        if leader is None:
            return False
        try:
            return await self._restore_history(client, leader)
        except ShardCtrlerError:  # A leader that has lost its quorum cannot respond.
            return False

    async def _restore_history(
        self, client: ControllerClient, leader: SurvivingReplica | None
    ) -> bool:
        """Restore the history that the nodes know and the survivor lacked.

        A newly re-created controller is always updated once, even if nothing is missing, because it
        must skip numbers that may already have been issued. The setting `recoveries` then records
        that this was done, so that the next `apply` detects an interruption.

        Args:
            leader: The leader of a group that may already have been updated, or None if the group
                was just re-created.

        Returns:
            Whether the controller was updated.
        """
        view = await client.newest()
        missing = await find_missing_history(self._transport, self._addresses, view)
        new_leader = leader or sole_leader(CONTROLLER, (await self.find_survivors(CONTROLLER))[0])
        # A group that has assigned 1,000 replica IDs on its own may be updated once too often,
        # which only skips more numbers.
        recoveries = new_leader.replica // IDS_SKIPPED if new_leader is not None else 0
        stored = await client.access()
        known = await newest_users(self._transport, self._addresses)
        is_current = not missing and stored.version >= known.version
        is_complete = (view.directory.settings.recoveries or 0) >= recoveries
        if is_current and leader is not None and is_complete:
            return False
        directory = view.directory if missing.directory is None else missing.directory
        configs = missing.configs or (view.config,)
        # Each lost `RestoreConfig` skipped session numbers, so skip at least as often again.
        lost_skips = (directory.version - view.directory.version) // VERSIONS_SKIPPED
        extra_skips = lost_skips - len(configs)
        for config in (*configs, *configs[-1:] * extra_skips):
            newest = await client.change(restore_command(View(config, directory)))
            if missing.configs:
                self._progress(f"restored configuration {newest} from other nodes")
        # Write the table after `RestoreConfig`, so that its version exceeds all lost versions.
        # Write it even if no responding node has a newer one: an unresponsive node may, and would
        # otherwise keep using it forever.
        users = known if known.version > stored.version else stored
        if users.version:
            await client.set_access(users.table, expected=stored.version)
            self._progress(f"restored version {users.version} of the user table, the newest known")
        completed = ClusterSettings(recoveries=recoveries)
        await client.update_settings(lambda view: settings_command(view, completed), None)
        return True

    async def _bootstrap_survivor(self, choice: SurvivingReplica, uuid: GroupUuid) -> None:
        command = RecreateGroup(
            choice.gid,
            choice.boot,
            choice.uuid,
            choice.replica,
            choice.last_index,
            choice.last_term,
            uuid,
        )
        await self._call(choice.node, RECREATE_GROUP, command, GroupRecreated, STEP_SECONDS)
        self._progress(f"re-created group {choice.gid} on {choice.node}")

    async def _wait_for_group(
        self, gid: int, node: str, uuid: bytes, number: int, deadline: float
    ) -> None:
        """Wait until the group has a leader and has reached the configuration that records it."""
        operator = Operator(self._transport, {node: self._nodes[node]})
        loop = asyncio.get_running_loop()
        while True:
            status = (await operator.observe())[node]
            replica = status.replica(gid) if status is not None else None
            leads = replica is not None and replica.uuid == uuid and replica.leads
            if leads and replica is not None and replica.config_number >= number:
                return
            if loop.time() > deadline:
                raise Unavailable(
                    f"the recovery of group {gid} is committed, but {node} has not reached "
                    f"configuration {number} yet and may be waiting for another group; see "
                    "`shardkv status`"
                )
            await asyncio.sleep(PAUSE_SECONDS)

    async def add_voters(self, gid: int, nodes: Sequence[str], *, deadline: float) -> None:
        """Add voters on these nodes, deleting their replicas of the superseded group.

        Raises:
            RecoveryRefused: The superseded group also still has a leader.
            Unavailable: The group has no leader, or the deadline passed.
        """
        found, _ = await self.find_survivors(gid)
        leader = sole_leader(gid, found)
        if leader is None:
            raise Unavailable(f"group {gid} has no leader")
        for one in found:
            if one.node in nodes and one.uuid != leader.uuid:
                await self._delete_replica(one)
        spec = GroupSpec(gid, (leader.node, *(node for node in nodes if node != leader.node)))
        operator = Operator(self._transport, {node: self._nodes[node] for node in spec.nodes})
        await operator.bootstrap_groups([spec], deadline=deadline, progress=self._progress)

    async def retire(self, gid: int, node: str, *, dry_run: bool = False) -> bool:
        """Delete a node's replica of a superseded group, and return whether there was one.

        Args:
            dry_run: Only check, without deleting anything.

        Raises:
            RecoveryRefused: The node is unknown.
            Refused: The replica belongs to the current group.
            RpcError: The node did not respond.
        """
        if node not in self._nodes:
            known = ", ".join(sorted(self._nodes))
            raise RecoveryRefused(f"unknown node {quoted(node)}; known nodes: {known}")
        query = SurvivorQuery(gid)
        try:
            found = await self._call(node, SURVIVOR, query, SurvivingReplica, RPC_SECONDS)
        except Refused as error:
            if error.code == "NOT_FOUND":
                return False
            raise
        if not dry_run:
            await self._delete_replica(found)
        elif found.stopped != SUPERSEDED:
            raise RecoveryRefused(
                f"the replica of group {gid} on {node} is not known to be superseded"
            )
        return True

    async def _delete_replica(self, former: SurvivingReplica) -> None:
        gid = former.gid
        retire = RetireReplica(gid, former.boot, former.uuid, former.replica)
        await self._call(former.node, RETIRE, retire, Empty, STEP_SECONDS)
        self._progress(f"{former.node}: deleted its replica of the superseded group {gid}")


def check_history(choice: SurvivingReplica, missed: MissedChanges | None) -> None:
    """Raise `RecoveryRefused` if the survivor's missing configurations cannot all be restored."""
    if missed is None:
        raise RecoveryRefused(
            f"{choice.node} did not report which configurations it has; nothing was changed"
        )
    if missed.unavailable:
        numbers = ", ".join(str(number) for number in missed.unavailable)
        raise RecoveryRefused(
            f"no responding node has configuration {numbers}, but later ones are in use; "
            "nothing was changed. Start the nodes that are down and run the command again"
        )
