"""Carries out what healing decided, in the way that the operator's commands do.

`operator.Operator` looks at all nodes once more, in full, and `replica_moves` judges the wish by
that; the group's leader judges it a third time. So a step is taken only if its reason still holds,
and a change that somebody else began meanwhile comes first.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from types import UnionType
from typing import Final

from labrpc.transport import Transport
from shardctrler.client import ControllerClient
from shardctrler.types import ConfigNumber
from shardkv.admin import configuration, replica_moves
from shardkv.admin.bootstrap import Complete, RemoveLearners
from shardkv.admin.operator import Operator
from shardkv.admin.replica_moves import BeginChange, MemberChange, MoveLeader
from shardkv.healing import planner
from shardkv.healing.planner import (
    AbortChange,
    AddVoters,
    CreateGroups,
    GatherLeaders,
    LeaderTransfer,
    MoveReplica,
    ReplaceReplica,
)
from shardkv.protocol.admin import Seen, leader_of

log = logging.getLogger("shardkv.healing")

STEP_SECONDS: Final = 4.0
"""A step that has not been taken by then is given up, and healing decides anew."""
FOUNDING_SECONDS: Final = 10.0
"""The same for groups that are founded. What was cut off is finished the next time."""


async def execute_step(
    step: planner.HealingStep,
    transport: Transport,
    nodes: Mapping[str, str],
    controller: ControllerClient,
    avoid: Collection[str] = (),
) -> None:
    """Take a step. What follows from it goes on by itself, through the group's log.

    Args:
        nodes: Every registered node, and where it takes clients' calls.
        avoid: The nodes that are out of service.

    Raises:
        MembersRefused: it must not be done as things are, and was not.
        Unavailable: it could not be taken in time.
        ShardCtrlerError: of the controller, when groups are founded.
    """
    now = asyncio.get_running_loop().time()
    if isinstance(step, CreateGroups):
        # An operator who changes the configuration meanwhile comes first: then this is refused.
        await configuration.join(
            controller,
            transport,
            step.groups,
            expect=ConfigNumber(step.number),
            deadline=now + FOUNDING_SECONDS,
            progress=log.info,
        )
        return
    operator = Operator(transport, nodes)
    if isinstance(step, GatherLeaders):
        await operator.execute_concurrently(
            lambda seen: [
                replica_moves.next_transfer(one.gid, one.to, seen) for one in step.transfers
            ]
        )
        return
    # A leader that is to go hands over first: then its group must not be gathered there again.
    last = (
        BeginChange if isinstance(step, MoveReplica) else BeginChange | MoveLeader | RemoveLearners
    )
    await operator.pursue(_once(_decide(step, avoid), last), deadline=now + STEP_SECONDS)


def _decide(
    step: ReplaceReplica | AddVoters | AbortChange | LeaderTransfer | MoveReplica,
    avoid: Collection[str],
) -> Callable[[Seen], replica_moves.ReplicaMoveStep]:
    match step:
        case ReplaceReplica(gid, _, dead, _, to):
            change = MemberChange(gid, arriving=(to,), departing=(dead,))
            return lambda seen: replica_moves.next_step(change, seen, avoid)
        case MoveReplica(gid, _, away, _, to, _):
            move = MemberChange(gid, arriving=(to,), departing=(away,))
            return lambda seen: replica_moves.next_step(move, seen, avoid)
        case AddVoters(gid, _, to, _):
            more = MemberChange(gid, arriving=to)
            return lambda seen: replica_moves.next_step(more, seen)
        case LeaderTransfer(gid, _, to, _, _):
            return lambda seen: replica_moves.next_transfer(gid, to, seen)
        case AbortChange(gid, _, replicas, _, _):
            return lambda seen: _undo(gid, replicas, seen)


def _undo(gid: int, replicas: tuple[int, ...], seen: Seen) -> replica_moves.ReplicaMoveStep:
    """Strike the learners, unless the change has ended or gone further meanwhile."""
    found = leader_of(gid, seen)
    if found is None or found[1].outgoing:
        return Complete()
    learners = {member.replica for member in found[1].learners}
    if found[1].promote not in (replicas, ()) or not learners.issuperset(replicas):
        return Complete()
    return RemoveLearners(gid, found[0], replicas)


def _once(
    decide: Callable[[Seen], replica_moves.ReplicaMoveStep], last: type | UnionType
) -> Callable[[Seen], replica_moves.ReplicaMoveStep]:
    """Take steps up to one of the kind `last`, and leave what follows to the next look of
    healing."""
    done = False

    def decided(seen: Seen) -> replica_moves.ReplicaMoveStep:
        nonlocal done
        if done:
            return Complete()
        step = decide(seen)
        done = isinstance(step, last)
        return step

    return decided
