"""Tests for the support code that the real-process tests depend on."""

import socket
from pathlib import Path

import pytest

from shardkv.common.version import __version__
from tests.support.processes import ForkServer, is_running, wait_for
from tests.support.progress import Progress

pytestmark = pytest.mark.long


def test_timed_out_command_does_not_leak_its_reply_to_the_next(tmp_path: Path) -> None:
    """Otherwise, after one timeout, every command would get the result of the previous one."""
    warm = ForkServer(tmp_path)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        address = "{}:{}".format(*silent.getsockname())

        waits = warm.begin("get", "k", "--endpoints", address, "--timeout", "60")  # no `end`
        after = [warm.run("version"), warm.run("nosuch")]
        last = warm.begin("get", "k", "--endpoints", address, "--timeout", "60")
        warm.close()

    assert [one.status for one in after] == [0, 2]
    assert after[0].out.decode() == f"shardkv {__version__}\n"
    wait_for(lambda: not is_running(waits) and not is_running(last), "the end of what was cut off")


def test_progress_reports_completed_and_long_running_tests() -> None:
    now, said = [0.0], list[str]()
    progress = Progress(said.append, is_shared=False, clock=lambda: now[0])
    progress.pytest_xdist_node_collection_finished(None, ["a", "b", "c"])  # type: ignore[arg-type]

    for test, begins in {"a": 1.0, "b": 15.0, "c": 30.0}.items():
        now[0] = begins
        progress.pytest_runtest_logstart(test)
        if test != "a":
            progress.pytest_runtest_logfinish(test)

    assert said == ["30 s: 1 of 3 tests; running: a (29 s)"]


def test_progress_names_the_latest_failures() -> None:
    said = list[str]()
    progress = Progress(said.append, is_shared=False, clock=lambda: 0.0)
    progress.pytest_xdist_node_collection_finished(None, "abcde")  # type: ignore[arg-type]

    for test in "abcde":
        outcome = "passed" if test == "d" else "failed"
        report = pytest.TestReport(test, ("", 0, ""), {}, outcome, None, "call")  # type: ignore[arg-type]
        progress.pytest_runtest_logreport(report)
        progress.pytest_runtest_logfinish(test)
    progress.report()

    assert said == ["0 s: 5 of 5 tests, 4 failed (b, c, e)"]
