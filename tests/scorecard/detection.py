"""Searches for a test that fails with a mutant, trying the most promising tests first."""

import gc
import importlib
import json
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from types import FunctionType
from typing import Final

import pytest

from tests.scorecard.block_coverage import Coverage
from tests.scorecard.block_instrumentation import ROOT, block_at, blocks
from tests.scorecard.edits import replace_functions
from tests.scorecard.forked import run_tests
from tests.scorecard.mutations import Mutant

RESULTS_DIR: Final = ROOT / ".venv" / "mutants"
OVERHEAD_SECONDS: Final = 0.005
"""The cost of switching to a test, in addition to its recorded time."""


class Results:
    """The test that detected each mutant of a source file when it was last tried, or None."""

    def __init__(self, source: Path) -> None:
        self._file = RESULTS_DIR / f"{'.'.join(source.with_suffix('').parts)}.jsonl"
        lines = self._file.read_text().splitlines() if self._file.exists() else []
        self.detected_by: dict[str, str | None] = dict(map(json.loads, lines))

    def record(self, mutant: Mutant, test: str | None) -> None:
        self.detected_by[mutant.name] = test
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with self._file.open("a") as file:
            file.write(json.dumps((mutant.name, test)) + "\n")


class Detector:
    """Tries the mutants of one source file, each in a forked process."""

    def __init__(self, source: Path, items: Sequence[pytest.Item], coverage: Coverage) -> None:
        self.results = Results(source)
        self._source = source
        self._items = {item.nodeid: item for item in items}
        self._coverage = coverage
        self._blocks = blocks(source.resolve())
        self._passes_unmutated: dict[str, bool] = {}
        importlib.import_module(".".join(source.with_suffix("").parts).removesuffix(".__init__"))
        self._original = compile(source.read_text(), source.resolve(), "exec")
        # A scan of the heap in each child would copy all of its pages.
        self._functions = [
            function
            for function in gc.get_objects()
            if type(function) is FunctionType
            and function.__code__.co_filename == self._original.co_filename
        ]

    def covering_tests(self, mutant: Mutant) -> list[str]:
        """Return the tests that run the mutated block, cheapest first."""
        block = block_at(self._blocks, self._source.resolve(), mutant.change.line)
        return self._coverage.tests_covering([block.key] if block else [])

    def detect(self, mutant: Mutant, seconds_max: float) -> str | None:
        """Return a test that fails only with the mutant, if one is found within that CPU time."""
        codes = self._original, mutant.compile()
        trials = run_tests(
            [self._items[test] for test in self._ranked_tests(mutant)],
            setup=partial(replace_functions, pytest.MonkeyPatch(), codes, among=self._functions),
            usual_seconds=self._usual_seconds,
        )
        found, seconds = None, 0.0
        with closing(trials):
            for result in trials:
                if not result.passed and self._is_reliable(result.test):
                    found = result.test
                seconds += result.seconds
                if found or seconds > seconds_max:
                    break
        self.results.record(mutant, found)
        return found

    def _usual_seconds(self, item: pytest.Item) -> float:
        return self._coverage.seconds[item.nodeid]

    def _is_reliable(self, test: str) -> bool:
        if test not in self._passes_unmutated:
            (result,) = run_tests([self._items[test]], usual_seconds=self._usual_seconds)
            self._passes_unmutated[test] = result.passed
        return self._passes_unmutated[test]

    def _ranked_tests(self, mutant: Mutant) -> list[str]:
        """Order the tests by their cost, divided by a rough measure of their promise.

        A test is promising if it has detected other mutants nearby, or if its file has. Each
        further case of a parametrized test is less promising than the one before.
        """
        promise: Counter[str] = Counter()
        for name, test in self.results.detected_by.items():
            if test is not None:
                is_neighbor = name.startswith(f"{mutant.function}:")
                promise[test] = max(promise[test], 50 if is_neighbor else 10)
                promise[_file_of(test)] = 3
        cases: Counter[str] = Counter()
        ranks: dict[str, float] = {}
        for test in self.covering_tests(mutant):
            function = test.partition("[")[0]
            cases[function] += 1
            is_direct = self._source.stem in test or f"/{self._source.parent.name}/" in test
            weight = promise[test] + (1 + 3 * is_direct + promise[_file_of(test)]) / cases[function]
            ranks[test] = (self._coverage.seconds[test] + OVERHEAD_SECONDS) / weight
        previous = self.results.detected_by.get(mutant.name)
        return sorted(ranks, key=lambda test: (test != previous, ranks[test]))


def _file_of(test: str) -> str:
    return test.partition("::")[0]
