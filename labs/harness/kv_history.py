"""The history of clerk calls in a lab test, and the models for checking its linearizability.

The two models are those of the labs: strings with put and append (2024), and versioned values
(2025). Unlike the official model, the versioned one also checks the version that a get returns.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from math import inf
from typing import Final

from labs.harness.edition import Edition
from labs.kv import Err
from simulator.linearizability import ILLEGAL, NotLinearizable, SearchExhausted, check_linearizable
from simulator.page.record import Blame, Span


class OpKind(Enum):
    """The type of a clerk's call."""

    GET = "get"
    PUT = "put"
    APPEND = "append"


@dataclass(slots=True)
class Call:
    """One call by one clerk. A clerk has at most one call in flight.

    `began` and `ended` are logical times that count the test's invocations and responses. Their
    order is exact, because the loop runs one callback at a time even within one instant of virtual
    time.
    """

    clerk: int
    asked: OpKind
    key: str
    value: str
    """The value put or appended, or "" for a get."""
    version: int
    """The version that a versioned put expected."""
    began: int
    began_at: float
    ended: float = inf
    ended_at: float = inf
    result: str | None = None
    """The value that a get read or the previous value that an append returned, or None."""
    result_version: int = 0
    """The version that a versioned get read."""
    err: Err = Err.OK

    def __str__(self) -> str:
        asked = (
            f"clerk {self.clerk} {self.asked.value} {self.key!r} {_short(self.value)!r}"
            f" v{self.version}"
        )
        if self.ended == inf:
            return f"{asked} [{self.began_at:.6f}, never]"
        result = "" if self.result is None else f" -> {_short(self.result)!r}"
        return (
            f"{asked}{result} v{self.result_version} {self.err.value}"
            f" [{self.began_at:.6f}, {self.ended_at:.6f}]"
        )


def _short(text: str) -> str:
    return text if len(text) <= 40 else f"{text[:12]}...{text[-24:]}"


class StringsModel:
    """The 2024 model: one string per key, initially "".

    Put replaces the string. Append extends it and may return the previous value.

    A state is (number of puts so far, value). After the last put, the value only grows, so it must
    be a prefix or an extension of the longest later read. Orders of concurrent appends that violate
    this are pruned immediately.

    Args:
        calls: All calls on the key.
    """

    start: Final = (0, "")
    blind: Final = False

    def __init__(self, calls: Sequence[Call]) -> None:
        self._puts = sum(call.asked is OpKind.PUT for call in calls)
        put = max((call.ended for call in calls if call.asked is OpKind.PUT), default=0)
        after = [
            call.result or "" for call in calls if call.asked is OpKind.GET if call.began > put
        ]
        self._longest = max(after, key=len, default="")

    def step(self, state: tuple[int, str], call: Call) -> object:
        puts, value = state
        if call.asked is OpKind.GET:
            return state if call.result == value else ILLEGAL
        if call.asked is OpKind.PUT:
            return (puts + 1, call.value)
        if call.result is not None and call.result != value:
            return ILLEGAL
        value += call.value
        if puts == self._puts and not self._longest.startswith(value[: len(self._longest)]):
            return ILLEGAL
        return (puts, value)

    def is_read(self, call: Call) -> bool:
        return call.asked is OpKind.GET


class VersionedModel:
    """The 2025 model: one value and version per key, initially ("", 0).

    An ErrMaybe must be linearized at some instant during the call, at which either the put took
    effect or the version no longer matched.
    """

    start: Final = ("", 0)
    blind: Final = False

    def step(self, state: tuple[str, int], call: Call) -> object:
        version = state[1]
        if call.asked is OpKind.GET:
            absent = call.err is Err.NO_KEY
            read = ("", 0) if absent else (call.result, call.result_version)
            return state if read == state else ILLEGAL
        if call.version == version:
            legal = call.err in (Err.OK, Err.MAYBE)
            return (call.value, version + 1) if legal else ILLEGAL
        refusal = Err.VERSION if version else Err.NO_KEY
        return state if call.err in (refusal, Err.MAYBE) else ILLEGAL

    def is_read(self, call: Call) -> bool:
        return call.asked is OpKind.GET or call.err in (Err.VERSION, Err.NO_KEY)


def check_history(calls: Iterable[Call], edition: Edition) -> None:
    """Check that a test's calls are linearizable, one key at a time.

    Raises:
        NotLinearizable: The history of a key is not linearizable.
        SearchExhausted: The check exhausted its step budget, which also fails the test.
    """
    keys: dict[str, list[Call]] = {}
    for call in calls:
        keys.setdefault(call.key, []).append(call)
    for key, of_key in keys.items():
        model = StringsModel(of_key) if edition is Edition.E2024 else VersionedModel()
        try:
            check_linearizable(of_key, model)
        except (NotLinearizable, SearchExhausted) as failure:
            failure.add_note(f"key {key!r}")
            raise


def spans(calls: Iterable[Call], contradiction: Sequence[object]) -> list[Span]:
    """Return the calls as spans for the visualization.

    Args:
        contradiction: The conflicting calls, from `NotLinearizable.operations`.
    """
    # `began` is a logical time, so it identifies a call.
    blame = {
        call.began: Blame.CONTRADICTS if number else Blame.UNPLACEABLE
        for number, call in enumerate(contradiction)
        if isinstance(call, Call)
    }
    return [
        Span(
            client=f"clerk {call.clerk}",
            text=_in_a_bar(call),
            began=call.began_at,
            ended=call.ended_at if call.ended < inf else None,
            blame=blame.get(call.began, Blame.NONE),
        )
        for call in calls
    ]


def _in_a_bar(call: Call) -> str:
    """Return the label of a call, such as `get k → "x"` or `put k "x" v3 → ErrVersion`."""
    versioned = call.result_version or call.version
    version = f" v{versioned}" if versioned else ""
    err = "" if call.err is Err.OK else f" → {call.err.value}"
    if call.asked is OpKind.GET:
        read = "" if call.result is None else f" → {_short(call.result)!r}{version}"
        return f"get {call.key}{err or read}"
    return f"{call.asked.value} {call.key} {_short(call.value)!r}{version}{err}"
