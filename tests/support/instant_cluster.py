"""A model of a cluster in which each of the planner's steps takes effect at once."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from shardctrler.node_states import NodeState
from shardctrler.rebalance import balance
from shardkv.admin.replica_placement import Place
from shardkv.healing.cluster_view import ClusterView, GrowthView, HealPolicy, NodeView
from shardkv.healing.planner import plan
from shardkv.healing.shard_placement import NO_MEASUREMENTS
from shardkv.healing.step_types import (
    AddVoters,
    CreateGroups,
    HealingStep,
    MoveReplica,
    MoveShards,
    ReplaceReplica,
)
from tests.support.planner_views import cluster, group

STEPS_MAX = 500


class InstantCluster:
    """A node's first letter is its zone, and each node has a machine of its own.

    Args:
        groups: The nodes of each group. By default, the controller and group 1 are on the first
            three nodes.
    """

    def __init__(
        self, names: str, groups: dict[int, list[str]] | None = None, shards: int = 64
    ) -> None:
        self.names = names.split()
        self.groups = groups or {0: self.names[:3], 1: self.names[:3]}
        self.owners = list(balance([0] * shards, self.groups.keys() - {0}))
        self.states: dict[str, NodeState] = {}
        self.filled: dict[str, float] = {}
        self._used: set[str] = set()
        self.dead: set[str] = set()
        self.unjoined: set[int] = set()
        self.grows, self.replication_factor, self.measurements = True, 0, NO_MEASUREMENTS

    def place(self, name: str) -> Place:
        return name[0], name

    def _node(self, name: str) -> NodeView:
        state = self.states.get(name, NodeState.ACTIVE)
        if name in self.dead:
            return NodeView(name, 700.0, running=False, state=state)
        replicas = tuple((gid, 1) for gid, nodes in self.groups.items() if name in nodes)
        facts = {
            "place": self.place(name),
            "machine": name,
            "disk_usage": self.filled.get(name, 0.0),
        }
        self._used |= {name} if replicas else set()
        return NodeView(name, 0.0, replicas, state=state, is_new=name not in self._used, **facts)

    def view(self) -> ClusterView:
        groups = []
        for gid, names in self.groups.items():
            leader, *heard = [name for name in names if name not in self.dead]
            factor = self.replication_factor
            groups.append(
                group(gid, leader, " ".join(names), in_contact=heard, replication_factor=factor)
            )
        known = frozenset(self.groups) - {0} - self.unjoined
        growth = GrowthView(self.replication_factor or 3, 1, len(self.owners), known, known)
        return replace(
            cluster(*map(self._node, self.names), *groups, uneven=0.0),
            growth=growth if self.grows else None,
            colocated_seconds=100.0,
            stable_seconds=100.0,
            owners=tuple(self.owners),
            measurements=self.measurements,
        )

    def steps(self) -> Iterator[HealingStep]:
        """Yield each step, and apply it when the caller asks for the next one."""
        for _ in range(STEPS_MAX):
            if (step := plan(self.view(), HealPolicy()).step) is None:
                return
            yield step
            match step:
                case CreateGroups(specs, _):
                    self.groups |= {spec.gid: list(spec.nodes) for spec in specs}
                    self.unjoined -= {spec.gid for spec in specs}
                    self.owners = list(
                        balance(self.owners, self.groups.keys() - {0} - self.unjoined)
                    )
                case MoveReplica(gid, _, away, _, to, _) | ReplaceReplica(gid, _, away, _, to):
                    self.groups[gid][self.groups[gid].index(away)] = to
                case AddVoters(gid, _, more, _):
                    self.groups[gid] += more
                case MoveShards(moves, _, _):
                    self.owners = [dict(moves).get(*each) for each in enumerate(self.owners)]
        raise AssertionError("the planner never stops")

    def settle(self) -> tuple[str, ...]:
        """Take all steps, and return what the planner reports in the end."""
        list(self.steps())
        return plan(self.view(), HealPolicy()).reasons

    @property
    def zones(self) -> set[str]:
        """The zones of each group, such as `abc`."""
        return {"".join(sorted(name[0] for name in nodes)) for nodes in self.groups.values()}

    def shares(self) -> dict[str, int]:
        """Return the number of shards on each live, active node."""
        held = Counter(node for gid in self.owners for node in self.groups[gid])
        return {n: held[n] for n in self.names if n not in self.dead and n not in self.states}

    @property
    def peak(self) -> float:
        shares = self.shares()
        return max(shares.values()) * len(shares) / sum(shares.values())
