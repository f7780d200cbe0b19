"""Replication factors: where they come from, and how commands change them.

The controller stores the factors (`shardctrler/settings.py`), and self-healing adds the
missing replicas (`healing/repair.py`). A factor is set by:

- `--replicas` at bootstrap. A cluster bootstrapped by an older version records it from the same
  settings when it is restarted.
- `shardkv ctl copies`.
- `remove-replica` and `join --few-copies`. Self-healing must not undo these commands, so they lower
  the group's factor *before* it has fewer replicas. If a command is interrupted in between, the
  group has one replica more than its factor, which is harmless.

If no factor was set, as when an embedded store became a node and others joined it, a cluster with
automatic scale-out uses 3 (`desired_replication`).
"""

from collections.abc import Iterable, Mapping, Sequence

from shardctrler.client import ControllerClient
from shardctrler.setting_types import ReplicationFactors
from shardctrler.settings import auto_grow_enabled, replication_factors_in
from shardctrler.types import CONTROLLER, View
from shardkv.cluster.admin.cordons import out_of_service
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.admin.replica_moves import MemberChange
from shardkv.common.limits import SAFE_REPLICAS
from shardkv.diagnosis.replication import under_replication_warnings
from shardkv.protocol.admin import NodeStatus, ReplicaStatus, Statuses, leader_of
from shardkv.util.text import with_verb


def spare_node_advice(view: View | None, statuses: Sequence[NodeStatus]) -> str:
    """Return advice for empty nodes that no group needs, or "" if there are none.

    Only a cluster without automatic rebalancing has such spares. Otherwise, the balance report says
    when an empty node gets its share, or why it does not. Nodes that are out of service are not
    spares.
    """
    if view is None or auto_grow_enabled(view.directory):
        return ""
    if under_replication_warnings(view, statuses):
        return ""
    excluded = out_of_service(view.directory)
    statuses = [one for one in statuses if one.node not in excluded]
    idle = [one.node for one in statuses if one.state == "running" and not one.replicas]
    if not idle:
        return ""
    others = sorted((one for one in statuses if one.replicas), key=lambda one: len(one.replicas))
    nodes = sorted([*idle, *(one.node for one in others)][:SAFE_REPLICAS])
    example = f"{max(view.directory.groups, default=0) + 1}={','.join(nodes)}"
    return (
        f"{with_verb(idle, 'has', 'have')} no replicas and will replace a node that fails; "
        f"to assign shards now, run `shardkv ctl join {example}`"
    )


def initial_replication(
    voters: Mapping[int, int], requested: int, initial_nodes: int
) -> ReplicationFactors:
    """Infer the replication factors of a cluster whose bootstrap did not record them.

    Args:
        voters: The current voter count of the controller and of each group.
        requested: The value of `--replicas`, or its default.
        initial_nodes: The number of nodes at bootstrap.
    """
    # Each group started with this many replicas. If it has fewer now, an operator removed some or
    # explicitly requested fewer.
    given = min(requested, initial_nodes)
    return ReplicationFactors(
        requested, {gid: count for gid, count in voters.items() if count < given}
    )


async def record_initial_replication(
    client: ControllerClient,
    operator: Operator,
    *,
    requested: int,
    initial_nodes: int,
    timeout: float,
) -> bool:
    """Record the bootstrap replication factor in the controller, unless one is already set.

    Returns:
        Whether a factor is now recorded. If False, a group has no leader or is changing its
        membership, and the caller should retry later.

    Raises:
        shardctrler.errors.ShardCtrlerError: The controller is unavailable or rejected the request.
    """
    view = await client.newest(timeout=timeout)
    if replication_factors_in(view.directory).default:
        return True
    seen = await operator.with_nodes(view.directory.client_addresses()).observe()
    voters = voter_counts((CONTROLLER, *view.config.groups), seen)
    if voters is None:
        return False
    initial = initial_replication(voters, requested, initial_nodes)
    await client.set_replication_factor(
        lambda old: (
            old
            if old.default
            else ReplicationFactors(requested, {**initial.overrides, **old.overrides})
        ),
        timeout=timeout,
    )
    return True


def voter_counts(gids: Iterable[int], seen: Statuses) -> dict[int, int] | None:
    """Return each group's voter count, or None if a group is leaderless or changing membership."""
    voters = {}
    for gid in gids:
        found = leader_of(gid, seen)
        if found is None or found[1].outgoing or found[1].promote:
            return None
        voters[gid] = len(found[1].voters)
    return voters


def factors_before_change(
    change: MemberChange, group: ReplicaStatus, factors: ReplicationFactors
) -> ReplicationFactors:
    """Return factors that keep self-healing from restoring the replicas a change removes."""
    members = {member.node for member in group.voters}
    members |= {member.node for member in group.learners if member.replica in group.promote}
    if change.arriving or not members & set(change.departing):
        return factors
    left = sum(member.node not in change.departing for member in group.voters)
    return (
        factors if 0 < factors.of(change.gid) <= left else _with_factor(factors, change.gid, left)
    )


def factors_after_change(gid: int, voters: int, factors: ReplicationFactors) -> ReplicationFactors:
    """Return the factors after replicas were added to a group, which raises its factor."""
    return _with_factor(factors, gid, voters) if 0 < factors.of(gid) < voters else factors


def _with_factor(factors: ReplicationFactors, gid: int, voters: int) -> ReplicationFactors:
    """Set a group's factor. It has an override only if that differs from the default."""
    others = {of: count for of, count in factors.overrides.items() if of != gid}
    return factors._replace(overrides=others | ({} if voters == factors.default else {gid: voters}))
