"""Shard placement: which shards to move so that load and data are even. No I/O is done here.

A node's load is that of all groups in which it votes, whichever node leads them, so leader
placement never changes the input of this module. A *peak* is the highest load (or size) of a node,
divided by the mean.

A plan is accepted only if one peak is at least `UNEVEN` and falls by `GAIN` in every recent sample,
and the other peak does not rise above `EVEN` or its current value. Under a constant load, the plans
therefore end: one for load lowers the load's peak, which no plan for size brings back to `UNEVEN`,
and between two of those, each plan lowers the size's peak.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from shardkv.cluster.admin.bootstrap import GroupSpec

UNEVEN: Final = 1.25
EVEN: Final = 1.15
GAIN: Final = 0.1
LAST_GAIN: Final = 0.03
"""The last moves of a plan are dropped if together they lower the peak by less than this."""
MOVES_MAX: Final = 32
TARGETS_MAX: Final = 6
"""How many of the least loaded groups are considered for each move."""

type Weights = tuple[float, ...]
"""One sample: a value for each shard."""


class Measurements(NamedTuple):
    """The recent samples of each kind, which are empty if that kind is too small to matter."""

    load: tuple[Weights, ...] = ()  # operations per second
    size: tuple[Weights, ...] = ()  # bytes
    pinned: frozenset[int] = frozenset()  # the shards that have moved recently
    seconds_left: float = 0.0  # until there are enough samples for a plan

    def by_kind(self) -> dict[str, tuple[Weights, ...]]:
        kinds = {"load": self.load, "data": self.size}
        return {kind: samples for kind, samples in kinds.items() if samples}


NO_MEASUREMENTS: Final = Measurements()


def mean_of(samples: Sequence[Weights]) -> Weights:
    return tuple([sum(values) / len(samples) for values in zip(*samples, strict=True)])


def node_totals(
    owners: Sequence[int], groups: Sequence[GroupSpec], weights: Sequence[float]
) -> dict[str, float]:
    """Return the total weight of the shards on each node that votes in one of `groups`."""
    by_group = {group.gid: 0.0 for group in groups}
    for gid, weight in zip(owners, weights, strict=True):
        if gid in by_group:
            by_group[gid] += weight
    totals: dict[str, float] = {}
    for gid, nodes in groups:
        for node in nodes:
            totals[node] = totals.get(node, 0.0) + by_group[gid]
    return totals


def peak_of(totals: Mapping[str, float]) -> tuple[float, str]:
    """Return the highest total divided by the mean, and the node that has it."""
    node = max(totals, key=totals.__getitem__)
    total = sum(totals.values())
    return totals[node] * len(totals) / total if total else 1.0, node


@lru_cache(maxsize=32)
def plan_moves(
    owners: tuple[int, ...],
    groups: tuple[GroupSpec, ...],
    samples: tuple[Weights, ...],
    others: tuple[Weights, ...],
    pinned: frozenset[int],
    targets: frozenset[str],
    barred: frozenset[tuple[int, int]] = frozenset(),
) -> tuple[tuple[int, int], ...]:
    """Return the (shard, new owner) pairs that lower one kind's peak, or () if not worth it.

    Args:
        samples: The samples of the kind to balance.
        others: The samples of the other kind, if any.
        pinned: The shards that must stay.
        targets: The nodes that may receive data.
        barred: The pairs of groups (source, destination) between which no shard may move.
    """

    def peak(placed: Sequence[int], weights: Weights) -> float:
        return peak_of(node_totals(placed, groups, weights))[0]

    if any(peak(owners, weights) < UNEVEN for weights in samples):
        return ()
    means = [mean_of(kind) for kind in (samples, others) if kind]
    moves = _relieve_peak(owners, groups, means, pinned, targets, barred)
    placed = [dict(moves).get(shard, gid) for shard, gid in enumerate(owners)]
    helps = all(peak(placed, each) <= peak(owners, each) * (1 - GAIN) for each in samples)
    return tuple(sorted(moves)) if helps else ()


def _relieve_peak(
    owners: Sequence[int],
    groups: Sequence[GroupSpec],
    means: Sequence[Weights],
    pinned: Collection[int],
    targets: Collection[str],
    barred: Collection[tuple[int, int]],
) -> list[tuple[int, int]]:
    """Move shards off the node with the most of `means[0]`, while no total exceeds its limit."""
    nodes_of, weights = dict(groups), means[0]
    totals = [node_totals(owners, groups, mean) for mean in means]
    limits = [max(*each.values(), EVEN * sum(each.values()) / len(each)) for each in totals]
    load, staying = totals[0], set(pinned)
    moves: list[tuple[int, int]] = []
    peaks = [max(load.values())]
    while len(moves) < MOVES_MAX:
        worst = max(load, key=load.__getitem__)
        others = [gid for gid, nodes in groups if worst not in nodes]
        others.sort(key=lambda gid: max(load[node] for node in nodes_of[gid]))
        options = []
        for source in [gid for gid, nodes in groups if worst in nodes]:
            gains = {to: [n for n in nodes_of[to] if n not in nodes_of[source]] for to in others}
            usable = [
                to
                for to in others
                if (source, to) not in barred and all(node in targets for node in gains[to])
            ]
            options += [
                (max([load[worst] - weight, *[load[n] + weight for n in gains[to]]]), shard, to)
                for shard, (gid, weight) in enumerate(zip(owners, weights, strict=True))
                if gid == source and weight and shard not in staying
                for to in usable[:TARGETS_MAX]
                if all(
                    total[node] + mean[shard] <= limit
                    for total, mean, limit in zip(totals, means, limits, strict=True)
                    for node in gains[to]
                )
            ]
        if not options or min(options)[0] >= load[worst]:
            break
        _, shard, to = min(options)
        for total, mean in zip(totals, means, strict=True):
            for node in nodes_of[owners[shard]]:
                total[node] -= mean[shard]
            for node in nodes_of[to]:
                total[node] += mean[shard]
        staying.add(shard)
        moves.append((shard, to))
        peaks.append(max(load.values()))
    return moves[: next(at for at, peak in enumerate(peaks) if peak <= peaks[-1] * (1 + LAST_GAIN))]
