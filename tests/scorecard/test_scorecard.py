"""Tests for the scorecard's machinery, so that it keeps working between full runs.

The release check runs all rows. These tests run both canaries, rows with each kind of trial, and
one row that must not be detected.
"""

import builtins
import gc
import logging
import re
import subprocess
import symtable
import sys
from collections.abc import Iterator
from inspect import isfunction
from pathlib import Path

import pytest

from tests.raft import test_safeguards as consensus
from tests.scorecard import run
from tests.scorecard.edits import Edit
from tests.scorecard.table import LISTED, NOT_IMPLEMENTED, rows
from tests.scorecard.trials import Row, TestFailed, Trial, violated_invariants

TABLE = {row.id: row for row in rows()}


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """Suppress logging, because mutated replicas log many errors."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def test_every_listed_safeguard_has_one_row_or_a_reason() -> None:
    ids = [row.id for row in rows()]

    assert len(ids) == len(set(ids)), "two rows have the same ID"
    assert set(LISTED) <= {*ids, *NOT_IMPLEMENTED}
    assert not set(ids) & set(NOT_IMPLEMENTED), "a row is listed as not implemented"


def test_every_mutation_still_matches_the_source() -> None:
    edits = [each for each in gc.get_objects() if type(each) is Edit]  # some are nested in others
    stale = []
    for edit in edits:
        try:
            edit.sources()
        except LookupError as error:
            stale.append(str(error))

    assert edits
    assert stale == []


def test_every_patching_mutation_still_finds_its_target():
    patching = [row for row in rows() if isfunction(row.breaks)]
    stale = []
    for row in patching:
        try:
            with run.SignatureCheckingPatch.context() as patch:
                row.breaks(patch)
        except (AttributeError, LookupError) as error:
            stale.append(f"{row.id}: {error}")

    assert patching
    assert stale == []


def global_names(table):
    own = {symbol.get_name() for symbol in table.get_symbols() if symbol.is_global()}
    return own.union(*map(global_names, table.get_children()))


def undefined_names(edit):
    """Return the names that the edit's replacement uses and that nothing defines."""
    used = global_names(symtable.symtable(edit.sources()[1], edit.module, "exec"))
    defined = {*vars(sys.modules[edit.module]), *vars(builtins)}
    return (used & set(re.findall(r"\w+", edit.new))) - defined


@pytest.mark.slow
def test_no_mutation_uses_an_undefined_name():
    """A mutation that raises `NameError` would count as caught without testing its safeguard."""
    edits = [each for each in gc.get_objects() if type(each) is Edit]

    assert undefined_names(
        Edit("shardkv.common.routing", "def hash_tag(", "gone()\ndef hash_tag(")
    ) == {"gone"}
    assert [edit for edit in edits if undefined_names(edit)] == []


def test_published_table_lists_every_row_as_caught() -> None:
    page = Path(__file__).with_name("README.md").read_text()
    published = {line.split(" | ")[0].removeprefix("| "): line for line in page.splitlines()}

    for row in rows():
        assert "caught by" in published.get(row.id, "no row"), f"{row.id}: run `make scorecard`"


@pytest.mark.release
def test_make_test_runs_every_named_test_that_catches_a_mutation() -> None:
    page = Path(__file__).with_name("README.md").read_text()
    named = set(re.findall(r"(?m)a named test, `(tests/.+)` \|$", page))
    files = sorted({test.partition("::")[0] for test in named})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "quick", *files]

    quick = subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True)

    assert len(named) > 200
    assert named - set(quick.splitlines()) == set(), "mark these `smoke`, or run `make scorecard`"


@pytest.mark.release
def test_faulty_canary_is_caught_in_every_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "CANARY_SEEDS", 2)

    result = run.faulty_canary()

    assert result.ok, result


@pytest.mark.release
def test_harmless_canary_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    guards = [guard for guard in consensus.TABLE if guard.id in ("canary", "C08")]
    monkeypatch.setattr(consensus, "TABLE", tuple(guards))

    result = run.harmless_canary()

    assert result.ok and result.trial_count == 4, result


@pytest.mark.release
@pytest.mark.parametrize("id_", ["A01", "B13", "C18", "G14", "H08"])
def test_a_row_is_caught(id_: str) -> None:
    """Cover group seeds, a group script, two scripted scenarios and the migration model."""
    result = run.evaluate(TABLE[id_])

    assert result.ok, result
    assert " caught by " in str(result)


@pytest.mark.release
def test_the_command_runs_a_named_test() -> None:
    """Unlike this process, the command imports the support modules before pytest starts."""
    command = [sys.executable, "-m", "tests.scorecard.run", "--only", "A26"]

    output = subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True)

    assert "caught by a named test" in output


def test_undetected_mutation_is_reported_as_not_caught() -> None:
    row = Row("X01", "nothing at all", lambda patch: None, ("R1",), TABLE["B13"].trials)

    result = run.evaluate(row)

    assert (result.verdict, result.ok) == ("not caught", False)


def test_trial_that_fails_without_the_mutation_does_not_count() -> None:
    def fail() -> None:
        raise AssertionError("R1: always")

    row = Row("X02", "a bad trial", lambda patch: None, ("R1",), lambda: iter([Trial("t", fail)]))

    result = run.evaluate(row)

    assert not result.ok and "also fails unmutated" in result.verdict


def test_catch_by_an_unexpected_invariant_is_reported() -> None:
    broken: list[bool] = []

    def fail_when_broken() -> None:
        if broken and broken.pop():
            raise AssertionError("R3: something else")

    row = Row(
        "X03", "caught by another", lambda patch: broken.append(True), ("R1",),
        lambda: iter([Trial("t", fail_when_broken)]),
    )  # fmt: skip

    result = run.evaluate(row)

    assert not result.ok and result.verdict.startswith("not caught as expected: R3")


def test_the_names_of_invariants_are_read_from_errors() -> None:
    assert violated_invariants(AssertionError("S3, S4: two")) == ("S3", "S4")
    assert violated_invariants(AssertionError("silent: n1")) == ("silent",)
    assert violated_invariants(TestFailed("a::b")) == ("test",)
    assert violated_invariants(AssertionError(("S5", 3))) == ("S5",)


def test_a_row_that_could_not_be_tried_fails_the_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def raise_error(row: Row) -> run.RowResult:
        raise RuntimeError("state leaked by an earlier row")

    monkeypatch.setattr(run, "evaluate", raise_error)
    monkeypatch.setattr("sys.argv", ["run", "--only", "B13", "X99"])

    assert run.main() == 2

    *_, broken, unknown = capsys.readouterr().out.splitlines()
    assert broken.startswith("FAILED: | B13 |") and "state leaked" in broken
    assert unknown.startswith("FAILED: | X99 |")
