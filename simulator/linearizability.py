"""Black-box linearizability checker for the history of a key.

A history is linearizable if every operation appears to take effect at one instant between its
invocation and its response. The property is local (Herlihy and Wing, 1990), so each key is checked
separately.

- `check_linearizable` works with any model. It uses Wing and Gong's search with Lowe's memoization
  of visited configurations (Lowe, "Testing for linearizability", 2017). The history is split into
  windows at points where no operation is in flight.
- `check_register` handles get, put and delete. It runs the same search, after cheap necessary
  conditions that catch most violations.
- `check_list` handles append lists without a search. Every appended element is unique, so the final
  list gives the order, which only has to be compared with real time.

A write with an unknown outcome may take effect at any time after its invocation, or never, so it
stays pending until the end. The search has a step budget. Exhausting it raises `SearchExhausted`
and fails the run, because a checker that can give up silently guarantees nothing.

A violation is reported as a minimal window, which ends at the first response that cannot be
linearized and omits irrelevant reads.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Final, Protocol

from simulator.history import Kind, Operation

STEPS_MAX: Final = 2_000_000
SHRINK_STEPS_MAX: Final = 20_000
"""The step budget of each attempt to shrink a violation."""
SHOWN_STATES_MAX: Final = 3
SHRINK_OPERATIONS_MAX: Final = 300
"""A window with more operations is only truncated, and its irrelevant reads are kept."""


class NotLinearizable(AssertionError):
    """The history of a key is not linearizable.

    Args:
        operations: The conflicting operations, starting with the one that cannot be linearized.
    """

    def __init__(self, text: str, *operations: object) -> None:
        super().__init__(text)
        self.operations = operations


class SearchExhausted(AssertionError):
    """The search exhausted its step budget."""


class _Illegal:
    def __repr__(self) -> str:
        return "ILLEGAL"


ILLEGAL: Final = _Illegal()
"""Returned by a model if the response is impossible in the given state."""


class TimedOperation(Protocol):
    """The attributes of an operation that the search uses."""

    @property
    def began(self) -> float: ...

    @property
    def ended(self) -> float:
        """The response time, or infinity if there was no response."""
        ...


class Model[Op: TimedOperation](Protocol):
    """The sequential specification of one key."""

    @property
    def start(self) -> Any:
        """The initial state. States must be hashable."""
        ...

    @property
    def blind(self) -> bool:
        """Whether writes are blind, meaning that their effect does not depend on the old state.

        A blind write with an unknown outcome matters only if a read observes it immediately.
        Otherwise, it can be treated as not having happened.
        """
        ...

    def step(self, state: Any, operation: Op) -> Any:
        """Return the state after `operation`, or `ILLEGAL` if its response is impossible."""
        ...

    def is_read(self, operation: Op) -> bool:
        """Return whether the operation never changes the state.

        Removing such an operation from a legal history leaves the history legal.
        """
        ...


def check_linearizable[Op: TimedOperation](
    operations: Iterable[Op], model: Model[Op], *, steps_max: int = STEPS_MAX
) -> None:
    """Check that the operations on one key are linearizable.

    Args:
        operations: The operations in any order, excluding those that definitely failed. One with an
            infinite `ended` has an unknown outcome, and is ignored if it is a read.
        steps_max: The step budget for all windows together.

    Raises:
        NotLinearizable: No legal order exists. The message shows a minimal window.
        SearchExhausted: The step budget was exhausted.
    """
    known = sorted(
        (one for one in operations if one.ended < inf or not model.is_read(one)),
        key=lambda one: one.began,
    )
    states: tuple[_State, ...] = ((model.start, frozenset()),)
    steps = steps_max
    for window in _windows(known):
        # A write with an unknown outcome may take effect in this window or in any later one, so
        # each end state of a window carries the set of such writes that are still pending.
        search = _Search(known, model, window, steps)
        ends = search.run(states)
        steps = search.steps
        if not ends:
            shown = _shrink_window(known, model, window, states)
            text = "\n".join(f"  {operation}" for operation in shown)
            raise NotLinearizable(
                f"no legal order exists for these operations:\n{text}"
                f"{_describe_start(model, states)}",
                *_latest_first(shown),
            )
        states = ends


def _windows(operations: Sequence[TimedOperation]) -> list[list[int]]:
    """Split operation indexes into windows wherever no completed operation is in flight."""
    windows: list[list[int]] = []
    busy_until = -inf
    for number, operation in enumerate(operations):
        if not windows or operation.began > busy_until:
            windows.append([])
        windows[-1].append(number)
        if operation.ended < inf:
            busy_until = max(busy_until, operation.ended)
    return windows


_State = tuple[Any, frozenset[int]]
"""The model's state, and the writes with unknown outcome that have not taken effect."""


