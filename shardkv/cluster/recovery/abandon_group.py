"""Abandon a group that has lost all its replicas, so that its shards restart empty elsewhere.

The decision is recorded in the controller's log, so the operation can be interrupted and run again.
"""

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Final

from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.commands import Abandon
from shardctrler.types import (
    CONTROLLER,
    NO_GROUP,
    RETIRED,
    ConfigNumber,
    GroupRecord,
    ShardConfig,
    View,
)
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.recovery.abandoned_shards import ShardLosses, compute_losses
from shardkv.cluster.recovery.assessment import RecoveryRefused
from shardkv.cluster.recovery.survivors import PAUSE_SECONDS, Survivors
from shardkv.errors import Unavailable
from shardkv.protocol.admin import ReplicaStatus, Statuses, leader_of

SETTLE_SECONDS: Final = 1.5
"""The pause between two observations of the groups' shards.

It exceeds the timeout of a request between groups (`migration.peers.RPC_SECONDS`).
"""
OBSERVATIONS_MAX: Final = 20


class AbandonProcedure(Survivors):
    """The procedure that determines what is lost with a group and has the controller abandon it."""

    async def abandon(
        self,
        client: ControllerClient,
        gid: int,
        *,
        deadline: float,
        although_held: bool = False,
        lost_too: Collection[int] = (),
    ) -> tuple[ConfigNumber, ShardLosses]:
        """Abandon a group with no surviving replica.

        Args:
            although_held: Whether data that is still on a disk may be discarded: rows of lost
                shards at a previous owner, and replicas that stopped with an error.
            lost_too: Other fully lost groups that will be abandoned next. Their shards cannot be
                inspected, and other groups may be blocked on them until then.

        Returns:
            The number of the configuration that abandons the group, and the losses.

        Raises:
            RecoveryRefused: A replica of the group survives, or data of a shard that cannot be kept
                still exists.
            Unavailable: Another group has no leader, so its shards are unknown; or the decision is
                committed, but the blocked groups did not catch up in time.
            ChangeRefused, ShardCtrlerError: A controller request failed.
        """
        view = await client.newest()
        record, lost = await self.plan_abandon(
            client, view, gid, although_held=although_held, lost_too=lost_too
        )
        number = await client.change(
            Abandon(GroupId(gid), record.uuid, lost.kept, lost.awaited),
            expect=view.config.number,
        )
        self._progress(f"configuration {number}: group {gid} is abandoned")
        if not lost_too:
            await self._wait_for_config(client, number, deadline)
        return number, lost

    async def was_abandoned(
        self, client: ControllerClient, gid: int, *, deadline: float, lost_too: Collection[int] = ()
    ) -> ConfigNumber | None:
        """Return the newest configuration number if the group is already abandoned, or else None.

        Unless `lost_too` is given, this first waits for the blocked groups to catch up.

        Raises:
            Unavailable: See `abandon`.
        """
        view = await client.newest()
        record = view.directory.groups.get(GroupId(gid))
        if record is None or record.uuid != RETIRED:
            return None
        if not lost_too:
            await self._wait_for_config(client, view.config.number, deadline)
        return view.config.number

    async def plan_abandon(
        self,
        client: ControllerClient,
        view: View,
        gid: int,
        *,
        although_held: bool,
        lost_too: Collection[int] = (),
    ) -> tuple[GroupRecord, ShardLosses]:
        """Return what `abandon` would do, without changing anything.

        Raises:
            RecoveryRefused, Unavailable, ShardCtrlerError: See `abandon`.
        """
        record = await self._require_fully_lost(view, gid, although_held=although_held)
        if not any(other != gid for other in view.config.groups):
            raise RecoveryRefused(
                f"group {gid} is the last one, so no group could take its shards; add another "
                "group first with `shardkv ctl join`"
            )
        if lost_too:
            retired = {
                GroupId(other): (
                    await self._require_fully_lost(view, other, although_held=although_held)
                )._replace(uuid=RETIRED)
                for other in lost_too
                if other != gid
            }
            groups = {**view.directory.groups, **retired}
            view = view._replace(directory=replace(view.directory, groups=groups))
        lost = await self.stable_losses(client, view, gid)
        if lost.at_previous_owner and not although_held:
            held = ", ".join(f"shard {shard} in group {at}" for shard, at in lost.at_previous_owner)
            raise RecoveryRefused(
                f"previous owners still hold data of lost shards ({held}), but later "
                "configurations reassigned those shards, so the data cannot be kept; back up "
                "the directories of those groups, then pass --although-held"
            )
        return record, lost

    async def _require_fully_lost(
        self, view: View, gid: int, *, although_held: bool
    ) -> GroupRecord:
        """Return the controller's record of a group that has no replica on any responding node.

        Raises:
            RecoveryRefused: The group does not exist, or a node still holds a replica.
        """
        record = view.directory.groups.get(GroupId(gid))
        if gid == CONTROLLER or record is None or record.uuid == RETIRED:
            raise RecoveryRefused(f"the controller has no record of group {gid}")
        found = await self.plan(gid, record)
        if found.choice is not None:
            raise RecoveryRefused(
                f"{found.choice.node} still holds group {gid} up to entry "
                f"{found.choice.last_index}; run `shardkv ctl recover plan {gid}` to see what "
                "can be recovered"
            )
        # The replica may hit the same error after every restart.
        if found.survivors and not although_held:
            stopped = found.survivors[0]
            raise RecoveryRefused(
                f"{stopped.node} still has group {gid} on its disk, but the replica has "
                f"stopped: {stopped.stopped}. Restart that node; if the replica stops again, "
                "back up the node's directory, then pass --although-held"
            )
        return record

    async def stable_losses(self, client: ControllerClient, view: View, gid: int) -> ShardLosses:
        """Return what abandoning a group would do to its shards, given what other groups hold now.

        The lost group's last messages may still take effect: a confirmation after which a source
        deletes its shard, or the end of a shard transfer. A plan that relied on rows about to be
        deleted would assign a shard to a group that no longer has it, and no group could ever apply
        that configuration. Two consecutive observations must therefore agree, and every entry
        logged at the first must be applied at the second.

        Raises:
            Unavailable: A group that may hold one of the shards has no leader, or the groups'
                shards keep changing.
            ShardCtrlerError: The controller did not return the configuration history.
        """
        found, others = await self._observe_losses(client, view, gid)
        for _ in range(OBSERVATIONS_MAX):
            await asyncio.sleep(SETTLE_SECONDS)
            before = found
            logged = {one: status.last for one, status in others.items()}
            found, others = await self._observe_losses(client, view, gid)
            if found == before and all(
                one in others and others[one].applied >= last for one, last in logged.items()
            ):
                return found
        raise Unavailable(
            "the other groups' shards are still changing; retry when shard migration has finished"
        )

    async def _observe_losses(
        self, client: ControllerClient, view: View, gid: int
    ) -> tuple[ShardLosses, Mapping[GroupId, ReplicaStatus]]:
        """Return the losses from a single observation, and the status of the other leaders."""
        seen = await Operator(self._transport, self._nodes).observe()
        others = _other_leaders(view, gid, seen)
        silent = await self._leaderless_holder(client, view, gid, others)
        if silent is not None:
            raise Unavailable(
                f"group {silent} has no leader, so it is unknown which shards it holds. If it "
                "has also lost its quorum, recover it first; if all its replicas are lost "
                f"too, run `shardkv ctl abandon {gid} --lost-too {silent} --cluster ID`"
            )
        oldest = min((status.config_number for status in others.values()), default=0)
        history = [
            await client.config(ConfigNumber(number))
            for number in range(min(oldest, view.config.number), view.config.number)
        ]
        return compute_losses(GroupId(gid), [*history, view.config], others), others

    async def _leaderless_holder(
        self,
        client: ControllerClient,
        view: View,
        gid: int,
        others: Mapping[GroupId, ReplicaStatus],
    ) -> GroupId | None:
        """Return a leaderless group that may still hold the only copy of a shard, or None.

        Groups that have left are included, since they may still hold shards.
        """
        held = {other: _held_shards(status) for other, status in others.items()}
        unsettled = dict.fromkeys(range(len(view.config.shards)))
        at = view.config
        while unsettled and at.number:
            for shard in list(unsettled):
                for owner in (at.shards[shard], at.previous[shard]):
                    retired = owner in (gid, NO_GROUP) or _is_retired(view, owner)
                    if not retired and owner not in held:
                        return owner
                    if not retired and shard in held[owner]:
                        unsettled.pop(shard, None)
                        break  # No earlier owner has the shard.
                else:
                    if at.previous[shard] == NO_GROUP:
                        del unsettled[shard]
            if unsettled:
                at = await client.config(ConfigNumber(at.number - 1))
        return None

    async def _wait_for_config(
        self, client: ControllerClient, number: ConfigNumber, deadline: float
    ) -> None:
        """Wait until every joined group has reached a configuration and finished its migrations."""
        loop = asyncio.get_running_loop()
        operator = Operator(self._transport, self._nodes)
        while True:
            view = await client.newest()
            seen = await operator.observe()
            waits = _wait_reason(view.config, number, seen)
            if not waits:
                return
            if loop.time() > deadline:
                raise Unavailable(
                    f"the group is abandoned, but waiting for the other groups timed out: {waits}"
                )
            await asyncio.sleep(PAUSE_SECONDS)


def _other_leaders(view: View, gid: int, seen: Statuses) -> dict[GroupId, ReplicaStatus]:
    """Return the leader's status for each other group that has one, including groups that left."""
    found = {}
    for other, record in view.directory.groups.items():
        leader = leader_of(other, seen)
        if other != gid and leader is not None and leader[1].uuid == record.uuid:
            found[other] = leader[1]
    return found


def _held_shards(status: ReplicaStatus) -> frozenset[int]:
    """Return the shards whose data a group holds."""
    return frozenset(one.shard for one in status.shards if one.phase != "arriving")


def _is_retired(view: View, gid: GroupId) -> bool:
    record = view.directory.groups.get(gid)
    return record is None or record.uuid == RETIRED


def _wait_reason(config: ShardConfig, number: int, seen: Statuses) -> str:
    """Return why some group is not yet stable at configuration `number` or later, or ""."""
    for gid in config.groups:
        leader = leader_of(gid, seen)
        if leader is None:
            return f"group {gid} has no leader"
        if leader[1].config_number < number:
            return f"group {gid} is at configuration {leader[1].config_number}"
        for shard in leader[1].shards:
            if shard.phase not in ("serving", "parked"):
                return f"shard {shard.shard} of group {gid} is {shard.phase}"
    return ""
