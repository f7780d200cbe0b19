"""Operator-initiated replica moves and leadership transfers, across all affected groups.

Requests are declarative: each method observes the cluster and executes only the missing steps.
Running one again therefore finishes an interrupted request, and a request that is already satisfied
changes nothing. `replica_moves` decides the steps and `operator` executes them.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from labrpc.transport import Transport
from raft.types import NodeId
from shardctrler.client import ControllerClient
from shardctrler.commands import Code
from shardctrler.errors import ChangeRefused
from shardctrler.errors import Unavailable as ControllerUnavailable
from shardctrler.setting_types import ReplicationFactors
from shardctrler.settings import replication_factors_in
from shardctrler.types import Directory
from shardkv.cluster.admin import replication_factor
from shardkv.cluster.admin.bootstrap import Complete, RemoveLearners
from shardkv.cluster.admin.cordons import (
    check_registered,
    check_targets,
    out_of_service,
    record_vacated,
)
from shardkv.cluster.admin.fault_tolerance import exposure_warnings
from shardkv.cluster.admin.operator import (
    PAUSE_SECONDS,
    ChangeAborted,
    MembersRefused,
    Operator,
)
from shardkv.cluster.admin.replica_moves import (
    MemberChange,
    RejectChange,
    ReplicaMoveStep,
    describe_change,
    groups_of,
    groups_on,
    next_step,
    next_transfer,
    recorded_voters,
    title,
)
from shardkv.cluster.admin.replica_placement import place_of
from shardkv.errors import Unavailable, Unfinished
from shardkv.protocol.admin import ReplicaStatus, Statuses, leader_of

ProgressCallback = Callable[[str], None]

REPORTED_SECONDS: Final = 5.0
"""How long leaders may take to report their membership to the controller."""
REPLICATION_FACTOR_SECONDS: Final = 2.0
"""The minimum time that the controller gets to record a replication factor."""
GROUP_WAIT_SECONDS: Final = 5.0
"""How long to keep polling for a group that no node has reported."""


class Relocation:
    """Replica and leadership moves in one cluster, based on the controller's directory.

    Args:
        deadline: The deadline for every call, on the event loop's clock.
        progress: Called with each step and each reason to wait.
    """

    def __init__(
        self,
        client: ControllerClient,
        operator: Operator,
        directory: Directory,
        *,
        deadline: float,
        progress: ProgressCallback,
    ) -> None:
        self._client = client
        self._recorded = recorded_voters(directory)
        self._operator = operator
        self._deadline = deadline
        self._progress = progress
        self._factors = replication_factors_in(directory)
        self._directory = directory

    @classmethod
    async def create(
        cls,
        client: ControllerClient,
        transport: Transport,
        *,
        timeout: float,
        deadline: float,
        progress: ProgressCallback,
    ) -> "Relocation":
        """Create a `Relocation` for all currently registered nodes.

        Args:
            timeout: The timeout for the controller's response, in seconds.

        Raises:
            shardctrler.errors.Unavailable: The controller did not respond.
        """
        directory = (await client.newest(timeout=timeout)).directory
        operator = Operator(transport, directory.client_addresses())
        return cls(client, operator, directory, deadline=deadline, progress=progress)

    async def plan_replacement(
        self, old: str, new: str, gid: int | None = None
    ) -> list[MemberChange]:
        """Return the changes that move all replicas of `old`, or that of group `gid`, to `new`.

        There is one change per group that has a replica on `old`, with the controller first. If
        `old` and `new` are the same node, the changes re-create the replicas that it has lost.

        Raises:
            UnknownNode, MembersRefused: The request is invalid. Nothing was changed.
            Unavailable: No node reported on a group, which may therefore have a replica on `old`.
                Nothing was changed.
        """
        check_registered(self._operator.nodes, [old, new])
        gids = set(self._recorded)
        seen = await self._observe_groups({gid} & gids if gid is not None else gids, new)
        held = [on for on in groups_on(old, seen) if gid in (None, on)]
        changes = [MemberChange(on, (new,), (old,)) for on in held]
        if old != new:
            return changes
        return [change for change in changes if not isinstance(next_step(change, seen), Complete)]

    async def mark_vacated(self, node: str) -> None:
        """Record that a node was fully replaced, so that it is not refilled before it is stopped.

        A node that is down stays active, so rebalancing gives it replicas again if it returns.
        """
        seen = await self._operator.observe()
        if seen.get(node) is not None and not groups_on(node, seen):
            await record_vacated(self._client, node, timeout=self._controller_timeout())

    async def apply_changes(self, changes: Sequence[MemberChange]) -> None:
        """Apply the changes in order, after validating all of them against the current state.

        Raises:
            UnknownNode, MembersRefused, Unavailable: A change failed. Earlier changes stay applied.
        """
        await self.describe_changes(changes)
        avoid = out_of_service(self._directory)
        for change in changes:
            if not change.arriving:
                await self._set_replication_factor(
                    change.gid, partial(replication_factor.factors_before_change, change)
                )
            await self._run_plan(_until_canceled(change, avoid))
            if not change.departing:
                await self._set_replication_factor(
                    change.gid,
                    lambda group, factors: replication_factor.factors_after_change(
                        group.gid, len(group.voters), factors
                    ),
                )

    async def warn_of_exposure(self, changes: Sequence[MemberChange]) -> None:
        """Report changes that give up a failure domain. They proceed, since they name the nodes."""
        seen = await self._operator.observe()
        beats = await self._operator.fetch_heartbeats()
        places = {node: place_of(beat.location, beat.work.machine) for node, beat in beats.items()}
        for warning in exposure_warnings(changes, seen, places):
            self._progress(warning)

    async def _set_replication_factor(
        self, gid: int, decide: Callable[[ReplicaStatus, ReplicationFactors], ReplicationFactors]
    ) -> None:
        """Update a group's replication factor so that self-healing does not undo a manual change.

        Args:
            decide: Computes the new factors from the leader's status and the current factors.

        Raises:
            Unavailable: The group has no leader, so its membership is unknown.
        """
        while (found := leader_of(gid, await self._operator.observe())) is None:
            if asyncio.get_running_loop().time() >= self._deadline:
                raise Unavailable(f"{title(gid)} has no leader")
            await asyncio.sleep(PAUSE_SECONDS)
        if decide(found[1], self._factors) == self._factors:
            return
        self._factors = await self._client.set_replication_factor(
            partial(decide, found[1]), timeout=self._controller_timeout()
        )
        self._progress(f"{title(gid)}: the replication factor is now {self._factors.of(gid)}")

    async def transfer_leadership(self, gid: int, node: str) -> None:
        """Transfer the leadership of a group to a node.

        Raises:
            UnknownNode, MembersRefused: The request is invalid.
            Unavailable: The deadline passed.
        """
        await self.check_transfer(gid, node)
        await self._run_plan(partial(next_transfer, gid, node))

    async def check_transfer(self, gid: int, node: str) -> Statuses:
        """Validate a leadership transfer, and return the observation that allows it.

        Raises:
            UnknownNode, MembersRefused: `transfer_leadership` would raise this error.
        """
        check_registered(self._operator.nodes, [node])
        seen = await self._operator.observe()
        self._check_group(gid, seen)
        step = next_transfer(gid, node, seen)
        if isinstance(step, RejectChange):
            raise MembersRefused(step.reason)
        if not isinstance(step, Complete):
            check_targets(self._directory, [node])
        return seen

    async def describe_changes(self, changes: Sequence[MemberChange]) -> list[str]:
        """Describe what `apply_changes` would do, without changing anything.

        Raises:
            UnknownNode, MembersRefused: `apply_changes` would raise this error.
        """
        for change in changes:
            check_registered(self._operator.nodes, [*change.arriving, *change.departing])
        seen = await self._operator.observe()
        for change in changes:
            self._check_group(change.gid, seen)
            step = next_step(change, seen)
            if isinstance(step, RejectChange):
                raise ChangeAborted(step.reason) if step.busy else MembersRefused(step.reason)
            if not isinstance(step, Complete):
                check_targets(self._directory, change.arriving)
        return [line for change in changes for line in describe_change(change, seen)]

    async def _run_plan(self, decide: Callable[[Statuses], ReplicaMoveStep]) -> None:
        """Run a plan while nodes may register, change their address or be forgotten."""
        clock, last = asyncio.get_running_loop().time, ""

        def progress(line: str) -> None:
            nonlocal last
            if line != last:
                self._progress(last := line)

        while True:
            until = min(self._deadline, clock() + GROUP_WAIT_SECONDS)
            try:
                return await self._operator.run_plan(decide, deadline=until, progress=progress)
            except Unfinished:
                if until == self._deadline:
                    raise
            with suppress(ControllerUnavailable):
                view = await self._client.newest(timeout=REPLICATION_FACTOR_SECONDS)
                addresses = view.directory.client_addresses()
                self._operator = Operator(self._operator.transport, addresses)

    async def forget_node(self, node: str) -> bool:
        """Unregister a permanently lost node, and return whether it was registered.

        Raises:
            MembersRefused: The node responds or is still a member of a group. Nothing was changed.
            shardctrler.errors.ShardCtrlerError: The controller is unavailable or rejected the
                request.
        """
        if not await self.check_forgettable(node):
            return False
        until = min(self._deadline, asyncio.get_running_loop().time() + REPORTED_SECONDS)
        while True:
            try:
                await self._client.forget_node(NodeId(node))
            except ChangeRefused as refused:
                # The groups have removed the node but not yet reported that to the controller.
                late = asyncio.get_running_loop().time() > until
                if refused.code is not Code.NODE_IS_MEMBER or late:
                    raise
                await asyncio.sleep(PAUSE_SECONDS)
            else:
                return True

    async def check_forgettable(self, node: str) -> bool:
        """Check that a node can be forgotten, and return whether it is registered.

        Raises:
            MembersRefused: The node responds or is still a member of a group.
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

    async def _observe_groups(self, gids: Collection[int], target: str) -> Statuses:
        """Return an observation in which some node reports on each of these groups.

        This keeps a slow node from being mistaken for one that holds no replicas. The `target`
        node may be restarting, and gets the same time to respond.
        """
        until = min(self._deadline, asyncio.get_running_loop().time() + GROUP_WAIT_SECONDS)
        while True:
            seen = await self._operator.observe()
            unseen = sorted(set(gids) - set(groups_of(seen)))
            late = asyncio.get_running_loop().time() >= until
            if not unseen and (late or seen[target] is not None):
                return seen
            if late:
                raise Unavailable(
                    f"no node reported on {', '.join(map(title, unseen))}, so nothing was "
                    "moved. To move the available groups one at a time, use GID:OLD"
                )
            await asyncio.sleep(PAUSE_SECONDS)

    def _controller_timeout(self) -> float:
        return max(self._deadline - asyncio.get_running_loop().time(), REPLICATION_FACTOR_SECONDS)

    def _check_group(self, gid: int, seen: Statuses) -> None:
        if gid not in self._recorded and gid not in groups_of(seen):
            raise MembersRefused(f"group {gid} does not exist")


def _until_canceled(
    change: MemberChange, avoid: Collection[str]
) -> Callable[[Statuses], ReplicaMoveStep]:
    """Return `next_step` for a change, but do not copy the data again after a cancellation."""
    has_started = False

    def decide(seen: Statuses) -> ReplicaMoveStep:
        nonlocal has_started
        step = next_step(change, seen, avoid)
        found = leader_of(change.gid, seen)
        if found is None or found[1].outgoing or found[1].membership_at > found[1].commit:
            return step
        if found[1].promote:
            has_started = not isinstance(step, RemoveLearners)
        elif has_started and not isinstance(step, Complete | RejectChange):
            reason = (
                f"adding {', '.join(change.arriving)} to {title(change.gid)} was canceled, for "
                "example because the data did not fit on the disk; see `shardkv ctl plan`"
            )
            return RejectChange(reason, busy=True)
        return step

    return decide
