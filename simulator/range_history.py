"""Black-box checker for the strict serializability of transactions that read ranges (X10).

A listing also observes the keys that it does not return, and a missing key does not say which write
removed it. The dependency graph of `serializability.py` therefore cannot be built. This checker
instead searches for an order of all transactions that respects real time, and in which a dictionary
returns every listing as its client saw it (Wing and Gong, 1993). It sees only calls and results.

Expiry and prefix deletes remove keys one by one, at moments that no client learns. The search
removes such a key when a listing first lacks it. Other checkers verify that they do remove it.
"""

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from simulator.range_model import KeyRange

STATES_MAX: Final = 200_000
"""The search gives up, and reports a failure, after visiting this many states."""


class Listing(NamedTuple):
    """A range read and its result."""

    range: KeyRange
    rows: tuple[tuple[bytes, bytes | None], ...]
    reverse: bool = False
    limit: int | None = None


class Change(NamedTuple):
    """A write. Its value is None for a delete, and otherwise unique for the key."""

    key: bytes
    value: bytes | None
    has_ttl: bool = False


class RangeStep(NamedTuple):
    """A transaction that committed, with its reads and writes in order."""

    name: str
    began: float
    ended: float
    """`inf` if its client did not learn the outcome."""
    actions: tuple[Listing | Change, ...]


class Removal(NamedTuple):
    """A call that may have deleted any key with a prefix, at any time between two moments."""

    prefix: bytes
    began: float
    ended: float


class _Stored(NamedTuple):
    value: bytes
    has_ttl: bool
    since: float
    """When the call that wrote it began."""


_State = dict[bytes, _Stored]


def find_range_anomaly(steps: Sequence[RangeStep], removals: Sequence[Removal] = ()) -> str:
    """Describe why no order explains the steps, from an empty store, or return ""."""
    steps = sorted(steps, key=lambda step: step.began)
    # The steps below `started` are in the order, except for those in `waiting`.
    stack: list[tuple[int, tuple[int, ...], _State]] = [(0, (), {})]
    visited: set[object] = set()
    furthest, stuck = -1, ""
    while stack:
        started, waiting, state = stack.pop()
        first_end = min((steps[at].ended for at in waiting), default=inf)
        while started < len(steps) and steps[started].began <= first_end:
            first_end = min(first_end, steps[started].ended)
            started, waiting = started + 1, (*waiting, started)
        if not waiting:
            return ""
        if (signature := (started, waiting, frozenset(state.items()))) in visited:
            continue
        visited.add(signature)
        if len(visited) > STATES_MAX:
            return f"the search gave up after {STATES_MAX} states; {stuck}"
        if started - len(waiting) > furthest:
            furthest = started - len(waiting)
            values = {key: state[key].value for key in sorted(state)}
            due = min((steps[at] for at in waiting), key=lambda step: step.ended)
            stuck = f"the longest order has {furthest} steps, leaves {values} and lacks {due}"
        choices = []
        for at in sorted(waiting, key=lambda at: -steps[at].ended):  # The last is tried first.
            if (after := _apply(steps[at], state, removals)) is not None:
                choices.append((started, tuple([each for each in waiting if each != at]), after))
                if after == state and all(isinstance(one, Listing) for one in steps[at].actions):
                    del choices[:-1]  # Nothing is gained by postponing a read that fits.
                    break
        stack += choices
    return f"no order explains every listing: {stuck}"


def _apply(step: RangeStep, before: _State, removals: Sequence[Removal]) -> _State | None:
    """Return the state after a step, or None if it cannot have seen `before`."""
    state = dict(before)
    for action in step.actions:
        if isinstance(action, Listing):
            if not _read(action, step, state, removals):
                return None
        elif action.value is None:
            state.pop(action.key, None)
        else:
            state[action.key] = _Stored(action.value, action.has_ttl, step.began)
    return state


def _read(listing: Listing, step: RangeStep, state: _State, removals: Sequence[Removal]) -> bool:
    """Return whether a listing fits the state, and remove the keys that it shows to be gone."""
    seen = dict(listing.rows)
    rows: list[tuple[bytes, bytes | None]] = []
    for key in sorted(filter(listing.range.spans, state), reverse=listing.reverse):
        if len(rows) == listing.limit:
            break
        value, has_ttl, since = state[key]
        if key in seen:
            rows.append((key, value))
        elif has_ttl or any(
            key.startswith(prefix) and began <= step.ended and since <= ended
            for prefix, began, ended in removals
        ):
            del state[key]
        else:
            return False
    return tuple(rows) == listing.rows
