"""What is wrong with a cluster at rest, according to the model's true state."""

from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from shardctrler.setting_types import NodeState
from shardctrler.settings import auto_grow_enabled, state_of
from shardctrler.types import CONTROLLER
from shardkv.diagnosis.replication import desired_replication
from tests.allocation.model import Cluster, Group, Node

PEAK_MAX: Final = 1.25
"""The largest share of the shards, relative to an equal share, that the manual accepts."""
PEAK_GOAL: Final = 1.10
AMPLE_USAGE: Final = 0.5


class Problem(NamedTuple):
    """Something that the cluster must repair, or else ask an operator to repair.

    Attributes:
        has_obstacle: Whether something prevents a repair that only an operator can remove.
        is_harmless: Whether it is only an imbalance, for which an explanation is enough.
        full_group: The group that rejects writes with `DiskFull`, or 0.
    """

    text: str
    has_obstacle: bool
    is_harmless: bool = False
    full_group: int = 0


def find_problems(cluster: Cluster, *, is_uniform: bool) -> list[Problem]:
    """Return all problems.

    Args:
        is_uniform: Whether the shards have equal size and load, and no operator has placed any.
    """
    problems = [*_half_created_groups(cluster)]
    for group in cluster.serving():
        problems += _group_problems(cluster, group)
    return problems + list(_imbalance(cluster, is_uniform))


def is_healthy(cluster: Cluster, node: Node) -> bool:
    """Return whether a node runs and is up to date in every group in which it votes."""
    groups = [group for group in cluster.serving() if node.name in group.voters]
    if not groups and CONTROLLER in node.replicas:
        groups = [cluster.controller]  # It cannot tell this learner from one that it has lost.
    return node.is_up and all(
        (replica := node.replicas.get(group.gid)) and replica.current_at == cluster.now
        for group in groups
    )


def lacks_space_to_grow(cluster: Cluster) -> bool:
    """Return whether the cluster is uneven, and may create groups as soon as space is freed."""
    is_tight = not all(_is_ample(cluster, node) for node in _active_nodes(cluster))
    return is_tight and _peak(cluster) > PEAK_GOAL


def _half_created_groups(cluster: Cluster) -> Iterator[Problem]:
    serving = cluster.serving()
    for node in cluster.nodes.values():
        for gid, replica in node.replicas.items():
            if node.is_up and replica.group not in serving:
                is_manual = not auto_grow_enabled(cluster.view.directory)
                yield Problem(f"{node.name} holds the half-created group {gid}", is_manual)


def _group_problems(cluster: Cluster, group: Group) -> Iterator[Problem]:
    name, directory = f"group {group.gid}", cluster.view.directory
    voters = [cluster.nodes[node] for node in group.voters]
    if group.membership.learners or group.membership.outgoing:
        yield Problem(f"{name} has not finished a membership change", False)
    if group.gid and (group.incoming or group.config < cluster.view.config.number):
        is_paused = any(
            not _is_ample(cluster, cluster.nodes[node])
            for g in cluster.serving()
            if g.incoming
            for node in g.voters
        )
        yield Problem(f"{name} has not finished a migration, which blocks backups", is_paused)
    spares = [
        node
        for node in _active_nodes(cluster)
        if node not in voters
        and _is_ample(cluster, node)
        and all(cluster.are_linked(node.name, other) for other in group.voters)
    ]
    for node in voters:
        state = state_of(directory, node.name)
        if not node.is_up or state.must_be_empty:
            what = state.label if node.is_up else "dead"
            rest = [other for other in voters if other is not node]
            safe = [to for to in spares if not node.is_up or _is_as_spread(node, to, rest)]
            yield Problem(f"{name} has a voter on {node.name}, which is {what}", not safe)
        elif (replica := node.replicas.get(group.gid)) is None:
            is_blocked = not spares and not _can_take_back(cluster, group, node)
            yield Problem(f"{name} has lost its replica on {node.name}", is_blocked)
        elif replica.stopped_at < cluster.now:
            yield Problem(f"{name} cannot catch up on {node.name}", True)
    factor = desired_replication(directory).of(group.gid)
    if len(voters) < factor:
        is_blocked = len(voters) + len(spares) < factor or not all(n.is_up for n in voters)
        # More voters can make a group depend on a zone or a machine that several of them share.
        domains = [node.zone or node.disk.name for node in (*voters, *spares)]
        is_blocked |= len(set(domains)) < min(factor, len(domains))
        yield Problem(f"{name} has {len(voters)} of {factor} replicas", is_blocked)
    full = [node for node in voters if node.disk.is_low]
    if group.shards and (group.leader in full or 2 * len(full) > len(voters)):
        text = f"{name} rejects writes: {len(full)} of its voters have full disks"
        yield Problem(text, True, full_group=group.gid)


