"""Topologies: the size of a simulated cluster and the placement of its replicas.

- T0: One group on 1, 3 or 5 nodes, shared with the controller. Tests the protocol in depth.
- T1: A controller of 3 replicas and 3 groups of 3, on 6 nodes, with 12 shards.
- T2: A controller of 3 replicas and 4 groups of 1 to 5, on 8 nodes, with 1 to 32 shards.
- T3: A controller of 3 replicas and one group of 7 voters and 2 learners, on 9 nodes.
- T4: Everything on one node.
"""

from dataclasses import dataclass, field
from random import Random
from typing import Final

from raft.types import GroupId

WEIGHTS: Final = {"T0": 20, "T1": 50, "T2": 15, "T3": 10, "T4": 5}
"""The percentage of seeds that use each topology."""
NODES_MAX: Final = 64
GROUPS_MAX: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Topology:
    """The size and replica placement of a cluster."""

    name: str
    nodes: int
    nshards: int
    placement: dict[GroupId, list[str]] = field(hash=False)
    """The nodes of each group's voters. Group 0 is the controller."""
    learners: dict[GroupId, list[str]] = field(default_factory=dict, hash=False)


def draw_topology(rng: Random) -> str:
    """Return the name of a randomly chosen topology."""
    return rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]


def topology(name: str, rng: Random) -> Topology:
    """Return the named topology, choosing its variable parameters at random."""
    match name:
        case "T0":
            nodes = rng.choice([1, 3, 5])
            return _build(name, nodes, rng.choice([1, 4]), [nodes, nodes])
        case "T1":
            return _build(name, 6, 12, [3, 3, 3, 3])
        case "T2":
            sizes = [rng.randint(1, 5) for _ in range(4)]
            return _build(name, 8, rng.randint(1, 32), [3, *sizes])
        case "T3":
            made = _build(name, 9, 8, [3, 7], spread=False)
            made.learners[GroupId(1)] = ["n8", "n9"]
            return made
        case "T4":
            return _build(name, 1, 4, [1, 1, 1])
    raise ValueError(f"unknown topology {name}; choose from {', '.join(WEIGHTS)}")


def custom_topology(nodes: int, groups: int, nshards: int, replicas: int = 3) -> Topology:
    """Return a topology with `nodes` nodes and `groups` groups besides the controller."""
    return _build("custom", nodes, nshards, [min(replicas, nodes)] * (groups + 1))


def _build(
    name: str, nodes: int, nshards: int, sizes: list[int], *, spread: bool = True
) -> Topology:
    names = [f"n{number + 1}" for number in range(nodes)]
    placement: dict[GroupId, list[str]] = {}
    at = 0
    for gid, size in enumerate(sizes):
        placement[GroupId(gid)] = [names[(at + number) % nodes] for number in range(size)]
        at += size if spread else 0
    return Topology(name=name, nodes=nodes, nshards=nshards, placement=placement)
