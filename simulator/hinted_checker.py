"""Checker for hinted handoff: W1, W2, W3, W4 and W6 of `invariants.py`.

Every written value is unique, and the simulator records every state of every key. The checker
therefore needs no knowledge of the implementation. It uses only those states, the responses that
clients received and which node sent them, and the contents of any permanently lost disk.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from typing import Final, NamedTuple

from simulator.history import Operation
from simulator.observer import InvariantBroken
from simulator.recovered_groups import State

SIBLING_MARK: Final = b"/copy/"
"""Separates the key from the sibling's ID in a sibling's key."""
UNKNOWN_NODE: Final = "?"
"""Placeholder for an unknown node that may have accepted a write without responding."""


@dataclass(slots=True)
class ClientWrite:
    """A client's write, and the node that accepted it."""

    operation: Operation
    node: str = ""
    """The node that accepted it; empty if the client sent it to the key's group."""
    is_hinted: bool = False
    """Whether that node reported the write as hinted."""

    @property
    def may_be_hinted(self) -> bool:
        return self.is_hinted or (bool(self.node) and self.operation.happened is None)

    @property
    def ended(self) -> float:
        """When the client received the response, or infinity if the outcome is unknown."""
        return inf if self.operation.happened is None else self.operation.ended


class WriteLocation(NamedTuple):
    """Where a value was written."""

    on_key: tuple[int, ...]  # positions among the key's states
    in_siblings: tuple[bytes, ...]  # keys of siblings, once for each time it was written there


@dataclass(slots=True)
class HintedWriteChecker:
    """Checker for the writes of one run.

    Args:
        states: The successive states of each key, including siblings.
        sessions_expire: Whether sessions may expire while a write is awaiting its response. A write
            that was applied may then become a sibling as well.
        lost_hints: The keys and values of the hinted writes on each permanently lost node.
    """

    states: Mapping[bytes, Sequence[State]]
    sessions_expire: bool = False
    lost_hints: Mapping[str, Collection[tuple[bytes, bytes | None]]] = field(default_factory=dict)
    probe: Callable[[str], None] = lambda _: None

    def check(self, history: Sequence[ClientWrite]) -> None:
        """Raise `InvariantBroken` at the first violation."""
        by_key: dict[bytes, list[ClientWrite]] = {}
        for one in history:
            if one.operation.happened is not False:
                by_key.setdefault(one.operation.key, []).append(one)
        for key, writes in by_key.items():
            _KeyHistory(self, key, writes).check()


