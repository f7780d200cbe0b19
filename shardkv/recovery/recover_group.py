"""An operator's way out when a majority is lost: asks every node, decides, tells the controller.

Each step may be cut off and begun again. What was decided stands in the controller's log: a second
`apply` finds the new uuid there, and the node where the group is to be born, and goes on from that.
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
from shardctrler.commands import Adopt, Recover
from shardctrler.errors import ShardCtrlerError
from shardctrler.recovery_marker import has_recovery_marker, skips_lost, with_recovery_marker
from shardctrler.types import (
    CONTROLLER,
    RETIRED,
    ConfigNumber,
    GroupMember,
    View,
)
from shardkv.admin.bootstrap import GroupSpec
from shardkv.admin.operator import Operator
from shardkv.errors import Unavailable
from shardkv.protocol.admin import SUPERSEDED
from shardkv.protocol.recovery import (
    LEFT,
    REBIRTH,
    RETIRE,
    AskLeft,
    Rebirth,
    Reborn,
    Retire,
    Retired,
    SurvivingReplica,
)
from shardkv.recovery.assessment import (
    RecoveryRefused,
    choose_survivor,
    decided_survivor,
    sole_leader,
)
from shardkv.recovery.controller_history import MissedChanges, find_missing_history, newest_users
from shardkv.recovery.survivors import ASK_SECONDS, PAUSE_SECONDS, STEP_SECONDS, Survivors
from shardkv.util.text import quoted

UUID_BYTES: Final = 16


class Recoverer(Survivors):
    """Makes a new group of what is left of one that lost its majority.

    Args:
        nodes: Node name -> where it takes clients' calls; every node, also those that are down.
        rng: Draws uuids: a source that nobody can guess or repeat.
        progress: Told each thing that was done.
    """

    def __init__(
        self,
        transport: Transport,
        nodes: Mapping[str, str],
        rng: Random,
        progress: Callable[[str], None],
    ) -> None:
        super().__init__(transport, nodes)
        self._rng = rng
        self._progress = progress

    async def apply(
        self,
        client: ControllerClient,
        gid: int,
        *,
        directories: Sequence[SurvivingReplica] = (),
        although_former: bool = False,
        deadline: float,
    ) -> tuple[str, ConfigNumber]:
        """Make a new group of what is left of one that lost its majority.

        Args:
            although_former: Whether to go on from a group that was recovered before, if nothing is
                left of the newer one. What was written to the newer one is lost then.

        Returns:
            The node where the new group was born, and the configuration that names it (0 for the
            controller's group).

        Raises:
            RecoveryRefused: a majority lives, nothing is left, or more is left elsewhere.
            ChangeRefused, ShardCtrlerError: by the controller.
            Unavailable: it is decided, but not finished in time; another `apply` goes on.
        """
        if gid == CONTROLLER:
            node = await self._apply_controller(client, directories, although_former, deadline)
            return node, ConfigNumber(0)
        view = await client.newest()
        record = view.directory.groups.get(GroupId(gid))
        if record is None or record.uuid == RETIRED:
            raise RecoveryRefused(f"the controller has no record of group {gid}")
        found = await self.plan(gid, record, directories)
        decided = decided_survivor(found.left, record)
        if decided is None:
            choice = choose_survivor(found, although_former=although_former)
            uuid = GroupUuid(self._rng.randbytes(UUID_BYTES))
            member = GroupMember(NodeId(choice.node), self._nodes[choice.node])
            number = await client.change(
                Recover(GroupId(gid), record.uuid, uuid, member), expect=view.config.number
            )
            self._progress(f"configuration {number}: group {gid} now has UUID {uuid.hex()[:8]}")
        else:
            choice, uuid, number = decided, record.uuid, view.config.number
            self._progress(f"resuming: group {gid} will be re-created on {choice.node}")
        await self._bootstrap_survivor(choice, uuid)
        await self._come_to(gid, choice.node, uuid, number, deadline)
        return choice.node, number

    async def _apply_controller(
        self,
        client: ControllerClient,
        directories: Sequence[SurvivingReplica],
        although_former: bool,
        deadline: float,
    ) -> str:
        """The same for the controller's group. Nobody is above it, so the operator's word stands
        alone.

        Once the group is born it answers clients, and gives the next number to whatever they ask
        for. So all that it has missed must be at hand before, and it is taught that at once. If
        this is cut off between the two, there is a group that leads and does not know what it
        lacks: the next `apply` finds that out (`_take_over`).
        """
        found = await self.plan(CONTROLLER, None, directories)
        leader = next((one.node for one in found.left if one.leads), "")
        if leader and await self.caught_up(client):
            return leader
        choice = choose_survivor(found, although_former=although_former)
        check_history(choice, await self.missed(found))
        uuid = GroupUuid(self._rng.randbytes(UUID_BYTES))
        await self._bootstrap_survivor(choice, uuid)
        await self._come_to(CONTROLLER, choice.node, uuid, 0, deadline)
        await self._take_over(client, None)
        return choice.node

    async def caught_up(self, client: ControllerClient) -> bool:
        """Finish an `apply` of the controller's group that was cut off after the birth; returns
        whether there was anything left to do.

        Raises:
            RecoveryRefused: the former group leads, too, and may be the one that the client asks.
        """
        found, _ = await self.left(CONTROLLER)
        leader = sole_leader(CONTROLLER, found)
        if leader is None:
            return False
        try:
            return await self._take_over(client, leader)
        except ShardCtrlerError:  # a leader that has lost its majority cannot answer
            return False

    async def _take_over(self, client: ControllerClient, leader: SurvivingReplica | None) -> bool:
        """Teach the controller what nodes know and its survivor did not; returns whether there was
        anything to teach. A group that was just born is told something in any case, once: there are
        numbers that it must not give again.

        Args:
            leader: Of a group that may have been told before; None: the group was born just now.
        """
        view = await client.newest()
        lacks = await find_missing_history(self._transport, self._addresses, view)
        born = leader or sole_leader(CONTROLLER, (await self.left(CONTROLLER))[0])
        # A group that has given a thousand ids by itself may be told once too often: it skips more.
        births = born.replica // IDS_SKIPPED if born is not None else 0
        kept, heard = await client.access(), await newest_users(self._transport, self._addresses)
        knows_all = not lacks and kept.version >= heard.version
        if knows_all and leader is not None and has_recovery_marker(view.directory, births):
            return False
        directory = view.directory if lacks.directory is None else lacks.directory
        configs = lacks.configs or (view.config,)
        again = skips_lost(view.directory, directory) - len(configs)
        for config in (*configs, *configs[-1:] * again):
            newest = await client.change(Adopt(View(config, directory)))
            if lacks.configs:
                self._progress(f"restored configuration {newest} from other nodes")
        # After `Adopt`, so that its version is above all that were lost. It is put even if no node
        # that answers has a newer one: a silent node may, and would go by that for ever.
        users = heard if heard.version > kept.version else kept
        if users.version:
            await client.set_access(users.table, expected=kept.version)
            self._progress(f"restored version {users.version} of the user table, the newest known")
        view = await client.newest()
        await client.change(
            Adopt(View(view.config, with_recovery_marker(view.directory, births)))
        )  # it is done
        return True

    async def _bootstrap_survivor(self, choice: SurvivingReplica, uuid: GroupUuid) -> None:
        command = Rebirth(
            choice.gid,
            choice.boot,
            choice.uuid,
            choice.replica,
            choice.last_index,
            choice.last_term,
            uuid,
        )
        await self._ask(choice.node, REBIRTH, command, Reborn, STEP_SECONDS)
        self._progress(f"re-created group {choice.gid} on {choice.node}")

    async def _come_to(
        self, gid: int, node: str, uuid: bytes, number: int, deadline: float
    ) -> None:
        """Wait until the group leads and serves, which it does once it has come to the
        configuration that names it."""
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

    async def grow(self, gid: int, nodes: Sequence[str], *, deadline: float) -> None:
        """Give the group its voters on these nodes. What they hold of the former group is deleted.

        Raises:
            RecoveryRefused: the former group still has a leader, too.
            Unavailable: the group has no leader, or does not grow in time.
        """
        found, _ = await self.left(gid)
        leader = sole_leader(gid, found)
        if leader is None:
            raise Unavailable(f"group {gid} has no leader")
        for one in found:
            if one.node in nodes and one.uuid != leader.uuid:
                await self._delete(one)
        wish = GroupSpec(gid, (leader.node, *(node for node in nodes if node != leader.node)))
        operator = Operator(self._transport, {node: self._nodes[node] for node in wish.nodes})
        await operator.grow([wish], deadline=deadline, progress=self._progress)

    async def retire(self, gid: int, node: str, *, dry_run: bool = False) -> bool:
        """Delete what a node holds of a former group; returns whether there is anything.

        Args:
            dry_run: Look, and delete nothing.

        Raises:
            RecoveryRefused: the node is not known.
            Refused: the group lives, and this is its replica.
            RpcError: the node does not answer.
        """
        if node not in self._nodes:
            known = ", ".join(sorted(self._nodes))
            raise RecoveryRefused(f"unknown node {quoted(node)}; known nodes: {known}")
        try:
            found = await self._ask(node, LEFT, AskLeft(gid), SurvivingReplica, ASK_SECONDS)
        except Refused as error:
            if error.code == "NOT_FOUND":
                return False
            raise
        if not dry_run:
            await self._delete(found)
        elif found.stopped != SUPERSEDED:
            raise RecoveryRefused(
                f"the replica of group {gid} on {node} is not known to be superseded"
            )
        return True

    async def _delete(self, former: SurvivingReplica) -> None:
        gid = former.gid
        retire = Retire(gid, former.boot, former.uuid, former.replica)
        await self._ask(former.node, RETIRE, retire, Retired, STEP_SECONDS)
        self._progress(f"{former.node}: deleted its replica of the superseded group {gid}")


def check_history(choice: SurvivingReplica, missed: MissedChanges | None) -> None:
    """Raises RecoveryRefused: the controller cannot be taught all that it would have missed."""
    if missed is None:
        raise RecoveryRefused(
            f"{choice.node} did not report which configurations it has; nothing was changed"
        )
    if missed.nowhere:
        numbers = ", ".join(str(number) for number in missed.nowhere)
        raise RecoveryRefused(
            f"no responding node has configuration {numbers}, but later ones are in use; "
            "nothing was changed. Start the nodes that are down and run the command again"
        )
