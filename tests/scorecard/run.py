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
import math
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
from tests.scorecard.table import LISTED, NOT_IMPLEMENTED, rows
from tests.scorecard.trials import FAILURES, Row, TestFailed, Trial, chaos, violated_invariants

CANARY_SEEDS = 20


@dataclass(frozen=True)
class RowResult:
    id: str
    what: str
    trial_count: int
    verdict: str
    ok: bool

    def __str__(self) -> str:
        trial_count = str(self.trial_count) if self.trial_count else ""
        return f"| {self.id} | {self.what} | {trial_count} | {self.verdict} |"


def evaluate(row: Row) -> RowResult:
    """Run the row's trials until one detects the mutation."""
    trial_count = 0
    for trial in row.trials():
        trial_count += 1
        error = _run_mutated(row.breaks, trial)
        if error is None:
            continue
        invariants = violated_invariants(error)
        check = (
            invariants[0]
            if invariants[0] not in ("test", "silent", "start")
            else _describe_check(invariants[0])
        )
        if baseline_error := _run_trial(trial):
            return _result(
                row, trial_count, f"not caught: {trial.name} also fails unmutated: {baseline_error}"
            )
        if not set(invariants) & set(row.caught_by):
            return _result(
                row, trial_count, f"not caught as expected: {check} in {trial.name}: {error}"
            )
        return _result(
            row, trial_count, f"caught by {check}, {_describe_trial(trial, error)}", ok=True
        )
    return _result(row, trial_count, "not caught")


def run_row(id_: str) -> RowResult:
    """Return the result of a row, even if the row could not be run."""
    logging.disable(logging.CRITICAL)
    row = next(row for row in rows() if row.id == id_)
    try:
        return evaluate(row)
    except Exception as error:
        traceback.print_exc()
        return _result(row, 0, f"not tried: {error!r}")


def _describe_trial(trial: Trial, error: BaseException) -> str:
    return f"`{error}`" if isinstance(error, TestFailed) else trial.name


def _describe_check(name: str) -> str:
    return {
        "test": "a named test",
        "silent": "an assertion that stops the replica",
        "start": "a healthy node that refuses to start",
    }[name]


def _result(row: Row, trial_count: int, verdict: str, *, ok: bool = False) -> RowResult:
    return RowResult(row.id, row.what, trial_count, " ".join(verdict.split())[:300], ok)


class SignatureCheckingPatch(pytest.MonkeyPatch):
    """A `MonkeyPatch` that rejects a replacement function with an incompatible signature.

    Such a replacement would make every trial fail, so the row would prove nothing.
    """

    def setattr(self, target: Any, name: Any, value: Any = ..., raising: bool = True) -> None:
        if isfunction(original := getattr(target, str(name), None)) and isfunction(value):
            parameters = signature(original).parameters.values()
            required = [p for p in parameters if p.default is p.empty]
            positional = [p.name for p in required if p.kind is p.POSITIONAL_OR_KEYWORD]
            keywords = {p.name: None for p in required if p.kind is p.KEYWORD_ONLY}
            try:
                signature(value).bind(*positional, **keywords)
            except TypeError as error:
                raise LookupError(
                    f"the signature of {original.__qualname__} has changed"
                ) from error
        super().setattr(target, name, value, raising)


def _run_mutated(breaks: consensus.Break, trial: Trial) -> BaseException | None:
    with SignatureCheckingPatch.context() as patch:
        breaks(patch)
        return _run_trial(trial)


def _run_trial(trial: Trial) -> BaseException | None:
    try:
        trial.run()
    except FAILURES as error:
        return error
    return None


# Canaries


def faulty_canary() -> RowResult:
    """Commit each entry as soon as it is appended. Every run must fail."""
    guard = next(guard for guard in consensus.TABLE if guard.id == "canary")
    caught: Counter[str] = Counter()
    for trial in _take(chaos(guard)(), CANARY_SEEDS):
        error = _run_mutated(guard.breaks, trial)
        caught[violated_invariants(error)[0] if error is not None else "nothing"] += 1
    ok = "nothing" not in caught
    summary = ", ".join(f"{name} ({count})" for name, count in sorted(caught.items()))
    return RowResult(
        "canary", "entries commit as soon as they are appended; every run must fail", CANARY_SEEDS,
        f"{'all runs' if ok else 'NOT all runs'} caught by {summary}", ok,
    )  # fmt: skip


def harmless_canary() -> RowResult:
    """Replace a function with a copy that has other variable names. No run may fail."""
    kinds = {(guard.faults, repr(guard.knobs)): guard for guard in consensus.TABLE}
    runs, failed = 0, []
    for guard in kinds.values():
        for trial in _take(chaos(guard)(), 2):
            runs += 1
            error = _run_mutated(rename_a_local, trial)
            failed += [f"{trial.name}: {error}"] if error is not None else []
    verdict = f"failed: {failed[0]}" if failed else "no run failed, as expected"
    return RowResult(
        "canary", "a local variable is renamed; no run may fail", runs,
        f"{verdict}; caught by nothing" if not failed else verdict, not failed,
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


def _take(trials: Iterator[Trial], count: int) -> Iterator[Trial]:
    for _, trial in zip(range(count), trials, strict=False):
        yield trial


# Report

HEADER = """# Scorecard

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
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--only", nargs="*", default=None, metavar="ID", help="run only these")
    parser.add_argument("--write", type=Path, default=None, metavar="FILE")
    parser.add_argument(
        "--minutes", type=float, default=math.inf, help="start no new row after this many minutes"
    )
    args = parser.parse_args()
    logging.disable(logging.CRITICAL)
    started, results = time.monotonic(), []

    def report(result: RowResult) -> None:
        results.append(result)
        print(f"{time.monotonic() - started:6.1f} s {result}", flush=True)

    if args.only is None:
        report(faulty_canary())
        report(harmless_canary())
    table = {row.id: row for row in rows()}
    for id_ in sorted({*LISTED, *table}) if args.only is None else args.only:
        if id_ in NOT_IMPLEMENTED:
            report(
                RowResult(
                    id_, NOT_IMPLEMENTED[id_], 0, "not tried: the safeguard does not exist", True
                )
            )
        elif id_ not in table:
            report(RowResult(id_, "", 0, "not tried", False))
        elif time.monotonic() - started > args.minutes * 60:
            report(RowResult(id_, table[id_].what, 0, "not tried: out of time", False))
        else:
            report(run_row(id_))
    for result in results:
        if not result.ok:
            print(f"FAILED: {result}")
    if args.write is not None:
        args.write.write_text(HEADER + "".join(f"{result}\n" for result in results))
    if any(not result.ok and not result.verdict.startswith("not tried") for result in results):
        return 1
    return 0 if all(result.ok for result in results) else 2


if __name__ == "__main__":
    sys.exit(main())
