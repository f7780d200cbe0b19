"""An operator's way out when nothing is left of a group: it is given up, and its shards begin anew.

What was decided stands in the controller's log, so this may be cut off and begun again.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Final

from labrpc.transport import Transport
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
from shardkv.admin.operator import Operator
from shardkv.errors import Unavailable
from shardkv.protocol.admin import ReplicaStatus, Seen, leader_of
from shardkv.recovery.abandoned_shards import Losses, losses
from shardkv.recovery.assessment import RecoveryRefused
from shardkv.recovery.survivors import PAUSE_SECONDS, Survivors

SETTLES_SECONDS: Final = 1.5
"""The pause between two looks at what groups hold. Longer than a group waits for another's answer
(`migration.peers.ASK_SECONDS`)."""
LOOKS_MAX: Final = 20


class Abandoner(Survivors):
    """Finds out what is lost with a group, and tells the controller to give it up.

    Args:
        nodes: Node name -> where it takes clients' calls; every node, also those that are down.
        progress: Told each thing that was done.
    """

    def __init__(
        self, transport: Transport, nodes: Mapping[str, str], progress: Callable[[str], None]
    ) -> None:
        super().__init__(transport, nodes)
        self._progress = progress

    async def abandon(
        self,
        client: ControllerClient,
        gid: int,
        *,
        deadline: float,
        although_held: bool = False,
        lost_too: Collection[int] = (),
    ) -> tuple[ConfigNumber, Losses]:
        """Give up a group of which nothing is left; returns the configuration that says so, and
        what is lost.

        Args:
            although_held: Whether what is still on a disk may be lost: rows of lost shards at a
                former owner, and replicas that stopped because of an error.
            lost_too: Other groups of which nothing is left, which are to be given up next. Nobody
                can say what they held, and others may wait for them until then.

        Raises:
            RecoveryRefused: something is left of the group, or of a shard that cannot be kept.
            Unavailable: another group has no leader, so what it holds is not known; or it is
                decided, and the groups that waited do not get on in time.
            ChangeRefused, ShardCtrlerError: by the controller.
        """
        view = await client.newest()
        record, lost = await self.to_abandon(
            client, view, gid, although_held=although_held, lost_too=lost_too
        )
        number = await client.change(
            Abandon(GroupId(gid), record.uuid, lost.kept, lost.awaited),
            expect=view.config.number,
        )
        self._progress(f"configuration {number}: group {gid} is abandoned")
        if not lost_too:
            await self._all_at(client, number, deadline)
        return number, lost

    async def was_abandoned(
        self, client: ControllerClient, gid: int, *, deadline: float, lost_too: Collection[int] = ()
    ) -> ConfigNumber | None:
        """If a group was given up already: the newest configuration, once the groups that waited
        have got on. None: it was not.

        Raises:
            Unavailable: as `abandon`.
        """
        view = await client.newest()
        record = view.directory.groups.get(GroupId(gid))
        if record is None or record.uuid != RETIRED:
            return None
        if not lost_too:
            await self._all_at(client, view.config.number, deadline)
        return view.config.number

    async def to_abandon(
        self,
        client: ControllerClient,
        view: View,
        gid: int,
        *,
        although_held: bool,
        lost_too: Collection[int] = (),
    ) -> tuple[GroupRecord, Losses]:
        """What `abandon` would do now; nothing is done.

        Raises:
            RecoveryRefused, Unavailable, ShardCtrlerError: as `abandon`.
        """
        record = await self._fully_lost(view, gid, although_held=although_held)
        if not any(other != gid for other in view.config.groups):
            raise RecoveryRefused(
                f"group {gid} is the last one, so no group could take its shards; add another "
                "group first with `shardkv ctl join`"
            )
        if lost_too:
            retired = {
                GroupId(other): (
                    await self._fully_lost(view, other, although_held=although_held)
                )._replace(uuid=RETIRED)
                for other in lost_too
                if other != gid
            }
            groups = {**view.directory.groups, **retired}
            view = view._replace(directory=replace(view.directory, groups=groups))
        lost = await self.losses(client, view, gid)
        if lost.given_on and not although_held:
            held = ", ".join(f"shard {shard} in group {other}" for shard, other in lost.given_on)
            raise RecoveryRefused(
                f"previous owners still hold data of lost shards ({held}), but later "
                "configurations reassigned those shards, so the data cannot be kept; back up "
                "the directories of those groups, then pass --although-held"
            )
        return record, lost

    async def _fully_lost(self, view: View, gid: int, *, although_held: bool) -> GroupRecord:
        """What the controller knows of a group of which no node that answers holds anything.

        Raises:
            RecoveryRefused: there is no such group, or a node does hold something.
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
        if found.left and not although_held:  # it may do again what it stopped at, for ever
            stopped = found.left[0]
            raise RecoveryRefused(
                f"{stopped.node} still has group {gid} on its disk, but the replica has "
                f"stopped: {stopped.stopped}. Restart that node; if the replica stops again, "
                "back up the node's directory, then pass --although-held"
            )
        return record

    async def losses(self, client: ControllerClient, view: View, gid: int) -> Losses:
        """What would become of the shards of a group that is given up, by what the other groups
        hold now.

        The last words of the lost group may still have an effect: a yes after which a source drops
        its shard, or the end of a copy. A plan that counts on rows which are about to go would give
        a shard to a group that no longer has it, and no group could ever take that configuration.
        So two looks must find the same, and all that was logged at the first one must be applied at
        the second.

        Raises:
            Unavailable: a group that may hold one of the shards has no leader, so what it holds is
                not known; or what the groups hold goes on changing.
            ShardCtrlerError: the controller does not tell the history.
        """
        found, others = await self._losses(client, view, gid)
        for _ in range(LOOKS_MAX):
            await asyncio.sleep(SETTLES_SECONDS)
            before, logged = found, {one: status.last for one, status in others.items()}
            found, others = await self._losses(client, view, gid)
            if found == before and all(
                one in others and others[one].applied >= last for one, last in logged.items()
            ):
                return found
        raise Unavailable(
            "the other groups' shards are still changing; retry when shard migration has finished"
        )

    async def _losses(
        self, client: ControllerClient, view: View, gid: int
    ) -> tuple[Losses, Mapping[GroupId, ReplicaStatus]]:
        """The same by a single look, and the status of the other groups' leaders."""
        seen = await Operator(self._transport, self._nodes).observe()
        others = _leaders(view, gid, seen)
        silent = await self._unheard(client, view, gid, others)
        if silent is not None:
            raise Unavailable(
                f"group {silent} has no leader, so it is unknown which shards it holds. If it "
                "has also lost its quorum, recover it first; if all its replicas are lost "
                f"too, run `shardkv ctl abandon {gid} --lost-too {silent}`"
            )
        oldest = min((status.config_number for status in others.values()), default=0)
        history = [
            await client.config(ConfigNumber(number))
            for number in range(min(oldest, view.config.number), view.config.number)
        ]
        return losses(GroupId(gid), [*history, view.config], others), others

    async def _unheard(
        self,
        client: ControllerClient,
        view: View,
        gid: int,
        others: Mapping[GroupId, ReplicaStatus],
    ) -> GroupId | None:
        """A group without a leader that may hold a shard which no later owner has taken;
        None if there is none. Groups that have left are looked at too, since their shards
        may still be there."""
        held = {other: _holds(status) for other, status in others.items()}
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
                        break  # nobody before it has it
                else:
                    if at.previous[shard] == NO_GROUP:
                        del unsettled[shard]
            if unsettled:
                at = await client.config(ConfigNumber(at.number - 1))
        return None

    async def _all_at(
        self, client: ControllerClient, number: ConfigNumber, deadline: float
    ) -> None:
        """Wait until every group that takes part has come to a configuration, and has settled."""
        loop = asyncio.get_running_loop()
        operator = Operator(self._transport, self._nodes)
        while True:
            view = await client.newest()
            seen = await operator.observe()
            waits = _waits(view.config, number, seen)
            if not waits:
                return
            if loop.time() > deadline:
                raise Unavailable(
                    f"the group is abandoned, but waiting for the other groups timed out: {waits}"
                )
            await asyncio.sleep(PAUSE_SECONDS)


def _leaders(view: View, gid: int, seen: Seen) -> dict[GroupId, ReplicaStatus]:
    """The status of each other group's leader, if it has one; also of groups that have left."""
    found = {}
    for other, record in view.directory.groups.items():
        leader = leader_of(other, seen)
        if other != gid and leader is not None and leader[1].uuid == record.uuid:
            found[other] = leader[1]
    return found


def _holds(status: ReplicaStatus) -> frozenset[int]:
    """The shards whose rows a group has."""
    return frozenset(one.shard for one in status.shards if one.phase != "arriving")


def _is_retired(view: View, gid: GroupId) -> bool:
    record = view.directory.groups.get(gid)
    return record is None or record.uuid == RETIRED


def _waits(config: ShardConfig, number: int, seen: Seen) -> str:
    """What keeps the groups from being settled at `number` or later; "" if nothing does."""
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
