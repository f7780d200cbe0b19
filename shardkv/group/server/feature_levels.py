"""Raise a group's feature level to that of the cluster, and keep older nodes out of the group.

A group's *feature level* is the newest command format that it accepts (`OwnedShards.level`); see
docs/design/commands.md for the formats. A replica stops at a command that it cannot read.

Invariant: every member of a group supports the group's level. Two rules maintain it.

1. The leader proposes `RaiseFeatureLevel` up to the cluster's level (`cluster_level.py`). Every
   node that was registered when that level was recorded supports it, so members that are down do
   not block the change. A member that reports an older format does block it: that node was
   downgraded, or an older leader added it.
2. The leader adds a member only after that node has reported support for both the group's level and
   the cluster's. This covers the nodes that registered after the level was recorded.

A shard may arrive from a group whose level is above the cluster's, because that group was restored
from a backup or was stored before the controller recorded levels. The receiving group then follows,
unless some node reports an older format. Without this rule, no shard could migrate while a node is
down. A shard whose rows require a level is accepted only at that level (`Chunk`).

A node that is downgraded afterward refuses to start (`datadir/stored_level.py`).
"""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from labrpc.errors import Refused
from raft.core.membership import members
from raft.host.background import (
    cancel_and_wait,
    start_supervised_task,
)
from raft.host.replica import Replica
from shardkv.group.server.cluster_level import (
    RETRY_SECONDS,
    ClusterLevel,
    describe_blockers,
    node_addresses,
    query_formats,
)
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.statemachine.rows import LEVEL_MIN
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import RaiseFeatureLevel

log = logging.getLogger("shardkv.levels")

CONFIRM_SECONDS: Final = 0.25
"""How long the leader waits for members that do not block the level by being unresponsive."""


class FeatureLevelUpgrader:
    """Raises one group's feature level while this replica leads the group."""

    def __init__(
        self, replica: Replica, rsm: GroupStateMachine, machine: StoreMachine, cluster: ClusterLevel
    ) -> None:
        self._replica = replica
        self._rsm = rsm
        self._machine = machine
        self._cluster = cluster
        self._attempt_lock = asyncio.Lock()
        self._proposed = LEVEL_MIN  # the highest level that this replica has proposed
        self._follow_task: asyncio.Task[None] | None = None
        self._closed = False
        rsm.listen(self._follow_if_behind)
        cluster.feed.listen(self._follow_if_behind)
        self._follow_if_behind()

    @property
    def cluster_level(self) -> int:
        return self._cluster.level

    async def ensure_level(self, level: int, *, is_in_use: bool = False) -> str:
        """Try once to raise the group to `level`. Return why it is below that level, or "".

        Args:
            is_in_use: Whether another group is at this level, so that nodes that are down do not
                block it.
        """
        async with self._attempt_lock:
            if self._machine.level >= level:
                return ""
            if self._machine.config is None:
                return "the group has no configuration yet"
            return await self._propose_level(level, is_in_use)

    async def check_new_members(self, nodes: Sequence[str]) -> None:
        """Check that these nodes may become members. Add them before the next `await`.

        Raises:
            Refused: FAILED_PRECONDITION if a node is too old, ABORTED if its version is unknown.
        """
        view = self._cluster.view
        if not nodes or (self._machine.config is None and (view is None or not view.config.number)):
            return  # during a bootstrap, the level is chosen later to suit all nodes
        known = {} if view is None else node_addresses(view)
        for node in nodes:
            if node not in known:
                raise Refused("ABORTED", f"{node} has not registered with the controller yet")
        addresses = {node: known[node] for node in nodes}
        formats = await query_formats(self._cluster.transport, addresses)
        needed = max(self._machine.level, self._proposed, self._cluster.level)
        for node, found in formats.items():
            if found is None and needed > LEVEL_MIN:
                raise Refused("ABORTED", f"{node} is down or unreachable; retry when it is back")
            if found is not None and found < needed:
                raise Refused(
                    "FAILED_PRECONDITION",
                    f"{node} runs an older version, which cannot hold a replica at feature level "
                    f"{needed}: upgrade it first",
                )

    async def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._cluster.feed.unlisten(self._follow_if_behind)
        await cancel_and_wait(self._follow_task)

    def _is_behind(self) -> bool:
        machine, cluster = self._machine, self._cluster
        return self._rsm.is_leader and machine.config is not None and machine.level < cluster.level

    def _follow_if_behind(self) -> None:
        idle = not self._closed and (self._follow_task is None or self._follow_task.done())
        if idle and self._is_behind():
            self._follow_task = start_supervised_task(
                self._follow, "failed to raise the group's feature level"
            )

    async def _follow(self) -> None:
        while self._is_behind():
            if await self.ensure_level(self._cluster.level):
                await asyncio.sleep(RETRY_SECONDS)

    def _members(self) -> list[str]:
        return [str(member.node) for member in members(self._replica.core.membership).values()]

    async def _propose_level(self, level: int, is_in_use: bool) -> str:
        """Propose `level` if that is safe. Return why the group did not reach it, or ""."""
        cluster = self._cluster
        if cluster.level < level and not is_in_use and (failure := await cluster.try_raise(level)):
            return failure
        view = cluster.view
        if view is None:
            return "this node has not reached the controller yet"
        nodes, group = node_addresses(view), self._members()
        for node in group:
            if node not in nodes:
                return f"{node} has not registered with the controller yet"
        if cluster.level >= level:
            nodes = {node: nodes[node] for node in group}
        formats = await query_formats(cluster.transport, nodes, CONFIRM_SECONDS)
        answered = {node: found for node, found in formats.items() if found is not None}
        if failure := describe_blockers(answered, level):
            return failure
        if any(node not in nodes for node in self._members()):
            return "the group's members are changing; retry"
        self._proposed = max(self._proposed, level)
        outcomes = await self._rsm.submit_frame([encode(RaiseFeatureLevel(level))])
        if self._machine.level < level:
            return f"the group could not commit its new feature level: {outcomes[0]}"
        log.info("group %d is at feature level %d", self._machine.gid, level)
        return ""