class _Search[Op: TimedOperation]:
    """A search for every state in which a window can end.

    A configuration is (done, state, open): a bitmask of the window's completed operations that are
    already linearized, the resulting state, and the pending writes with unknown outcome.
    """

    def __init__(
        self, operations: Sequence[Op], model: Model[Op], window: Sequence[int], steps: int
    ) -> None:
        self.steps = steps
        self._operations, self._model = operations, model
        self._answered = [number for number in window if operations[number].ended < inf]
        self._unknown = frozenset(number for number in window if operations[number].ended == inf)

    def run(self, states: Sequence[_State]) -> tuple[_State, ...]:
        """Return the possible end states. Raise `SearchExhausted` if the budget runs out."""
        operations, step, is_read = self._operations, self._model.step, self._model.is_read
        numbers = self._answered
        answered = [operations[number] for number in numbers]
        began = [operation.began for operation in answered]
        ended = [operation.ended for operation in answered]
        count = len(answered)
        complete = (1 << count) - 1
        ends: dict[_State, None] = {}
        stack: list[tuple[int, int, Any, frozenset[int]]] = [
            (0, 0, state, open_ | self._unknown) for state, open_ in states
        ]
        seen = {(done, state, open_) for done, _, state, open_ in stack}
        while stack:
            self.steps -= 1
            if self.steps < 0:
                raise SearchExhausted(f"the search exhausted its step budget near {answered[:1]}")
            done, low, state, open_ = stack.pop()
            if done == complete:
                ends[state, open_] = None
                continue
            while done >> low & 1:
                low += 1
            # The next operation to take effect must have started before any remaining one ended.
            horizon = inf
            candidates = []
            for at in range(low, count):
                if began[at] > horizon:
                    break
                if not done >> at & 1:
                    candidates.append(at)
                    if ended[at] < horizon:
                        horizon = ended[at]
            found = []
            # No candidate started after the horizon, because an operation that lowered the horizon
            # started no earlier than the candidates before it.
            for at in candidates:
                after = step(state, answered[at])
                if after is ILLEGAL:
                    continue
                found.append((done | 1 << at, low, after, open_))
                if is_read(answered[at]):
                    # A legal read can safely go first: it changes nothing, and no remaining
                    # operation has to precede it. No other order needs to be tried.
                    found = found[-1:]
                    break
            else:
                reads = [at for at in candidates if is_read(answered[at])]
                found += self._apply_unknown((done, low, state, open_), horizon, answered, reads)
            for one in reversed(found):
                key = (one[0], one[2], one[3])
                if key not in seen:
                    seen.add(key)
                    stack.append(one)
        return _drop_dominated(ends)

    def _apply_unknown(
        self,
        configuration: tuple[int, int, Any, frozenset[int]],
        horizon: float,
        answered: Sequence[Op],
        reads: Sequence[int],
    ) -> list[tuple[int, int, Any, frozenset[int]]]:
        """Return the configurations reached by applying one pending write of unknown outcome.

        Such a write matters only if a later operation can observe it, so it is never applied at the
        end of a window. A blind write is applied only together with one of `reads` that observes
        it.
        """
        done, low, state, open_ = configuration
        step, blind = self._model.step, self._model.blind
        found: dict[tuple[int, int, Any, frozenset[int]], None] = {}
        effects: set[Any] = set()
        for number in sorted(open_):
            operation = self._operations[number]
            if operation.began > horizon:
                continue
            after = step(state, operation)
            if after is ILLEGAL:
                continue
            if not blind:
                found[done, low, after, open_ - {number}] = None
            elif after not in effects:  # writes with the same effect are interchangeable
                effects.add(after)
                for at in reads:
                    if step(after, answered[at]) is not ILLEGAL:
                        found[done | 1 << at, low, after, open_ - {number}] = None
                        break  # other matching reads follow immediately
        return list(found)


