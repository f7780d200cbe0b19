"""Tests for `python -m labs` with our Raft, another correct Raft and an incorrect one."""

import asyncio
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from labs.__main__ import main
from labs.cli import checkout, impl
from labs.cli.plugin import seeds
from labs.harness.edition import plain_id
from labs.harness.realtime import run_in_real_time

ROOT = Path(__file__).resolve().parents[2]
RIGHT = "docs/examples/compact_raft.py:CompactRaft"
WRONG = "docs/examples/hasty_raft.py:HastyRaft"
RIGHT_KV = "docs/examples/compact_kv.py:CompactKv"
WRONG_KV = "docs/examples/forgetful_kv.py:ForgetfulKv"


LONGEST_SECONDS = 600
"""The timeout for two minutes of work on two cores, half of which other tests may be using."""


def labs(*arguments: str) -> "subprocess.CompletedProcess[str]":
    return python("-m", "labs", *arguments)


def python(*arguments: str, **variables: str) -> "subprocess.CompletedProcess[str]":
    clean = {name: value for name, value in os.environ.items() if not name.startswith("LAB_")}
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=ROOT,
        env={**clean, **variables},
        capture_output=True,
        text=True,
        timeout=LONGEST_SECONDS,
    )


def verdicts(out: str) -> dict[str, list[str]]:
    """Return the results of each official test's runs."""
    found: dict[str, list[str]] = {}
    for verdict, name in re.findall(r"^(ok|FAILED) +\d{4} +\w+ +(\w+)", out, re.MULTILINE):
        found.setdefault(name, []).append(verdict)
    return found


@pytest.mark.long
def test_run_prints_one_line_per_test() -> None:
    """Each line has the simulated and real seconds, peers, RPCs, bytes and agreements.

    `raft/test_replay.py` checks that the same seed gives the same figures.
    """
    run = labs("run", "3B", "basic", "--edition", "2024")

    assert run.returncode == 0, run.stderr
    line = re.search(
        r"^ok +2024 3B +TestBasicAgree3B +(\d+\.\d) +\d+\.\d +3 +(\d+) +(\d+) +3$",
        run.stdout,
        re.MULTILINE,
    )
    assert line is not None, run.stdout
    seconds, rpcs, sent = (float(number) for number in line.groups())
    assert 0 < seconds < 10 and 0 < rpcs < 100 and 0 < sent < 100_000
    assert "1 passed, 0 failed" in run.stdout


@pytest.mark.long
def test_repeat_uses_different_seeds_across_processes() -> None:
    run = labs("run", "3A", "initial", "--repeat", "3", "--seed", "7", "--jobs", "2")

    assert run.returncode == 0, run.stderr
    assert verdicts(run.stdout) == {"TestInitialElection3A": ["ok"] * 6}
    sent = re.findall(r"^ok +2024 .* (\d+) +(\d+) +\d+$", run.stdout, re.MULTILINE)
    assert len(sent) == 3 and len(set(sent)) > 1, "three seeds must differ in RPCs or bytes"


@pytest.mark.long
def test_correct_third_party_raft_passes() -> None:
    run = labs("run", "raft", "--impl", RIGHT, "--edition", "2025")

    assert run.returncode == 0, run.stdout
    assert len(verdicts(run.stdout)) == 28


@pytest.mark.long
def test_incorrect_raft_fails_and_the_failure_replays() -> None:
    run = labs("run", "3B", "failure", "--impl", WRONG, "--edition", "2024", "--seed", "5")

    assert run.returncode == 1, run.stdout
    assert verdicts(run.stdout)["TestFollowerFailure3B"] == ["FAILED"]
    assert "committed without a majority" in run.stdout
    assert "seed: 5" in run.stdout
    replay = re.search(r"replay: python (-m labs run .*)", run.stdout)
    assert replay is not None, run.stdout

    again = python(*shlex.split(replay.group(1)))
    assert again.returncode == 1
    assert "committed without a majority" in again.stdout


