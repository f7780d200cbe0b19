"""Query node status and execute the steps that bootstrap groups and move replicas.

`shardkv up`, `shardkv ctl` and self-healing use this module. Every operation can be interrupted at
any point and run again, because `bootstrap` and `replica_moves` derive the next step from the
observed state.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from labrpc.errors import Refused, RpcError
from labrpc.transport import Transport
from shardkv.client.engine.group_calls import gather_all
from shardkv.cluster.admin.bootstrap import (
    AddMembers,
    BootstrapGroup,
    BootstrapStep,
    Complete,
    GroupSpec,
    RemoveLearners,
    Wait,
    next_step,
)
from shardkv.cluster.admin.replica_moves import (
    BeginChange,
    MoveLeader,
    RejectChange,
    ReplicaMoveStep,
)
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.diagnosis.reports import fetch_health_report
from shardkv.diagnosis.survey import STATUS_SECONDS, call_nodes
from shardkv.errors import ShardKVError, Unfinished
from shardkv.protocol import admin
from shardkv.protocol.admin import (
    Ack,
    ChangeMembers,
    CreateGroup,
    CreateReplica,
    GroupCreated,
    MemberChangeStarted,
    NodeStatus,
    Statuses,
    TransferLeadership,
    leader_of,
)
from shardkv.protocol.heartbeats import HEARTBEAT, Heartbeat, PackedHeartbeat
from shardkv.util.text import quoted

log = logging.getLogger("shardkv.operating")

STEP_SECONDS: Final = 5.0
PAUSE_SECONDS: Final = 0.05
REPORT_SECONDS: Final = 1.0
"""The minimum interval between "waiting" lines, since catch-up progress changes constantly."""

AnyStep = BootstrapStep | ReplicaMoveStep


class MembersRefused(ShardKVError):
    """A membership change was rejected, and the rejected step had no effect.

    Attributes:
        reason: The message without its advice about commands and flags.
    """

    def __init__(self, reason: str, advice: str = "") -> None:
        super().__init__(f"{reason}; {advice}" if advice else reason)
        self.reason = reason


class ChangeAborted(MembersRefused):
    """Another membership change takes precedence. Check its result and retry."""


class UnknownNode(ShardKVError):
    """The node is not registered with the controller."""

    def __init__(self, node: str, known: Sequence[str]) -> None:
        super().__init__(
            f"unknown node {quoted(node)}; registered nodes: {', '.join(known) or 'none'}"
        )


class ProgressReporter:
    """A progress reporter that drops repeated lines and rate-limits "waiting" lines.

    At most one such line is reported every `REPORT_SECONDS`. The first one is delayed as well,
    because a new group is electing its first leader then, and a line about that would look like a
    failure.
    """

    def __init__(self, progress: Callable[[str], None]) -> None:
        self._progress = progress
        self._last_reason = ""
        self._reported_at = asyncio.get_running_loop().time()
        self._step: AnyStep | None = None

    def report_step(self, step: AnyStep) -> None:
        """Report a step, unless it is a retry of the previous one."""
        if step != self._step:
            self._step = step
            self._progress(_describe_step(step))

    def report_wait(self, reason: str) -> None:
        """Report what the command is waiting for."""
        now = asyncio.get_running_loop().time()
        if reason and reason != self._last_reason and now - self._reported_at >= REPORT_SECONDS:
            self._last_reason, self._reported_at = reason, now
            self._progress(f"waiting: {reason}")


class Operator:
    """A client for the nodes' admin RPCs.

    Args:
        transport: The cluster's transport. The caller closes it.
        nodes: The client address of each node, by name. If a node's name is not known yet, its
            address serves as the name.
    """

    def __init__(self, transport: Transport, nodes: Mapping[str, str]) -> None:
        self.transport = transport
        self.nodes = dict(nodes)
        self._seen: dict[str, NodeStatus | None] = dict.fromkeys(nodes)

    def with_nodes(self, more: Mapping[str, str]) -> "Operator":
        """Return an operator that also queries these nodes."""
        return Operator(self.transport, {**more, **self.nodes})

    async def observe(self, seconds: float = STATUS_SECONDS) -> Statuses:
        """Fetch the status of every node that responds within `seconds`."""
        found = await call_nodes(self.transport, self.nodes, admin.STATUS, NodeStatus, seconds)
        # A node whose address another node has taken over counts as unresponsive.
        own = {n: status for n, status in found.items() if n in (status.node, self.nodes[n])}
        self._seen = {node: own.get(node) for node in self.nodes}
        return self._seen

    async def fetch_heartbeats(self) -> dict[str, Heartbeat]:
        """Fetch the location and free space of the nodes that responded to the last `observe`."""
        nodes = {name: self.nodes[name] for name, status in self._seen.items() if status}
        replies = await call_nodes(self.transport, nodes, HEARTBEAT, PackedHeartbeat)
        return {name: reply.unpack() for name, reply in replies.items()}

    async def dead_nodes(self) -> frozenset[str]:
        """Return the nodes that missed the last `observe` and that the healer reports as dead."""
        silent = [name for name, status in self._seen.items() if status is None]
        report = await fetch_health_report(self.transport, self._seen) if silent else None
        nodes = report.nodes if report is not None else ()
        return frozenset(one.node for one in nodes if one.health == "dead" and one.node in silent)

    async def bootstrap_groups(
        self,
        specs: Sequence[GroupSpec],
        *,
        deadline: float,
        progress: Callable[[str], None] = log.info,
        check: Callable[[], Awaitable[None]] | None = None,
    ) -> Statuses:
        """Execute bootstrap steps until every group has all its voters.

        Args:
            deadline: The deadline on the event loop's clock.
            progress: Called once for each new reason to wait.
            check: Called after a step has failed. It raises if retrying is pointless.

        Returns:
            The last observation, in which every group is complete.

        Raises:
            Unavailable: The deadline passed. The message says what was still pending.
        """
        reporter = ProgressReporter(progress)
        while True:
            seen = await self.observe()
            steps = [next_step(spec, seen) for spec in specs]
            if all(isinstance(step, Complete) for step in steps):
                return seen
            failures = await asyncio.gather(*(self.try_step(step, seen) for step in steps))
            if check is not None and any(failures):
                await check()
            waiting = "; ".join(step.reason for step in steps if isinstance(step, Wait))
            reporter.report_wait(waiting)
            if asyncio.get_running_loop().time() > deadline:
                failed = [
                    f"group {spec.gid}: {failure}"
                    for spec, failure in zip(specs, failures, strict=True)
                    if failure
                ]
                why = "; ".join([*filter(None, [waiting]), *failed])
                raise Unfinished(f"timed out: {why or 'the last step has only just been issued'}")
            await asyncio.sleep(PAUSE_SECONDS)

    async def run_plan(
        self,
        decide: Callable[[Statuses], ReplicaMoveStep],
        *,
        deadline: float,
        progress: Callable[[str], None] = log.info,
    ) -> None:
        """Execute the steps that `decide` returns until it returns `Complete`.

        Args:
            decide: A pure function, such as `replica_moves.next_step` bound to one change.
            deadline: The deadline on the event loop's clock.
            progress: Called with each step and each reason to wait.

        Raises:
            MembersRefused: The change was rejected. This is a `ChangeAborted` if another change
                takes precedence.
            Unavailable: The deadline passed. The message says what was still pending.
        """
        reporter = ProgressReporter(progress)
        failure = ""
        while True:
            seen = await self.observe()
            step = decide(seen)
            match step:
                case Complete():
                    return
                case RejectChange(reason, busy):
                    raise ChangeAborted(reason) if busy else MembersRefused(reason)
                case Wait(reason):
                    failure = reason
                    reporter.report_wait(reason)
                case _:
                    reporter.report_step(step)
                    failure = await self.try_step(step, seen) or failure
            if asyncio.get_running_loop().time() > deadline:
                raise Unfinished(
                    f"timed out: {failure or 'the change is still in progress'}; steps that "
                    "have started continue in the background. Repeat the request to finish"
                )
            await asyncio.sleep(PAUSE_SECONDS)

    async def execute_concurrently(
        self, decide: Callable[[Statuses], Sequence[ReplicaMoveStep]]
    ) -> None:
        """Observe the cluster once and execute all the resulting steps concurrently.

        Raises:
            MembersRefused: A leader rejected a step. The other steps were still executed.
        """
        seen = await self.observe()
        await gather_all([self.try_step(step, seen) for step in decide(seen)])

    async def try_step(self, step: AnyStep, seen: Statuses) -> str:
        """Execute one step. If it fails, the next observation shows whether it took effect.

        Returns:
            The reason for the failure, or "" on success.

        Raises:
            MembersRefused: The leader, whose state is newer than `seen`, rejected a membership
                change or leadership transfer.
        """
        try:
            await self._execute_step(step, seen)
        except Refused as error:
            log.info("step %s: %s", step, error)
            if error.code == "FAILED_PRECONDITION" and isinstance(step, BeginChange | MoveLeader):
                raise MembersRefused(error.message) from error
            return str(error)
        except (RpcError, admin.BadAdmin) as error:
            log.info("step %s: %s", step, error)
            return str(error)
        return ""

    async def _execute_step(self, step: AnyStep, seen: Statuses) -> None:
        match step:
            case BootstrapGroup(gid, node):
                status = seen[node]
                assert status is not None, "the bootstrap node must have responded"
                create = CreateGroup(gid, status.boot)
                await self._call(node, admin.CREATE_GROUP, create, GroupCreated)
            case AddMembers(gid, leader, nodes):
                await self._change_members(gid, leader, nodes, (), seen)
            case BeginChange(gid, leader, add, remove):
                await self._change_members(gid, leader, add, remove, seen)
            case RemoveLearners(gid, leader, replicas):
                await self._change_members(gid, leader, (), replicas, seen, learners=True)
            case MoveLeader(gid, leader, _, replica):
                transfer = TransferLeadership(gid, self._group_uuid(gid, seen), replica)
                await self._call(leader, admin.TRANSFER, transfer, Ack)
            case Wait() | Complete() | RejectChange():
                pass

    async def _change_members(
        self,
        gid: int,
        leader: str,
        nodes: Sequence[str],
        remove: Sequence[int],
        seen: Statuses,
        *,
        learners: bool = False,
    ) -> None:
        """Start a membership change and create an empty replica for each ID the leader assigns."""
        uuid = self._group_uuid(gid, seen)
        known = [(node, status) for node in nodes if (status := seen[node]) is not None]
        add = tuple((node, status.peer) for node, status in known)
        change = ChangeMembers(gid, uuid, add, tuple(remove), int(learners))
        added = await self._call(leader, admin.CHANGE_MEMBERS, change, MemberChangeStarted)
        creations = [
            self._call(
                node, admin.CREATE_REPLICA, CreateReplica(gid, uuid, replica, status.boot), Ack
            )
            for (node, status), replica in zip(known, added.replicas, strict=True)
        ]
        for outcome in await asyncio.gather(*creations, return_exceptions=True):
            if isinstance(outcome, BaseException):
                if not isinstance(outcome, RpcError | admin.BadAdmin):
                    raise outcome
                log.info("failed to create a replica of group %d: %s", gid, outcome)

    def _group_uuid(self, gid: int, seen: Statuses) -> bytes:
        found = leader_of(gid, seen)
        assert found is not None, "the step must come from a leader's status"
        return found[1].uuid

    async def _call[Answer: tuple[object, ...]](
        self, node: str, method: str, request: tuple[object, ...], answer: type[Answer]
    ) -> Answer:
        to = self.nodes[node]
        return await call_node(self.transport, to, method, answer, request, seconds=STEP_SECONDS)


def _describe_step(step: AnyStep) -> str:
    """Return a progress line for a step."""
    match step:
        case BeginChange(gid, leader, add, remove):
            parts = [f"add {node}" for node in add]
            parts += [f"remove replica {replica}" for replica in remove]
            return f"group {gid}: starting a membership change on {leader}: {', '.join(parts)}"
        case MoveLeader(gid, leader, to, _):
            return f"group {gid}: transferring leadership from {leader} to {to}"
        case RemoveLearners(gid, _, replicas):
            numbers = ", ".join(map(str, replicas))
            return f"group {gid}: removing learner {numbers}"
        case _:
            return str(step)
