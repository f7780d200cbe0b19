"""Compares a checkout with its commits. A change to the record of passes never counts."""

import subprocess
from pathlib import Path
from typing import Final

from tools.checks import record

_WITHOUT_RECORD: Final = ("--", ".", f":(exclude){record.PATH}")


def head(root: Path) -> str:
    """Return the abbreviated hash of the current commit."""
    command = ["git", "rev-parse", "--short=8", "HEAD"]
    return subprocess.check_output(command, cwd=root, text=True).strip()


def uncommitted_changes(root: Path) -> str:
    """Return a line for each changed or untracked file, or "" if there are none."""
    command = ["git", "status", "--porcelain", "--untracked-files=normal", *_WITHOUT_RECORD]
    return subprocess.check_output(command, cwd=root, text=True)


def matches_head(root: Path, commit: str) -> bool:
    """Return whether a commit exists in this clone and has the same files as the current one."""
    command = ["git", "diff", "--quiet", "--end-of-options", commit, "HEAD", *_WITHOUT_RECORD]
    return subprocess.call(command, cwd=root, stderr=subprocess.DEVNULL) == 0
