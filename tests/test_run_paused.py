"""Tests for `make test-paused` and the tool that pauses its processes."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from labrpc.system.processes import running_processes
from tests.support.makefiles import ROOT
from tests.support.platforms import needs_linux
from tests.support.processes import SOON, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timing]

TOOL = [sys.executable, "-m", "tools.run_paused"]
SAMPLE_TESTS = """
import asyncio, signal
import pytest
from labrpc.sim.loop import run
from tests.support.processes import wait_for

def test_in_real_time(worker_id):
    assert worker_id == "gw0"
    resumed = []
    signal.signal(signal.SIGCONT, lambda *_: resumed.append(True))
    wait_for(lambda: len(resumed) >= 3, "three pauses")

def test_in_virtual_time():
    run(asyncio.sleep(1))

@pytest.mark.timing
def test_of_timing():
    pass
"""


def run_tool(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*TOOL, *arguments], cwd=ROOT, capture_output=True, text=True)


def stopped_children(pid: int) -> list[int]:
    children = [child for child, parent, _ in running_processes() if parent == pid]
    return [child for child in children if "(stopped)" in Path(f"/proc/{child}/status").read_text()]


@pytest.mark.parametrize(("script", "status"), [("exit 0", 0), ("exit 5", 5), ("kill -9 $$", 137)])
def test_the_status_is_that_of_the_command(script: str, status: int) -> None:
    assert run_tool("--", "sh", "-c", script).returncode == status


@needs_linux("/proc")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_during_a_pause_resumes_the_command_and_reaches_it(number: int) -> None:
    command = [*TOOL, "--pause", "600", "--period", "600.01", "--", "sleep", "600"]
    with subprocess.Popen(command, cwd=ROOT) as tool:
        try:
            [child] = wait_for(lambda: stopped_children(tool.pid), "the pause")
            assert os.getpgid(child) == child
            tool.send_signal(number)
            assert tool.wait(SOON) == 128 + number
        finally:
            tool.kill()


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("--pause 0.5 true", "shorter than the period"),
        ("--pause -1 true", "must be positive"),
        ("./missing", "cannot run './missing'"),
    ],
)
def test_bad_input_is_explained(arguments: str, error: str) -> None:
    done = run_tool(*arguments.split())
    assert done.returncode == 2
    assert error in done.stderr


def test_the_target_pauses_workers_and_omits_simulations_and_timing_tests(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = timing\nfilterwarnings = error\n")
    (tmp_path / "test_sample.py").write_text(SAMPLE_TESTS)
    installed = ["DEV_STAMP=", f"BIN={Path(sys.executable).parent}"]
    options = ["PAUSE=0.01", "PERIOD=0.1", "JOBS=1", f"PYTEST_ARGS=-p no:schemathesis {tmp_path}"]

    done = subprocess.run(
        ["make", "test-paused", *installed, *options],
        cwd=ROOT,
        env=os.environ | {"MAKEFLAGS": ""},
        capture_output=True,
        text=True,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 passed, 1 skipped in" in done.stdout
