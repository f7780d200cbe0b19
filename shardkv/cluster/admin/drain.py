"""Drain nodes: record them as draining, move their replicas away, and record them as drained.

Self-healing continues a drain whose command has died. The command also moves replicas itself, so
that it works while self-healing is disabled. `drain_steps.py` decides each step, and the healer
checks each target against its preconditions.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from labrpc.transport import Transport
from shardctrler.client import ControllerClient
from shardctrler.errors import Unavailable as ControllerUnavailable
from shardctrler.setting_types import NodeState
from shardctrler.settings import record_of, state_of, states_in
from shardctrler.types import CONTROLLER, Directory
from shardkv.cluster.admin.bootstrap import Complete, Wait
from shardkv.cluster.admin.cordons import check_registered, states_after_migration
from shardkv.cluster.admin.drain_steps import (
    AwaitingReplicas,
    Observation,
    describe_moves,
    moves_in_flight,
    next_drain_step,
    planned_moves,
    still_draining_advice,
)
from shardkv.cluster.admin.fault_tolerance import exposure_warnings
from shardkv.cluster.admin.operator import (
    PAUSE_SECONDS,
    ChangeAborted,
    MembersRefused,
    Operator,
    ProgressReporter,
)
from shardkv.cluster.admin.replica_moves import (
    BeginChange,
    MemberChange,
    RejectChange,
    ReplicaMoveStep,
    groups_of,
    groups_on,
    recorded_voters,
)
from shardkv.cluster.admin.replica_placement import place_of
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.errors import Unfinished
from shardkv.protocol.admin import Statuses, leader_of
from shardkv.protocol.placement import CHECK_DRAIN_MOVE, DrainMove, DrainMoveResult

CONTROLLER_SECONDS: Final = 10.0
"""The timeout of one request to the controller."""
ELECTION_SECONDS: Final = 5.0
"""How long a drain waits for a leaderless group before it refuses to start."""
MISSING_REPLICA_SECONDS: Final = 5.0
"""How long a learner may lack its replica before the drain removes it."""
WAIT_SECONDS: Final = 0.2
CHECK_SECONDS: Final = 4.0
"""The timeout for the healer's check of a move, which includes a test of the network."""
OBJECTION_SECONDS: Final = 30.0
"""How long a drain asks again about rejected targets.

After a node has restarted at another IP address, its peers need a while to reconnect.
"""