MISTAKEN = """
import time
from compact_raft import CompactRaft

class Counting(CompactRaft):
    def advance_commit(self):
        majority = (len(self.peers) - 1) // 2
        self.commit_to(sorted([*self.match.values(), self.last])[majority])

class Late(CompactRaft):
    def save(self, snapshot=None):
        if self.dead:
            super().save(snapshot)

    def kill(self):
        super().kill()
        self.save()

class Twice(CompactRaft):
    def commit_to(self, index):
        self.applied = min(self.applied, max(self.applied - 1, self.base))
        super().commit_to(index)

class Sharing(CompactRaft):
    def save(self, snapshot=None):
        if not self.persister.state:
            self.persister.save(self.log)

class Sleeping(CompactRaft):
    async def watch_the_clock(self):
        while not self.dead:
            time.sleep(0.01)

class Deaf(CompactRaft):
    def ended(self, task):
        pass  # it keeps the task, and cancels it in the end

    def campaign(self):
        print("campaigning", self.me)
        self.ask_for_votes()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("named", "test", "expected"),
    [
        ("Twice", "TestBasicAgree3B", ["applied index 1 after index 1: each command must be"]),
        # A saved list would keep changing along with the server's own.
        ("Sharing", "TestBasicAgree3B", ["persister.save() requires bytes, not list"]),
        # asyncio does not report a task that fails and is canceled afterwards.
        (
            "Deaf",
            "TestInitialElection3A",
            ["no attribute 'ask_for_votes'", "printed: campaigning"],
        ),
        # Commits old entries by counting, which only the scripted figure 8 is sure to detect.
        ("Counting", "TestFigure83C", ["index 2 is "]),
        # A crash leaves no time to save.
        ("Late", "TestPersist13C", []),
    ],
)
def test_the_usual_mistakes_are_found(
    named: str, test: str, expected: list[str], tmp_path: Path
) -> None:
    shutil.copy(ROOT / "docs/examples/compact_raft.py", tmp_path)
    (tmp_path / "mistaken.py").write_text(MISTAKEN)

    run = labs("run", "raft", test, "--impl", f"{tmp_path / 'mistaken.py'}:{named}")

    assert verdicts(run.stdout) == {test: ["FAILED"] * 2}, run.stdout
    for text in expected:
        assert text in run.stdout


@pytest.mark.long
@pytest.mark.parametrize("clock", [[], ["--real-time"]], ids=["virtual", "real"])
def test_servers_that_never_await_are_all_stopped(clock: list[str], tmp_path: Path) -> None:
    shutil.copy(ROOT / "docs/examples/compact_raft.py", tmp_path)
    (tmp_path / "mistaken.py").write_text(MISTAKEN)

    named = f"{tmp_path / 'mistaken.py'}:Sleeping"
    run = labs("run", "3A", "initial", "--edition", "2024", "--impl", named, "--timeout=2", *clock)

    assert verdicts(run.stdout) == {"TestInitialElection3A": ["FAILED"]}, run.stdout
    assert "Timeout (>2.0s)" in run.stdout
    assert "limit of real time in mistaken.py" in run.stdout and "--timeout 2" in run.stdout


@pytest.mark.long
@pytest.mark.parametrize(
    ("named", "parts"),
    [("onepartition", ["2024 4A", "2025 4B"]), ("snapshotrpc", ["2024 4B", "2025 4C"])],
)
def test_correct_third_party_kv_server_passes_both_editions(named: str, parts: list[str]) -> None:
    """Run only the quick ones of the 45 tests. `labs run kvraft --impl` takes minutes for all."""
    run = labs("run", "kvraft", named, "--impl", RIGHT_KV)

    assert run.returncode == 0, run.stdout
    assert re.findall(r"^ok +(\d+ 4[ABC])", run.stdout, re.MULTILINE) == parts


@pytest.mark.long
@pytest.mark.parametrize(
    ("edition", "part", "expected"),
    [("2025", "4B", "'k' is at version 22"), ("2024", "4A", "'x 1 2 y' appears twice")],
)
def test_a_wrong_server_fails_in_either_edition(edition: str, part: str, expected: str) -> None:
    run = labs("run", part, "unreliable", "--impl", WRONG_KV, "--edition", edition, "--seed", "1")

    assert run.returncode == 1, run.stdout
    assert verdicts(run.stdout)[f"TestUnreliable{part}"] == ["FAILED"]
    assert expected in run.stdout
    assert f"--impl {WRONG_KV}" in run.stdout


FORGOTTEN = """
import asyncio
from compact_kv import CompactKv

