"""Runs each series of collected pytest tests in a forked process.

This confines mutations, hung tests and any other failures to that process.
"""

import gc
import json
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import pytest

OPTIONS: Final = (
    "-o",
    "addopts=--import-mode=importlib -p no:schemathesis -p no:anyio",
    *("-p", "no:cacheprovider", "-p", "no:xdist", "-p", "no:terminal"),
)
SLOWDOWN_MAX: Final = 5
"""A test fails if it exceeds this multiple of its usual CPU time, plus `EXTRA_SECONDS`."""
EXTRA_SECONDS: Final = 2.0
BLOCKED_SECONDS_MAX: Final = 60.0
"""Takes the place of `EXTRA_SECONDS` in a limit on real time, because a deadlock uses no CPU."""
READY: Final = "ready\n"


class TrialResult(NamedTuple):
    """The result of a finished test."""

    test: str
    passed: bool
    seconds: float
    """CPU time, including setup. It depends little on the machine's other load."""
    collected: list[str]
    """What the `collect` callback returned after the test."""


def run_tests(
    items: Sequence[pytest.Item],
    *,
    setup: Callable[[], object] = lambda: None,
    collect: Callable[[], list[str]] = list,
    usual_seconds: Callable[[pytest.Item], float] = lambda item: 60.0,
) -> Generator[TrialResult]:
    """Run tests in a child process and yield each result, until the caller stops iterating.

    Args:
        setup: Called in the child before the first test.
        collect: Called in the child after each test.
        usual_seconds: Returns a test's usual CPU time. A test that takes many times as long is
            killed and counts as failed.
    """
    remaining = list(items)
    while remaining:
        reading, writing = socket.socketpair()
        child = os.fork()
        if not child:
            reading.close()
            _run_in_child(remaining, writing.fileno(), setup, collect, usual_seconds)
        writing.close()
        os.setpgid(child, child)
        try:
            with reading, reading.makefile() as lines, suppress(TimeoutError):
                if lines.readline() != READY:
                    raise RuntimeError("setup failed in the child process")
                while remaining:
                    seconds = SLOWDOWN_MAX * usual_seconds(remaining[0]) + BLOCKED_SECONDS_MAX
                    reading.settimeout(seconds)
                    if not (line := lines.readline()):
                        break
                    remaining.pop(0)
                    yield TrialResult(*json.loads(line))
        finally:
            os.killpg(child, signal.SIGKILL)
            os.waitpid(child, 0)
        if remaining:
            item = remaining.pop(0)
            yield TrialResult(item.nodeid, False, SLOWDOWN_MAX * usual_seconds(item), [])


def _run_in_child(
    items: Sequence[pytest.Item],
    write_fd: int,
    setup: Callable[[], object],
    collect: Callable[[], list[str]],
    usual_seconds: Callable[[pytest.Item], float],
) -> None:
    status = 3
    try:
        devnull = os.open(os.devnull, os.O_RDWR)
        for stream in (0, 1, 2):
            os.dup2(devnull, stream)
        setup()
        os.write(write_fd, READY.encode())
        started = cpu_seconds()
        for item, next_item in zip(items, [*items[1:], None], strict=True):
            # SIGPROF ends the process when it has used this much more CPU time.
            signal.setitimer(signal.ITIMER_PROF, SLOWDOWN_MAX * usual_seconds(item) + EXTRA_SECONDS)
            failed = item.session.testsfailed
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=next_item)
            now = cpu_seconds()
            passed = item.session.testsfailed == failed
            line = json.dumps((item.nodeid, passed, round(now - started, 4), collect()))
            os.write(write_fd, f"{line}\n".encode())
            started = now
        status = 0
    finally:
        os._exit(status)


def cpu_seconds() -> float:
    """Return the CPU time used so far, including that of terminated child processes."""
    return _rusage_seconds() + _rusage_seconds(resource.RUSAGE_CHILDREN)


def _rusage_seconds(who: int = resource.RUSAGE_SELF) -> float:
    usage = resource.getrusage(who)
    return usage.ru_utime + usage.ru_stime


def with_collected_tests(
    paths: Sequence[str], callback: Callable[[pytest.Session], None], *options: str
) -> int:
    """Collect tests with pytest, and call `callback` instead of running them."""

    class Plugin:
        def pytest_collectreport(self, report: pytest.CollectReport) -> None:
            if report.failed:
                print(f"collection failed: {report.longreprtext}", file=sys.stderr)

        @pytest.hookimpl(tryfirst=True)
        def pytest_runtest_makereport(
            self, item: pytest.Item, call: pytest.CallInfo[None]
        ) -> pytest.TestReport | None:
            """Report a failure without a traceback, which takes longer than most tests."""
            if call.excinfo is None or call.excinfo.errisinstance(pytest.skip.Exception):
                return None
            return pytest.TestReport(item.nodeid, item.location, {}, "failed", "", call.when)

        def pytest_runtestloop(self, session: pytest.Session) -> bool:
            gc.collect()
            callback(session)
            return True

    return int(pytest.main([*OPTIONS, *options, *paths], plugins=[Plugin()]))
