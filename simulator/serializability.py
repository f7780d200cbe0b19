"""Black-box checker for the strict serializability of transactions (X8).

Every transaction that writes to a list appends a unique element, so each final list gives the order
of its writers. A read-only transaction validates all of its reads atomically. This yields a
dependency graph with these edges:

- from each writer of a list to the next writer;
- from a writer to each reader that saw its element last, and from that reader to the next writer;
- from each transaction to those that started after it ended.

If the history is strictly serializable, the graph has no cycle. The method is from Elle (Kingsbury
and Alvaro, VLDB 2020).
"""

from collections.abc import Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from math import inf
from typing import NamedTuple


class Step(NamedTuple):
    """A transaction, as its client saw it."""

    name: str
    """The element that it appends to each of its lists, or any unique name if it only reads."""
    began: float
    ended: float = inf
    """`inf` if the outcome is unknown."""
    appended: tuple[bytes, ...] = ()
    """The lists that it appends to."""
    read: tuple[tuple[bytes, int], ...] = ()
    """The lists that it read, each with its length before any append by this transaction."""


def find_anomaly(steps: Sequence[Step], lists: Mapping[bytes, Sequence[str]]) -> str:
    """Describe an anomaly among the possibly committed transactions, or return "" if none exists.

    Args:
        lists: The final elements of each list.
    """
    known = {step.name: step for step in steps}
    for key, elements in lists.items():
        if len(set(elements)) != len(elements):
            return f"{key!r} contains a duplicate element"
        for name in elements:
            if name not in known or key not in known[name].appended:
                return f"{key!r} contains {name}, which no transaction appended to it"
    done = [step for step in steps if _is_committed(step, lists)]
    for step in done:
        if missing := [key for key in step.appended if step.name not in lists.get(key, ())]:
            return f"{step.name} committed but is missing from {missing}"
    before: dict[str, set[str]] = {step.name: set() for step in done}
    for elements in lists.values():
        for earlier, later in pairwise(elements):
            before[later].add(earlier)
    for step in done:
        for key, length in step.read:
            elements = lists.get(key, ())
            if length:
                before[step.name].add(elements[length - 1])
            if length < len(elements) and elements[length] != step.name:
                before[elements[length]].add(step.name)
    _add_real_time_edges(done, before)
    try:
        TopologicalSorter(before).prepare()
    except CycleError as error:
        return f"dependency cycle: {' -> '.join(error.args[1])}"
    return ""


def _is_committed(step: Step, lists: Mapping[bytes, Sequence[str]]) -> bool:
    if step.ended < inf:
        return True
    return any(step.name in lists.get(key, ()) for key in step.appended)


def _add_real_time_edges(steps: Sequence[Step], before: dict[str, set[str]]) -> None:
    """Add real-time edges from each transaction to those that started after it ended.

    The end times are linked into one chain, so the number of edges is linear instead of quadratic.
    """
    ends = sorted((step.ended, step.name) for step in steps if step.ended < inf)
    begins = sorted((step.began, step.name) for step in steps)
    at, last = 0, ""
    for began, name in begins:
        while at < len(ends) and ends[at][0] < began:
            moment = f"end {at}"
            before[moment] = {ends[at][1], last} - {""}
            last, at = moment, at + 1
        if last:
            before[name].add(last)
