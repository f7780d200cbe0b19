"""Break each safeguard in turn and report what detects it: `make scorecard`.

    python -m tests.scorecard.run [--only ID ...] [--write FILE] [--minutes M]

Each row patches out one safeguard (the shipped code has no switches for this) and runs its trials
until one fails. The same trial must then pass with the safeguard intact. The table is written to
the file and to standard output. The exit status is 1 if a mutation was not detected, was detected
by an unexpected check, or a canary misbehaved, and 2 if a listed safeguard was not tested. These
rows are listed again at the end.

All rows run in one process, in which mutated code may leak threads and sockets. To rule that out
as the cause of a failure, run the row alone with `--only`.
"""

import argparse
import logging
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from inspect import isfunction, signature
from pathlib import Path
from typing import Any

import pytest

from raft.core.leader import Leader
from raft.types import Entry, EntryId, EntryKind
from tests.raft import test_safeguards as consensus
from tests.scorecard.table import LISTED, NOT_THERE, rows
from tests.scorecard.trials import FAILURES, Row, TestFailed, Trial, chaos, told_by

CANARY_SEEDS = 20


@dataclass(frozen=True)
class Line:
    id: str
    what: str
    tries: int
    verdict: str
    good: bool

    def __str__(self) -> str:
        tries = str(self.tries) if self.tries else ""
        return f"| {self.id} | {self.what} | {tries} | {self.verdict} |"


def judge(row: Row) -> Line:
    """Play the row's trials until one catches the broken safeguard."""
    tries = 0
    for trial in row.trials():
        tries += 1
        error = _broken(row.breaks, trial)
        if error is None:
            continue
        named = told_by(error)
        by = named[0] if named[0] not in ("test", "silent", "start") else _in_words(named[0])
        if whole := _fails(trial):
            return _line(row, tries, f"not caught: {trial.name} fails without it too: {whole}")
        if not set(named) & set(row.caught_by):
            return _line(row, tries, f"not caught as expected: {by} in {trial.name}: {error}")
        return _line(row, tries, f"caught by {by}, {_where(trial, error)}", good=True)
    return _line(row, tries, "not caught")


def run_row(id_: str) -> Line:
    """The line of a row, also if it could not be run."""
    logging.disable(logging.CRITICAL)
    row = next(row for row in rows() if row.id == id_)
    try:
        return judge(row)
    except Exception as error:
        traceback.print_exc()
        return _line(row, 0, f"not tried: {error!r}")


def _where(trial: Trial, error: BaseException) -> str:
    return f"`{error}`" if isinstance(error, TestFailed) else trial.name


def _in_words(name: str) -> str:
    return {
        "test": "a named test",
        "silent": "an assertion that stops the replica",
        "start": "a healthy node that refuses to start",
    }[name]


def _line(row: Row, tries: int, verdict: str, *, good: bool = False) -> Line:
    return Line(row.id, row.what, tries, " ".join(verdict.split())[:300], good)


class Breaking(pytest.MonkeyPatch):
    """Puts broken functions in the place of whole ones, if they can be called in the same way.
    Else any trial would fail, and the row would say nothing."""

    def setattr(self, target: Any, name: Any, value: Any = ..., raising: bool = True) -> None:
        if isfunction(whole := getattr(target, str(name), None)) and isfunction(value):
            called = signature(whole).parameters.values()
            needed = [one for one in called if one.default is one.empty]
            by_place = [one.name for one in needed if one.kind is one.POSITIONAL_OR_KEYWORD]
            by_name = {one.name: None for one in needed if one.kind is one.KEYWORD_ONLY}
            try:
                signature(value).bind(*by_place, **by_name)
            except TypeError as error:
                raise LookupError(f"{whole.__qualname__} is called in another way now") from error
        super().setattr(target, name, value, raising)


def _broken(breaks: consensus.Break, trial: Trial) -> BaseException | None:
    with Breaking.context() as patch:
        breaks(patch)
        return _fails(trial)


def _fails(trial: Trial) -> BaseException | None:
    try:
        trial.run()
    except FAILURES as error:
        return error
    return None


# The canaries


def wrong_canary() -> Line:
    """Commit = last index at append: every run must fail."""
    guard = next(guard for guard in consensus.TABLE if guard.id == "canary")
    caught: Counter[str] = Counter()
    for trial in _some(chaos(guard)(), CANARY_SEEDS):
        error = _broken(guard.breaks, trial)
        caught[told_by(error)[0] if error is not None else "nothing"] += 1
    good = "nothing" not in caught
    named = ", ".join(f"{name} ({times})" for name, times in sorted(caught.items()))
    return Line(
        "canary", "entries commit as soon as they are appended; every run must fail", CANARY_SEEDS,
        f"{'all runs' if good else 'NOT all runs'} caught by {named}", good,
    )  # fmt: skip


