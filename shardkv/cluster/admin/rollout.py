"""Decide whether Kubernetes may resize and update a StatefulSet of nodes, without I/O.

Kubernetes deletes all surplus pods at once, so none of them may hold a replica or a hinted write.
It then updates the other pods from the highest ordinal down, and stops a pod only when all higher
pods are ready. Pods above the highest responding pod are therefore not waited for: whether the
rollout creates them or replaces broken ones, it stops no running pod until they are ready. Any
other node that is down must come back first, or the rollout could cost a group its quorum.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from shardctrler.settings import replication_factors_in
from shardctrler.types import CONTROLLER, Directory
from shardkv.cluster.admin.replica_moves import (
    RejectChange,
    groups_of,
    groups_on,
    recorded_voters,
    title,
)
from shardkv.common.limits import SAFE_REPLICAS
from shardkv.diagnosis import health
from shardkv.diagnosis.health import PENDING, Finding, Kind
from shardkv.protocol.admin import Statuses, leader_of

_MAY_NEED_EVERY_POD: Final = (
    Kind.NOT_SERVED,
    Kind.NO_CONFIGURATION,
    Kind.MEMBERSHIP_CHANGE,
    Kind.UNDER_REPLICATED,
    Kind.REPAIR_BLOCKED,
    Kind.RESTORING,
)


class StatefulSet(NamedTuple):
    """A StatefulSet, with the number of pods that it will have after the rollout."""

    name: str
    pods: int

    def ordinal(self, node: str) -> int | None:
        """Return the node's pod ordinal, or None if the node is not one of these pods."""
        found = re.fullmatch(rf"{re.escape(self.name)}-(0|[1-9][0-9]*)", node)
        return None if found is None else int(found[1])

    def removed_nodes(self, nodes: Iterable[str]) -> list[str]:
        """Return the nodes that have no pod after the rollout, in ordinal order."""
        ordinals = {self.ordinal(node) or 0 for node in nodes}
        return [f"{self.name}-{at}" for at in sorted(ordinals) if at >= self.pods]


class Observation(NamedTuple):
    """The result of querying all nodes once."""

    seen: Statuses
    """The status of each node that responded, is registered, or is a member of a group."""
    directory: Directory | None
    """The controller's newest directory that any node has; None if no node has one."""
    hinted: Mapping[str, int]
    """For each responding node, the number of keys with undelivered hinted writes."""


def check_removal(target: StatefulSet, found: Observation) -> RejectChange | None:
    """Reject a rollout that would leave a replica or a hinted write without a pod."""
    removed = target.removed_nodes(found.seen)
    held = {node: what for node in removed if (what := _describe_held_data(node, found))}
    if not held:
        return None
    needed = (target.ordinal(list(held)[-1]) or 0) + 1
    listed = "; ".join(f"{node} has {what}" for node, what in held.items())
    return RejectChange(
        f"refusing to run with {target.pods} pods: {listed}. Keep at least {needed} pods "
        f"(replicaCount={needed}). To shrink the cluster, first run `shardkv ctl drain "
        f"{' '.join(removed)}`"
    )


def _describe_held_data(node: str, found: Observation) -> str:
    gids = set(groups_on(node, found.seen))
    if found.directory is not None:
        # A leader knows its members best. The directory also covers groups that are entirely down.
        recorded = recorded_voters(found.directory).items()
        gids |= {gid for gid, nodes in recorded if node in nodes and not leader_of(gid, found.seen)}
    held = [f"a replica of {title(gid)}" for gid in sorted(gids)]
    if found.hinted.get(node):
        held.append("undelivered hinted writes")
    return " and ".join(held)


def nodes_started_first(target: StatefulSet, seen: Statuses) -> list[str]:
    """Return the known nodes that are down and that the rollout starts before it stops any pod."""
    ordinals = {node: at for node in seen if (at := target.ordinal(node)) is not None}
    staying = {node: at for node, at in ordinals.items() if at < target.pods}
    highest = max((at for node, at in staying.items() if seen[node] is not None), default=-1)
    return [node for node, at in staying.items() if at > highest]


def rollout_findings(target: StatefulSet, observed: health.Observation) -> list[Finding]:
    """Return the findings that matter before the rolling update may begin."""
    seen, view = observed.survey.seen, observed.survey.view
    pending = nodes_started_first(target, seen)
    # These groups have no quorum until the rollout has started the missing pods.
    exempt: set[int | None] = {
        one.gid
        for one in observed.survey.outages
        if sum(node not in pending for node, _ in one.voters) < one.quorum and pending
    }
    if pending and CONTROLLER not in groups_of(seen):
        exempt.add(CONTROLLER)
    ignored = {*pending, *target.removed_nodes(seen)}
    # The replication factor is recorded as the last step of a bootstrap or a restore.
    is_forming = view is not None and not replication_factors_in(view.directory).default
    is_forming = is_forming and len(seen) - len(ignored) >= SAFE_REPLICAS

    def needs_pending_pods(one: Finding) -> bool:
        is_general = one.group is None and one.kind in (Kind.NO_LEADER, Kind.UNCONFIRMED)
        return is_general or one.kind in _MAY_NEED_EVERY_POD

    return [
        one._replace(severity=PENDING) if is_forming and one.kind is Kind.UNDER_REPLICATED else one
        for one in health.diagnose(observed)
        if one.node not in ignored
        and one.group not in exempt
        and not (pending and needs_pending_pods(one))
    ]
