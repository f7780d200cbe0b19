"""The record of the suites that have passed on the current commit, in this clone.

It lets an interrupted release check continue. Any new commit starts without passes.
"""

import subprocess
from pathlib import Path
from typing import Final

DIRECTORY: Final = ".venv/passes"


def tested_commit(root: Path) -> str | None:
    """Return the hash of the current commit, or None if any file differs from it."""
    status = ["git", "status", "--porcelain", "--untracked-files=normal"]
    if subprocess.check_output(status, cwd=root):
        return None
    return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=root, text=True).strip()


def has_passed(root: Path, commit: str, suite: str) -> bool:
    return (root / DIRECTORY / commit / suite).exists()


def save(root: Path, commit: str, suite: str, *, passed: bool) -> None:
    """Record a suite's outcome. A failure revokes an earlier pass."""
    file = root / DIRECTORY / commit / suite
    if passed:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    else:
        file.unlink(missing_ok=True)
