"""Record which blocks of the product each test runs, and how long the test takes.

`mistakes.py` uses the record to run only the tests that can notice a mutation, cheapest first.
Results are cached in `.venv/block-coverage`; a test file runs again when it has changed. Tests of
real processes are left out, because the instrumentation (`block_instrumentation.py`) covers only
this process.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.conftest import REAL
from tests.scorecard.block_instrumentation import ROOT, Flags
from tests.scorecard.forked import TrialResult, run_tests

TESTS: Final = ROOT / ".venv" / "block-coverage"
QUICK: Final = ("-m", "not real and not release")
IN_PROCESS: Final = ("tests", *(f"--ignore={path}" for path in REAL))


class Known(NamedTuple):
    """What is known of each test."""

    seconds: Mapping[str, float]
    runs: Mapping[str, Sequence[str]]
    """By block, who runs it and has passed."""

    def who_runs(self, keys: Iterable[str]) -> list[str]:
        """The tests that run any of these blocks, the cheapest first."""
        those = {test for key in keys for test in self.runs.get(key, ())}
        return sorted(those, key=lambda test: (self.seconds[test], test))


def reach(items: Sequence[pytest.Item]) -> None:
    """Play all tests once, and keep what each costs and which blocks it runs."""
    left = [item for item in items if not _is_known(item)]
    if not left:
        return
    TESTS.mkdir(parents=True, exist_ok=True)
    with pytest.MonkeyPatch.context() as patch:
        flags = Flags(patch)
        for keep, those in groupby(left, _kept):
            results = [*run_tests([*those], before=flags.take, ask=flags.take)]
            keep.write_text("".join(json.dumps(one) + "\n" for one in results))
            seconds, failed = sum(one.seconds for one in results), [*_failed(results)]
            print(f"{seconds:6.1f} s {len(results):4} tests {keep.name}", *failed, flush=True)


def _kept(item: pytest.Item) -> Path:
    return TESTS / item.nodeid.partition("::")[0].replace("/", ".")


def _is_known(item: pytest.Item) -> bool:
    """And has not changed since."""
    keep = _kept(item)
    return keep.exists() and keep.stat().st_mtime > item.path.stat().st_mtime


def _failed(results: Sequence[TrialResult]) -> Iterator[str]:
    return (f"\n    failed: {one.test}" for one in results if not one.passed)


def reached() -> Known:
    """What `reach` has kept."""
    seconds: dict[str, float] = {}
    runs: dict[str, list[str]] = defaultdict(list)
    for file in TESTS.iterdir():
        for line in file.read_text().splitlines():
            result = TrialResult(*json.loads(line))
            seconds[result.test] = result.seconds
            for key in result.told if result.passed else ():
                runs[key].append(result.test)
    return Known(seconds, runs)