class _KeyHistory:
    """The states, siblings and possibly successful writes of one key."""

    def __init__(self, run: HintedWriteChecker, key: bytes, writes: Sequence[ClientWrite]) -> None:
        self.run, self.key, self.writes = run, key, writes
        self.states = run.states.get(key) or [State(None, 0, 0.0)]
        place = b"{" + key + b"}" + SIBLING_MARK
        self.siblings = {
            name: states_of for name, states_of in run.states.items() if name.startswith(place)
        }
        self.puts = {one.operation.value: one for one in writes if one.operation.value is not None}
        self.deletes = [one for one in writes if one.operation.value is None]

    def check(self) -> None:
        for one in self.writes:
            if one.operation.happened:
                self._check_accounted_for(one)
        for value in self.puts:
            self._check_applied_once(value)
        for before, after in pairwise(self.states):
            self._check_replacement(before, after)
        self._check_single_writer()

    def _locate(self, value: bytes) -> WriteLocation:
        siblings = self.siblings.items()
        return WriteLocation(
            tuple(at for at, state in enumerate(self.states) if state.value == value),
            tuple(
                name for name, states_of in siblings for state in states_of if state.value == value
            ),
        )

    def _reached_key(self, one: ClientWrite) -> bool:
        """Return whether the key ever held a put's value, or was absent after a delete started."""
        if one.operation.value is not None:
            return bool(self._locate(one.operation.value).on_key)
        ends = [*(state.since for state in self.states[1:]), inf]
        return any(
            state.value is None and end >= one.operation.began
            for state, end in zip(self.states, ends, strict=True)
        )

    def _became_sibling(self, one: ClientWrite) -> bool:
        """Return whether a write became a sibling. Only a delete leaves an empty sibling."""
        return any(
            state.value == (one.operation.value or b"") and state.since >= one.operation.began
            for states_of in self.siblings.values()
            for state in states_of
        )

    def _is_on_lost_disk(self, one: ClientWrite) -> bool:
        write = (self.key, one.operation.value)
        gone = self.run.lost_hints.items()
        return any(one.node in (node, UNKNOWN_NODE) and write in held for node, held in gone)

    def _check_accounted_for(self, one: ClientWrite) -> None:
        """Check that an acknowledged write was not lost (W1)."""
        if self._reached_key(one):
            return
        if not one.is_hinted:
            raise InvariantBroken("W1", f"a group acknowledged a write it did not apply: {one}")
        if self._became_sibling(one):
            self.run.probe("kept write became a copy")
        elif any(_supersedes(later, one) and self._took_effect(later) for later in self.writes):
            self.run.probe("kept write replaced on its node")
        elif self._is_on_lost_disk(one):
            self.run.probe("kept write lost with its disk")
        else:
            raise InvariantBroken("W1", f"a hinted write was lost: {one}")

    def _took_effect(self, one: ClientWrite) -> bool:
        """Return whether a write took effect. An acknowledged one did, since W1 covers it too."""
        if one.operation.happened or self._is_on_lost_disk(one):
            return True
        return self._reached_key(one) or self._became_sibling(one)

    def _check_applied_once(self, value: bytes) -> None:
        """Check that a value was written at most once (W2)."""
        places = self._locate(value)
        count = len(places.on_key) + (0 if self.run.sessions_expire else len(places.in_siblings))
        if count > 1:
            raise InvariantBroken("W2", f"{value!r} of {self.key!r} was written twice: {places}")

    def _check_replacement(self, before: State, after: State) -> None:
        """Check that some write was allowed to replace `before` with `after` (W3)."""
        if not any(self._may_replace(one, before) for one in self._causes(after)):
            raise InvariantBroken(
                "W3",
                f"{self.key!r} changed from {before} to {after} through a write that had not "
                f"seen the old state: {self._causes(after)}",
            )

    def _causes(self, state: State) -> list[ClientWrite]:
        """Return the writes that may have produced a state."""
        if state.value is not None:
            return [self.puts[state.value]]
        return [
            one
            for one in self.deletes
            if one.operation.began <= state.since and (one.is_hinted or one.ended >= state.since)
        ]

    def _may_replace(self, one: ClientWrite, before: State) -> bool:
        if not one.is_hinted or before.since <= one.ended:
            return True
        return any(_supersedes(one, earlier) for earlier in self._causes(before))

    def _check_single_writer(self) -> None:
        """Check that a key with one writer has no siblings (W4) and holds its last write (W6)."""
        if len({one.operation.client for one in self.writes}) > 1 or self.run.sessions_expire:
            return
        if not all(one.node for one in self.writes):
            return  # an ordinary write carries no writer ID, so it can conflict with a hinted one
        if any(self._is_on_lost_disk(one) for one in self.writes):
            return
        acknowledged = [at for at, one in enumerate(self.writes) if one.operation.happened]
        last = self.writes[acknowledged[-1] :] if acknowledged else []
        final = self.states[-1].value
        if last and all(one.operation.value != final for one in last):
            raise InvariantBroken(
                "W6", f"the final value of {self.key!r} is {final!r} after {last[0]}"
            )
        if self.siblings:
            raise InvariantBroken(
                "W4", f"{self.key!r} has a single writer but has siblings: {[*self.siblings]}"
            )


def _supersedes(later: ClientWrite, earlier: ClientWrite) -> bool:
    """Return whether `later` may replace `earlier` without leaving a sibling."""
    if later is earlier or later.ended <= earlier.operation.began:
        return False
    if later.operation.client == earlier.operation.client and later.node:
        return later.operation.began > earlier.operation.began or not later.operation.happened
    nodes = {later.node, earlier.node}
    return later.may_be_hinted and "" not in nodes and len(nodes - {UNKNOWN_NODE}) <= 1
