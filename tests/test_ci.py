"""Tests for the gate and the release check, which run small suites in a temporary repository."""

import os
import re
import subprocess
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support import file_durations
from tests.support.makefiles import ROOT, makefile_text
from tools.checks.__main__ import main
from tools.checks.runner import EXPLAINED_RETRIES
from tools.checks.suites import GATE, NIGHTLY, RELEASE, Suite

FILES = {
    ".gitignore": "/ran\n/*.hook\n/.venv\n",
    ".ci/suite": "echo $1 >> ran; if [ -e $1.hook ]; then . ./$1.hook; fi\n",
    "shardkv/store.py": "",
    EXPLAINED_RETRIES: "# The cause.\ntest_explained\n",
}


class Project:
    """A repository with suites `lint`, `test` (gate), `a`, `b` (release) and `long` (nightly)."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.gate = [Suite(name, f"sh .ci/suite {name}") for name in ("lint", "test")]
        self.release = [Suite(n, f"sh .ci/suite {n}", 5) for n in "ab"]
        self.nightly = [Suite("long", "sh .ci/suite long")]
        for path, text in FILES.items():
            self.write(path, text)
        self.git("init")
        self.commit()

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)

    def git(self, *arguments: str) -> None:
        settings = ["-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *settings, *arguments], cwd=self.root, check=True)

    def commit(self) -> None:
        self.git("add", "--all")
        self.git("commit", "--allow-empty", "--message=Change")

    def run(self, *arguments: str) -> tuple[int, str]:
        """Return the exit status, and the names of the suites that ran."""
        self.write("ran", "")
        status = main(arguments, self.root, self.gate, self.release, self.nightly)
        return status, " ".join((self.root / "ran").read_text().split())


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def test_the_gate_runs_every_suite_every_time(project) -> None:
    assert project.run() == project.run() == (0, "lint test")
    project.commit()
    assert project.run() == (0, "lint test")


def test_the_gate_continues_after_a_failure_and_never_repeats_a_suite(project, capsys) -> None:
    project.write("lint.hook", "rm lint.hook; exit 1")

    assert project.run() == (1, "lint test")
    assert "FAILED: lint" in capsys.readouterr().out.splitlines()[-1]


def test_a_retried_test_is_reported_and_blocks_only_the_release(project, capsys) -> None:
    project.write("lint.hook", 'echo test_up >> "$RETRY_LOG"')

    assert project.run() == (0, "lint test")
    assert "retried after a timeout: test_up" in capsys.readouterr().out.splitlines()[-4]
    assert project.run("release") == (1, "lint a b")
    assert project.run("release", "lint") == (1, "lint")

    project.write("lint.hook", 'echo test_explained >> "$RETRY_LOG"')
    assert project.run("release") == (0, "lint")


def test_suites_are_strict_and_cannot_be_narrowed(project, monkeypatch) -> None:
    for name in ("PYTEST_ARGS", "MAKEFLAGS", "PYTHONS"):
        monkeypatch.setenv(name, "less")
    project.write("test.hook", '[ "$STRICT_TESTS$PYTEST_ARGS$MAKEFLAGS$PYTHONS" = 1 ]')

    assert project.run() == (0, "lint test")


@pytest.mark.slow
def test_an_interrupted_release_check_resumes_and_says_what_is_left(project, capsys) -> None:
    project.write("b.hook", "rm b.hook; kill -INT $PPID")
    with pytest.raises(KeyboardInterrupt):
        project.run("release")
    capsys.readouterr()

    assert project.run("status") == (1, "")
    assert re.search(r"about 5 minutes: b$", capsys.readouterr().out)
    assert project.run("release") == (0, "b")
    assert project.run("release") == project.run("status") == (0, "")
    assert project.run("all") == (0, "lint test a b long")


def test_a_release_does_not_need_the_nightly_suites(project) -> None:
    project.write("long.hook", "exit 1")

    assert project.run("nightly") == project.run("release", "long") == (1, "long")
    assert project.run("release") == (0, "lint test a b")


@pytest.mark.slow
@pytest.mark.parametrize("status", [0, 1])
def test_a_background_suite_runs_beside_the_next_at_a_low_priority(project, capfd, status) -> None:
    project.release[0] = replace(project.release[0], background=True)
    os.mkfifo(project.root / "fifo.hook")  # Neither suite can end before the other has started.
    project.write("a.hook", f'read other < fifo.hook; [ "$(nice)" -gt "$other" ] && exit {status}')
    project.write("b.hook", "nice > fifo.hook")

    assert project.run("release")[0] == status

    assert "==== a: sh .ci/suite a" in capfd.readouterr().out
    assert project.run("status") == (status, "")


def test_no_pass_counts_for_another_commit(project) -> None:
    project.run()
    assert project.run("release") == (0, "a b")

    project.commit()

    assert project.run("status") == (1, "")
    assert project.run("release") == (0, "lint test a b")


@pytest.mark.slow
def test_named_suites_run_again_in_the_usual_order(project) -> None:
    project.run("release")

    assert project.run("release", "b", "a") == (0, "a b")


@pytest.mark.slow
def test_a_failure_revokes_an_earlier_pass(project) -> None:
    assert project.run("release") == (0, "lint test a b")
    project.write("a.hook", "exit 1")

    assert project.run("release", "a") == (1, "a")
    assert project.run("release") == (1, "a")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "during"),
    [
        ("echo pass > shardkv/store.py", ""),
        ("touch shardkv/new.py", ""),
        ("git rm shardkv/store.py", ""),
        ("touch shardkv/new.py", "rm shardkv/new.py"),
        ("", "echo pass > shardkv/store.py"),
        ("", "git checkout HEAD~"),
    ],
)
def test_a_pass_is_recorded_only_if_it_tested_one_commit(project, before, during) -> None:
    project.write("shardkv/client.py", "")
    project.commit()
    subprocess.run(["sh", "-c", before], cwd=project.root, check=True)
    project.write("a.hook", during)

    assert project.run("release", "a") == (0, "a")

    assert not list(project.root.glob(".venv/passes/*/a"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("2", "invalid choice"),
        ("release c", "a, b"),
        ("gate a", "only `release`"),
        ("release", "commit or remove the changes"),
    ],
)
def test_bad_input_runs_nothing(project, capsys, arguments, error) -> None:
    project.write("shardkv/store.py", "pass")

    with pytest.raises(SystemExit, match="2"):
        project.run(*arguments.split())

    assert error in capsys.readouterr().err
    assert (project.root / "ran").read_text() == ""


def test_every_ci_target_belongs_to_a_suite_and_every_suite_exists() -> None:
    targets = set(re.findall(r"(?m)^([a-z-]+):", makefile_text()))
    commands = [suite.command.split() for suite in (*GATE, *RELEASE, *NIGHTLY)]
    made = [words[1:] for words in commands if words[0] == "make"]
    used = {word for words in made for word in takewhile(re.compile(r"\w[a-z-]+").fullmatch, words)}
    paths = [path for words in commands for path in re.findall(r"tests/[\w/.]*", " ".join(words))]

    test_targets = {name for name in targets if re.fullmatch(r"ci-\w+|\w+-tests", name)}
    assert test_targets - {"slow-tests"} <= used <= targets  # The gate and the rest share those.
    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.parametrize(
    "suites",
    [RELEASE, [suite for suite in (*RELEASE, *NIGHTLY) if "--sample" not in suite.command]],
    ids=["release", "unsampled"],
)
def test_exactly_one_suite_runs_the_release_tests_of_each_file(suites) -> None:
    files = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]
    selected = []
    for suite in suites:
        if suite.command.startswith("make release-tests"):
            paths = tuple(re.findall(r" (tests/[\w/.]*)", suite.command))
            ignored = tuple(re.findall(r"--ignore=([\w/.]*)", suite.command))
            selected += [
                file for file in files if file.startswith(paths) and not file.startswith(ignored)
            ]

    assert sorted(selected) == sorted(files)


def test_the_duration_of_a_file_includes_all_cases_fixtures_and_failures() -> None:
    def report(test: str, seconds: float) -> pytest.TestReport:
        return pytest.TestReport(test, ("", 0, ""), {}, "passed", None, "call", duration=seconds)

    stats = {
        "passed": [report("a.py::one", 6), report("b.py::one", 3), report("c.py::one", 1)],
        "failed": [report("b.py::two[::1]", 2)],
        "": [report("b.py::two[2]", 2)],  # Pytest lists setups and teardowns here.
        "deselected": [object()],
    }
    lines = []
    terminal = SimpleNamespace(stats=stats, section=lines.append, line=lines.append)

    file_durations.pytest_terminal_summary(terminal, SimpleNamespace(getoption=lambda _: 2))

    assert " 14 s " in lines[0]
    assert lines[1:] == ["   7.0 s  b.py (4.0 s in two)", "   6.0 s  a.py (6.0 s in one)"]


FIRST_ON_NODE_24 = {
    "actions/checkout": 5,
    "actions/setup-node": 5,
    "actions/setup-python": 6,
    "actions/upload-artifact": 6,
}
"""The first major version of each action that does not run on the retired Node 20."""


def test_workflows_use_no_action_that_runs_on_node_20() -> None:
    text = "".join(file.read_text() for file in (ROOT / ".github/workflows").iterdir())
    used = re.findall(r"uses: (\S+)@v(\d+)", text)

    assert len(used) == text.count("uses:") > 0
    assert [(name, major) for name, major in used if int(major) < FIRST_ON_NODE_24[name]] == []