def _drop_dominated(ends: Iterable[_State]) -> tuple[_State, ...]:
    """Remove dominated end states.

    If two model states are equal, the one with a superset of the pending writes allows every
    continuation of the other.
    """
    kept: dict[Any, list[frozenset[int]]] = {}
    for state, open_ in sorted(ends, key=lambda end: -len(end[1])):
        others = kept.setdefault(state, [])
        if not any(open_ <= more for more in others):
            others.append(open_)
    return tuple((state, open_) for state, opens in kept.items() for open_ in opens)


# Shrinking a violation


def _latest_first(shown: Iterable[Any]) -> list[object]:
    """Order the operations latest response first, since that one cannot be linearized."""
    answered = sorted(shown, key=lambda one: -one.ended if one.ended < inf else inf)
    return [one.inner if isinstance(one, _Truncated) else one for one in answered]


def _describe_start(model: Model[Any], states: Sequence[_State]) -> str:
    """Describe a window's initial states, without which a lone bad read makes no sense."""
    possible = list(dict.fromkeys(state for state, _ in states))
    if possible == [model.start]:
        return ""
    texts = [f"{state!r:.100}" for state in possible[:SHOWN_STATES_MAX]]
    if len(possible) > SHOWN_STATES_MAX:
        texts.append("others")
    return f"\n  state before these operations: {' or '.join(texts)}"


@dataclass(frozen=True, slots=True)
class _Truncated[Op: TimedOperation]:
    """An operation in a truncated history, where it may still be pending."""

    inner: Op
    began: float
    ended: float

    def __str__(self) -> str:
        return f"{self.inner}{' (still pending)' if self.ended == inf else ''}"


class _TruncatedModel[Op: TimedOperation]:
    """A model for truncated histories.

    Pending reads are dropped. A pending write may take effect wherever the model allows, and its
    eventual response is ignored.
    """

    def __init__(self, model: Model[Op]) -> None:
        self._model = model
        self.start, self.blind = model.start, model.blind

    def step(self, state: Any, cut: _Truncated[Op]) -> Any:
        return self._model.step(state, cut.inner)

    def is_read(self, cut: _Truncated[Op]) -> bool:
        return self._model.is_read(cut.inner)


def _shrink_window[Op: TimedOperation](
    operations: Sequence[Op], model: Model[Op], window: Sequence[int], states: Sequence[_State]
) -> list[object]:
    """Truncate a window at the first illegal response, and remove irrelevant reads.

    Truncation is sound because every prefix of a legal history, with later responses omitted, is
    also legal. Removing a read is sound for the same reason.
    """
    earlier = sorted({number for _, open_ in states for number in open_})
    cut_model = _TruncatedModel(model)

    def illegal(numbers: Sequence[int], until: float) -> bool:
        cuts: list[_Truncated[Op]] = []
        for number in [*earlier, *numbers]:
            operation = operations[number]
            ended = operation.ended if operation.ended <= until else inf
            if operation.began <= until and (ended < inf or not model.is_read(operation)):
                cuts.append(_Truncated(operation, operation.began, ended))
        place = {number: at for at, number in enumerate(earlier)}
        begin = [(state, frozenset(place[number] for number in open_)) for state, open_ in states]
        rest = range(len(earlier), len(cuts))
        try:
            return not _Search(cuts, cut_model, rest, SHRINK_STEPS_MAX).run(begin)
        except SearchExhausted:
            return False

    answers = sorted(operations[n].ended for n in window if operations[n].ended < inf)
    lo, hi = 0, len(answers) - 1
    while lo < hi:  # binary search for the first response that makes the history illegal
        middle = (lo + hi) // 2
        lo, hi = (lo, middle) if illegal(window, answers[middle]) else (middle + 1, hi)
    until = answers[lo]
    kept = [number for number in window if operations[number].began <= until]
    if len(kept) <= SHRINK_OPERATIONS_MAX:
        for number in list(kept):
            fewer = [other for other in kept if other != number]
            if model.is_read(operations[number]) and illegal(fewer, until):
                kept = fewer
    return [
        operations[number]
        if operations[number].ended <= until
        else _Truncated(operations[number], operations[number].began, inf)
        for number in kept
    ]


