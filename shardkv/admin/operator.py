"""Acts on a cluster from outside: asks nodes how they are, and carries out the steps by which
groups grow and replicas move.

Used by `shardkv up`, `shardkv ctl` and healing. Everything here may be cut off anywhere and begun
again: `bootstrap` and `replica_moves` read the next step off what is there.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, TypeVar

from labrpc.errors import Refused, RpcError
from labrpc.transport import Transport
from shardctrler.types import CONTROLLER
from shardkv.admin.bootstrap import (
    AddMembers,
    BootstrapGroup,
    BootstrapStep,
    Complete,
    GroupSpec,
    RemoveLearners,
    Wait,
    next_step,
)
from shardkv.admin.replica_moves import BeginChange, MoveLeader, Refuse
from shardkv.admin.replica_moves import ReplicaMoveStep as MovingStep
from shardkv.diagnosis.ask_nodes import answer_of, ask
from shardkv.errors import ShardKVError, Unfinished
from shardkv.protocol import admin
from shardkv.protocol.admin import (
    BEAT_2,
    HEALTH,
    ChangeMembers,
    CreateGroup,
    CreateReplica,
    Done,
    FullBeat,
    GroupCreated,
    HealthReport,
    MembersChanging,
    NodeStatus,
    Nothing,
    Seen,
    Transfer,
    leader_of,
)
from shardkv.util.text import quoted

log = logging.getLogger("shardkv.operating")

STATUS_SECONDS: Final = 1.0
"""A node that has not said how it is by then counts as silent."""
STEP_SECONDS: Final = 5.0
PAUSE_SECONDS: Final = 0.05
TELL_SECONDS: Final = 1.0
"""The least time between two lines about what is waited for: a copy's progress
changes all the time."""

AnyStep = BootstrapStep | MovingStep

Answer = TypeVar("Answer", bound=tuple[object, ...])


class MembersRefused(ShardKVError):
    """A change of members was refused, and this step of it has changed nothing."""


class ChangeAborted(MembersRefused):
    """Another change of members comes first. Look at what it made, and try again."""


class UnknownNode(ShardKVError):
    """A node that never registered with the controller."""

    def __init__(self, node: str, known: Sequence[str]) -> None:
        super().__init__(
            f"unknown node {quoted(node)}; registered nodes: {', '.join(known) or 'none'}"
        )


class ProgressReporter:
    """Tells what is waited for: each text once, and at most one every `TELL_SECONDS`. The first one
    comes no sooner either: a new group elects its first leader meanwhile, and a line about that
    reads like trouble."""

    def __init__(self, progress: Callable[[str], None]) -> None:
        self._progress = progress
        self._told, self._told_at = "", asyncio.get_running_loop().time()
        self._step: AnyStep | None = None

    def takes(self, step: AnyStep) -> None:
        """Report a step, unless it is a retry of the previous one."""
        if step != self._step:
            self._step = step
            self._progress(_told(step))

    def waits(self, reason: str) -> None:
        """Report what the command is waiting for."""
        now = asyncio.get_running_loop().time()
        if reason and reason != self._told and now - self._told_at >= TELL_SECONDS:
            self._told, self._told_at = reason, now
            self._progress(f"waiting: {reason}")


class Operator:
    """Asks and instructs nodes.

    Args:
        transport: Of the cluster; its owner closes it.
        nodes: Node name -> where it takes clients' calls. While a node's name is not known, its
            address stands for the name.
    """

    def __init__(self, transport: Transport, nodes: Mapping[str, str]) -> None:
        self._transport = transport
        self.nodes = dict(nodes)
        self._seen: dict[str, NodeStatus | None] = dict.fromkeys(nodes)

    @property
    def transport(self) -> Transport:
        """The transport through which this operator reaches the nodes."""
        return self._transport

    def with_nodes(self, more: Mapping[str, str]) -> "Operator":
        """An operator that asks these nodes too."""
        return Operator(self._transport, {**more, **self.nodes})

    async def observe(self) -> Seen:
        """Ask every node how it is."""
        answers = await asyncio.gather(*(self._status(*place) for place in self.nodes.items()))
        self._seen = dict(zip(self.nodes, answers, strict=True))
        return self._seen

    async def beats(self) -> dict[str, FullBeat]:
        """Ask the nodes that answered the last `observe` for their location and free space."""
        names = [name for name, status in self._seen.items() if status is not None]
        answers = await asyncio.gather(*[self._beat(name) for name in names])
        return {name: full for name, full in zip(names, answers, strict=True) if full is not None}

    async def dead_nodes(self) -> frozenset[str]:
        """Return the nodes that were silent at the last `observe` and that healing reports dead."""
        silent = [name for name, status in self._seen.items() if status is None]
        found = leader_of(CONTROLLER, self._seen)
        if not silent or found is None:
            return frozenset()
        to = self.nodes[found[0]]
        report = await ask(self._transport, to, HEALTH, HealthReport, seconds=STATUS_SECONDS)
        nodes = report.nodes if report is not None else ()
        return frozenset(one.node for one in nodes if one.health == "dead" and one.node in silent)

    async def _beat(self, node: str) -> FullBeat | None:
        return await ask(
            self._transport, self.nodes[node], BEAT_2, FullBeat, seconds=STATUS_SECONDS
        )

    async def _status(self, node: str, to: str) -> NodeStatus | None:
        try:
            status = await self._ask(to, admin.STATUS, Nothing(), NodeStatus, STATUS_SECONDS)
        except (RpcError, admin.BadAdmin) as error:
            log.debug("no status from %s: %s", to, error)
            return None
        if status.node == node or node == to:
            return status
        log.debug("node %s now has the address of node %s (%s)", status.node, node, to)
        return None

    async def grow(
        self,
        wishes: Sequence[GroupSpec],
        *,
        deadline: float,
        progress: Callable[[str], None] = log.info,
        check: Callable[[], Awaitable[None]] | None = None,
    ) -> Seen:
        """Take every missing step of all wishes, until each is complete.

        Args:
            deadline: In loop seconds.
            progress: Told when something is waited for, once a reason.
            check: Called after a step has failed. It raises if retrying is pointless.

        Returns:
            What was seen last, with every wish complete.

        Raises:
            Unavailable: the deadline passed; the text says what was waited for.
        """
        telling = ProgressReporter(progress)
        while True:
            seen = await self.observe()
            steps = [next_step(wish, seen) for wish in wishes]
            if all(isinstance(step, Complete) for step in steps):
                return seen
            troubles = await asyncio.gather(*(self.attempt(step, seen) for step in steps))
            if check is not None and any(troubles):
                await check()
            waiting = "; ".join(step.reason for step in steps if isinstance(step, Wait))
            telling.waits(waiting)
            if asyncio.get_running_loop().time() > deadline:
                failed = [
                    f"group {wish.gid}: {trouble}"
                    for wish, trouble in zip(wishes, troubles, strict=True)
                    if trouble
                ]
                why = "; ".join([*filter(None, [waiting]), *failed])
                raise Unfinished(f"timed out: {why or 'the last step has only just been issued'}")
            await asyncio.sleep(PAUSE_SECONDS)

    async def pursue(
        self,
        decide: Callable[[Seen], MovingStep],
        *,
        deadline: float,
        progress: Callable[[str], None] = log.info,
    ) -> None:
        """Take every step that `decide` reads off the cluster, until it says that it is complete.

        Args:
            decide: Pure; such as `replica_moves.next_step` of one change.
            deadline: In loop seconds.
            progress: Told each step, and what is waited for.

        Raises:
            MembersRefused: it must not be done; `ChangeAborted` if another change comes first.
            Unavailable: the deadline passed; the text says what was waited for.
        """
        telling = ProgressReporter(progress)
        trouble = ""
        while True:
            seen = await self.observe()
            step = decide(seen)
            match step:
                case Complete():
                    return
                case Refuse(reason, busy):
                    raise ChangeAborted(reason) if busy else MembersRefused(reason)
                case Wait(reason):
                    trouble = reason
                    telling.waits(reason)
                case _:
                    telling.takes(step)
                    trouble = await self.attempt(step, seen) or trouble
            if asyncio.get_running_loop().time() > deadline:
                raise Unfinished(
                    f"timed out: {trouble or 'the change is still in progress'}; steps that "
                    "have started continue in the background. Run the command again to finish"
                )
            await asyncio.sleep(PAUSE_SECONDS)

    async def execute_concurrently(self, decide: Callable[[Seen], Sequence[MovingStep]]) -> None:
        """Look once, and take all steps that follow at the same time.

        Raises:
            MembersRefused: a leader refused one. The others were taken all the same.
        """
        seen = await self.observe()
        steps = [self.attempt(step, seen) for step in decide(seen)]
        for outcome in await asyncio.gather(*steps, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome

    async def attempt(self, step: AnyStep, seen: Seen) -> str:
        """Carry out a step. If it fails, the next look shows what became of it.

        Returns:
            Why it failed; "" if it did not.

        Raises:
            MembersRefused: a leader refused to move replicas: it knows better than what was seen.
        """
        try:
            await self._take(step, seen)
        except Refused as error:
            log.info("step %s: %s", step, error)
            if error.code == "FAILED_PRECONDITION" and isinstance(step, BeginChange | MoveLeader):
                raise MembersRefused(error.message) from error
            return str(error)
        except (RpcError, admin.BadAdmin) as error:
            log.info("step %s: %s", step, error)
            return str(error)
        return ""

    async def _take(self, step: AnyStep, seen: Seen) -> None:
        match step:
            case BootstrapGroup(gid, node):
                await self._bootstrap_group(gid, node, seen)
            case AddMembers(gid, leader, nodes):
                await self._change(gid, leader, nodes, (), seen)
            case BeginChange(gid, leader, add, remove):
                await self._change(gid, leader, add, remove, seen)
            case RemoveLearners(gid, leader, replicas):
                await self._change(gid, leader, (), replicas, seen, learners=True)
            case MoveLeader(gid, leader, _, replica):
                transfer = Transfer(gid, self._uuid(gid, seen), replica)
                await self._ask(self.nodes[leader], admin.TRANSFER, transfer, Done)
            case Wait() | Complete() | Refuse():
                pass

    async def _bootstrap_group(self, gid: int, node: str, seen: Seen) -> None:
        status = seen[node]
        assert status is not None, "the bootstrap node must have responded"
        create = CreateGroup(gid, status.boot)
        await self._ask(self.nodes[node], admin.CREATE_GROUP, create, GroupCreated)

    async def _change(
        self,
        gid: int,
        leader: str,
        nodes: Sequence[str],
        remove: Sequence[int],
        seen: Seen,
        *,
        learners: bool = False,
    ) -> None:
        """Have the leader begin a change, and create a blank replica under
        each id that it gives."""
        uuid = self._uuid(gid, seen)
        known = [(node, status) for node in nodes if (status := seen[node]) is not None]
        add = tuple((node, status.peer) for node, status in known)
        change = ChangeMembers(gid, uuid, add, tuple(remove), int(learners))
        added = await self._ask(self.nodes[leader], admin.CHANGE_MEMBERS, change, MembersChanging)
        creations = [
            self._ask(
                self.nodes[node],
                admin.CREATE_REPLICA,
                CreateReplica(gid, uuid, replica, status.boot),
                Done,
            )
            for (node, status), replica in zip(known, added.replicas, strict=True)
        ]
        for outcome in await asyncio.gather(*creations, return_exceptions=True):
            if isinstance(outcome, BaseException):
                if not isinstance(outcome, RpcError | admin.BadAdmin):
                    raise outcome
                log.info("failed to create a replica of group %d: %s", gid, outcome)

    def _uuid(self, gid: int, seen: Seen) -> bytes:
        found = leader_of(gid, seen)
        assert found is not None, "the step must come from a leader's status"
        return found[1].uuid

    async def _ask(
        self,
        to: str,
        method: str,
        question: tuple[object, ...],
        answer: type[Answer],
        timeout: float = STEP_SECONDS,
    ) -> Answer:
        return await answer_of(self._transport, to, method, answer, question, seconds=timeout)


def _told(step: AnyStep) -> str:
    """A step as an operator reads it."""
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


def complete(wishes: Iterable[GroupSpec], seen: Seen) -> bool:
    """Whether every group has all its voters."""
    return all(isinstance(next_step(wish, seen), Complete) for wish in wishes)


def is_mismatch(error: RpcError) -> bool:
    """Whether a node turned us away because it is of another cluster or version."""
    return isinstance(error, Refused) and "mismatch" in error.message
