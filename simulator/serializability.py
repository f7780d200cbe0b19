"""X8: an independent judge of transactions, which knows nothing of how they are done.

Every transaction that writes a list appends an element of its own, so at the end each list says in
which order they came. One that only reads checks what it read, all at once. From that follow edges:
from each writer of a list to the next; from a writer to whoever has read its element last, and from
there to the next writer; and from whatever had ended to what began later. If the history is
strictly serializable these edges have no cycle. Source: Elle (Kingsbury, Alvaro, VLDB 2020).
"""

from collections.abc import Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from math import inf
from typing import NamedTuple


class Step(NamedTuple):
    """A transaction, as its client saw it."""

    name: str
    """The element that it appends to each of its lists; of one that reads, any other."""
    began: float
    ended: float = inf
    """`inf` where nobody knows whether it was done."""
    appended: tuple[bytes, ...] = ()
    """The lists that it appends to."""
    read: tuple[tuple[bytes, int], ...] = ()
    """Lists, and how many elements each had; before its own, if it appends to it, too."""


def find_anomaly(steps: Sequence[Step], lists: Mapping[bytes, Sequence[str]]) -> str:
    """What is wrong with transactions that were done, or may have been; "" if nothing is.

    Args:
        lists: The elements of each list at the end.
    """
    known = {step.name: step for step in steps}
    for key, elements in lists.items():
        if len(set(elements)) != len(elements):
            return f"{key!r} contains a duplicate element"
        for name in elements:
            if name not in known or key not in known[name].appended:
                return f"{key!r} contains {name}, which no transaction appended to it"
    done = [step for step in steps if _is_done(step, lists)]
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
    _add_time(done, before)
    try:
        TopologicalSorter(before).prepare()
    except CycleError as error:
        return f"dependency cycle: {' -> '.join(error.args[1])}"
    return ""


def _is_done(step: Step, lists: Mapping[bytes, Sequence[str]]) -> bool:
    if step.ended < inf:
        return True
    return any(step.name in lists.get(key, ()) for key in step.appended)


def _add_time(steps: Sequence[Step], before: dict[str, set[str]]) -> None:
    """What had ended comes before what began later. The ends make one chain, so there are as many
    edges as steps, and not as many as pairs."""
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
