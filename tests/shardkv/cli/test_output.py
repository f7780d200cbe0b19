"""Tests that a failure to print a command's output does not change the command's outcome."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardkv.cli.output import BROKEN_PIPE_STATUS
from tests.support.platforms import needs_linux

pytestmark = pytest.mark.long

DONE = """
import contextlib, sys, types
from shardkv.cli.main import main
from shardkv.cli.request import Request

async def append(*_, **options):
    return 7

Request.store = lambda *_, **options: contextlib.nullcontext(types.SimpleNamespace(append=append))
main(sys.argv[1:])
"""
"""A program that runs the CLI against a store in which every write succeeds."""
APPEND = ("append", "bill", "paid;", "--endpoints", "localhost:1")
FULL = "/dev/full"


def ended(program: str, *arguments: str, to: int | str, **environment: str) -> tuple[int, str]:
    """Run a program with stdout redirected, and return its exit status and stderr."""
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("SHARDKV_", "PYTHON"))}
    with open(to, "wb", closefd=isinstance(to, str)) as out:
        done = subprocess.run(
            [sys.executable, "-c", program, *arguments],
            env=kept | environment, stdout=out, stderr=subprocess.PIPE, text=True, check=False,
        )  # fmt: skip
    return done.returncode, done.stderr


@pytest.fixture
def closed_pipe() -> Iterator[int]:
    reading, writing = os.pipe()
    os.close(reading)
    yield writing
    os.close(writing)


@needs_linux("/dev/full")
def test_successful_write_exits_0_if_stdout_is_full() -> None:
    """Status 1 means that the write definitely failed, so a script would append a second time."""
    assert ended(DONE, *APPEND, to=FULL) == (
        0, "shardkv append: the command succeeded, but the output could not be written: "
        "No space left on device\n"
    )  # fmt: skip
    status, stderr = ended(DONE, *APPEND, "--json", to=FULL)
    assert (status, json.loads(stderr)["code"]) == (0, "AnswerLost")


def test_successful_write_exits_0_if_stdout_is_a_closed_pipe(closed_pipe: int) -> None:
    assert ended(DONE, *APPEND, to=closed_pipe) == (0, "")


@needs_linux("/dev/full")
def test_read_only_command_exits_141_on_a_closed_pipe(
    closed_pipe: int,
) -> None:
    """As in `shardkv help | head -1`, the command prints no error, and PIPESTATUS shows 141."""
    assert BROKEN_PIPE_STATUS == 141
    assert ended(DONE, "help", to=closed_pipe) == (BROKEN_PIPE_STATUS, "")
    assert ended(DONE, "help", to=FULL) == (
        1, "shardkv help: the output could not be written: No space left on device\n"
    )  # fmt: skip


@needs_linux("/dev/full")
def test_error_keeps_its_exit_status_if_stderr_is_full() -> None:
    done = subprocess.run(["sh", "-c", f'"$0" -m shardkv gett 2> {FULL}', sys.executable])

    assert done.returncode == 2


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_unencodable_characters_are_escaped(tmp_path: Path, encoding: str) -> None:
    """Characters that the output encoding lacks get the same escapes as in `shardkv list`."""
    script = "from shardkv.cli.output import *; wrap_standard_streams(); print('é я \\udcff')"
    out = tmp_path / "out"

    assert ended(script, to=str(out), PYTHONIOENCODING=encoding) == (0, "")
    assert out.read_text(encoding).strip() == {
        "ascii": "\\u00e9 \\u044f \\xff", "latin-1": "é \\u044f \\xff", "utf-8": "é я \\xff"
    }[encoding]  # fmt: skip


def test_put_from_closed_stdin_is_a_usage_error() -> None:
    done = subprocess.run(
        ["sh", "-c", '"$0" -m shardkv put k - --endpoints localhost:1 <&-', sys.executable],
        stderr=subprocess.PIPE, text=True, check=False,
    )  # fmt: skip

    assert done.returncode == 2
    assert "standard input is closed" in done.stderr
