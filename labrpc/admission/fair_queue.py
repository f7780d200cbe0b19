"""Orders waiting work so that its sources get equal shares.

This is start-time fair queueing (Goyal et al., SIGCOMM 1996). A source is charged for an item after
it has been served, so the cost need not be known in advance. A source that uses less than its share
goes to the front.
"""

from collections import OrderedDict
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Final

from labrpc.calls import BULK, Caller

BULK_CHARGE: Final = 4
"""Bulk work is charged this multiple of its cost."""


class _Flow[Item]:
    """The waiting items of one source and priority, oldest first."""

    __slots__ = ("charged_until", "items", "key")

    def __init__(self, key: tuple[object, int], charged_until: float) -> None:
        self.key = key
        self.charged_until = charged_until  # The virtual time at which it is next served.
        self.items: OrderedDict[Item, None] = OrderedDict()


class FairQueue[Item]:
    """The waiting items of all sources.

    Args:
        prefers_newest: Returns whether newer items go first where fairness leaves the choice.

    Attributes:
        flows: The sources that have items or are still charged. It is empty in an unused queue.
    """

    def __init__(self, prefers_newest: Callable[[], bool] = lambda: False) -> None:
        self.flows: dict[tuple[object, int], _Flow[Item]] = {}
        self._prefers_newest = prefers_newest
        self._flow_of: OrderedDict[Item, _Flow[Item]] = OrderedDict()  # Oldest first.
        self._schedule: list[tuple[float, int, _Flow[Item]]] = []  # A heap of all flows.
        self._sequence = count()
        self._virtual_time = 0.0

    def __len__(self) -> int:
        return len(self._flow_of)

    def oldest(self) -> Item | None:
        return next(iter(self._flow_of), None)

    def has_items_of(self, caller: Caller) -> bool:
        flow = self.flows.get((caller.source, caller.priority))
        return flow is not None and bool(flow.items)

    def add(self, item: Item, caller: Caller) -> None:
        key = caller.source, caller.priority
        flow = self.flows.get(key)
        if flow is None:
            flow = self.flows[key] = _Flow(key, self._virtual_time)
            self._schedule_flow(flow)
        flow.items[item] = None
        self._flow_of[item] = flow

    def remove(self, item: Item) -> bool:
        """Remove an item, and return whether it was still waiting."""
        flow = self._flow_of.pop(item, None)
        if flow is not None:
            del flow.items[item]
        return flow is not None

    def serve_next(self, serve: Callable[[Item], float]) -> None:
        """Remove the next item, if there is one, and pass it to `serve`, which returns its cost."""
        while self._schedule:
            self._virtual_time, _, flow = heappop(self._schedule)
            if not flow.items:
                del self.flows[flow.key]
                continue
            item = next(reversed(flow.items) if self._prefers_newest() else iter(flow.items))
            self.remove(item)
            _, priority = flow.key
            flow.charged_until += serve(item) * (BULK_CHARGE if priority == BULK else 1)
            self._schedule_flow(flow)
            return

    def _schedule_flow(self, flow: _Flow[Item]) -> None:
        """Give a flow its next turn. It keeps the turn while empty, so it stays charged."""
        arrival = next(self._sequence)
        tiebreak = -arrival if self._prefers_newest() else arrival
        heappush(self._schedule, (flow.charged_until, tiebreak, flow))
