"""Execute self-healing steps through the same code path as the operator's commands.

`operator.Operator` fetches the full status of all nodes again, `replica_moves` validates the step
against it, and the group's leader validates it a third time. A step is therefore executed only if
it is still valid, and a change that another process started in the meantime takes precedence.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from functools import partial
from types import UnionType
from typing import Final

from labrpc.transport import Transport
from shardctrler.assignment import (
    discard_groups_command,
    join_with_shards_command,
    move_shards_command,
)
from shardctrler.client import ControllerClient
from shardctrler.types import ConfigNumber, View
from shardkv.cluster.admin import configuration, replica_moves
from shardkv.cluster.admin.bootstrap import Complete, RemoveLearners
from shardkv.cluster.admin.cordons import out_of_service
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.admin.replica_moves import BeginChange, MemberChange, MoveLeader
from shardkv.cluster.healing.step_types import (
    AbortChange,
    AddVoters,
    CreateGroups,
    DiscardGroups,
    GatherLeaders,
    HealingStep,
    LeaderTransfer,
    MoveReplica,
    MoveShards,
    ReplaceReplica,
)
from shardkv.protocol.admin import Statuses, leader_of

log = logging.getLogger("shardkv.healing")

STEP_SECONDS: Final = 4.0
"""The timeout for one step, after which the healer plans again."""
BOOTSTRAP_SECONDS: Final = 10.0
"""The timeout for creating groups. A later step resumes or discards an interrupted creation."""


async def execute_step(
    step: HealingStep, transport: Transport, view: View, controller: ControllerClient
) -> None:
    """Execute a step. The resulting change continues automatically through the group's log.

    Args:
        view: The configuration and directory on which the step is based.

    Raises:
        MembersRefused: The step is not allowed in the current state and had no effect.
        Unavailable: The step timed out.
        ShardCtrlerError: A controller request failed.
    """
    now = asyncio.get_running_loop().time()
    if isinstance(step, CreateGroups):
        # If an operator changes the configuration in the meantime, this join is rejected.
        await configuration.join_groups(
            controller,
            transport,
            step.groups,
            expect=ConfigNumber(step.number),
            few_copies=True,  # The preconditions ensure that no shard ends up with fewer.
            command=partial(
                join_with_shards_command,
                moves=dict(step.moves),
                filling={gid for _, gid in step.later_moves},
            ),
            deadline=now + BOOTSTRAP_SECONDS,
            progress=log.info,
        )
        return
    if isinstance(step, MoveShards | DiscardGroups):
        command = (
            move_shards_command(view, dict(step.moves), step.filled)
            if isinstance(step, MoveShards)
            else discard_groups_command(view, step.gids)
        )
        await controller.change(command, expect=ConfigNumber(step.number), timeout=STEP_SECONDS)
        return
    operator = Operator(transport, view.directory.client_addresses())
    if isinstance(step, GatherLeaders):
        await operator.execute_concurrently(
            lambda seen: [
                replica_moves.next_transfer(one.gid, one.to, seen) for one in step.transfers
            ]
        )
        return
    # A departing leader first transfers leadership. Continue past that step, or leader placement
    # could move the leadership back.
    last = (
        BeginChange if isinstance(step, MoveReplica) else BeginChange | MoveLeader | RemoveLearners
    )
    decide = _stop_after(_decider_for(step, out_of_service(view.directory)), last)
    await operator.run_plan(decide, deadline=now + STEP_SECONDS)


def _decider_for(
    step: ReplaceReplica | AddVoters | AbortChange | LeaderTransfer | MoveReplica,
    avoid: Collection[str],
) -> Callable[[Statuses], replica_moves.ReplicaMoveStep]:
    match step:
        case ReplaceReplica(gid, _, source, _, to) | MoveReplica(gid, _, source, _, to, _):
            change = MemberChange(gid, arriving=(to,), departing=(source,))
            return partial(replica_moves.next_step, change, avoid=avoid)
        case AddVoters(gid, _, to, _):
            return partial(replica_moves.next_step, MemberChange(gid, arriving=to))
        case LeaderTransfer(gid, _, to, _, _):
            return partial(replica_moves.next_transfer, gid, to)
        case AbortChange(gid, _, replicas, _, _):
            return partial(_abort_step, gid, replicas)


def _abort_step(
    gid: int, replicas: tuple[int, ...], seen: Statuses
) -> replica_moves.ReplicaMoveStep:
    """Remove the learners, unless the change has finished or advanced in the meantime."""
    found = leader_of(gid, seen)
    if found is None or found[1].outgoing:
        return Complete()
    learners = {member.replica for member in found[1].learners}
    if found[1].promote not in (replicas, ()) or not learners.issuperset(replicas):
        return Complete()
    return RemoveLearners(gid, found[0], replicas)


def _stop_after(
    decide: Callable[[Statuses], replica_moves.ReplicaMoveStep], last: type | UnionType
) -> Callable[[Statuses], replica_moves.ReplicaMoveStep]:
    """Wrap `decide` to stop after a step of type `last`, leaving the rest to the next poll."""
    done = False

    def decided(seen: Statuses) -> replica_moves.ReplicaMoveStep:
        nonlocal done
        if done:
            return Complete()
        step = decide(seen)
        done = isinstance(step, last)
        return step

    return decided
