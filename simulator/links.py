"""Tracking of network partitions, for the trace and the visualization.

A partition is created one link at a time. The trace reports only the result: the sides of a clean
partition, or else the individual cut links.
"""

from collections.abc import Sequence
from typing import Final

from labrpc.transport import Address
from simulator.page.record import Recorder

PAIRS_MAX: Final = 6
"""The maximum number of cut links to list. The rest are only counted."""


class Links:
    """The state of the links between a cluster's nodes. Client links are ignored.

    Args:
        recorder: The recorder for the visualization, or None if there is none.
    """

    def __init__(self, recorder: Recorder | None) -> None:
        self.nodes: list[Address] = []
        self._recorder = recorder
        self._cut: set[tuple[Address, Address]] = set()
        self._reported = ""
        self._changed_at: float | None = None

    def on_change(self, at: float, source: Address, target: Address, open_: bool) -> None:
        """Record that the link from `source` to `target` was opened or cut."""
        if source not in self.nodes or target not in self.nodes:
            return
        if ((source, target) not in self._cut) == open_:
            return
        (self._cut.discard if open_ else self._cut.add)((source, target))
        self._changed_at = at
        if self._recorder is not None:
            self._recorder.record_link(at, source, target, open_)

    def pop_change(self, now: float) -> tuple[float, str] | None:
        """Return the time and description of an unreported change, or None if none is complete."""
        if self._changed_at is None or self._changed_at == now:
            return None
        at, self._changed_at = self._changed_at, None
        text = describe_partition(self.nodes, self._cut)
        if text == self._reported:
            return None
        self._reported = text
        return at, text


def describe_partition(nodes: Sequence[Address], cut: set[tuple[Address, Address]]) -> str:
    """Describe a partition as `cut n1 n3 | n2 n4`, `cut n1->n2 n4->n2` or `fully connected`."""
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