def harmless_canary() -> Line:
    """The same code under other names: no run may fail."""
    kinds = {(guard.faults, repr(guard.knobs)): guard for guard in consensus.TABLE}
    runs, failed = 0, []
    for guard in kinds.values():
        for trial in _some(chaos(guard)(), 2):
            runs += 1
            error = _broken(rename_a_local, trial)
            failed += [f"{trial.name}: {error}"] if error is not None else []
    told = f"failed: {failed[0]}" if failed else "no run failed, as expected"
    return Line(
        "canary", "a local variable is renamed; no run may fail", runs,
        f"{told}; caught by nothing" if not failed else told, not failed,
    )  # fmt: skip


def rename_a_local(patch: pytest.MonkeyPatch) -> None:
    def append(self: Leader, kind: EntryKind, data: bytes) -> EntryId:
        entries = self._state.log
        number = type(entries.last.index)(entries.last.index + 1)
        entries.append((Entry(number, self._state.term, kind, data),))
        if kind is EntryKind.MEMBERSHIP:
            self.sync_followers()
        return entries.last

    patch.setattr(Leader, "append", append)


def _some(trials: Iterator[Trial], count: int) -> Iterator[Trial]:
    for _, trial in zip(range(count), trials, strict=False):
        yield trial


# The table

HEAD = """# Scorecard

The scorecard is a mutation test that measures whether the tests would detect a bug. It patches out
each safeguard in the code, one at a time, and records which check catches the mutation.
`make scorecard` generates this file.

Each row runs its trials until one fails. That trial must then pass with the safeguard intact.
*Trials* is the number of trials that were needed.

The last column names the check that failed and the trial that was running:

- *R1*, *S3*, *L2* and similar IDs are invariants, defined in `simulator/invariants.py`.
- *Group* is one Raft group under faults (`tests/support/chaos.py`).
- *Migration model* runs the pure state machines of three groups
  (`tests/shardkv/group/migration/test_migration_model.py`).
- *Transaction model* runs the same state machines and the client's coordinator with cross-group
  transactions (`tests/shardkv/client/txn/test_cross_group_model.py`).
- *Cluster* is a simulation of the whole system (`python -m labs simulate`).
- *TTL workload*, *lock workload* and *watch workload* each run on a simulated cluster
  (`simulator/ttl_checker.py`, `simulator/lock_runs.py`, `simulator/watch_runs.py`).
- *Script* is a step-by-step scenario that checks the same invariants
  (`tests/raft/test_safeguards.py`, `tests/scorecard/scripts.py`,
  `tests/raft/test_field_bugs_*.py`).
- *A named test* is an ordinary pytest test. It is used if the mutation involves the real LevelDB or
  a rule that can be tested without a simulation.

The K rows are safeguards of this implementation that were not on the original lists.

| Safeguard | Mutation | Trials | Result |
|---|---|---|---|
"""


def main() -> int:
    arguments = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    arguments.add_argument("--only", nargs="*", default=None, metavar="ID", help="run only these")
    arguments.add_argument("--write", type=Path, default=None, metavar="FILE")
    arguments.add_argument(
        "--minutes", type=float, default=25.0, help="start no new row after this many minutes"
    )
    chosen = arguments.parse_args()
    logging.disable(logging.CRITICAL)
    began, lines = time.monotonic(), []

    def tell(line: Line) -> None:
        lines.append(line)
        print(f"{time.monotonic() - began:6.1f} s {line}", flush=True)

    if chosen.only is None:
        tell(wrong_canary())
        tell(harmless_canary())
    table = {row.id: row for row in rows()}
    for id_ in sorted({*LISTED, *table}) if chosen.only is None else chosen.only:
        if id_ in NOT_THERE:
            tell(Line(id_, NOT_THERE[id_], 0, "not tried: the safeguard does not exist", True))
        elif id_ not in table:
            tell(Line(id_, "", 0, "not tried", False))
        elif time.monotonic() - began > chosen.minutes * 60:
            tell(Line(id_, table[id_].what, 0, "not tried: out of time", False))
        else:
            tell(run_row(id_))
    for line in lines:
        if not line.good:
            print(f"FAILED: {line}")
    if chosen.write is not None:
        chosen.write.write_text(HEAD + "".join(f"{line}\n" for line in lines))
    if any(not line.good and not line.verdict.startswith("not tried") for line in lines):
        return 1
    return 0 if all(line.good for line in lines) else 2


if __name__ == "__main__":
    sys.exit(main())
