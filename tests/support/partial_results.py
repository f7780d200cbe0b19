"""The rule that a command which says that it skipped or guessed data does not exit with status 0.

It applies to every command line that the tests run: `tests/conftest.py` applies it to those in the
test's own process, and `processes.py` to the others.
"""

import os
import re
from collections.abc import Sequence
from contextvars import ContextVar
from importlib import import_module

import click
import pytest

main = import_module("shardkv.cli.main")  # The package has a function of the same name.

ADMISSION = re.compile(
    r"\b(skipped|left out|(was|were) (ignored|read as|split at|padded)|guessed|assumed)\b"
    r"|row for each key wins"
)
"""What a command says on standard error."""
SUMMARY = re.compile(r'^skipped [0-9]|(left_out|"duplicates)": [1-9]|"skipped": \["', re.MULTILINE)
"""What a command says on standard output, which may also contain any stored value."""
REQUESTS = {"--if-absent", "--no-keep-ttl", "--skip-empty-keys", "--values-only"}
"""The options with which a user asks for a part of the data."""


def check_status(words: Sequence[str | bytes], status: int, out: str, err: str) -> None:
    __tracebackhide__ = True
    said = ADMISSION.search(err) or SUMMARY.search(out)
    if status == 0 and said and REQUESTS.isdisjoint(map(os.fsdecode, words)):
        pytest.fail(f"{words} exited with 0 after a partial or guessed result: {said.string}")


def check_commands_in_process(patch: pytest.MonkeyPatch) -> None:
    """Apply the rule to the messages of every call of `shardkv.cli.main.run`."""
    invoke, echo = main._invoke, click.echo
    said = ContextVar[list[str]]("said")  # Some tests run several commands at once, in threads.

    def record(message=None, *more, err=False, **options) -> None:
        if err:
            said.get([]).append(str(message))
        echo(message, *more, err=err, **options)

    def checked(words: Sequence[str]):
        token = said.set(messages := [])
        try:
            outcome = invoke(words)
        finally:
            said.reset(token)
        check_status(words, outcome.status, "", "\n".join(messages))
        return outcome

    patch.setattr(click, "echo", record)
    patch.setattr(main, "_invoke", checked)
