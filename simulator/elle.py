"""Export of transaction histories in Jepsen's format, for the Elle checker (`elle-cli`).

A transaction either appends one element to some lists or reads some lists. Each has two events:
`:invoke` and a completion, which is `:ok`, `:fail` (definitely not applied) or `:info` (outcome
unknown). Lists and elements are mapped to integers, as Elle requires.

A Jepsen *process* has one operation in flight at a time. After an `:info`, the client continues as
a new process, because its last transaction may still take effect.
"""

from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

OUTCOMES: Final[Mapping[bool | None, str]] = {True: "ok", False: "fail", None: "info"}
LINE: Final = "{{:index {}, :time {}, :type :{}, :process {}, :f :txn, :value [{}]}}"


class RecordedTransaction(NamedTuple):
    """A client's transaction and its outcome."""

    client: int
    began: float
    ended: float
    """When the client received the response or gave up, in loop seconds."""
    happened: bool | None
    """True if it succeeded, False if it definitely failed, and None if the outcome is unknown."""
    element: str = ""
    """The element that it appends, which is unique to this transaction."""
    appended: tuple[bytes, ...] = ()
    """The lists that it appends to."""
    read: Mapping[bytes, bytes] = {}
    """The lists that it read, each as its space-separated elements in order."""


def edn_lines(transactions: Sequence[RecordedTransaction]) -> Iterator[str]:
    """Yield the history as one line of EDN per event, in chronological order."""
    lists: dict[bytes, int] = {}
    elements: dict[str, int] = {}

    def appends(one: RecordedTransaction) -> Iterator[str]:
        for key in one.appended:
            yield f"[:append {_intern(lists, key)} {_intern(elements, one.element)}]"

    def reads(one: RecordedTransaction, *, answered: bool) -> Iterator[str]:
        for key, value in one.read.items():
            found = " ".join(str(_intern(elements, each)) for each in value.decode().split())
            yield f"[:r {_intern(lists, key)} {f'[{found}]' if answered else 'nil'}]"

    events: list[tuple[float, bool, str, int, str]] = []
    for process, one in _assign_processes(transactions):
        invoked = " ".join([*appends(one), *reads(one, answered=False)])
        completed = " ".join([*appends(one), *reads(one, answered=one.happened is True)])
        events.append((one.began, False, "invoke", process, invoked))
        events.append((one.ended, True, OUTCOMES[one.happened], process, completed))
    # A completion is concurrent with an invocation at the same instant, so it sorts after it.
    events.sort(key=lambda event: event[:2])
    for index, (time, _, kind, process, value) in enumerate(events):
        yield LINE.format(index, int(time * 1e9), kind, process, value)


def _assign_processes(
    transactions: Sequence[RecordedTransaction],
) -> Iterator[tuple[int, RecordedTransaction]]:
    """Yield each transaction with its Jepsen process number."""
    current: dict[int, int] = {}
    free_since: dict[int, float] = {}  # when each client's process became idle
    made = 0
    for one in sorted(transactions, key=lambda one: one.began):
        if one.client not in current or not free_since[one.client] < one.began:
            current[one.client], made = made, made + 1
        free_since[one.client] = inf if one.happened is None else one.ended
        yield current[one.client], one


def _intern[Name: (bytes, str)](known: dict[Name, int], name: Name) -> int:
    return known.setdefault(name, len(known))