def _is_as_spread(old: Node, new: Node, rest: list[Node]) -> bool:
    """Return whether `new` shares its zone and its machine with no more voters than `old` does."""
    zones, disks = Counter(node.zone for node in rest), Counter(node.disk for node in rest)
    return zones[new.zone] <= zones[old.zone] and disks[new.disk] <= disks[old.disk]


def _can_take_back(cluster: Cluster, group: Group, node: Node) -> bool:
    """Return whether a node could hold its replica again, with a quarter of its disk to spare."""
    size = cluster.size_of(group) * max(1.0, cluster.estimate)
    return (
        node.disk.free - size > node.disk.total / 4
        and _is_active(cluster, node.name)
        and all(cluster.are_linked(node.name, other) for other in group.voters)
    )


def _imbalance(cluster: Cluster, is_uniform: bool) -> Iterator[Problem]:
    active, directory = _active_nodes(cluster), cluster.view.directory
    if not active or not auto_grow_enabled(directory):
        return
    groups = cluster.serving()[1:]
    held, peak = _shards_held(cluster), _peak(cluster)
    factors = desired_replication(directory)
    in_service = [name for name in directory.nodes if name in held or _is_active(cluster, name)]
    nothing_prevents = (
        is_uniform
        and len(cluster.sizes) >= 64
        and len(in_service) == len(active) >= factors.default  # New groups get at least that many.
        and len({len(g.voters) for g in groups} | {factors.of(g.gid) for g in groups}) == 1
        and len(set(Counter(node.zone for node in active).values())) == 1
        and len({node.disk for node in active}) == len(active)
        and all(_is_ample(cluster, node) for node in active)
        and all(cluster.are_linked(one.name, other.name) for one in active for other in active)
    )
    if nothing_prevents and peak > PEAK_MAX:
        yield Problem(f"a node has {peak:.2f} times its share of the shards", False)
    for node in active:
        if node.name not in held:
            has_obstacle = not nothing_prevents
            yield Problem(f"{node.name} holds no shard", has_obstacle, is_harmless=True)


def _shards_held(cluster: Cluster) -> Counter[str]:
    return Counter([n for group in cluster.serving() for n in group.voters for _ in group.shards])


def _peak(cluster: Cluster) -> float:
    held = _shards_held(cluster)
    return max(held.values()) * len(_active_nodes(cluster)) / sum(held.values())


def _is_active(cluster: Cluster, name: str) -> bool:
    return state_of(cluster.view.directory, name) is NodeState.ACTIVE


def _active_nodes(cluster: Cluster) -> list[Node]:
    return [n for n in cluster.nodes.values() if n.is_up and _is_active(cluster, n.name)]


def _is_ample(cluster: Cluster, node: Node) -> bool:
    """Return whether a node's disk has plenty of space even if its nodes hold every shard."""
    sharing = sum(other.disk is node.disk for other in cluster.nodes.values())
    size = sum(cluster.sizes) * max(1.0, cluster.estimate)
    return node.disk.other + sharing * size < AMPLE_USAGE * node.disk.total
