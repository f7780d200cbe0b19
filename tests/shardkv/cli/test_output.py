"""Tests that a failure to print a command's output does not change the command's outcome."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardkv.cli.output import NOBODY_READS

pytestmark = pytest.mark.slow

DONE = """
import sys
import shardkv.cli.keys as store
from shardkv.cli.main import main

async def done(*_):
    return 7

store._with_store = done
main(sys.argv[1:])
"""
"""The command line, with a store that has done each write."""
APPEND = ("append", "bill", "paid;", "--endpoints", "localhost:1")
FULL = "/dev/full"


def ended(program: str, *arguments: str, to: int | str, **environment: str) -> tuple[int, str]:
    """Run it with its standard output in a file; returns its status and standard error."""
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


def test_a_write_that_was_done_is_done_though_the_disk_is_full_for_its_answer() -> None:
    """By status 1, which is *definitely not done*, a script would append a second time."""
    assert ended(DONE, *APPEND, to=FULL) == (
        0, "shardkv append: the command succeeded, but the output could not be written: "
        "No space left on device\n"
    )  # fmt: skip
    status, said = ended(DONE, *APPEND, "--json", to=FULL)
    assert (status, json.loads(said)["code"]) == (0, "AnswerLost")


def test_a_write_that_was_done_is_done_though_nobody_reads_its_answer(closed_pipe: int) -> None:
    assert ended(DONE, *APPEND, to=closed_pipe) == (0, "")


def test_a_command_that_only_tells_ends_as_shells_expect_when_nobody_reads(
    closed_pipe: int,
) -> None:
    """As in `shardkv help | head -1`: silent, and 141 for who asks by PIPESTATUS."""
    assert NOBODY_READS == 141
    assert ended(DONE, "help", to=closed_pipe) == (NOBODY_READS, "")
    assert ended(DONE, "help", to=FULL) == (
        1, "shardkv help: the output could not be written: No space left on device\n"
    )  # fmt: skip


def test_an_error_that_cannot_be_told_keeps_its_status() -> None:
    done = subprocess.run(["sh", "-c", f'"$0" -m shardkv gett 2> {FULL}', sys.executable])

    assert done.returncode == 2


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_no_character_is_an_error(tmp_path: Path, encoding: str) -> None:
    """What the output lacks is escaped as `shardkv list` escapes what cannot be shown."""
    tell = "from shardkv.cli.output import *; wrap_standard_streams(); print('é я \\udcff')"
    out = tmp_path / "out"

    assert ended(tell, to=str(out), PYTHONIOENCODING=encoding) == (0, "")
    assert out.read_text(encoding).strip() == {
        "ascii": "\\u00e9 \\u044f \\xff", "latin-1": "é \\u044f \\xff", "utf-8": "é я \\xff"
    }[encoding]  # fmt: skip


def test_a_value_from_a_closed_input_is_a_sentence() -> None:
    done = subprocess.run(
        ["sh", "-c", '"$0" -m shardkv put k - --endpoints localhost:1 <&-', sys.executable],
        stderr=subprocess.PIPE, text=True, check=False,
    )  # fmt: skip

    assert done.returncode == 2
    assert "standard input is closed" in done.stderr
