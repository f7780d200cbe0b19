"""Tests for the gate and the release check, which run small suites in a temporary repository."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.makefiles import ROOT, makefile_text
from tools.checks.__main__ import main
from tools.checks.seed import seed_of_code
from tools.checks.suites import Suite, suites_by_mode

FILES = {
    ".gitignore": "/ran\n/*.hook\n/.venv\n",
    "suite": "echo $1 >> ran; if [ -e $1.hook ]; then . ./$1.hook; fi\n",
    "shardkv/store.py": "",
}
LINT = Suite("lint", ["sh suite ruff", "sh suite mypy"])
TEST = Suite("test", ["sh suite test"])
MODES = {"gate": [LINT, TEST], "release": [TEST, Suite("web", ["sh suite web"])]}


class Project:
    """A repository in which the file `NAME.hook` decides what the command `NAME` does."""

    def __init__(self, root: Path) -> None:
        self.root = root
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

    def run(self, *arguments: str, modes=MODES) -> tuple[int, str]:
        """Return the exit status, and the commands that ran."""
        self.write("ran", "")
        status = main(arguments, self.root, modes)
        return status, " ".join((self.root / "ran").read_text().split())


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def test_the_gate_runs_everything_every_time_and_continues_after_a_failure(project, capsys):
    assert project.run() == (0, "ruff mypy test")
    project.write("ruff.hook", "exit 1")

    assert project.run() == (1, "ruff mypy test")
    assert "FAILED: lint" in capsys.readouterr().out.splitlines()[-1]
    assert project.run("gate", "test") == (0, "test")


def test_a_failure_in_the_background_fails_the_gate(project):
    project.write("docs.hook", "exit 1")

    assert project.run(modes={"gate": [Suite("docs", ["sh suite docs"], True)]}) == (1, "docs")


def test_suites_are_strict_and_cannot_be_narrowed(project, monkeypatch):
    for name in ("PYTEST_ARGS", "MAKEFLAGS"):
        monkeypatch.setenv(name, "less")
    project.write("test.hook", '[ "$STRICT_TESTS$PYTEST_ARGS$MAKEFLAGS" = 1 ]')

    assert project.run("gate", "test") == (0, "test")


@pytest.mark.parametrize(
    "hook", ["exit 1", 'echo test_up >> "$RETRY_LOG"', "echo pass > shardkv/store.py"]
)
def test_a_release_repeats_a_suite_that_failed_was_retried_or_saw_other_code(project, hook):
    project.write("web.hook", hook)
    assert project.run("release") == (1, "test web")
    project.write("web.hook", "")
    project.git("checkout", ".")

    assert project.run("release") == (0, "web")
    assert project.run("release") == (0, "")


def test_no_pass_counts_for_another_commit(project, capsys):
    assert project.run("release") == (0, "test web")
    project.write("shardkv/store.py", "pass")
    with pytest.raises(SystemExit, match="2"):
        project.run("release")
    assert "commit or remove the changes" in capsys.readouterr().err

    project.commit()

    assert project.run("release") == (0, "test web")


def test_the_seed_changes_with_the_code_but_not_with_the_docs(project):
    seeds = [seed_of_code(project.root)]
    for path in ("docs/page.md", "shardkv/store.py", "tests/test_store.py"):
        project.write(path, "changed")
        project.commit()
        seeds.append(seed_of_code(project.root))

    assert seeds[0] == seeds[1]
    assert len(set(seeds)) == 3


def test_the_suites_name_only_targets_and_files_that_exist():
    suites = [suite for mode in suites_by_mode(ROOT, 1).values() for suite in mode]
    scripts = [script.read_text() for script in (ROOT / ".ci").iterdir()]
    text = "\n".join([*(command for suite in suites for command in suite.commands), *scripts])
    paths = re.findall(r"(?<![\w/])(?:tests|\.ci|web)/[\w/.-]*\w", text)
    targets = re.findall(r"(?m)^make .*VENV=\S+ ([a-z-]+)", text)

    assert "tests/combined" in paths and "test" in targets
    assert [path for path in paths if not (ROOT / path).exists()] == []
    assert set(targets) <= set(re.findall(r"(?m)^([a-z-]+):", makefile_text()))
