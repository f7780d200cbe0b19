"""How many copies a cluster was told to have: where that is said, and what is missing. Mostly pure.

The controller remembers the number (`shardctrler/replication_factor.py`) and healing makes the
copies (`healing/planner.py`). The number comes from whoever decides about copies:

- whoever founds the cluster, by `--replicas`. A cluster that an older version founded is told when
  it is started again, by the same settings;
- `shardkv ctl copies`;
- `remove-replica`, and `join --few-copies`: healing must not undo what an operator asked for. So
  the wish for that group is lowered *before* its copies are fewer. Cut off in between, a group has
  a copy more than it was wished to have, which harms nobody.

Where nobody has decided, as where an embedded store became a node and others joined it, a cluster
that grows by itself is to have three copies (`desired_replication`).
"""

from collections.abc import Iterable, Mapping, Sequence

from shardctrler.client import ControllerClient
from shardctrler.growth import auto_grow_enabled
from shardctrler.replication_factor import (
    ReplicationFactors,
    is_metadata_record,
    replication_factors_in,
)
from shardctrler.types import CONTROLLER, Directory, View
from shardkv.admin.bootstrap import under_replication_warning
from shardkv.admin.cordons import out_of_service
from shardkv.admin.operator import Operator
from shardkv.admin.replica_moves import MemberChange
from shardkv.limits import COPIES
from shardkv.protocol.admin import NodeStatus, ReplicaStatus, Seen, leader_of
from shardkv.util.text import named


def desired_replication(directory: Directory) -> ReplicationFactors:
    """How many copies groups are to have: what somebody said, or else what growth makes of it. One
    node alone is what somebody wanted who began so: nothing is missing there."""
    said = replication_factors_in(directory)
    unsaid = not said.every and auto_grow_enabled(directory) and len(directory.nodes) > 1
    return said._replace(every=COPIES) if unsaid else said


def under_replication_warnings(
    view: View | None, statuses: Iterable[NodeStatus]
) -> tuple[str, ...]:
    """A sentence for each group that has fewer copies than it was wished to have.

    Args:
        view: The newest that is known; None: none is.
        statuses: Of nodes. Where none holds the controller, nothing is said of that: no directory
            says where it is.
    """
    if view is None:
        return ()
    wishes, nodes = desired_replication(view.directory), len(view.directory.nodes)
    copies = {int(gid): len(view.members(gid)) for gid in view.config.groups}
    held = [replica for status in statuses for replica in status.replicas if not replica.superseded]
    for replica in sorted(held, key=lambda replica: replica.membership_at):
        if replica.gid in (CONTROLLER, *copies):  # the directory hears of it a moment later
            copies[replica.gid] = len(replica.voters)
    copies = dict(sorted(copies.items()))
    found = (
        under_replication_warning(gid, count, wishes.of(gid), nodes)
        for gid, count in copies.items()
    )
    return tuple(filter(None, found))


def spare_node_advice(view: View | None, statuses: Sequence[NodeStatus]) -> str:
    """What to do with nodes that hold nothing and that no group lacks; "" if there are none.

    Nodes that are out of service are not spares.
    """
    if view is None or under_replication_warnings(view, statuses):
        return ""
    excluded = out_of_service(view.directory)
    statuses = [one for one in statuses if one.node not in excluded]
    idle = [one.node for one in statuses if one.state == "running" and not one.replicas]
    if not idle:
        return ""
    others = sorted((one for one in statuses if one.replicas), key=lambda one: len(one.replicas))
    nodes = sorted([*idle, *(one.node for one in others)][:COPIES])
    by_itself = auto_grow_enabled(view.directory)
    if by_itself and len(idle) >= COPIES:
        how = "has no replicas but will soon get", "have no replicas but will soon get"
        return f"{named(idle, *how)} a new group; see `shardkv ctl plan`"
    taken = [gid for gid in view.directory.groups if not is_metadata_record(gid)]
    example = f"{max(taken, default=0) + 1}={','.join(nodes)}"
    share = ", or take over shards when another node is full" if by_itself else ""
    return (
        f"{named(idle, 'has', 'have')} no replicas and will replace a node that fails{share}; "
        f"to assign shards now, run `shardkv ctl join {example}`"
    )


def initial_replication(copies: Mapping[int, int], asked: int, founders: int) -> ReplicationFactors:
    """What a cluster was wished to have that was founded by a version which did not remember it.

    Args:
        copies: Of the controller and each group, as they are now.
        asked: By `--replicas`, or its default.
        founders: The nodes that the cluster was founded with.
    """
    # With that many nodes a group got as many copies as were asked for. If it has fewer, then an
    # operator took them away, or insisted on few.
    given = min(asked, founders)
    return ReplicationFactors(asked, {gid: count for gid, count in copies.items() if count < given})


async def record_initial_replication(
    client: ControllerClient, operator: Operator, *, asked: int, founders: int, timeout: float
) -> bool:
    """Have the controller remember how many copies the cluster was founded to have, if nobody has
    told it a number yet.

    Returns:
        Whether it knows one now. If not, a group has no leader or is changing: try again later.

    Raises:
        shardctrler.errors.ShardCtrlerError: the controller does not answer, or refuses.
    """
    view = await client.newest(timeout=timeout)
    if replication_factors_in(view.directory).every:
        return True
    nodes = {str(node): found.client for node, found in view.directory.nodes.items()}
    seen = await operator.with_nodes(nodes).observe()
    copies = voter_counts((CONTROLLER, *view.config.groups), seen)
    if copies is None:
        return False
    founded = initial_replication(copies, asked, founders)
    await client.set_replication_factor(
        lambda said: said if said.every else ReplicationFactors(asked, {**founded.own, **said.own}),
        timeout=timeout,
    )
    return True


def voter_counts(gids: Iterable[int], seen: Seen) -> dict[int, int] | None:
    """How many voters each group has; None while one has no leader or is changing."""
    copies = {}
    for gid in gids:
        found = leader_of(gid, seen)
        if found is None or found[1].outgoing or found[1].promote:
            return None
        copies[gid] = len(found[1].voters)
    return copies


def factors_before_change(
    change: MemberChange, group: ReplicaStatus, wishes: ReplicationFactors
) -> ReplicationFactors:
    """The wishes with which healing leaves alone what a change takes away."""
    members = {member.node for member in group.voters}
    members |= {member.node for member in group.learners if member.replica in group.promote}
    if change.arriving or not members & set(change.departing):
        return wishes
    left = sum(member.node not in change.departing for member in group.voters)
    return wishes if 0 < wishes.of(change.gid) <= left else _told(wishes, change.gid, left)


def factors_after_change(gid: int, copies: int, wishes: ReplicationFactors) -> ReplicationFactors:
    """The wishes once a group was given copies: no fewer than it has, and its own number is
    forgotten when it has what all are to have."""
    if not 0 < wishes.own.get(gid, 0) < copies:
        return wishes
    if copies < wishes.every:
        return _told(wishes, gid, copies)
    return wishes._replace(own={of: count for of, count in wishes.own.items() if of != gid})


def _told(wishes: ReplicationFactors, gid: int, copies: int) -> ReplicationFactors:
    return wishes._replace(own={**wishes.own, gid: copies})