class Drain:
    """One `ctl drain` command.

    Args:
        nodes: The nodes to empty.
        deadline: The deadline on the event loop's clock.
        progress: Called with each step and with what the drain is waiting for.
    """

    def __init__(
        self,
        client: ControllerClient,
        transport: Transport,
        nodes: Sequence[str],
        *,
        deadline: float,
        progress: Callable[[str], None],
    ) -> None:
        self._client = client
        self._transport = transport
        self._nodes = tuple(dict.fromkeys(nodes))
        self._deadline = deadline
        self._progress = progress
        self._reporter = ProgressReporter(progress)
        self._clock = asyncio.get_running_loop().time
        self._operator = Operator(transport, {})
        self._missing_since: dict[AwaitingReplicas, float] = {}
        self._moves = _MoveLog(self._nodes)
        self._objections: dict[tuple[int, str], str] = {}
        self._blocked_since: float | None = None

    async def describe_plan(self) -> list[str]:
        """Describe what `run` would do, without changing anything.

        This raises the same errors as the initial checks of `run`.
        """
        moves, cluster = await self._plan()
        state_changes = [
            f"mark {node} as draining"
            for node in self._nodes
            if not cluster.states[node].must_be_empty
        ]
        return [*state_changes, *describe_moves(moves, cluster.seen)]

    async def run(self) -> dict[str, dict[int, str]]:
        """Return once the nodes are empty and recorded as drained.

        Returns:
            For each node, the groups that it has left and the nodes that took its place.

        Raises:
            UnknownNode: a node is not registered. Nothing was changed.
            MembersRefused: a replica has no eligible target. If that is evident at the start,
                nothing was changed; otherwise the nodes remain draining.
            ChangeAborted: another operator uncordoned or forgot one of the nodes.
            Unfinished: the deadline passed. The nodes remain draining.
            shardctrler.errors.ShardCtrlerError: the controller did not record the drain.
        """
        await self._plan()
        await self._client.set_node_states(self._draining_states, timeout=CONTROLLER_SECONDS)
        while True:
            try:
                failure = await self._advance()
            except ControllerUnavailable as error:
                failure = f"the controller is unavailable: {error}"
                self._reporter.report_wait(failure)
            if failure is None:
                return self._moves.moved
            if self._clock() > self._deadline:
                raise Unfinished(
                    f"timed out: {failure or 'replicas are being moved'}; "
                    f"{still_draining_advice(self._nodes)}"
                )
            await asyncio.sleep(WAIT_SECONDS if failure else PAUSE_SECONDS)

    async def _plan(self) -> tuple[Sequence[MemberChange], Observation]:
        until = min(self._deadline, self._clock() + ELECTION_SECONDS)
        while True:
            directory, cluster = await self._observe()
            check_registered(directory.nodes, self._nodes)
            moves = planned_moves(self._nodes, cluster)
            if not isinstance(moves, RejectChange):
                first = {move.gid: move for move in reversed(moves)}.values()
                if not any([await self._is_rejected(m, cluster.seen, m in first) for m in moves]):
                    self._blocked_since = None
                    for warning in exposure_warnings(moves, cluster.seen, cluster.places):
                        self._progress(warning)
                    return moves, cluster
            elif self._may_ask_again():
                self._objections.clear()
                self._reporter.report_wait(moves.reason)
            elif not moves.busy or self._clock() >= until:
                raise self._refusal_error(moves, cluster)
            await asyncio.sleep(WAIT_SECONDS)

    async def _is_rejected(self, move: MemberChange, seen: Statuses, is_next: bool = True) -> bool:
        """Ask the healer about a move, and note its objection.

        The healer knows only the current voters, so it cannot assess the spread of a later move.
        """
        (source,), (target,) = move.departing, move.arriving
        leader = leader_of(CONTROLLER, seen)
        if leader is None or seen.get(target) is None or (move.gid, target) in self._objections:
            return False
        result = await try_call(
            self._transport, self._operator.nodes[leader[0]], CHECK_DRAIN_MOVE, DrainMoveResult,
            DrainMove(move.gid, source, target), seconds=CHECK_SECONDS,
        )  # fmt: skip
        if result and result.objection and (is_next or not result.is_about_spread):
            self._objections[move.gid, target] = result.objection
        return (move.gid, target) in self._objections

    def _draining_states(self, directory: Directory) -> dict[str, NodeState]:
        check_registered(directory.nodes, self._nodes)
        pending = [node for node in self._nodes if not state_of(directory, node).must_be_empty]
        return dict.fromkeys(pending, NodeState.DRAINING)

    async def _advance(self) -> str | None:
        """Take one step. Return None if the drain is complete, else what delays it, if anything."""
        directory, cluster = await self._observe()
        for node in self._nodes:
            if node not in directory.nodes or not cluster.states[node].must_be_empty:
                what = "uncordoned" if node in directory.nodes else "forgotten"
                others = [n for n in self._nodes if cluster.states.get(n) is NodeState.DRAINING]
                rest = f"; {still_draining_advice(others)}" if others else ""
                raise ChangeAborted(f"the drain was canceled because {node} was {what}{rest}")
        step = self._apply_grace_period(next_drain_step(self._nodes, cluster))
        match step:
            case Complete():
                return None if await self._mark_drained(directory) else ""
            case RejectChange(reason) if self._may_ask_again():
                self._objections.clear()
                self._reporter.report_wait(reason)
                return reason
            case RejectChange():
                raise self._refusal_error(step, cluster)
            case Wait(reason):
                self._reporter.report_wait(reason)
                return reason
            case BeginChange(gid, _, add, remove):
                group = leader_of(gid, cluster.seen)
                assert group is not None, "the step must come from a leader's status"
                sources = tuple(one.node for one in group[1].voters if one.replica in remove)
                if await self._is_rejected(MemberChange(gid, add, sources), cluster.seen):
                    return self._objections[gid, add[0]]
                self._blocked_since = None
        self._reporter.report_step(step)
        try:
            return await self._operator.try_step(step, cluster.seen)
        # The leader has newer state, which the next observation will show.
        except MembersRefused as error:
            self._reporter.report_wait(str(error))
            return str(error)

    def _may_ask_again(self) -> bool:
        if not self._objections:
            return False
        if self._blocked_since is None:
            self._blocked_since = self._clock()
        return self._clock() < min(self._blocked_since + OBJECTION_SECONDS, self._deadline)

    def _apply_grace_period(self, step: ReplicaMoveStep | AwaitingReplicas) -> ReplicaMoveStep:
        if not isinstance(step, AwaitingReplicas):
            return step
        waited = self._clock() - self._missing_since.setdefault(step, self._clock())
        if waited >= MISSING_REPLICA_SECONDS:
            return step.removal
        return Wait(f"a replica of group {step.removal.gid} is being created")

    async def _mark_drained(self, observed: Directory) -> bool:
        """Record the nodes as drained, unless their states have changed since they were seen empty.
        Return whether all of them are drained now."""

        def decide(directory: Directory) -> dict[str, NodeState]:
            same = [n for n in self._nodes if record_of(directory, n) == record_of(observed, n)]
            return dict.fromkeys(same, NodeState.DRAINED)

        directory = await self._client.set_node_states(decide, timeout=CONTROLLER_SECONDS)
        return all(state_of(directory, node) is NodeState.DRAINED for node in self._nodes)

    def _refusal_error(self, refusal: RejectChange, cluster: Observation) -> MembersRefused:
        draining = [node for node in self._nodes if cluster.states[node] is NodeState.DRAINING]
        rest = still_draining_advice(draining) if draining else "nothing was changed"
        return MembersRefused(f"{refusal.reason}; {rest}")

    async def _observe(self) -> tuple[Directory, Observation]:
        """Read the states and then the groups. `placement_guard.py` relies on this order."""
        directory = (await self._client.newest(timeout=CONTROLLER_SECONDS)).directory
        operator = self._operator = Operator(self._transport, directory.client_addresses())
        seen = await operator.observe()
        beats, dead = await asyncio.gather(operator.fetch_heartbeats(), operator.dead_nodes())
        self._moves.observe(seen)
        emptied = [node for node, beat in beats.items() if not (beat.new or groups_on(node, seen))]
        return directory, Observation(
            seen,
            states_in(directory) | states_after_migration(directory, emptied),
            recorded_voters(directory),
            {node: place_of(beat.location, beat.work.machine) for node, beat in beats.items()},
            full=[node for node, beat in beats.items() if not beat.has_disk_space],
            dead=dead,
            objections=dict(self._objections),
        )


class _MoveLog:
    """Infers from successive observations where replicas went, whichever process moved them."""

    def __init__(self, nodes: Sequence[str]) -> None:
        self.moved: dict[str, dict[int, str]] = {node: {} for node in nodes}
        self._voters: dict[int, list[str]] = {}
        self._in_flight: dict[tuple[int, str], str] = {}

    def observe(self, seen: Statuses) -> None:
        for gid in groups_of(seen):
            found = leader_of(gid, seen)
            if found is None or found[1].outgoing:
                continue
            voters = [member.node for member in found[1].voters]
            before = self._voters.get(gid, voters)
            arrived = [node for node in voters if node not in before]
            for old in [node for node in before if node not in voters]:
                if not arrived:
                    break
                expected = self._in_flight.get((gid, old), "")
                to = expected if expected in arrived else arrived[0]
                arrived.remove(to)
                for node, targets in self.moved.items():
                    if old in (node, targets.get(gid)):
                        targets[gid] = to
            self._voters[gid] = voters
            self._in_flight |= {(gid, old): to for old, to in moves_in_flight(found[1]).items()}
