"""Leader placement: choose which node leads each group. This module performs no I/O.

All requests that reach a node in one event loop iteration share one WAL write and one round trip to
each follower. Several groups on the same set of nodes (a *copyset*) therefore cost little more than
one group if a single node (their *home*) leads them all. With three different leaders, they cost
three such rounds.

However, a node runs on one event loop. Once that is saturated, three leaders outperform one: by a
factor of 2.5 for gets, and slightly for puts. Placement therefore depends on load:

- Consolidation: if the combined load of a copyset's nodes is below half of one event loop, its
  leaders move to the node that already leads most of its groups. There is no fixed preferred
  leader, so a node that returns does not get its previous groups back.
- Relief: if an event loop is nearly saturated, its node transfers the group that gives the largest
  improvement.
- Between these thresholds, nothing moves.
- Spreading: no node is the home of two more copysets than another eligible node. A copyset moves
  only to a node whose event loop stays at most half busy.

Under any constant load, these rules terminate. Let P be the sum over all nodes of the squared load
in excess of `TARGET_UTILIZATION`. Relief happens only if both nodes end up at least `GAIN` less
busy than the saturated node was, which lowers P. Consolidation and spreading leave the receiving
node at or below `TARGET_UTILIZATION`, so they never raise P. Between two steps that lower P,
consolidation reduces the number of groups that are not at their home, and spreading, which moves
only whole copysets, reduces the sum of the squared copyset counts by at least 2.

That argument assumes that a group costs the same on every node. On a slower node, such as one with
a smaller CPU quota, it costs more. A node that needed relief right after it was given a group
therefore gets no more by consolidation or spreading, for a period that doubles each time.

Nodes on one machine share its CPU cores. If a saturated event loop is also waiting for a core, or
for a CPU quota that it shares with other nodes, another node on that machine would be no faster.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from shardctrler.types import CONTROLLER

SATURATED: Final = 0.75
"""The utilization at which an event loop counts as nearly saturated."""
TARGET_UTILIZATION: Final = 0.5
"""The combined utilization up to which one event loop handles all the work of a copyset's nodes."""
GAIN: Final = 0.1
"""The minimum by which both nodes must end up less busy than the saturated node was."""
CONTENDED: Final = 0.1
"""The fraction of time spent waiting for a core that indicates CPU contention on the machine."""


class LoopLoad(NamedTuple):
    """The event loop utilization of a live node, as fractions of time."""

    busy: float
    waited: float = 0.0  # time spent waiting for a CPU core or a shared CPU quota
    machine: str = ""  # "" if unknown
    is_eligible: bool = True  # eligible to lead: its disk is neither full nor slow
    is_slow: bool = False  # it recently needed relief from a group that it had just been given


class LedGroup(NamedTuple):
    """A group that has a leader."""

    gid: int
    leader: str
    nodes: frozenset[str]  # the nodes of its voters
    # the replica ID of each node that could take over now; empty if the leader must stay
    successors: Mapping[str, int]
    work: float = 0.0  # the fraction of the leader's time spent on this group


class LeaderTransfers(NamedTuple):
    """Groups whose leadership should move to one node."""

    to: str
    groups: tuple[LedGroup, ...]
    reason: str


def next_leader_transfers(
    groups: Sequence[LedGroup], loops: Mapping[str, LoopLoad]
) -> LeaderTransfers | None:
    """Return the next leadership transfers, or None if none is needed or possible.

    Args:
        loops: The load of each live node.
    """
    copysets: dict[frozenset[str], list[LedGroup]] = {}
    for group in groups:
        copysets.setdefault(group.nodes, []).append(group)
    transfer = _relieving_transfer(groups, loops)
    if transfer is not None:
        return transfer
    for copyset in copysets.values():
        if (transfers := _consolidating_transfers(copyset, loops)) is not None:
            return transfers
    return _spreading_transfers(list(copysets.values()), loops)


def _relieving_transfer(
    groups: Sequence[LedGroup], loops: Mapping[str, LoopLoad]
) -> LeaderTransfers | None:
    """Return the transfer that relieves a saturated node the most."""
    best: tuple[float, LeaderTransfers] | None = None
    for group in groups:
        loop = loops.get(group.leader)
        if loop is None or loop.busy < SATURATED or not group.work:
            continue
        for node in sorted(group.successors):
            other = loops[node]
            if _share_cores(loop, other) and loop.waited >= CONTENDED:
                continue
            gain = loop.busy - max(loop.busy - group.work, other.busy + group.work)
            if gain >= GAIN and (best is None or gain > best[0]):
                reason = (
                    f"the event loop of {group.leader} is {loop.busy:.0%} busy, and that of "
                    f"{node} only "
                )
                best = gain, LeaderTransfers(node, (group,), f"{reason}{other.busy:.0%}")
    return None if best is None else best[1]


def _share_cores(one: LoopLoad, other: LoopLoad) -> bool:
    return bool(one.machine) and one.machine == other.machine


def _consolidating_transfers(
    copyset: Sequence[LedGroup], loops: Mapping[str, LoopLoad]
) -> LeaderTransfers | None:
    """Return the transfers that consolidate a copyset's leaders on its home.

    The controller group moves last, because the active healer moves with it.
    """
    if sum(loops[node].busy for node in copyset[0].nodes if node in loops) > TARGET_UTILIZATION:
        return None
    leads = Counter(group.leader for group in copyset if _is_eligible(group.leader, loops))
    if not leads:
        return None
    work, stores = Counter[str](), Counter[str]()
    for group in copyset:
        work[group.leader] += round(1000 * group.work)
        if group.gid != CONTROLLER:
            stores[group.leader] += 1
    home = min(leads, key=lambda node: (-leads[node], -work[node], -stores[node], node))
    misplaced = [group for group in copyset if group.leader != home and home in group.successors]
    if not misplaced:
        return None
    first = tuple([group for group in misplaced if group.gid != CONTROLLER]) or tuple(misplaced)
    what = "most groups" if leads[home] > 1 else "a group"
    return LeaderTransfers(home, first, f"{home} already leads {what} on the same nodes")


def _is_eligible(node: str, loops: Mapping[str, LoopLoad]) -> bool:
    return node in loops and loops[node].is_eligible and not loops[node].is_slow


def _spreading_transfers(
    copysets: Sequence[Sequence[LedGroup]], loops: Mapping[str, LoopLoad]
) -> LeaderTransfers | None:
    """Return the transfers that spread copysets evenly, moving the controller's copyset last."""
    homes = [
        (copyset, copyset[0].leader)
        for copyset in copysets
        if len({group.leader for group in copyset}) == 1
    ]
    count = Counter(home for _, home in homes)
    best: tuple[int, LeaderTransfers] | None = None
    for copyset, home in sorted(homes, key=lambda each: any(g.gid == CONTROLLER for g in each[0])):
        for node in _candidates(copyset, loops):
            gap = count[home] - count[node]
            if gap >= 2 and (best is None or gap > best[0]):
                reason = f"{home} leads the groups of {count[home]} node sets, and {node} only "
                best = gap, LeaderTransfers(node, tuple(copyset), f"{reason}{count[node]}")
    return None if best is None else best[1]


def _candidates(copyset: Sequence[LedGroup], loops: Mapping[str, LoopLoad]) -> Iterator[str]:
    """Yield the nodes that could lead a whole copyset's groups within `TARGET_UTILIZATION`."""
    work = sum(group.work for group in copyset)
    for node in sorted(copyset[0].successors):
        if (
            not loops[node].is_slow
            and loops[node].busy + work <= TARGET_UTILIZATION
            and all(node in group.successors for group in copyset)
        ):
            yield node