class Forgotten(CompactKv):
    async def answer(self, body):
        if self.last:  # whoever comes second waits for ever
            await asyncio.Event().wait()
        return await super().answer(body)
"""


@pytest.mark.long
def test_hung_server_is_reported_with_its_pending_calls(tmp_path: Path) -> None:
    for name in ("compact_raft.py", "compact_kv.py"):
        shutil.copy(ROOT / "docs/examples" / name, tmp_path)
    (tmp_path / "forgotten.py").write_text(FORGOTTEN)

    run = labs("run", "4A", "TestBasic4A", "--impl", f"{tmp_path / 'forgotten.py'}:Forgotten")

    assert verdicts(run.stdout) == {"TestBasic4A": ["FAILED"]}, run.stdout
    assert "timed out after 120.0 s; pending calls:\n" in run.stdout
    assert re.search(r"^ +clerk \d+ \w+ '0'[^K]* never\]", run.stdout, re.MULTILINE)


@pytest.mark.long
def test_list_has_one_line_for_a_test_that_runs_with_many_arguments() -> None:
    listed = labs("list", "labrpc", "killed")
    assert listed.returncode == 0, listed.stderr

    (line,) = listed.stdout.splitlines()
    assert line.split()[3:] == [
        "TestKilled", "tests/labrpc/test_labnet.py::test_killed", "(30", "runs)"
    ]  # fmt: skip


@pytest.mark.long
def test_list_prints_tests_and_an_unknown_test_exits_2() -> None:
    listed = labs("list", "3A", "--edition", "2025")
    assert listed.returncode == 0, listed.stderr
    assert [line.split()[4] for line in listed.stdout.splitlines()] == [
        "TestInitialElection3A",
        "TestReElection3A",
        "TestManyElections3A",
    ]

    unknown = labs("run", "3B", "nosuchtest")
    assert (unknown.returncode, "no such test" in unknown.stderr) == (2, True)


UNFIT = """
def function(*arguments): ...

class Bare: ...

class Lame:
    def start(self, command): ...
    def get_state(self): ...
    def kill(self): ...

class Awaited(Lame):
    async def snapshot(self, index, snapshot): ...

class StringsClerk:
    async def get(self, key): ...
    async def put(self, key, value): ...

class Server:
    clerks = {"2024": StringsClerk}
    def get_state(self): ...
    def kill(self): ...

class Unpaired(Server):
    clerks = {"2026": StringsClerk}

class Versioned(Server):
    clerks = {"2025": StringsClerk}
