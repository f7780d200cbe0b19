"""Replicas and leaderships moved as an operator asks for it, over all the groups that it concerns.

What is asked for is a wish, not a deed: each function looks at what is there and does what is
missing, so running it again finishes what was cut off, and asking for what is so already changes
nothing. `replica_moves` decides, `operator` acts.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Final

from labrpc.transport import Transport
from raft.types import NodeId
from shardctrler.client import ControllerClient
from shardctrler.commands import Code
from shardctrler.errors import ChangeRefused
from shardctrler.errors import Unavailable as ControllerUnavailable
from shardctrler.replication_factor import ReplicationFactors, replication_factors_in
from shardctrler.types import CONTROLLER, RETIRED, Directory
from shardkv.admin import replication_factor
from shardkv.admin.bootstrap import Complete
from shardkv.admin.cordons import check_targets, out_of_service, record_vacated
from shardkv.admin.operator import (
    PAUSE_SECONDS,
    ChangeAborted,
    MembersRefused,
    Operator,
    UnknownNode,
)
from shardkv.admin.replica_moves import (
    MemberChange,
    Refuse,
    fragile_groups,
    groups_of,
    groups_on,
    next_step,
    next_transfer,
    next_wait,
    outline,
    outline_transfer,
    title,
)
from shardkv.errors import Unavailable, Unfinished
from shardkv.protocol.admin import ReplicaStatus, Seen, leader_of

Say = Callable[[str], None]

REPORTED_SECONDS: Final = 5.0
"""How long leaders may take to tell the controller who their members are."""
REPLICATION_FACTOR_SECONDS: Final = 2.0
"""The least time that the controller has to remember a wish."""
LOOK_SECONDS: Final = 5.0
"""How long to look again for a group that no node has reported."""


class Relocation:
    """What may be moved in one cluster, by what its controller knows of its nodes.

    Args:
        recorded: The groups that the controller knows of, and the nodes of their voters by its last
            word. One that never joined is known by its nodes.
        deadline: Of each call, in loop seconds.
        progress: Told each step, and what is waited for.
        wishes: How many copies groups are to have, by the controller's last word.
        directory: The controller's directory, for the node states.
    """

    def __init__(
        self,
        client: ControllerClient,
        operator: Operator,
        recorded: Mapping[int, Sequence[str]],
        *,
        deadline: float,
        progress: Say,
        wishes: ReplicationFactors = ReplicationFactors(),  # noqa: B008  (a value)
        directory: Directory = Directory(),  # noqa: B008  (a value)
    ) -> None:
        self._client = client
        self._recorded = recorded
        self._operator = operator
        self._deadline = deadline
        self._progress = progress
        self._wishes = wishes
        self._directory = directory

    @classmethod
    async def prepared(
        cls,
        client: ControllerClient,
        transport: Transport,
        *,
        reaching: float,
        deadline: float,
        progress: Say,
    ) -> "Relocation":
        """With every node that is registered now.

        Args:
            reaching: Seconds for the controller to answer in.

        Raises:
            shardctrler.errors.Unavailable: the controller does not answer.
        """
        directory = (await client.newest(timeout=reaching)).directory
        places = {str(node): found.client for node, found in directory.nodes.items()}
        operator = Operator(transport, places)
        recorded = {CONTROLLER: ()} | {
            int(gid): tuple([str(member.node) for member in record.members])
            for gid, record in directory.groups.items()
            if record.uuid != RETIRED
        }
        return cls(
            client,
            operator,
            recorded,
            deadline=deadline,
            progress=progress,
            wishes=replication_factors_in(directory),
            directory=directory,
        )

    async def replacements(self, old: str, new: str, gid: int | None = None) -> list[MemberChange]:
        """What it takes to move every replica of `old`, or that of one group, to `new`: one change
        a group, the controller first. Groups that have nothing on `old` are left alone. A node
        that is to take its own place gets new replicas for those that it has lost.

        Raises:
            UnknownNode, MembersRefused: it makes no sense; nothing was changed.
            Unavailable: nobody tells of a group, so it may have something on `old`; as before.
        """
        self._check_known(old, new)
        gids = set(self._recorded)
        seen = await self._look_at({gid} & gids if gid is not None else gids)
        held = [on for on in groups_on(old, seen) if gid in (None, on)]
        changes = [MemberChange(on, (new,), (old,)) for on in held]
        if old != new:
            return changes
        return [change for change in changes if not isinstance(next_step(change, seen), Complete)]

    async def vacated(self, node: str) -> None:
        """Record that a node was replaced as a whole, so that it is not refilled before the
        operator stops it. A node that is down stays active, and is a spare if it returns."""
        seen = await self._operator.observe()
        if seen.get(node) is not None and not groups_on(node, seen):
            left = max(
                self._deadline - asyncio.get_running_loop().time(), REPLICATION_FACTOR_SECONDS
            )
            await record_vacated(self._client, node, timeout=left)

    async def carry_out(self, changes: Sequence[MemberChange]) -> None:
        """Make each change so, one after the other. What can be seen to be refused is refused
        before the first begins.

        Raises:
            UnknownNode, MembersRefused, Unavailable: those before it are done.
        """
        await self.outlined(changes)
        avoid = out_of_service(self._directory)
        for change in changes:
            if not change.arriving:
                await self._wish(
                    change.gid, partial(replication_factor.factors_before_change, change)
                )
            await self._operator.pursue(
                lambda seen, change=change: next_step(change, seen, avoid),  # type: ignore[misc]
                deadline=self._deadline,
                progress=self._progress,
            )
            if not change.departing:
                await self._wish(
                    change.gid,
                    lambda group, wishes, gid=change.gid: replication_factor.factors_after_change(  # type: ignore[misc]
                        gid, len(group.voters), wishes
                    ),
                )

    async def _wish(
        self, gid: int, decide: Callable[[ReplicaStatus, ReplicationFactors], ReplicationFactors]
    ) -> None:
        """Have the controller wish for what an operator does to a group, or healing would undo it.

        Args:
            decide: Makes the new wishes, by the group's leader.

        Raises:
            Unavailable: nobody leads the group, so it is not known what it has.
        """
        while (found := leader_of(gid, await self._operator.observe())) is None:
            if asyncio.get_running_loop().time() >= self._deadline:
                raise Unavailable(f"{title(gid)} has no leader")
            await asyncio.sleep(PAUSE_SECONDS)
        if decide(found[1], self._wishes) == self._wishes:
            return
        left = max(self._deadline - asyncio.get_running_loop().time(), REPLICATION_FACTOR_SECONDS)
        self._wishes = await self._client.set_replication_factor(
            partial(decide, found[1]), timeout=left
        )
        self._progress(f"{title(gid)}: the replication factor is now {self._wishes.of(gid)}")

    async def transfer(self, gid: int, node: str) -> None:
        """Let a node lead a group.

        Raises:
            UnknownNode, MembersRefused, Unavailable.
        """
        await self.outline_leader_transfer(gid, node)
        await self._operator.pursue(
            lambda seen: next_transfer(gid, node, seen),
            deadline=self._deadline,
            progress=self._progress,
        )

    async def outline_leader_transfer(self, gid: int, node: str) -> list[str]:
        """What `transfer` would do now, in sentences; nothing is done.

        Raises:
            UnknownNode, MembersRefused: as `transfer` would.
        """
        self._check_known(node)
        seen = await self._operator.observe()
        self._check_group(gid, seen)
        step = next_transfer(gid, node, seen)
        if isinstance(step, Refuse):
            raise MembersRefused(step.reason)
        if not isinstance(step, Complete):
            check_targets(self._directory, [node])
        return outline_transfer(gid, node, seen)

    async def outlined(self, changes: Sequence[MemberChange]) -> list[str]:
        """What `carry_out` would do now, in sentences; nothing is done.

        Raises:
            UnknownNode, MembersRefused: as `carry_out` would.
        """
        for change in changes:
            self._check_known(*change.arriving, *change.departing)
        seen = await self._operator.observe()
        for change in changes:
            self._check_group(change.gid, seen)
            step = next_step(change, seen)
            if isinstance(step, Refuse):
                raise ChangeAborted(step.reason) if step.busy else MembersRefused(step.reason)
            if not isinstance(step, Complete):
                check_targets(self._directory, change.arriving)
        return [line for change in changes for line in outline(change, seen)]

    async def whole(self) -> tuple[int, ...]:
        """Return once every node answers and every group has all its voters, caught up.

        Returns:
            The groups that no node can leave without them standing still.

        Raises:
            Unavailable: not in time; the text says what is missing.
        """
        clock, last = asyncio.get_running_loop().time, ""

        def progress(line: str) -> None:
            nonlocal last
            if line != last:
                self._progress(last := line)

        while True:
            until = min(self._deadline, clock() + LOOK_SECONDS)
            try:
                await self._operator.pursue(next_wait, deadline=until, progress=progress)
            except Unfinished:
                if until == self._deadline:
                    raise
                await self._discover_new_nodes()
            else:
                return fragile_groups(await self._operator.observe())

    async def _discover_new_nodes(self) -> None:
        """While a cluster is founded, its nodes register after the controller's first answer."""
        try:
            nodes = (await self._client.newest(timeout=REPLICATION_FACTOR_SECONDS)).directory.nodes
        except ControllerUnavailable:
            return  # that is waited for, too
        self._operator = self._operator.with_nodes({str(n): at.client for n, at in nodes.items()})

    async def forgotten(self, node: str) -> bool:
        """Let the cluster forget a node that is gone for good; whether there was one registered.

        Raises:
            MembersRefused: it answers, or a group has a member there: nothing was changed.
            shardctrler.errors.ShardCtrlerError: of the controller.
        """
        if not await self.check_forgettable(node):
            return False
        until = min(self._deadline, asyncio.get_running_loop().time() + REPORTED_SECONDS)
        while True:
            try:
                await self._client.forget_node(NodeId(node))
            except ChangeRefused as refused:
                # The groups have let it go, and have yet to report that.
                late = asyncio.get_running_loop().time() > until
                if refused.code is not Code.NODE_IS_MEMBER or late:
                    raise
                await asyncio.sleep(PAUSE_SECONDS)
            else:
                return True

    async def check_forgettable(self, node: str) -> bool:
        """Whether there is such a node to forget; nothing is done.

        Raises:
            MembersRefused: it answers, or a group has a member there.
        """
        if node not in self._operator.nodes:
            return False
        seen = await self._operator.observe()
        if seen[node] is not None:
            raise MembersRefused(
                f"node {node} is still running and would register again; stop it first"
            )
        gids = groups_on(node, seen)
        if gids:
            names = ", ".join(map(title, gids))
            raise MembersRefused(
                f"node {node} holds a replica of {names}; replace the node or remove its "
                "replicas first"
            )
        silent = [gid for gid in self._recorded if leader_of(gid, seen) is None]
        for gid in silent:
            if node in self._recorded[gid]:
                raise MembersRefused(
                    f"node {node} held a replica of {title(gid)}, which has no leader; run "
                    f"`shardkv ctl recover plan {gid}` to see which replicas survive and how "
                    "to recover or abandon the group"
                )
        return True

    async def _look_at(self, gids: Collection[int]) -> Seen:
        """A look in which somebody tells of each of these groups. A node that is only late must not
        pass for one that has nothing to tell."""
        until = min(self._deadline, asyncio.get_running_loop().time() + LOOK_SECONDS)
        while True:
            seen = await self._operator.observe()
            unseen = sorted(set(gids) - set(groups_of(seen)))
            if not unseen:
                return seen
            if asyncio.get_running_loop().time() >= until:
                raise Unavailable(
                    f"no node reported on {', '.join(map(title, unseen))}, so nothing was "
                    "moved. To move the available groups one at a time, use GID:OLD"
                )
            await asyncio.sleep(PAUSE_SECONDS)

    def _check_group(self, gid: int, seen: Seen) -> None:
        if gid not in self._recorded and gid not in groups_of(seen):
            raise MembersRefused(f"group {gid} does not exist")

    def _check_known(self, *nodes: str) -> None:
        for node in nodes:
            if node not in self._operator.nodes:
                raise UnknownNode(node, sorted(self._operator.nodes))
