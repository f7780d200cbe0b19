"""Checks the client history of a real cluster. Shares no code with the store or the simulator.

A history is an unordered list of `Operation`s. Linearizability is a local property, so each key is
checked separately, as one of two types:

- *Lists* are keys that are only appended to and read, with unique elements. The final read defines
  the order. Each acknowledged append must appear exactly once, each append with an unknown outcome
  at most once, and failed appends never. Each client's order must be preserved, reads and responses
  must be consistent with real time, and each append must add 1 to the version, or make it jump.
- *Registers* are keys that are put, conditionally put, deleted and read, with unique values. They
  are checked with Wing and Gong's search and Lowe's memoization. Version rules are also checked on
  histories of any length: each version has one value, versions never decrease over time, and a
  conditional put succeeds only at its expected version.

A search that exhausts its step budget raises `Undecided`, which does not count as a pass.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import inf

STEPS_MAX = 2_000_000
JUMP_MIN = 10**15
"""After a restart, versions jump to the clock in microseconds, which is above this.

A jump can have any size, because a shard that moves takes over the time of its new group, and two
groups may have read their clocks at almost the same moment.
"""


class Violation(AssertionError):
    """The history is impossible in a correct store."""


class Undecided(AssertionError):
    """The search gave up without a verdict, which fails a run just as a violation does."""


@dataclass(slots=True)
class Operation:
    """One operation of a client, which has one in flight at a time.

    Times are seconds on one clock.
    """

    client: int
    kind: str  # "get", "put", "cas", "append", "delete"
    key: bytes
    value: bytes | None  # written; None for gets and deletes
    call: float
    ret: float = inf
    outcome: str = "unknown"  # "ok", "failed" (definitely not done), "refused" (cas), "unknown"
    result: bytes | None = None  # read
    version: int = 0  # read, written, or found by a refused cas; 0 if absent
    expected: int = 0  # the version that a cas requires

    def __str__(self) -> str:
        shown = self.result if self.kind == "get" else self.value
        text = "absent" if shown is None else repr(shown[-40:])
        end = "never" if self.ret == inf else f"{self.ret:.4f}"
        wants = f" if v{self.expected}" if self.kind == "cas" else ""
        return (
            f"client {self.client} {self.kind} {self.key!r} {text}{wants} -> {self.outcome}"
            f" v{self.version} [{self.call:.4f}, {end}]"
        )


def check_history(history: Iterable[Operation], *, steps_max: int = STEPS_MAX) -> None:
    """Check a whole history. Each list's last read must begin after all its other operations end.

    Raises `Violation` with the conflicting operations, or `Undecided` if a register's search
    exhausts its step budget.
    """
    keys: dict[bytes, list[Operation]] = {}
    for operation in history:
        keys.setdefault(operation.key, []).append(operation)
    for operations in keys.values():
        if any(operation.kind == "append" for operation in operations):
            check_list(operations)
        else:
            check_register(operations, steps_max=steps_max)


# Lists


def elements_of(value: bytes | None) -> list[bytes]:
    """Return the elements of a list, each of which is terminated by `;`."""
    elements = (value or b"").split(b";")
    if elements.pop():
        raise Violation(f"half an element at the end of {value!r}")
    return elements


def check_list(operations: Sequence[Operation]) -> None:
    """Check the appends (`element;`) and gets of one key."""
    reads = [o for o in operations if o.kind == "get" and o.outcome == "ok"]
    final = max(reads, key=lambda read: read.call)
    for operation in operations:
        assert operation is final or operation.ret == inf or operation.ret <= final.call, (
            f"the final read began before this ended: {operation}"
        )
    elements = elements_of(final.result)
    for element, times in Counter(elements).items():
        if times > 1:
            raise Violation(f"{element!r} was appended {times} times, in {final}")
    place = {element: number for number, element in enumerate(elements, 1)}
    appends = {(o.value or b"").removesuffix(b";"): o for o in operations if o.kind == "append"}
    for element in elements:
        if element not in appends:
            raise Violation(f"nobody appended {element!r}, which is in {final}")
        if appends[element].outcome == "failed":
            raise Violation(f"said to be definitely not done, and is there: {appends[element]}")
    last: dict[int, tuple[int, Operation]] = {}
    for element, append in sorted(appends.items(), key=lambda item: item[1].call):
        if append.outcome != "ok":
            continue
        if element not in place:
            raise Violation(f"acknowledged and lost: {append}")
        before, earlier = last.get(append.client, (0, append))
        if before > place[element]:
            raise Violation(f"a client's order was not kept:\n  {earlier}\n  {append}")
        last[append.client] = (place[element], append)
    for read in reads:
        found = elements_of(read.result)
        if found != elements[: len(found)]:
            raise Violation(f"what was read is no beginning of the final list: {read}")
    places = [(read, len(elements_of(read.result)), False) for read in reads]
    places += [(o, place[e], True) for e, o in appends.items() if e in place]
    _check_list_versions([(at, o) for o, at, _ in places if o.outcome == "ok"])
    _check_real_time_order(places)


def _check_list_versions(places: list[tuple[int, Operation]]) -> None:
    """Check the version that each operation saw, given the length of the list at that time."""
    length = version = 0
    for at, operation in sorted(places, key=lambda each: each[0]):
        is_jump = at > length and operation.version >= max(version + at - length, JUMP_MIN)
        if not is_jump and operation.version != version + at - length:
            raise Violation(f"{at} appends and another version: {operation}")
        length, version = at, operation.version


def _check_real_time_order(places: list[tuple[Operation, int, bool]]) -> None:
    """Check that an operation that ended before another began is not later in version order.

    Args:
        places: Each operation, the version that it wrote or read, and whether it wrote it.
    """
    by_end = sorted(places, key=lambda item: item[0].ret)
    highest, witness, at = 0, "", 0
    for operation, place, wrote in sorted(places, key=lambda item: item[0].call):
        while at < len(by_end) and by_end[at][0].ret < operation.call:
            if by_end[at][1] > highest:
                highest, witness = by_end[at][1], str(by_end[at][0])
            at += 1
        if place < highest or (wrote and place == highest):
            kind = "written in the past" if wrote else "a stale read"
            raise Violation(f"{kind}:\n  {witness}\n  then {operation}")


# Registers


def check_register(operations: Sequence[Operation], *, steps_max: int = STEPS_MAX) -> None:
    """Check the puts, conditional puts, deletes and gets of one initially absent key."""
    value_of = _values_of_versions(operations)
    for operation in operations:
        _check_condition(operation, operations)
    _check_real_time_order(
        [
            (o, o.version, o.kind != "get" and o.outcome == "ok")  # a refused cas is a read
            for o in operations
            if o.outcome in ("ok", "refused") and o.version and o.kind != "delete"
        ]
    )
    written = {o.value for o in operations if o.kind in ("put", "cas") and o.outcome != "refused"}
    failed = {o.value: o for o in operations if o.outcome == "failed" and o.value is not None}
    for read in operations:
        if read.kind == "get" and read.outcome == "ok" and read.result is not None:
            if read.result not in written:
                raise Violation(f"read what nobody wrote: {read}")
            if read.result in failed:
                raise Violation(f"read what was definitely not done: {failed[read.result]}\n{read}")
    steps = [_step(o, value_of) for o in operations if o.outcome != "failed"]
    _search([step for step in steps if step is not None], steps_max)


def _check_condition(operation: Operation, history: Sequence[Operation]) -> None:
    """Check that a conditional put succeeded if and only if its condition held.

    A successful put increments the version, except that a re-created key starts above the deleted
    version. After a restart, it jumps to the clock instead, but past no version of another write.
    """
    if operation.kind != "cas":
        return
    version, expected = operation.version, operation.expected
    if operation.outcome == "refused" and version == expected:
        raise Violation(f"refused at the version that it expected: {operation}")
    if operation.outcome == "ok" and expected and version != expected + 1:
        is_jump = version > max(expected, JUMP_MIN)
        if not is_jump or any(expected < other.version < version for other in history):
            raise Violation(f"done at another version than it expected: {operation}")


def _values_of_versions(operations: Sequence[Operation]) -> dict[int, bytes | None]:
    """Return the value of each version, for the versions whose value a client learned."""
    seen: dict[int, tuple[bytes | None, Operation]] = {0: (None, operations[0])}
    for operation in operations:
        if operation.outcome != "ok" or operation.kind == "delete":
            continue
        value = operation.result if operation.kind == "get" else operation.value
        known, before = seen.setdefault(operation.version, (value, operation))
        if known != value:
            raise Violation(f"one version, two values:\n  {before}\n  {operation}")
    return {version: value for version, (value, _) in seen.items()}


@dataclass(slots=True)
class _Step:
    """An operation in the search: the value that it requires and the value that it leaves."""

    operation: Operation
    needs: bytes | None  # the value that it must find, if `checks`
    checks: bool
    leaves: bytes | None  # the value after it, if `changes`
    changes: bool


def _step(operation: Operation, value_of: dict[int, bytes | None]) -> _Step | None:
    match operation.kind, operation.outcome:
        case "get", "ok":
            return _Step(operation, operation.result, True, None, False)
        case "put" | "delete", _:
            return _Step(operation, None, False, operation.value, True)
        case "cas", "refused":
            known = operation.version in value_of
            return _Step(operation, value_of.get(operation.version), known, None, False)
        case "cas", _:
            known = operation.expected in value_of
            return _Step(operation, value_of.get(operation.expected), known, operation.value, True)
    return None  # a get without a result


class _Event:
    """A call or return in the list of events not yet linearized. A call links to its return."""

    __slots__ = ("after", "before", "number", "ret", "step")

    def __init__(self, step: _Step | None, number: int, ret: "_Event | None") -> None:
        self.step, self.number, self.ret = step, number, ret
        self.before: _Event | None = None
        self.after: _Event | None = None

    def lift(self) -> None:
        """Remove the call and its return from the list."""
        for event in (self, self.ret):
            if event is not None:
                assert event.before is not None
                event.before.after = event.after
                if event.after is not None:
                    event.after.before = event.before

    def unlift(self) -> None:
        for event in (self.ret, self):
            if event is not None:
                assert event.before is not None
                event.before.after = event
                if event.after is not None:
                    event.after.before = event


def _search(steps: list[_Step], steps_max: int) -> None:
    """Run Wing and Gong's backtracking search with Lowe's memoization.

    An operation without a return may take effect at any time after its call, or never. The search
    therefore succeeds once every operation that returned is linearized.
    """
    moments: list[tuple[float, int, _Event]] = []
    for number, step in enumerate(steps):
        ret = _Event(None, number, None) if step.operation.ret < inf else None
        moments.append((step.operation.call, 0, _Event(step, number, ret)))
        if ret is not None:
            moments.append((step.operation.ret, 1, ret))
    moments.sort(key=lambda moment: moment[:2])
    head = _Event(None, -1, None)
    tail = head
    for _, _, event in moments:
        tail.after, event.before, tail = event, tail, event
    unplaced = sum(1 for step in steps if step.operation.ret < inf)

    value: bytes | None = None
    placed = 0
    seen: set[tuple[int, bytes | None]] = set()
    trail: list[tuple[_Event, bytes | None]] = []
    farthest, deepest = 0, ""
    event = head.after
    while unplaced:
        steps_max -= 1
        if steps_max < 0:
            raise Undecided(f"gave up on key {steps[0].operation.key!r} of {len(steps)} operations")
        if event is not None and event.step is not None:  # a call: try to linearize it next
            step = event.step
            fits = not step.checks or step.needs == value
            after = step.leaves if step.changes else value
            mark = (placed | 1 << event.number, after)
            if fits and mark not in seen:
                seen.add(mark)
                trail.append((event, value))
                placed, value = mark
                event.lift()
                unplaced -= event.ret is not None
                event = head.after
            else:
                event = event.after
            continue
        # A return or the end was reached, so no pending call can come next. Backtrack.
        if len(trail) >= farthest and event is not None:
            farthest, deepest = len(trail), _around(event.number, steps, value)
        if not trail:
            raise Violation(f"no legal order; the search got furthest at\n{deepest}")
        event, value = trail.pop()
        placed &= ~(1 << event.number)
        event.unlift()
        unplaced += event.ret is not None
        event = event.after


def _around(number: int, steps: list[_Step], value: bytes | None) -> str:
    stuck = steps[number].operation
    near = [
        f"  {step.operation}"
        for step in sorted(steps, key=lambda step: step.operation.call)
        if step.operation.call <= stuck.ret and step.operation.ret >= stuck.call
    ]
    return f"  (value {value!r}) {stuck}\n  beside it:\n" + "\n".join(near[-12:])