# Registers


class Register:
    """The model of a value that supports put, delete and get.

    Args:
        start: The initial value, or None if the key is absent.
    """

    blind: Final = True

    def __init__(self, start: bytes | None = None) -> None:
        self.start = start

    def step(self, state: bytes | None, operation: Operation) -> object:
        if operation.kind is Kind.GET:
            return state if operation.value == state else ILLEGAL
        return operation.value

    def is_read(self, operation: Operation) -> bool:
        return operation.kind is Kind.GET


def check_register(
    operations: Sequence[Operation], *, start: bytes | None = None, steps_max: int = STEPS_MAX
) -> None:
    """Check that the gets, puts and deletes on one key are linearizable.

    Args:
        operations: The operations in any order. Those that definitely failed are ignored.
        start: The initial value.
        steps_max: The step budget for all windows together.

    Raises:
        NotLinearizable: No legal order exists. The message shows the failing window.
        SearchExhausted: The step budget was exhausted.
    """
    possible = [operation for operation in operations if operation.happened is not False]
    known = [
        operation if operation.happened else replace(operation, ended=inf)
        for operation in possible
        if operation.happened or operation.is_write
    ]
    if _check_reads(known, start):
        known = _resolve_unknown_puts(known)
    check_linearizable(known, Register(start), steps_max=steps_max)


def _resolve_unknown_puts(operations: Sequence[Operation]) -> list[Operation]:
    """Resolve puts with unknown outcome, assuming that every written value is unique.

    A put that was never read can be treated as not having happened. A put that was read took effect
    before the first such read returned, which becomes its end time. etcd's robustness tests do the
    same. Only deletes stay unknown, because an absent key does not identify the delete.
    """
    first_read: dict[bytes | None, float] = {}
    for operation in operations:
        if operation.kind is Kind.GET and operation.value is not None:
            before = first_read.get(operation.value, inf)
            first_read[operation.value] = min(before, operation.ended)
    known = []
    for operation in operations:
        if operation.ended < inf or operation.kind is Kind.DELETE:
            known.append(operation)
        elif operation.value in first_read:
            known.append(replace(operation, ended=first_read[operation.value]))
    return known


def _check_reads(operations: Sequence[Operation], start: bytes | None) -> bool:
    """Check necessary conditions on every read in O(n log n), if written values are unique.

    The value read must have been written, no later than the read, and not definitely overwritten
    before the read.

    Returns:
        Whether every written value is unique.

    Raises:
        NotLinearizable: A read fails the check. The error lists the conflicting operations.
    """
    puts: dict[bytes | None, Operation] = {}
    for operation in operations:
        if operation.kind is Kind.PUT:
            if operation.value in puts or operation.value == start:
                return False  # leave it to the search
            puts[operation.value] = operation
    writes = sorted(
        (operation for operation in operations if operation.is_write), key=lambda one: one.began
    )
    begins = [write.began for write in writes]
    # first_done[i] is the write with the earliest end among writes[i:].
    first_done: list[Operation] = []
    for write in reversed(writes):
        last = first_done[-1] if first_done else write
        first_done.append(write if write.ended < last.ended else last)
    first_done.reverse()
    for read in operations:
        if read.kind is not Kind.GET or read.value is None or read.value == start:
            continue
        put = puts.get(read.value)
        if put is None:
            raise NotLinearizable(f"read a value that no client wrote:\n  {read}", read)
        if put.began > read.ended:
            raise NotLinearizable(
                f"read a value before it was written:\n  {read}\n  {put}", read, put
            )
        after = bisect_right(begins, put.ended)
        if after < len(writes) and first_done[after].ended < read.began:
            overwrote = first_done[after]
            raise NotLinearizable(
                f"read a value that had been overwritten:\n  {put}\n  {overwrote}\n  {read}",
                read, put, overwrote,
            )  # fmt: skip
    return True


