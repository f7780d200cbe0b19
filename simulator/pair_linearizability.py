"""Linearizability checker for a *pair*: two keys that are only written together, by batches.

The pair is checked as one object, so that no reader may observe half of a batch. Checking each key
separately is not enough, because both can be linearizable while their combined order is impossible.

This is a black-box check. `simulator/store_invariants.py` checks the same property from the inside
(C10).
"""

from collections.abc import Iterable, Sequence
from math import inf
from typing import Final, NamedTuple

from simulator.history import Kind, Operation
from simulator.linearizability import ILLEGAL, STEPS_MAX, check_linearizable

type PairValues = tuple[bytes | None, bytes | None]


class PairOperation(NamedTuple):
    """An operation on a pair: a batch that writes `values`, or a read that saw `values[at]`."""

    began: float
    ended: float
    values: PairValues
    at: int | None
    """The index of the key that was read, or None for a batch."""
    client: int

    def __str__(self) -> str:
        end = f"{self.ended:.6f}" if self.ended < inf else "never"
        what = "batch" if self.at is None else f"get half {self.at}"
        return f"client {self.client} {what} {self.values!r:.120} [{self.began:.6f}, {end}]"


class Pair:
    """The model of a pair, in which a batch overwrites both keys."""

    blind: Final = True
    start: Final[PairValues] = (None, None)

    def step(self, state: PairValues, operation: PairOperation) -> object:
        if operation.at is None:
            return operation.values
        return state if state[operation.at] == operation.values[operation.at] else ILLEGAL

    def is_read(self, operation: PairOperation) -> bool:
        return operation.at is not None


def check_pair(
    left: bytes, right: bytes, operations: Iterable[Operation], *, steps_max: int = STEPS_MAX
) -> None:
    """Check that the gets and batches on a pair are linearizable.

    Args:
        operations: The operations in any order. Those on other keys are ignored. Every write to one
            key of the pair must be in a batch with a write to the other.

    Raises:
        NotLinearizable: No legal order exists. The message shows the failing window.
        SearchExhausted: The step budget was exhausted.
    """
    check_linearizable(_pair_operations((left, right), operations), Pair(), steps_max=steps_max)


def _pair_operations(
    keys: tuple[bytes, bytes], operations: Iterable[Operation]
) -> list[PairOperation]:
    batches: dict[int, list[Operation]] = {}
    found = []
    for one in operations:
        if one.key not in keys or one.happened is False:
            continue
        if one.is_write:
            assert one.batch, f"one key of a pair was written outside a batch: {one}"
            batches.setdefault(one.batch, []).append(one)
        elif one.happened:
            at = keys.index(one.key)
            shown = (one.value, None) if at == 0 else (None, one.value)
            found.append(PairOperation(one.began, one.ended, shown, at, one.client))
    return found + [_merge_batch(keys, writes) for writes in batches.values()]


def _merge_batch(keys: tuple[bytes, bytes], writes: Sequence[Operation]) -> PairOperation:
    """Combine a batch's writes into one operation, using its last write to each key."""
    left: dict[bytes, bytes | None] = {}
    for one in writes:
        assert one.kind in (Kind.PUT, Kind.DELETE), one
        left[one.key] = one.value if one.kind is Kind.PUT else None
    first = writes[0]
    ended = first.ended if first.happened else inf
    return PairOperation(first.began, ended, (left[keys[0]], left[keys[1]]), None, first.client)