"""


@pytest.mark.parametrize(
    ("part", "edition", "named", "expected"),
    [
        ("3A", None, "nowhere:Nothing", "cannot load 'nowhere:Nothing': No module named 'nowhere'"),
        ("3A", None, "nowhere.py:Nothing", "cannot load 'nowhere.py:Nothing': "),
        ("3A", None, "broken.py:Raft", "importing it raised ZeroDivisionError: division by zero"),
        ("3A", None, "unfit.py:Nothing", "unfit.py does not define 'Nothing'"),
        ("3A", None, "unfit.py", "expected module:Name or file.py:Name, got 'unfit.py'"),
        (
            "3A",
            None,
            "unfit.py:function",
            "function is not a class, so it cannot be used as a Raft",
        ),
        (
            "3A",
            None,
            "unfit.py:Lame",
            "Lame cannot be used as a Raft server: it is missing snapshot()",
        ),
        (
            "3A",
            None,
            "unfit.py:Awaited",
            "Awaited.snapshot() is async, but the tester calls it without",
        ),
        ("3A", None, "unfit.py:Server", "is a key/value server, so it can run the kvraft lab"),
        ("4A", "2024", "unfit.py:Bare", "Bare has no clerks attribute; set it to"),
        (
            "4A",
            "2024",
            "unfit.py:Server",
            "StringsClerk cannot be used as a 2024 clerk: it is missing append()",
        ),
        ("4A", "2024", "unfit.py:Unpaired", "Unpaired.clerks must map 2024 or 2025 to a class"),
        (
            "kvraft",
            "2024",
            "unfit.py:Versioned",
            "Versioned has no clerk for edition 2024, only for 2025",
        ),
        (
            "4A",
            "2025",
            "unfit.py:Versioned",
            "lab (kvraft, kvraft1) and the extra Raft tests (raft+), not to 4A in edition 2025",
        ),
        (
            "5A",
            None,
            "unfit.py:Server",
            "--impl applies to the Raft lab (raft, 3A to 3D), the kvraft",
        ),
    ],
)
def test_unusable_implementation_gets_a_one_line_error(
    part: str,
    edition: str | None,
    named: str,
    expected: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    (tmp_path / "unfit.py").write_text(UNFIT)
    (tmp_path / "broken.py").write_text("1 / 0\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(checkout, "PACKAGES_DIRECTORY", ROOT)  # A wheel has no lab tests.
    chosen = ["--edition", edition] if edition else []
    monkeypatch.setattr(sys, "argv", ["labs", "run", part, "--impl", named, *chosen])

    assert main() == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert expected in err


def test_implementation_determines_the_applicable_lab_and_edition() -> None:
    assert impl.applicable_tests(RIGHT_KV, "kvraft", None) == (impl.KVRAFT, None)
    assert impl.applicable_tests(RIGHT_KV, "kvraft", "2024") == (impl.KVRAFT, "2024")
    assert impl.applicable_tests(RIGHT_KV, "4A", None) == (impl.KVRAFT, "2024")
    assert impl.applicable_tests(RIGHT, "raft", None) == (impl.RAFT, None)


@pytest.mark.long
def test_a_test_also_runs_on_the_real_clock() -> None:
    run = labs("run", "3B", "basic", "--edition", "2025", "--real-time")

    assert run.returncode == 0, run.stdout
    line = re.search(r"TestBasicAgree3B +(\d+\.\d) +(\d+\.\d)", run.stdout)
    assert line is not None
    run_seconds, real_seconds = (float(number) for number in line.groups())
    assert real_seconds >= run_seconds > 0.1


def test_unhandled_exception_fails_a_real_time_run() -> None:
    async def main() -> None:
        asyncio.get_running_loop().call_soon(lambda: int("no number"))
        await asyncio.sleep(60)

    with pytest.raises(RuntimeError, match=r"^ValueError.*no number.* in .*test_run\.py, line"):
        run_in_real_time(main())


def test_seeds_are_counted_up() -> None:
    assert seeds(None, 3) == ["1", "2", "3"]
    assert seeds("7", 2) == ["7", "8"]
    assert seeds("7", 1) == ["7"]
    assert seeds("x", 2) == ["x/0", "x/1"]


@pytest.mark.parametrize(
    ("marked", "plain"),
    [
        ("a.py::test_x", "a.py::test_x"),
        ("a.py::test_x[2024]", "a.py::test_x[2024]"),
        ("a.py::test_x[2024-@7]", "a.py::test_x[2024]"),
        ("a.py::test_x[@word/3]", "a.py::test_x"),
        ("a.py::test_x[2024-@7]@processes", "a.py::test_x[2024]"),
        ("a.py::test_x@processes", "a.py::test_x"),
    ],
)
def test_an_id_is_shown_as_plain_pytest_knows_it(marked: str, plain: str) -> None:
    assert plain_id(marked) == plain


@pytest.mark.long
def test_an_installed_package_says_that_the_tests_are_in_the_sources(tmp_path: Path) -> None:
    """The error must not ask for pytest first, since an installed package has no tests to run."""
    shutil.copytree(ROOT / "labs", tmp_path / "labs", ignore=shutil.ignore_patterns("__pycache__"))
    ended = subprocess.run(
        [sys.executable, "-m", "labs", "list"],
        cwd=tmp_path, capture_output=True, text=True, check=False,
    )  # fmt: skip

    assert (ended.returncode, ended.stdout) == (1, "")
    assert "the lab tests are in the source repository" in ended.stderr
    assert "pytest" not in ended.stderr


@pytest.mark.long
@pytest.mark.parametrize("words", ["list 3A", "run 3A", "run 3A --jobs 2"])
def test_a_closed_pipe_ends_a_command_silently(words: str) -> None:
    line = f'"$0" -m labs {words} | true; exit ${{PIPESTATUS[0]}}'
    ended = subprocess.run(
        ["bash", "-c", line, sys.executable], cwd=ROOT, capture_output=True, text=True, check=False
    )

    assert (ended.returncode, ended.stderr) == (141, "")