# Append lists


def check_list(
    operations: Sequence[Operation], final: bytes | None, separator: bytes = b" "
) -> None:
    """Check the appends and gets on one key, whose elements are unique and end in `separator`.

    Args:
        final: The key's final value.

    Raises:
        NotLinearizable: An acknowledged element is missing; an element is duplicated, partial,
            never written or from a failed append; a read is not a prefix of the final list; or the
            order contradicts real time.
    """
    elements = _elements(final, separator)
    at = {element: number for number, element in enumerate(elements)}
    if len(at) != len(elements):
        twice = sorted({element for element in elements if elements.count(element) > 1})
        raise NotLinearizable(f"appended twice: {twice[:5]!r}")
    appends = {
        (operation.value or b"").removesuffix(separator): operation
        for operation in operations
        if operation.kind is Kind.APPEND
    }
    for element in elements:
        operation = appends.get(element)
        if operation is None:
            raise NotLinearizable(f"{element!r} is in the list, but no client appended it")
        if operation.happened is False:
            raise NotLinearizable(
                f"an append that was reported as failed is in the list: {operation}", operation
            )
    for element, operation in appends.items():
        if operation.happened and element not in at:
            raise NotLinearizable(f"an acknowledged append was lost: {operation}", operation)
    _check_real_time_order(operations, elements, at, separator)


def _elements(value: bytes | None, separator: bytes) -> list[bytes]:
    *elements, rest = (value or b"").split(separator)
    if rest:
        raise NotLinearizable(
            f"partial element at the end of the list: {value!r:.200} ends in {rest!r:.80}"
        )
    return elements


def _check_real_time_order(
    operations: Sequence[Operation],
    elements: Sequence[bytes],
    at: dict[bytes, int],
    separator: bytes,
) -> None:
    """Check that the order of the list respects real time.

    An append is linearized at its position in the list, and a read just after the last element that
    it saw. If one operation ended before another started, its position must not be later.
    """
    # A read is positioned half a step after the last element that it saw.
    places: list[tuple[Operation, float]] = []
    for operation in operations:
        if operation.kind is Kind.APPEND:
            place = at.get((operation.value or b"").removesuffix(separator))
            if place is not None:
                places.append((operation, float(place)))
        elif operation.happened:
            read = _elements(operation.value, separator)
            if read != list(elements[: len(read)]):
                raise NotLinearizable(
                    f"read a value that is not a prefix of the final list: {operation}", operation
                )
            places.append((operation, len(read) - 0.5))
    # Sweep in time order. The highest position of any completed operation is a lower bound for
    # operations that start later.
    moments = sorted(
        [(operation.began, 1, place, operation) for operation, place in places]
        + [(operation.ended, 0, place, operation) for operation, place in places],
        key=lambda moment: (moment[0], -moment[1]),
    )
    floor, highest = -1.0, operations[0] if operations else None
    for _, begins, position, moment in moments:
        if begins:
            if position < floor:
                raise NotLinearizable(
                    f"the list violates the real-time order of:\n  {highest}\n  {moment}",
                    moment,
                    highest,
                )
        elif position > floor:
            floor, highest = position, moment
