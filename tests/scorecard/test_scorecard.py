"""Tests that the simulations notice when a safeguard is removed. `README.md` explains the rows."""

import logging
from collections.abc import Iterator
from itertools import islice

import pytest

from raft.core.leader import Leader
from raft.types import Entry, EntryId, EntryKind, Index
from tests.raft import test_safeguards as consensus
from tests.scorecard import (
    coordination,
    hinted_handoff,
    indexes,
    raft_host,
    range_checks,
    replica_reads,
    scripts,
    sharding,
    transactions,
)
from tests.scorecard.edits import Edit
from tests.scorecard.trials import (
    Row,
    SignatureCheckingPatch,
    Trial,
    chaos,
    failure_with,
    violated_invariants,
)

ROWS = [
    *coordination.rows(),
    *hinted_handoff.rows(),
    *indexes.rows(),
    *raft_host.rows(),
    *range_checks.rows(),
    *replica_reads.rows(),
    *scripts.rows(),
    *sharding.rows(),
    *transactions.rows(),
]
FAULT_MIXES = {(guard.faults, repr(guard.knobs)): guard for guard in consensus.TABLE}
"""One safeguard for each combination of faults and knobs under which a Raft group runs."""


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """Suppress logging, because mutated replicas log many errors."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def check(row: Row) -> None:
    """Fail unless an expected invariant catches the mutation, in a trial that passes without it."""
    for trial in row.trials():
        error = failure_with(row.breaks, trial)
        if error is None:
            continue
        trial.run()
        if set(violated_invariants(error)).isdisjoint(row.caught_by):
            pytest.fail(f"{trial.name} broke none of {row.caught_by}, but raised {error!r}")
        return
    pytest.fail(f"no trial noticed that {row.what}")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.id)
def test_a_mutation_breaks_the_expected_invariant(row: Row) -> None:
    check(row)


@pytest.mark.long
def test_the_faulty_canary_fails_every_run() -> None:
    """This mutation commits each entry as soon as it is appended."""
    canary = next(guard for guard in consensus.TABLE if guard.id == "canary")
    trials = chaos(canary)

    for trial in islice(trials(), 20):
        assert failure_with(canary.breaks, trial) is not None, trial.name


def rename_a_local(patch: pytest.MonkeyPatch) -> None:
    def append(self: Leader, kind: EntryKind, data: bytes) -> EntryId:
        entries = self._state.log
        number = Index(entries.last.index + 1)
        entries.append((Entry(number, self._state.term, kind, data),))
        if kind is EntryKind.MEMBERSHIP:
            self.sync_followers()
        return entries.last

    patch.setattr(Leader, "append", append)


@pytest.mark.long
@pytest.mark.parametrize("guard", FAULT_MIXES.values(), ids=lambda guard: guard.id)
def test_the_harmless_canary_fails_no_run(guard: consensus.Safeguard) -> None:
    trials = chaos(guard)

    for trial in islice(trials(), 2):
        assert failure_with(rename_a_local, trial) is None, trial.name


def test_the_ids_of_the_rows_are_unique() -> None:
    ids = [row.id for row in (*ROWS, *consensus.TABLE, *consensus.SCRIPTS)]

    assert len(ids) == len(set(ids))


def test_every_mutation_still_finds_its_target() -> None:
    """A stale mutation then fails with the change that caused it, not in a later long run."""
    for row in ROWS:
        if isinstance(row.breaks, Edit):
            row.breaks.sources()  # Applying an edit would scan the whole heap.
        else:
            with SignatureCheckingPatch.context() as patch:
                row.breaks(patch)


@pytest.mark.parametrize(
    ("mutated", "intact", "message"),
    [
        pytest.param(None, None, "no trial noticed", id="not caught"),
        pytest.param("R3: other", None, "broke none of", id="another invariant"),
        pytest.param("R1: mutated", "R1: always", "R1: always", id="fails without the mutation"),
    ],
)
def test_a_row_that_proves_nothing_fails(
    mutated: str | None, intact: str | None, message: str
) -> None:
    state = {"violation": intact}

    def breaks(patch: pytest.MonkeyPatch) -> None:
        patch.setitem(state, "violation", mutated)

    def run() -> None:
        if state["violation"]:
            raise AssertionError(state["violation"])

    row = Row("X01", "a safeguard is missing", breaks, ("R1",), lambda: iter([Trial("run", run)]))

    with pytest.raises((AssertionError, pytest.fail.Exception), match=message):
        check(row)


def test_the_names_of_invariants_are_read_from_errors() -> None:
    assert violated_invariants(AssertionError("S3, S4: two")) == ("S3", "S4")
    assert violated_invariants(AssertionError("silent: n1")) == ("silent",)
    assert violated_invariants(AssertionError(("S5", 3))) == ("S5",)
