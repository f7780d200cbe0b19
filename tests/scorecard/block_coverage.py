"""Record which blocks of the product each test runs, and how long the test takes.

`mistakes.py` uses the record to run only the tests that can notice a mutation, cheapest first.
Results are cached in `.venv/block-coverage`; a test file runs again when it has changed. Tests of
real processes are left out, because the instrumentation (`block_instrumentation.py`) covers only
this process.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.scorecard.block_instrumentation import ROOT, Flags
from tests.scorecard.forked import TrialResult, run_tests

CACHE_DIR: Final = ROOT / ".venv" / "block-coverage"
NOT_LONG: Final = ("-m", "not long")
IN_PROCESS: Final = (
    "tests",
    "--ignore=tests/processes",
    "--ignore=tests/shardkv/http/test_real_node.py",
)


class Coverage(NamedTuple):
    """The recorded CPU time and block coverage of each test."""

    seconds: Mapping[str, float]
    tests_by_block: Mapping[str, Sequence[str]]
    """The passing tests that run each block."""

    def tests_covering(self, keys: Iterable[str]) -> list[str]:
        """Return the tests that run any of these blocks, cheapest first."""
        tests = {test for key in keys for test in self.tests_by_block.get(key, ())}
        return sorted(tests, key=lambda test: (self.seconds[test], test))


def record_coverage(items: Sequence[pytest.Item]) -> None:
    """Run each test that has no current record, and cache its CPU time and the blocks it runs."""
    stale = {file: tests for file, tests in _by_file(items).items() if not _is_cached(file, tests)}
    if not stale:
        return
    CACHE_DIR.mkdir(parents=True, exist_ok=True)
    with pytest.MonkeyPatch.context() as patch:
        flags = Flags(patch)
        for cache_file, file_items in stale.items():
            results = [*run_tests(file_items, setup=flags.take, collect=flags.take)]
            cache_file.write_text("".join(json.dumps(result) + "\n" for result in results))
            seconds, failed = sum(result.seconds for result in results), [*_failure_lines(results)]
            print(f"{seconds:6.1f} s {len(results):4} tests {cache_file.name}", *failed, flush=True)


def _by_file(items: Sequence[pytest.Item]) -> dict[Path, list[pytest.Item]]:
    """Group the tests by the file that caches their records."""
    files = defaultdict(list)
    for item in items:
        files[CACHE_DIR / item.nodeid.partition("::")[0].replace("/", ".")].append(item)
    return files


def _is_cached(cache_file: Path, items: Sequence[pytest.Item]) -> bool:
    """Return whether these tests of one file have records, and it has not changed since."""
    if not cache_file.exists() or cache_file.stat().st_mtime < items[0].path.stat().st_mtime:
        return False
    return {item.nodeid for item in items} <= {result.test for result in _read(cache_file)}


def _read(cache_file: Path) -> Iterator[TrialResult]:
    return (TrialResult(*json.loads(line)) for line in cache_file.read_text().splitlines())


def _failure_lines(results: Sequence[TrialResult]) -> Iterator[str]:
    return (f"\n    failed: {result.test}" for result in results if not result.passed)


def load_coverage(items: Sequence[pytest.Item], sources: Iterable[Path]) -> Coverage:
    """Load what `record_coverage` cached about these tests and the blocks of these sources."""
    tests, paths = {item.nodeid for item in items}, set(map(str, sources))
    seconds: dict[str, float] = {}
    tests_by_block: dict[str, list[str]] = defaultdict(list)
    for cache_file in _by_file(items):
        for result in _read(cache_file):
            if result.passed and result.test in tests:
                seconds[result.test] = result.seconds
                for key in result.collected:
                    if key.partition(":")[0] in paths:
                        tests_by_block[key].append(result.test)
    return Coverage(seconds, tests_by_block)
