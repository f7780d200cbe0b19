"""Lets the tests run on macOS, and runs programs under an imitation of another system."""

import fcntl
import os
import sys
from pathlib import Path

import pytest

from labrpc.system.resources import raise_open_file_limit

ROOT = Path(__file__).parents[2]
IS_LINUX = os.environ.get("IMITATED_PLATFORM", sys.platform) == "linux"
NEEDS_LINUX = "which only Linux has"


def needs_linux(facility: str) -> pytest.MarkDecorator:
    """Return a marker that skips a test on other systems."""
    return pytest.mark.skipif(not IS_LINUX, reason=f"needs {facility}, {NEEDS_LINUX}")


def require_linux(facility: str) -> None:
    """Skip the running test on other systems. This is for helpers and fixtures."""
    if not IS_LINUX:
        pytest.skip(f"needs {facility}, {NEEDS_LINUX}")


def imitating(platform: str) -> dict[str, str]:
    """Return the environment variables with which Python imitates `darwin` or `win32`."""
    require_linux("the facilities that the imitation hides")
    path = os.pathsep.join([str(ROOT / "tests/platforms/imitation"), str(ROOT)])
    return {"IMITATED_PLATFORM": platform, "PYTHONPATH": path}


def adapt_test_process() -> None:
    """Change the defaults of macOS that would make unrelated tests fail."""
    if IS_LINUX:
        return
    raise_open_file_limit()
    # The path of the usual temporary directory is too long for a Unix socket.
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", "/tmp")
    # An invalid command makes this process fall back to `os.fsync`, which tests intercept.
    fcntl.F_FULLFSYNC = -1
