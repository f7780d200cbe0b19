"""What all of the planner's rules ask about a cluster view, computed once per poll."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property

from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.replica_placement import (
    Place,
    added_closeness,
    avoidable_failure_domain,
    pick_spread_nodes,
)
from shardkv.cluster.healing.cluster_view import (
    ClusterView,
    GroupView,
    HealPolicy,
    Health,
    NodeView,
    leader_counts,
    node_health,
)
from shardkv.cluster.healing.step_types import HealingStep, describe, nodes_of
from shardkv.protocol.admin import Remark
from shardkv.util.text import group_name


class PlanningContext:
    """One planning pass. Iteration order is fixed, so the same view always gives the same plan.

    Attributes:
        reasons: One reason for each problem that the rules have found so far.
        announced, at_risk, blocked, problems: The reasons that programs act on; see `PlanSummary`.
        awaits_replicas: Whether an uneven layout is only waiting for replicas to catch up.
    """

    def __init__(self, view: ClusterView, policy: HealPolicy) -> None:
        self.view = view
        self.policy = policy
        self.nodes: Mapping[str, NodeView] = {node.node: node for node in view.nodes}
        self.groups: Mapping[int, GroupView] = {group.gid: group for group in view.groups}
        self.health = {node.node: node_health(node, view, policy) for node in view.nodes}
        self.leader_counts = leader_counts(view)
        self.reasons: list[str] = []
        self.announced: list[str] = []
        self.at_risk: list[str] = []
        self.blocked: list[tuple[int, str]] = []
        self.problems: list[Remark] = []
        self.awaits_replicas = False
        # Computed once per poll. Doing it per group would cost O(groups x nodes) every second.
        self.live_nodes = [
            node.node for node in view.nodes if node.running and self.is_alive(node.node)
        ]
        self.active = [node for node in self.live_nodes if self.is_active(node)]
        self._best: dict[int, list[Place]] = {}
        self.held = dict.fromkeys(self.nodes, 0)
        """The number of groups that have a member on each node."""
        for group in view.groups:
            for name in dict.fromkeys(member.node for member in group.members):
                if name in self.held:
                    self.held[name] += 1

    def led_groups(self) -> Iterator[GroupView]:
        """Yield the groups that have a leader, since self-healing cannot repair the others.

        A group in backoff is skipped so that it does not block the rest.
        """
        for group in self.view.groups:
            if group.leader and not group.in_backoff:
                yield group

    def is_alive(self, node: str) -> bool:
        return self.health.get(node) is Health.ALIVE

    def state(self, node: str) -> NodeState:
        return self.nodes[node].state if node in self.nodes else NodeState.ACTIVE

    def is_active(self, node: str) -> bool:
        return self.state(node) is NodeState.ACTIVE

    def is_running(self, node: str) -> bool:
        return self.is_alive(node) and self.nodes[node].running

    def has_disk_space(self, node: str) -> bool:
        return node not in self.nodes or self.nodes[node].has_disk_space

    def shard_bytes(self, shard: int) -> int:
        return self.view.shard_bytes[shard] if self.view.shard_bytes else 0

    @cached_property
    def group_bytes(self) -> Counter[int]:
        """The size of a replica of each group, with both its incoming and its outgoing shards."""
        sizes = Counter[int]()
        for shard, gid in enumerate(self.view.owners):
            sizes[gid] += self.shard_bytes(shard)
        for group in self.view.groups:
            owners = self.view.owners
            sizes[group.gid] += sum(n for at, n in group.shard_bytes if owners[at] != group.gid)
        return sizes

    @cached_property
    def bytes_in_flight(self) -> Counter[str]:
        """An upper bound on what each node has yet to receive for changes that have started."""
        pending = Counter[str]()
        for group in self.view.groups:
            size = self.group_bytes[group.gid]
            stored = sum(n for _, n in group.shard_bytes) if group.is_migrating else size
            pending.update({member.node: max(0, size - stored) for member in group.voters})
            pending.update({member.node: size for member in group.learners})
        return +pending

    def is_dead(self, node: str) -> bool:
        return self.health.get(node) is Health.DEAD

    def is_past_grace(self, node: str) -> bool:
        """Return whether a node is dead and has been unresponsive for the whole grace period."""
        silent = self.nodes[node].silent_seconds if node in self.nodes else 0.0
        return self.is_dead(node) and silent >= self.policy.grace_seconds

    def avoidable_risk(self, nodes: Sequence[str]) -> tuple[str, list[str]] | None:
        """Return an avoidable single point of failure and the nodes in it, or None."""
        there = [self.place(node) for node in nodes]
        if not all(there) or not (
            lost := avoidable_failure_domain(there, self.best_spread(len(there)))
        ):
            return None
        within = [node for node in nodes if self.place(node)[: len(lost)] == lost]
        alone = lost[-1] == self.nodes[within[0]].machine
        return "one machine" if alone else "/".join(lost), within

    def best_spread(self, count: int) -> list[Place]:
        """Return the best-spread placement of `count` replicas on the usable nodes."""
        if count not in self._best:
            usable = [node for node in self.live_nodes if self.held[node] or self.is_active(node)]
            where = {node: place for node in usable if (place := self.place(node))}
            self._best[count] = [where[node] for node in pick_spread_nodes(where, count)]
        return self._best[count]

    def target_advice(self, group: GroupView) -> str:
        """Return advice on how an operator can provide a target for a replica of the group."""
        members = {member.node for member in group.members}
        for node in self.live_nodes:
            if node not in members and self.is_active(node) and self.nodes[node].avoided:
                return f"add a node, or wait a minute for another attempt on {node}"
            if node not in members and not self.is_active(node):
                state = self.state(node).label
                return (
                    f"add a node, or return the {state} node {node} to service with `shardkv "
                    f"ctl uncordon {node}`"
                )
        return "add a node"

    def is_at_repair_limit(self, gid: int) -> bool:
        """Return whether the limit on concurrent repairs has been reached."""
        repairs = sum(bool(other.own_learners and other.promote) for other in self.view.groups)
        if repairs < self.policy.changes_max:
            return False
        why = f"{self.policy.changes_max} groups are already being repaired"
        self.report(f"{group_name(gid)} is waiting: {why}", gid)
        return True

    def targets(
        self,
        group: GroupView,
        gone: str = "",
        coming: Sequence[str] = (),
        excluded: Collection[str] = (),
    ) -> list[str]:
        """Return the nodes that can take a missing replica of the group, the best first.

        These are the running, active nodes with free space and no replica of the group. They are
        ordered by distance from the other members, then by load. A node with far more replicas than
        the others comes late, because it may be alone in its zone. Implicitly drained nodes are
        returned only if there is no active one, not even one that may be restarting.

        Args:
            gone: A member to ignore when measuring distance.
            coming: Nodes to treat as members.
            excluded: Nodes that have failed a precondition.
        """
        taken = [*[member.node for member in group.members], *coming]
        free = [
            node
            for node in self.live_nodes
            if node not in taken
            and node not in excluded
            and (seen := self.nodes[node]).has_disk_space
            and not seen.avoided
            and not seen.state.refuses_replicas
            and group.gid not in dict(seen.replicas)
        ]
        if any(map(self.is_active, free)) or self.restarting_nodes(taken):
            free = [node for node in free if self.is_active(node)]
        there = [self.place(node) for node in taken if node != gone]
        many = 2 * min([self.held[node] for node in free], default=0) + 2
        return sorted(
            free,
            key=lambda node: (
                self.held[node] > many,
                added_closeness(self.place(node), there),
                self.held[node],
                self.leader_counts[node],
            ),
        )

    def restarting_nodes(self, taken: Sequence[str]) -> list[str]:
        """Return the active nodes outside `taken` that are not running, but not dead either."""
        return [
            node
            for node in self.nodes
            if not (self.is_running(node) or self.is_dead(node) or node in taken)
            and self.is_active(node)
        ]

    def place(self, node: str) -> Place:
        return self.nodes[node].place if node in self.nodes else ()

    def is_caught_up(self, group: GroupView) -> bool:
        """Return whether every voter is alive and nearly caught up.

        Moving a replica then costs no redundancy, and the group survives another failure during the
        move.
        """
        return not group.wiped and all(
            self.is_running(member.node)
            and (member.node == group.leader or self.is_keeping_up(group, member.node))
            for member in group.voters
        )

    def is_keeping_up(self, group: GroupView, follower: str) -> bool:
        """Return whether a follower is in contact with its leader and nearly caught up."""
        lag = dict(group.lags).get(follower)
        return (
            follower in group.in_contact and lag is not None and lag <= self.policy.lag_entries_max
        )

    def has_location(self, node: str) -> bool:
        seen = self.nodes[node]
        return seen.place not in ((), (seen.machine,))

    def is_stable(self) -> bool:
        """Return whether every member is running, and no group is changing or migrating shards."""
        return all(
            group.leader
            and not (group.changing or group.is_migrating or group.in_backoff or group.wiped)
            and all(self.is_running(member.node) for member in group.members)
            for group in self.view.groups
        )

    def without_location(self) -> list[str]:
        """Return the live nodes that report no `location` although others do.

        A settings change is then rolling out, and distances cannot be compared.
        """
        missing = [node for node in self.live_nodes if not self.has_location(node)]
        return missing if len(missing) < len(self.live_nodes) else []

    def after_delay[Step: HealingStep](self, step: Step, seconds: float) -> Step | None:
        """Return the step if no time is left to wait, and otherwise announce it."""
        if seconds <= 0:
            return step
        self.announced.append(f"in {seconds:.0f} s it will {describe(step)}")
        self.report(self.announced[-1], None, nodes_of(step))
        return None

    def report(self, reason: str, gid: int | None, nodes: Iterable[str] = ()) -> None:
        """Report a problem of a group, if any, that involves these nodes."""
        self.reasons.append(reason)
        self.problems.append(Remark(reason, () if gid is None else (gid,), tuple(nodes)))

    def report_blocked(self, gid: int, why: str, nodes: Iterable[str] = ()) -> None:
        """Report that a group cannot get a replica or a shard. `why` continues the group's name."""
        self.report(f"{group_name(gid)} {why}", gid, nodes)
        self.blocked.append((gid, self.reasons[-1]))
