"""Tests for CI's rules on retries and skips, which run pytest on tests that fail once."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import strict
from tests.support.makefiles import ROOT

pytestmark = pytest.mark.long

HEADER = """
import asyncio, os, subprocess, time
from pathlib import Path
import pytest
from tests.support.timeouts import WaitTimeout

def attempt(number):
    with open("attempts", "a") as file:
        file.write(str(number))
    return Path("attempts").read_text().count(str(number))

def fail_and_time_out_in_cleanup():
    try:
        assert False
    finally:
        raise TimeoutError
"""
TEST = """
@pytest.mark.{marker}
def test_{number}(request):
    if attempt({number}) <= {failures}:
        {statement}
"""
TIMEOUT = "raise WaitTimeout"


def write_tests(directory: Path, *statements: str, marker="retryable", failures=1) -> None:
    """Write tests 0, 1 and so on, which run their statement in the first `failures` attempts."""
    tests = [
        TEST.format(marker=marker, number=number, failures=failures, statement=statement)
        for number, statement in enumerate(statements)
    ]
    (directory / "pytest.ini").write_text("[pytest]\nmarkers =\n retryable\n other\n")
    (directory / "test_once.py").write_text(HEADER + "".join(tests))


def run_tests(directory: Path, options: str = "", *, is_strict: bool = True) -> tuple[int, str]:
    """Return pytest's exit status, and the test number of every attempt so far."""
    environment = os.environ | {
        "PYTHONPATH": str(ROOT),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "STRICT_TESTS": str(int(is_strict)),
        "RETRY_LOG": str(directory / "retried"),
    }
    command = [sys.executable, "-m", "pytest", "-q", "-p", strict.__name__, *options.split()]
    status = subprocess.call(command, cwd=directory, env=environment)
    return status, "".join(sorted((directory / "attempts").read_text()))


@pytest.mark.parametrize(
    ("statement", "options"),
    [
        (TIMEOUT, "-p xdist -n 1 --dist loadfile"),
        ("subprocess.run(['sleep', '60'], timeout=0)", ""),
        ("asyncio.run(asyncio.wait_for(asyncio.sleep(60), 0.001))", ""),
        ("raise ExceptionGroup('tasks', [TimeoutError()])", ""),
        ("os.kill(os.getpid(), 14); time.sleep(60)", "-p timeout --timeout 60"),  # SIGALRM
    ],
)
def test_a_process_test_that_times_out_is_retried_and_named(tmp_path, statement, options) -> None:
    write_tests(tmp_path, statement, "pass")

    assert run_tests(tmp_path, options) == (0, "001")
    assert (tmp_path / "retried").read_text() == "test_once.py::test_0\n"


@pytest.mark.parametrize(
    "statement",
    [
        "assert False, 'timed out'",
        "pytest.fail('Timeout')",
        "raise KeyError",
        "fail_and_time_out_in_cleanup()",
        "raise ExceptionGroup('tasks', [TimeoutError(), AssertionError()])",
        f"request.addfinalizer(lambda: 1 / 0); {TIMEOUT}",
        "pytest.skip('a program is missing')",
    ],
)
def test_any_other_failure_is_final_and_prevents_all_retries(tmp_path, statement) -> None:
    write_tests(tmp_path, TIMEOUT, statement)

    assert run_tests(tmp_path) == (1, "01")


def test_a_test_without_processes_is_not_retried(tmp_path) -> None:
    write_tests(tmp_path, TIMEOUT, marker="other")

    assert run_tests(tmp_path) == (1, "0")


def test_there_is_only_one_retry(tmp_path) -> None:
    write_tests(tmp_path, TIMEOUT, failures=2)

    assert run_tests(tmp_path) == run_tests(tmp_path, "--retry-timeouts") == (1, "00")


@pytest.mark.parametrize(
    ("statement", "options", "outcome"),
    [
        ("pass", "--exitfirst", (1, "0")),
        ("raise KeyboardInterrupt", "", (2, "01")),
        ("os._exit(0)", "-p xdist -n 1", (1, "01")),
    ],
)
def test_a_retry_cannot_make_an_incomplete_run_pass(tmp_path, statement, options, outcome) -> None:
    write_tests(tmp_path, TIMEOUT, statement)

    assert run_tests(tmp_path, options) == outcome


@pytest.mark.parametrize(("statement", "again"), [(TIMEOUT, (0, "00")), ("assert False", (1, "0"))])
def test_a_manual_retry_follows_the_same_rules(tmp_path, statement, again) -> None:
    write_tests(tmp_path, statement)

    assert run_tests(tmp_path, is_strict=False) == (1, "0")
    assert run_tests(tmp_path, "--retry-timeouts", is_strict=False) == again


@pytest.mark.parametrize(
    ("statement", "is_strict", "status"),
    [
        ("pytest.skip('a program is missing')", True, 1),
        ("pytest.xfail('a known bug')", True, 1),
        (f"pytest.skip({strict.NO_SUCH_FILE!r})", True, 0),
        ("pytest.skip('a program is missing')", False, 0),
    ],
)
def test_an_unexpected_skip_fails_a_strict_run(tmp_path, statement, is_strict, status) -> None:
    write_tests(tmp_path, statement)

    assert run_tests(tmp_path, is_strict=is_strict) == (status, "0")


def test_a_module_that_a_worker_skips_fails_the_run(tmp_path, capfd) -> None:
    write_tests(tmp_path, "pass")
    (tmp_path / "test_skipped.py").write_text("import pytest; pytest.importorskip('absent')")

    assert run_tests(tmp_path, "-p xdist -n 1") == (1, "0")
    assert "test_skipped.py: Skipped: could not import 'absent'" in capfd.readouterr().out


def test_the_rules_apply_to_this_project(pytestconfig) -> None:
    assert pytestconfig.pluginmanager.is_registered(strict)
