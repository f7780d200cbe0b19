"""Read-only queries for the surviving replicas of a group."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from labrpc.errors import RpcError
from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import (
    CONTROLLER,
    RETIRED,
    ConfigNumber,
    GroupRecord,
    View,
)
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.recovery.assessment import (
    Assessment,
    assess,
    decided_survivor,
    latest_controller_replicas,
)
from shardkv.cluster.recovery.controller_history import MissedChanges, find_missed_changes
from shardkv.cluster.recovery.lost_shards import ShardOutcomes, shard_outcomes
from shardkv.diagnosis.ask_nodes import call_node, try_call
from shardkv.protocol.admin import SUPERSEDED, BadAdmin, leader_of
from shardkv.protocol.recovery import (
    SHARD_STATES,
    SURVIVOR,
    ShardStates,
    ShardStatesQuery,
    SurvivingReplica,
    SurvivorQuery,
)

RPC_SECONDS: Final = 2.0
STEP_SECONDS: Final = 15.0
PAUSE_SECONDS: Final = 0.1


class Survivors:
    """Queries for surviving replicas and for the consequences of recovering from them.

    Args:
        nodes: The client address of every node, by name, including nodes that are down.
        progress: Called after each completed step of a procedure.
    """

    def __init__(
        self,
        transport: Transport,
        nodes: Mapping[str, str],
        progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._progress = progress
        self._transport = transport
        self._nodes = dict(nodes)

    async def find_survivors(self, gid: int) -> tuple[list[SurvivingReplica], list[str]]:
        """Return the group's replicas on running nodes, and the nodes that did not respond."""
        names = sorted(self._nodes)
        answers = await asyncio.gather(*(self._query_survivor(name, gid) for name in names))
        found = [answer for answer in answers if isinstance(answer, SurvivingReplica)]
        silent = [name for name, answer in zip(names, answers, strict=True) if answer is None]
        return found, silent

    async def _query_survivor(self, node: str, gid: int) -> SurvivingReplica | bool | None:
        """Return a node's replica, False if it has none, or None if it did not respond."""
        query = SurvivorQuery(gid)
        try:
            found = await self._call(node, SURVIVOR, query, SurvivingReplica, RPC_SECONDS)
        except RpcError as error:
            return False if getattr(error, "code", "") == "NOT_FOUND" else None
        except BadAdmin:
            return None
        # A replica must not be counted twice because its node has taken over a dead node's address.
        return None if found.node != node and found.node in self._nodes else found

    async def plan(
        self, gid: int, record: GroupRecord | None, directories: Iterable[SurvivingReplica] = ()
    ) -> Assessment:
        """Assess the survivors of a group's current incarnation or, failing that, an earlier one.

        There are two reasons why only an earlier incarnation may survive. An interrupted `apply`
        may have recorded the new UUID without re-creating the group, in which case resuming from
        its survivor loses nothing. Or the new group may have run and acknowledged writes but be
        unreachable now, in which case the assessment is marked `former`.

        Args:
            record: The controller's record of the group. None for the controller group, or if the
                controller is unavailable.
            directories: Replicas read from the directories of nodes that are not running.
        """
        found, silent = await self.find_survivors(gid)
        running = {one.node for one in found}
        found += [one for one in directories if one.gid == gid and one.node not in running]
        if record is None:
            latest = latest_controller_replicas(found)
            # One superseded replica proves it for its whole UUID. The others have not checked yet
            # or are down.
            superseded = {one.uuid for one in latest if one.stopped == SUPERSEDED}
            former = all(one.uuid in superseded for one in latest)
            return assess(gid, latest, silent, former=former)
        current = [one for one in found if one.uuid == record.uuid]
        former = not current and decided_survivor(found, record) is None
        return assess(gid, current or found, silent, former=former)

    async def predict_lost_shards(
        self, client: ControllerClient, view: View, found: Assessment
    ) -> ShardOutcomes | None:
        """Return the shards that would restart empty after a recovery from the chosen survivor.

        Returns:
            None for the controller group, for a group that is alive, if there is no survivor, or if
            the survivor does not respond.

        Raises:
            ShardCtrlerError: The controller did not return the missed configurations.
        """
        if found.gid == CONTROLLER or (survivor := await self._recovered_state(found)) is None:
            return None
        missed = range(survivor.config_number + 1, view.config.number + 1)
        history = [await client.config(ConfigNumber(number)) for number in missed]
        seen = await Operator(self._transport, self._nodes).observe()
        others: dict[GroupId, ShardStates | None] = {}
        for gid, record in view.directory.groups.items():
            if gid != found.gid and record.uuid != RETIRED:
                leader = leader_of(gid, seen)
                others[gid] = None
                if leader is not None and leader[1].uuid == record.uuid:
                    others[gid] = await self._shard_states(leader[0], gid)
        return shard_outcomes(GroupId(found.gid), survivor, history, others)

    async def missed_configs(self, found: Assessment) -> MissedChanges | None:
        """Return the configurations that the controller's survivor has missed.

        Returns:
            None for any other group, if there is nothing to recover, or if the survivor does not
            respond.
        """
        if found.gid != CONTROLLER or (survivor := await self._recovered_state(found)) is None:
            return None
        return await find_missed_changes(self._transport, self._addresses, survivor.config_number)

    async def _recovered_state(self, found: Assessment) -> ShardStates | None:
        """Return the state at the end of the chosen survivor's log, if a recovery is needed."""
        if found.choice is None or found.alive:
            return None
        state = await self._shard_states(found.choice.node, found.gid, whole=True)
        return state if state is not None and state.uuid == found.choice.uuid else None

    @property
    def _addresses(self) -> list[Address]:
        return [Address(node) for node in self._nodes.values()]

    async def _shard_states(
        self, node: str, gid: int, *, whole: bool = False
    ) -> ShardStates | None:
        """Return the group's shard states on a node, or None if the node does not report them."""
        to, query = self._nodes[node], ShardStatesQuery(gid, int(whole))
        return await try_call(
            self._transport, to, SHARD_STATES, ShardStates, query, seconds=STEP_SECONDS
        )

    async def _call[Answer: tuple[object, ...]](
        self,
        node: str,
        method: str,
        request: tuple[object, ...],
        answer: type[Answer],
        seconds: float,
    ) -> Answer:
        to = self._nodes[node]
        return await call_node(self._transport, to, method, answer, request, seconds=seconds)
