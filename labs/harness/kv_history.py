"""What the clerks of a lab test were asked and answered, and the rules by which that is judged.

The two models are the labs' own: strings that are put and appended to (2024), and values with
versions (2025). Where the labs look away, ours does not: a get's version counts too.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from math import inf
from typing import Final

from labs.harness.edition import Edition
from labs.kv import Err
from simulator.linearizability import ILLEGAL, NotLinearizable, Undecided, check_linearizable
from simulator.page.record import Blame, Span


class OpKind(Enum):
    """What a clerk was asked."""

    GET = "get"
    PUT = "put"
    APPEND = "append"


@dataclass(slots=True)
class Call:
    """One call of one clerk. A clerk has no other open at the same time.

    `began` and `ended` count the test's calls and answers, whose order is exact: the loop does one
    thing after the other, also within one moment of virtual time.
    """

    clerk: int
    asked: OpKind
    key: str
    value: str
    """What was put or appended; "" of a get."""
    version: int
    """What a versioned put asked for."""
    began: int
    began_at: float
    ended: float = inf
    ended_at: float = inf
    result: str | None = None
    """What a get read, or an append says was there before it; None when it says nothing."""
    result_version: int = 0
    """Of what a versioned get read."""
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
    """2024: a string a key, "" at first. Put sets it, append adds to it and may say what was.

    A state is (puts so far, value). After the last put the value only grows, so that it must be
    a beginning of what was read at last, or go on from there: orders of concurrent appends that
    lead elsewhere are given up at once.

    Args:
        calls: All of the key's.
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
    """2025: a value and its version a key, ("", 0) at first.

    An ErrMaybe must be explained by some moment inside the call: either the put took effect then,
    or the version had moved on.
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
    """Judge a test's calls, each key by itself.

    Raises:
        NotLinearizable, Undecided: of the first key that fails; either fails the test.
    """
    keys: dict[str, list[Call]] = {}
    for call in calls:
        keys.setdefault(call.key, []).append(call)
    for key, of_key in keys.items():
        model = StringsModel(of_key) if edition is Edition.E2024 else VersionedModel()
        try:
            check_linearizable(of_key, model)
        except (NotLinearizable, Undecided) as failure:
            failure.add_note(f"key {key!r}")
            raise


def spans(calls: Iterable[Call], contradiction: Sequence[object]) -> list[Span]:
    """The calls for a picture.

    Args:
        contradiction: As `NotLinearizable.operations`.
    """
    # No two calls of a test begin at one moment of its count.
    blame = {
        call.began: Blame.CONTRADICTS if number else Blame.WITHOUT_PLACE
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
    """`get k → "x"`, `put k "x" v3 → ErrVersion`"""
    versioned = call.result_version or call.version
    version = f" v{versioned}" if versioned else ""
    err = "" if call.err is Err.OK else f" → {call.err.value}"
    if call.asked is OpKind.GET:
        read = "" if call.result is None else f" → {_short(call.result)!r}{version}"
        return f"get {call.key}{err or read}"
    return f"{call.asked.value} {call.key} {_short(call.value)!r}{version}{err}"
