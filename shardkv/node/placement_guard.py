"""Reject every request for a new replica on a cordoned, draining or drained node.

Planners choose targets from states that may be stale. The nodes therefore check again, with a
linearizable read from the controller.

Invariant: if a drain has recorded its node as draining and then sees no member on that node, no
replica is created there until the node is uncordoned.

A replica is added in three steps: the group commits a learner, the target node reads its own state,
and the target creates the replica. If that read precedes the drain's record, so does the learner,
and the drain sees it. Otherwise the target rejects the request, and a learner without a replica
never votes. The group's leader makes the same check before it adds the learner. That check alone
would leave a gap, but it rejects the usual case without any effect.

A new group has no log before its first replica exists.
`shardkv.cluster.admin.configuration.join_groups` closes that gap by reading the states again before
the group is given shards.
"""

from collections.abc import Sequence
from typing import Final

from labrpc.errors import Refused
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardkv.cluster.admin.cordons import NodeCordoned, check_targets

READ_SECONDS: Final = 3.0
"""Long enough for the controller to elect a leader, and shorter than the caller's timeout."""


async def check_placement(controller: ControllerClient, nodes: Sequence[str]) -> None:
    """Check that a replica may be placed on each of the nodes.

    Raises:
        Refused: FAILED_PRECONDITION if a node is not eligible, ABORTED if the controller is
            unavailable.
    """
    try:
        view = await controller.newest(timeout=READ_SECONDS)
    except ShardCtrlerError as error:
        raise Refused(
            "ABORTED",
            f"cannot check whether a replica may be placed on {', '.join(nodes)}: {error}; retry",
        ) from None
    try:
        check_targets(view.directory, nodes)
    except NodeCordoned as error:
        raise Refused("FAILED_PRECONDITION", str(error)) from None
