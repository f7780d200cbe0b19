"""Who is cut off from whom in a simulated cluster, for the story and for its picture.

A partition is made link by link. What a story tells is what it comes to: sides that hear each other
within, and nobody outside; or, where it is not as simple, each pair.
"""

from collections.abc import Sequence
from typing import Final

from labrpc.transport import Address
from simulator.page.record import Recorder

PAIRS_MAX: Final = 6
"""Told one by one; of more it is only told how many there are."""


class Links:
    """Between the nodes of a cluster; clients are passed by.

    Args:
        recorder: Of the run's picture; None: nobody draws it.
    """

    def __init__(self, recorder: Recorder | None) -> None:
        self.nodes: list[Address] = []
        self._recorder = recorder
        self._cut: set[tuple[Address, Address]] = set()
        self._told = ""
        self._changed_at: float | None = None

    def changed(self, at: float, source: Address, target: Address, open_: bool) -> None:
        """What `source` sends reaches `target`, or no longer does."""
        if source not in self.nodes or target not in self.nodes:
            return
        if ((source, target) not in self._cut) == open_:
            return
        (self._cut.discard if open_ else self._cut.add)((source, target))
        self._changed_at = at
        if self._recorder is not None:
            self._recorder.link(at, source, target, open_)

    def take_change(self, now: float) -> tuple[float, str] | None:
        """What has changed since it was last told, and when; None: nothing, or not all yet."""
        if self._changed_at is None or self._changed_at == now:
            return None
        at, self._changed_at = self._changed_at, None
        text = describe_partition(self.nodes, self._cut)
        if text == self._told:
            return None
        self._told = text
        return at, text


def describe_partition(nodes: Sequence[Address], cut: set[tuple[Address, Address]]) -> str:
    """`cut n1 n3 | n2 n4`, `cut n1->n2 n4->n2`, or `all hear each other`."""
    if not cut:
        return "fully connected"
    sides: list[list[Address]] = []
    for node in nodes:
        for side in sides:
            if (side[0], node) not in cut and (node, side[0]) not in cut:
                side.append(node)
                break
        else:
            sides.append([node])
    place = {node: number for number, side in enumerate(sides) for node in side}
    between = {(a, b) for a in nodes for b in nodes if place[a] != place[b]}
    if between == cut:
        return "cut " + " | ".join(" ".join(side) for side in sides)
    pairs = [f"{source}->{target}" for source, target in sorted(cut)]
    more = f" and {len(pairs) - PAIRS_MAX} more" if len(pairs) > PAIRS_MAX else ""
    return f"cut {' '.join(pairs[:PAIRS_MAX])}{more}"
