"""Runs each series of collected pytest tests in a forked process.

This confines mutations, hung tests and any other failures to that process.
"""

import gc
import json
import os
import resource
import signal
import sys
from collections.abc import Callable, Generator, Sequence
from typing import Final, NamedTuple

import pytest

OPTIONS: Final = (
    "-o",
    "addopts=--import-mode=importlib -p no:schemathesis",
    *("-p", "no:cacheprovider", "-p", "no:xdist", "-p", "no:terminal"),
)
SLOWER: Final = 5
"""So many times its usual seconds a test may take before it counts as failed; and some more."""
MORE_SECONDS: Final = 2.0
READY: Final = "ready\n"


class TrialResult(NamedTuple):
    """A test that has come to its end."""

    test: str
    passed: bool
    seconds: float
    """Of processors, with its setup; that depends little on what else the machine does."""
    told: list[str]
    """What was asked for after it."""


def run_tests(
    items: Sequence[pytest.Item],
    *,
    before: Callable[[], object] = lambda: None,
    ask: Callable[[], list[str]] = list,
    usual: Callable[[pytest.Item], float] = lambda item: 60.0,
) -> Generator[TrialResult, None, None]:
    """Run tests in a new process, and yield each as it ends, until the caller has enough.

    Args:
        before: Called there first.
        ask: Called there after each test.
        usual: What a test costs as a rule, in seconds; one that costs many times as much is killed,
            and has failed.
    """
    left = list(items)
    while left:
        gc.collect()
        from_it, to = os.pipe()
        child = os.fork()
        if not child:
            os.close(from_it)
            _play_here(left, to, before, ask, usual)
        os.close(to)
        os.setpgid(child, child)
        try:
            with open(from_it) as lines:
                if lines.readline() != READY:
                    raise RuntimeError("what comes before the tests has failed")
                for line in lines:
                    left.pop(0)
                    yield TrialResult(*json.loads(line))
        finally:
            os.killpg(child, signal.SIGKILL)
            os.waitpid(child, 0)
        if left:
            item = left.pop(0)
            yield TrialResult(item.nodeid, False, SLOWER * usual(item), [])


def _play_here(
    items: Sequence[pytest.Item],
    to: int,
    before: Callable[[], object],
    ask: Callable[[], list[str]],
    usual: Callable[[pytest.Item], float],
) -> None:
    status = 3
    try:
        quiet = os.open(os.devnull, os.O_RDWR)
        for stream in (0, 1, 2):
            os.dup2(quiet, stream)
        before()
        os.write(to, READY.encode())
        began = spent()
        for item, then in zip(items, [*items[1:], None], strict=True):
            seconds = int(_own() + SLOWER * usual(item) + MORE_SECONDS) + 1
            resource.setrlimit(resource.RLIMIT_CPU, (seconds, resource.RLIM_INFINITY))
            failed = item.session.testsfailed
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=then)
            now = spent()
            passed = item.session.testsfailed == failed
            line = json.dumps((item.nodeid, passed, round(now - began, 4), ask()))
            os.write(to, f"{line}\n".encode())
            began = now
        status = 0
    finally:
        os._exit(status)


def spent() -> float:
    """Seconds of processors so far, with those of programs that have ended."""
    return _own() + _own(resource.RUSAGE_CHILDREN)


def _own(who: int = resource.RUSAGE_SELF) -> float:
    used = resource.getrusage(who)
    return used.ru_utime + used.ru_stime


def found(paths: Sequence[str], use: Callable[[pytest.Session], None], *options: str) -> int:
    """Let pytest find tests, and call `use` when it would run them."""

    class Plugin:
        def pytest_collectreport(self, report: pytest.CollectReport) -> None:
            if report.failed:
                print(f"left out: {report.longreprtext}", file=sys.stderr)

        def pytest_runtestloop(self, session: pytest.Session) -> bool:
            use(session)
            return True

    return int(pytest.main([*OPTIONS, *options, *paths], plugins=[Plugin()]))
