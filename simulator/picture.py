"""Conversion of a simulated run's client operations and violations for its visualization.

It includes plain explanations for readers who do not know the invariant IDs.
"""

import re
from collections.abc import Iterable, Sequence
from math import inf
from typing import Final

from simulator.history import Kind, Operation
from simulator.linearizability import NotLinearizable
from simulator.page.record import Blame, Finding, Recorder, Span, abbreviate

EXPLANATIONS: Final = {
    "R1": (
        "a term has at most one leader, because each server votes once per term and a "
        "candidate needs a majority",
        "Raft, section 5.2",
    ),
    "R2": ("a vote never changes within its term, even across a restart", "Raft, figure 2"),
    "R3": (
        "if two logs contain an entry with the same index and term, they are identical up to "
        "that entry",
        "Raft, section 5.3",
    ),
    "R4": ("a leader never truncates or overwrites its own log", "Raft, section 5.3"),
    "R5": (
        "a new leader has every committed entry, because a server votes only for a candidate "
        "whose log is at least as up to date as its own",
        "Raft, section 5.4.1",
    ),
    "R6": ("all replicas apply the same entry at a given index", "Raft, section 5.4.3"),
    "R8": ("a committed entry is never lost from a log", "Raft, section 5.4"),
    "R9": (
        "a server persists its term, vote and entries before it sends a message that depends "
        "on them",
        "Raft, figure 2",
    ),
    "R10": (
        "a leader commits an entry only when a majority has it, and only if the entry is from "
        "its own term",
        "Raft, sections 5.3 and 5.4.2, figure 8",
    ),
    "R12": ("a term never decreases, even across a restart", "Raft, section 5.1 and figure 2"),
    "R14": (
        "a read reflects every write that completed before it started, so the leader must "
        "confirm its leadership with a majority",
        "Raft, section 8",
    ),
    "R18": ("a server restarts with all of the state that it persisted", "Raft, figure 2"),
    "C1": (
        "each operation takes effect exactly once, at a single instant between its invocation "
        "and its response",
        "Herlihy and Wing, 1990",
    ),
}


def findings(recorder: Recorder, text: str, invariant: str) -> list[Finding]:
    """Return the findings of a failed run, with the time of the failure."""
    hint, source = EXPLANATIONS.get(invariant, ("", ""))
    where = f"{invariant} in simulator/invariants.py"
    source = f"{source}; {where}" if source else where
    first = _simplify_reprs(text.splitlines()[0].removeprefix(f"{invariant}: "))
    for span in recorder.operations():
        if span.blame is Blame.UNPLACEABLE:
            first = f"{span.client}: {span.text} cannot be linearized"
            at = span.began if span.ended is None else span.ended
            return [Finding(text=first, at=at, hint=hint, source=source)]
    return [Finding(text=first, at=recorder.seconds, hint=hint, source=source)]


def _simplify_reprs(text: str) -> str:
    """Replace the reprs of internal types with plain words."""
    text = re.sub(r"EntryId\(index=(\d+), term=(\d+)\)", r"entry \1 of term \2", text)
    return re.sub(r"HardState\(term=(\d+), vote=(\d+)\)", r"(term \1, voted for replica \2)", text)


def spans(operations: Iterable[Operation], error: BaseException | None) -> Sequence[Span]:
    """Return the client operations of a run as spans.

    Args:
        error: The run's failure. If it is a linearizability violation, the conflicting operations
            are marked.
    """
    while error is not None and not isinstance(error, NotLinearizable):
        error = error.__cause__
    blamed = [] if error is None else [_operation_id(one) for one in error.operations]
    return [
        Span(
            client=f"client {one.client}",
            text=_describe_operation(one),
            began=one.began,
            ended=one.ended if one.ended < inf else None,
            blame=_blame(blamed, one),
        )
        for one in operations
    ]


def _operation_id(operation: object) -> object:
    """Identify an operation without its end time, which a checker may have narrowed."""
    assert isinstance(operation, Operation), "a simulated history contains only Operation objects"
    return (operation.client, operation.began, operation.key)


def _blame(blamed: Sequence[object], operation: Operation) -> Blame:
    if not blamed or _operation_id(operation) not in blamed:
        return Blame.NONE
    return Blame.UNPLACEABLE if blamed[0] == _operation_id(operation) else Blame.CONTRADICTS


def _describe_operation(operation: Operation) -> str:
    key = operation.key.decode("latin-1")
    value = "nothing" if operation.value is None else abbreviate(operation.value.decode("latin-1"))
    failed = " (failed)" if operation.happened is False else ""
    match operation.kind:
        case Kind.GET:
            return f"get {key}" + (f" → {value}" if operation.happened else failed)
        case Kind.DELETE:
            return f"delete {key}{failed}"
        case _:
            return f"{operation.kind.value} {key} {value}{failed}"
