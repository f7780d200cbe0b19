"""Tests for the checker that treats two keys written by the same batches as one object.

It detects violations that are not visible in the history of either key alone.
"""

from math import inf
from random import Random

import pytest

from simulator.history import History, Kind, Operation
from simulator.linearizability import NotLinearizable, check_register
from simulator.pair_linearizability import check_pair

L, R = b"left", b"right"


class Scenario:
    """A builder for scripted histories."""

    def __init__(self) -> None:
        self.history = History()

    def batch(
        self,
        began: float,
        ended: float,
        value: bytes | None,
        *,
        happened: bool | None = True,
        first: bytes | None = None,
    ) -> None:
        kind = Kind.DELETE if value is None else Kind.PUT
        writes = [(Kind.PUT, R, first)] if first is not None else []
        writes += [(kind, L, value), (kind, R, value)]
        for one in self.history.begin_batch(0, writes, began):
            one.happened, one.ended = happened, ended

    def get(self, key: bytes, began: float, ended: float, value: bytes | None) -> None:
        one = self.history.begin(1, Kind.GET, key, value, began)
        one.happened, one.ended = True, ended

    def judge(self) -> None:
        check_pair(L, R, self.history.operations)


def test_atomic_batch_history_is_accepted() -> None:
    scenario = Scenario()
    scenario.get(L, 0, 1, None)
    scenario.batch(2, 3, b"1")
    scenario.get(L, 4, 5, b"1")
    scenario.get(R, 4, 5, b"1")
    scenario.batch(6, 9, b"2")
    scenario.get(R, 7, 8, b"2")
    scenario.get(L, 7, 8, b"1")  # concurrent, so it is ordered before the batch
    scenario.batch(10, 11, None)
    scenario.get(R, 12, 13, None)

    scenario.judge()


def test_torn_batch_is_caught_although_each_key_is_linearizable() -> None:
    """While the batch is in flight, a read sees the new left value and then the old right one."""
    scenario = Scenario()
    scenario.batch(0, 1, b"1")
    scenario.batch(2, 9, b"2")
    scenario.get(L, 3, 4, b"2")
    scenario.get(R, 5, 6, b"1")

    for key in (L, R):
        check_register(scenario.history.for_key(key))
    with pytest.raises(NotLinearizable, match="get half 1"):
        scenario.judge()


def test_read_of_an_intermediate_batch_value_is_caught() -> None:
    scenario = Scenario()
    scenario.batch(0, 9, b"1", first=b"1?")
    scenario.get(R, 3, 4, b"1?")

    with pytest.raises(NotLinearizable):
        scenario.judge()


@pytest.mark.parametrize("halves", [(b"2", b"2"), (b"1", b"1")])
def test_batch_with_unknown_outcome_must_be_all_or_nothing(halves: tuple[bytes, bytes]) -> None:
    scenario = Scenario()
    scenario.batch(0, 1, b"1")
    scenario.batch(2, inf, b"2", happened=None)
    scenario.get(L, 10, 11, halves[0])
    scenario.get(R, 12, 13, halves[1])
    scenario.judge()

    scenario.get(R, 14, 15, b"2" if halves[1] == b"1" else b"1")
    if halves[1] == b"1":
        scenario.judge()  # the batch may be applied late
    else:
        with pytest.raises(NotLinearizable):
            scenario.judge()


def test_failed_batch_must_not_be_visible() -> None:
    scenario = Scenario()
    scenario.batch(0, 1, b"1")
    scenario.batch(2, 3, b"2", happened=False)
    scenario.get(L, 4, 5, b"1")
    scenario.judge()

    scenario.get(R, 6, 7, b"2")
    with pytest.raises(NotLinearizable):
        scenario.judge()


def test_write_outside_a_batch_is_a_workload_error() -> None:
    lonely = Operation(0, Kind.PUT, L, b"1", 0.0, 1.0, happened=True)

    with pytest.raises(AssertionError, match="written outside a batch"):
        check_pair(L, R, [lonely])


@pytest.mark.parametrize("seed", range(30))
def test_random_histories_pass_and_a_forged_read_is_caught(seed: int) -> None:
    """Each operation takes effect at a random instant of its interval. One read is then forged."""
    rng = Random(f"pairs {seed}")
    instants = sorted(rng.uniform(0, 30) for _ in range(40))
    scenario, value = Scenario(), b""
    state: bytes | None = None
    reads: list[Operation] = []
    for number, at in enumerate(instants):
        began, ended = at - rng.uniform(0, 2), at + rng.uniform(0, 2)
        if rng.random() < 0.4:
            value = b"%d" % number
            state = None if rng.random() < 0.2 else value
            unknown = rng.random() < 0.2
            scenario.batch(
                began, inf if unknown else ended, state, happened=None if unknown else True
            )
        else:
            scenario.get(rng.choice((L, R)), began, ended, state)
            reads.append(scenario.history.operations[-1])
    scenario.judge()

    rng.choice(reads).value = b"never written"
    with pytest.raises(NotLinearizable):
        scenario.judge()
