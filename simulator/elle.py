"""Transactions as Jepsen writes them down, for a checker that is not ours: Elle (`elle-cli`).

A transaction appends one element to some lists, or reads some. Each has two events: `:invoke`, and
what came of it: `:ok`, `:fail` (it was certainly not done) or `:info` (nobody knows). Lists and
elements are numbers there, as Elle wants them.

A *process* asks for one thing at a time. After an `:info` its client goes on as another one, since
what it asked may still be done.
"""

from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple, TypeVar

Name = TypeVar("Name", bytes, str)

OUTCOMES: Final[Mapping[bool | None, str]] = {True: "ok", False: "fail", None: "info"}
LINE: Final = "{{:index {}, :time {}, :type :{}, :process {}, :f :txn, :value [{}]}}"


class RecordedTransaction(NamedTuple):
    """A transaction that a client asked for, and what it was told."""

    client: int
    began: float
    ended: float
    """When its client had an answer, or no hope of one. In loop seconds."""
    happened: bool | None
    """True: it was answered. False: it certainly was not done. None: nobody knows."""
    element: str = ""
    """What it appends; no other appends the same."""
    appended: tuple[bytes, ...] = ()
    """The lists that it appends to."""
    read: Mapping[bytes, bytes] = {}
    """The lists that it read: their elements in order, with spaces between them."""


def lines(transactions: Sequence[RecordedTransaction]) -> Iterator[str]:
    """The history, one line of EDN for each event, in the order in which they came."""
    lists: dict[bytes, int] = {}
    elements: dict[str, int] = {}

    def appends(one: RecordedTransaction) -> Iterator[str]:
        for key in one.appended:
            yield f"[:append {_number(lists, key)} {_number(elements, one.element)}]"

    def reads(one: RecordedTransaction, *, answered: bool) -> Iterator[str]:
        for key, value in one.read.items():
            found = " ".join(str(_number(elements, each)) for each in value.decode().split())
            yield f"[:r {_number(lists, key)} {f'[{found}]' if answered else 'nil'}]"

    events: list[tuple[float, bool, str, int, str]] = []
    for process, one in _processes(transactions):
        asked = " ".join([*appends(one), *reads(one, answered=False)])
        told = " ".join([*appends(one), *reads(one, answered=one.happened is True)])
        events.append((one.began, False, "invoke", process, asked))
        events.append((one.ended, True, OUTCOMES[one.happened], process, told))
    # What ends when another begins was not surely before it: so it stands behind that beginning.
    events.sort(key=lambda event: event[:2])
    for index, (time, _, kind, process, value) in enumerate(events):
        yield LINE.format(index, int(time * 1e9), kind, process, value)


def _processes(
    transactions: Sequence[RecordedTransaction],
) -> Iterator[tuple[int, RecordedTransaction]]:
    """Each transaction with its process."""
    current: dict[int, int] = {}
    free_since: dict[int, float] = {}  # of each client's process
    made = 0
    for one in sorted(transactions, key=lambda one: one.began):
        if one.client not in current or not free_since[one.client] < one.began:
            current[one.client], made = made, made + 1
        free_since[one.client] = inf if one.happened is None else one.ended
        yield current[one.client], one


def _number(known: dict[Name, int], name: Name) -> int:
    return known.setdefault(name, len(known))
