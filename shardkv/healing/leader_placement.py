"""Which node leads which groups (pure).

What comes to one node in one turn of its loop shares a write of the log, a message to each follower
and one back. So several groups on the same nodes, a *crew* here, cost little more than one if one
node leads them all: their *home*. Led from three nodes, they cost three such rounds.

But a node computes on one loop. Once that is full, three leaders do more than one: of gets two and
a half times as much, of puts little. So it depends on the load:

- A crew whose nodes are all together less busy than half a loop gathers at the node that leads most
  of its groups already. There is no other home than where most are now: a node that returns is not
  given back what it led before.
- If a loop is nearly full, its node hands on the group by which that gains most.
- In between everything stays as it is.
- Crews of different nodes are spread: no node is the home of two more than another that could be.
  A crew only goes where the loop stays half empty.

These end, whatever the load, as long as it does not change. Let P be the sum over all nodes of the
square of what they are busier than `CALM`. A full node hands a group on only if both end up less
busy than it was, by `GAIN` at least: that lowers P. Gathering and spreading leave the node that
takes groups at `CALM` or below, so they never raise P. Between two steps that lower it, gathering
lowers the number of groups that are not at home, and spreading, which only moves whole crews,
lowers the sum of the squares of the numbers of crews by two at least.

Nodes of one machine share its cores. Where a full loop also waits for cores, its neighbours would
take no less time for the work.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from shardctrler.types import CONTROLLER

FULL: Final = 0.75
"""From this share of its time on a loop is nearly full."""
CALM: Final = 0.5
"""Up to this share one loop does all that a crew's nodes do together."""
GAIN: Final = 0.1
"""By so much less busy must both nodes be than the full one was."""
CROWDED: Final = 0.1
"""A loop that waits for a core for this share of its time has neighbours that need them, too."""


class LoopLoad(NamedTuple):
    """How busy a living node is, in shares of its time."""

    busy: float | None  # None: it is of a version that does not say
    waited: float = 0.0  # for a core
    machine: str = ""  # "" if it cannot tell
    fit: bool = True  # with room on its disk, which is quick: it may lead


class LedGroup(NamedTuple):
    """A group that has a leader."""

    gid: int
    leader: str
    nodes: frozenset[str]  # of its voters
    heirs: Mapping[str, int]  # nodes that could lead it at once, and their replicas; none: not now
    work: float = 0.0  # the leader's share of time that goes into it


class LeaderTransfers(NamedTuple):
    """Groups that one node is to lead, from now on."""

    to: str
    groups: tuple[LedGroup, ...]
    reason: str


def next_leader_transfers(
    groups: Sequence[LedGroup], loops: Mapping[str, LoopLoad]
) -> LeaderTransfers | None:
    """What is to be handed on next; None if everything is where it should be, or cannot go there.

    Args:
        loops: Of the nodes that live.
    """
    crews: dict[frozenset[str], list[LedGroup]] = {}
    for group in groups:
        crews.setdefault(group.nodes, []).append(group)
    known = [crew for crew in crews.values() if _busy(crew[0].nodes, loops) is not None]
    relief = _relief(groups, loops)
    if relief is not None:
        return relief
    for crew in known:
        if (gathering := _gathering(crew, loops)) is not None:
            return gathering
    return _spreading(known, loops)


def _busy(nodes: frozenset[str], loops: Mapping[str, LoopLoad]) -> float | None:
    """How busy the living of these nodes are together; None if one does not say."""
    total = 0.0
    for node in nodes:
        loop = loops.get(node)
        if loop is not None:
            if loop.busy is None:
                return None
            total += loop.busy
    return total


def _relief(groups: Sequence[LedGroup], loops: Mapping[str, LoopLoad]) -> LeaderTransfers | None:
    """What a full node hands on: of all that gains, what gains most."""
    best: tuple[float, LeaderTransfers] | None = None
    for group in groups:
        loop = loops.get(group.leader)
        if loop is None or loop.busy is None or loop.busy < FULL or not group.work:
            continue
        for node in sorted(group.heirs):
            other = loops[node]
            if other.busy is None or (_share_cores(loop, other) and loop.waited >= CROWDED):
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


def _gathering(crew: Sequence[LedGroup], loops: Mapping[str, LoopLoad]) -> LeaderTransfers | None:
    """What brings a crew's groups to their home. The controller's comes last: with it goes whoever
    decides this."""
    busy = _busy(crew[0].nodes, loops)
    if busy is None or busy > CALM:
        return None
    leads = Counter(group.leader for group in crew if _is_fit(group.leader, loops))
    if not leads:
        return None
    work, stores = Counter[str](), Counter[str]()
    for group in crew:
        work[group.leader] += round(1000 * group.work)
        stores[group.leader] += group.gid != CONTROLLER
    home = min(leads, key=lambda node: (-leads[node], -work[node], -stores[node], node))
    away = [group for group in crew if group.leader != home and home in group.heirs]
    if not away:
        return None
    first = tuple([group for group in away if group.gid != CONTROLLER]) or tuple(away)
    what = "most groups" if leads[home] > 1 else "a group"
    return LeaderTransfers(home, first, f"{home} already leads {what} on the same nodes")


def _is_fit(node: str, loops: Mapping[str, LoopLoad]) -> bool:
    return node in loops and loops[node].fit


def _spreading(
    crews: Sequence[Sequence[LedGroup]], loops: Mapping[str, LoopLoad]
) -> LeaderTransfers | None:
    """The crew that goes to another home, so that crews are spread; that of the controller last."""
    homes = [(crew, crew[0].leader) for crew in crews if len({group.leader for group in crew}) == 1]
    count = Counter(home for _, home in homes)
    best: tuple[int, LeaderTransfers] | None = None
    for crew, home in sorted(homes, key=lambda each: any(g.gid == CONTROLLER for g in each[0])):
        for node in _takers(crew, loops):
            gap = count[home] - count[node]
            if gap >= 2 and (best is None or gap > best[0]):
                reason = f"{home} leads the groups of {count[home]} node sets, and {node} only "
                best = gap, LeaderTransfers(node, tuple(crew), f"{reason}{count[node]}")
    return None if best is None else best[1]


def _takers(crew: Sequence[LedGroup], loops: Mapping[str, LoopLoad]) -> Iterator[str]:
    """The nodes that could lead all groups of a crew, and stay calm."""
    work = sum(group.work for group in crew)
    for node in sorted(crew[0].heirs):
        busy = loops[node].busy
        if busy is not None and busy + work <= CALM and all(node in group.heirs for group in crew):
            yield node
