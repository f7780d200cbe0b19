"""Standard output handling shared by `python -m simulator` and `python -m labs`."""

import argparse
import sys
from collections.abc import Callable
from contextlib import redirect_stdout
from typing import Final

from shardkv.cli import output
from shardkv.util.output_files import descriptor_of

Command = Callable[[argparse.Namespace], int]

FILE_ARGUMENTS: Final = ("page", "trace", "history", "transactions")
"""Arguments that name an output file, where `-` means standard output."""


def run_command(command: Command, arguments: argparse.Namespace) -> int:
    """Run a command. If it writes a file to standard output, its messages go to standard error."""
    files = [getattr(arguments, name, None) for name in FILE_ARGUMENTS]
    if any(file and descriptor_of(file) == 1 for file in files):
        with redirect_stdout(sys.stderr):
            return command(arguments)
    return command(arguments)


def exit_status(main: Callable[[], int]) -> int:
    """Run `main` and return its exit status. Exit silently on a closed pipe, as in `| head -1`."""
    output.wrap_standard_streams()
    try:
        status = main()
    except output.OutputLost:
        status = 1
    lost = output.finish()
    if lost is not None and not lost.is_broken_pipe:
        sys.stderr.write(f"cannot write output: {lost.reason}\n")
    return status if lost is None else output.BROKEN_PIPE_STATUS if lost.is_broken_pipe else 1
