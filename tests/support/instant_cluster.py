"""A model of a cluster in which each of the planner's steps takes effect at once."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from shardctrler.rebalance import balance
from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.replica_placement import Place
from shardkv.cluster.healing.cluster_view import ClusterView, GrowthView, HealPolicy, NodeView
from shardkv.cluster.healing.planner import plan
from shardkv.cluster.healing.shard_placement import NO_MEASUREMENTS
from shardkv.cluster.healing.step_types import (
    AddVoters,
    CreateGroups,
    HealingStep,
    LeaderTransfer,
    MoveReplica,
    MoveShards,
    ReplaceReplica,
)
from shardkv.protocol.placement import Volume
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
        self.disks: dict[str, int] = {}
        """The capacity of each node in bytes, if it is limited."""
        self.filled: dict[str, float] = {}
        """The fraction of each disk that other files use."""
        self.shard_bytes = 0
        self.broken_links: set[tuple[str, str]] = set()
        self.filling: set[int] = set()
        self._used: set[str] = set()
        self.dead: set[str] = set()
        self.unjoined: set[int] = set()
        self.grows, self.replication_factor, self.measurements = True, 0, NO_MEASUREMENTS

    def place(self, name: str) -> Place:
        return name[0], name

    def _node(self, name: str) -> NodeView:
        state = self.states.get(name, NodeState.ACTIVE)
        if name in self.dead:
            return NodeView(name, 700.0, running=False, state=state, place=self.place(name))
        replicas = tuple((gid, 1) for gid, nodes in self.groups.items() if name in nodes)
        total = self.disks.get(name, 1 << 40)
        free = int(total * (1 - self.filled.get(name, 0.0))) - self.stored(name)
        facts = {
            "place": self.place(name),
            "machine": name,
            "busy": 0.6,  # At this load, no leadership moves.
            "volume": Volume(name, free, total, total // 20),
            "has_disk_space": free >= total // 20,
            "full_seconds": 100.0,
        }
        self._used |= {name} if replicas else set()
        return NodeView(name, 0.0, replicas, state=state, is_new=name not in self._used, **facts)

    def stored(self, name: str) -> int:
        return self.shard_bytes * sum(name in self.groups[gid] for gid in self.owners)

    def view(self) -> ClusterView:
        groups = []
        for gid, names in self.groups.items():
            leader, *heard = [name for name in names if name not in self.dead]
            facts = {"replication_factor": self.replication_factor, "in_contact": heard}
            groups.append(
                group(gid, leader, " ".join(names), is_unjoined=gid in self.unjoined, **facts)
            )
        known = frozenset(self.groups) - {0} - self.unjoined
        growth = GrowthView(
            self.replication_factor or 3, len(self.owners), known, known, frozenset(self.filling)
        )
        return replace(
            cluster(*map(self._node, self.names), *groups, uneven=0.0),
            growth=growth if self.grows else None,
            colocated_seconds=100.0,
            stable_seconds=100.0,
            owners=tuple(self.owners),
            shard_bytes=(self.shard_bytes,) * len(self.owners),
            broken_links=frozenset(self.broken_links),
            config_number=1,
            measurements=self.measurements,
        )

    def steps(self) -> Iterator[HealingStep]:
        """Yield each step, and apply it when the caller asks for the next one."""
        for _ in range(STEPS_MAX):
            if (step := plan(self.view(), HealPolicy()).step) is None:
                return
            yield step
            match step:
                case CreateGroups(specs, _, _, moves, later):
                    self.groups |= {spec.gid: list(spec.nodes) for spec in specs}
                    self.unjoined -= {spec.gid for spec in specs}
                    self.filling |= {gid for _, gid in later}
                    self._move(moves)
                case MoveReplica(gid, _, away, _, to, _) | ReplaceReplica(gid, _, away, _, to):
                    self.groups[gid][self.groups[gid].index(away)] = to
                case LeaderTransfer(gid, _, to, _, _):
                    self.groups[gid].sort(key=lambda name, to=to: name != to)
                case AddVoters(gid, _, more, _):
                    self.groups[gid] += more
                case MoveShards(moves, _, _, filled):
                    self.filling -= set(filled)
                    self._move(moves)
        raise AssertionError("the planner never stops")

    def _move(self, moves: tuple[tuple[int, int], ...]) -> None:
        """Move the shards, and check that every disk holds both copies at once."""
        for name, total in self.disks.items():
            arriving = self.shard_bytes * sum(name in self.groups[gid] for _, gid in moves)
            assert not arriving or self.stored(name) + arriving < 0.95 * total, f"{name} is full"
        self.owners = [dict(moves).get(*each) for each in enumerate(self.owners)]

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
