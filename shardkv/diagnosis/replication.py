"""How many replicas each group should have, and which groups have fewer."""

from collections.abc import Iterable

from shardctrler.setting_types import ReplicationFactors
from shardctrler.settings import auto_grow_enabled, replication_factors_in
from shardctrler.types import CONTROLLER, Directory, View
from shardkv.common.limits import SAFE_REPLICAS
from shardkv.protocol.admin import NodeStatus
from shardkv.util.text import group_name, plural


def desired_replication(directory: Directory) -> ReplicationFactors:
    """Return the configured replication factors, or the default for automatic scale-out.

    The default does not apply to a single-node cluster, which is assumed to be intentional.
    """
    factors = replication_factors_in(directory)
    is_unset = not factors.default and auto_grow_enabled(directory) and len(directory.nodes) > 1
    return factors._replace(default=SAFE_REPLICAS) if is_unset else factors


def under_replication_warning(gid: int, voters: int, replication_factor: int, nodes: int) -> str:
    """Describe how a group falls short of its replication factor, or return "" if it does not.

    Args:
        replication_factor: The configured factor, or 0 if none is set, as when an embedded store
            became a node. The target is then one replica per node, up to three, but no replica is
            added until a factor is set.
        nodes: The number of nodes that hold or could hold a replica.
    """
    if not replication_factor and voters < min(SAFE_REPLICAS, nodes):
        found = f"{group_name(gid)} has {voters} of {SAFE_REPLICAS} replicas"
        advice = f"`shardkv ctl copies {SAFE_REPLICAS}` sets it"
        return f"{found} because no replication factor is set: {advice}"
    if voters >= replication_factor:
        return ""
    shortfall = describe_shortfall(gid, voters, replication_factor, nodes)
    if nodes < replication_factor:
        return shortfall
    return f"{shortfall}: `shardkv ctl plan` shows the planned repair"


def describe_shortfall(gid: int, voters: int, replication_factor: int, nodes: int) -> str:
    """Describe a group that has too few voters, and say how many nodes to add, if any."""
    found = f"{group_name(gid)} has {voters} of {replication_factor} replicas"
    if nodes < replication_factor:
        missing = replication_factor - nodes
        return f"{found}: add {missing} {plural('node', missing)}"
    return found


def voter_counts(view: View, statuses: Iterable[NodeStatus]) -> dict[int, int]:
    """Return the number of voters of each group in the configuration.

    The controller is included only if one of these nodes holds it, because the directory does not
    record its members.
    """
    counts = {int(gid): len(view.members(gid)) for gid in view.config.groups}
    held = [replica for status in statuses for replica in status.replicas if not replica.superseded]
    # The directory lags slightly behind the replicas.
    for replica in sorted(held, key=lambda replica: replica.membership_at):
        if replica.voters and replica.gid in (CONTROLLER, *counts):
            counts[replica.gid] = len(replica.voters)
    return dict(sorted(counts.items()))


def under_replication_warnings(view: View, statuses: Iterable[NodeStatus]) -> tuple[str, ...]:
    """Return a warning for each group that has fewer replicas than its replication factor."""
    factors = desired_replication(view.directory)
    nodes = len(view.directory.nodes)
    found = (
        under_replication_warning(gid, count, factors.of(gid), nodes)
        for gid, count in voter_counts(view, statuses).items()
    )
    return tuple(filter(None, found))
