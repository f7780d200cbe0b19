"""Standard output and standard error: notes, JSON, and the handling of write errors.

**A mutating command** has already made its change when it prints. An output error must not look
like a failed operation, or the caller would repeat the change. After `defer_output_errors`, the
command continues despite output errors, exits with its own status, and reports that the output was
lost.

**A read-only command** fails if it cannot print. If the reader closes the pipe, as in `shardkv list
| head -1`, the command exits immediately and silently with the status of a process killed by
SIGPIPE, as shells expect.

**Encoding never fails.** Characters that the output encoding lacks are escaped as in `text.shown`.
"""

import codecs
import errno
import json
import os
import signal
import sys
from contextvars import ContextVar
from io import BufferedWriter, FileIO, TextIOWrapper
from typing import Any, Final, NamedTuple, TextIO

import click

from shardkv.util.text import escaped

BROKEN_PIPE_STATUS: Final = 128 + signal.SIGPIPE
"""The exit status after a broken pipe."""
ESCAPING: Final = "shardkv.escaping"
"""The name under which `_escape` is registered as a codec error handler."""


COMMAND: Final = ContextVar("command", default="shardkv")
"""The name of the running command, such as `shardkv ctl join`."""


def note(line: str) -> None:
    """Print a step, a warning or advice on standard error, after the name of the command."""
    click.echo(f"{COMMAND.get()}: {line}", err=True)


def print_json(value: object) -> None:
    """Print a JSON value on one line of standard output."""
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()  # A program reading `--watch` output gets each value immediately.


class OutputLost(Exception):
    """A read-only command could not write its output.

    This is not an `OSError`, so that handlers for a command's own files do not catch it.
    """


class OutputFailure(NamedTuple):
    """A failure to write output."""

    error: OSError
    is_report: bool
    """Whether the output only reported a change that was already made."""

    @property
    def is_broken_pipe(self) -> bool:
        return self.error.errno == errno.EPIPE

    @property
    def reason(self) -> str:
        return self.error.strerror or str(self.error)


class Output(FileIO):
    """The raw file underlying `sys.stdout` or `sys.stderr`.

    The first error is stored in `lost`. Once it has been raised, later writes are discarded;
    otherwise Python would retry them at exit and fail again.
    """

    def __init__(self, descriptor: int, *, defers_errors: bool = False) -> None:
        super().__init__(descriptor, "wb", closefd=False)
        self.defers_errors = defers_errors
        """Whether errors are only recorded instead of raised."""
        self.lost: OSError | None = None

    def write(self, data: Any, /) -> int:
        if self.lost is None or self.defers_errors:  # Disk space may have been freed.
            try:
                return super().write(data)
            except OSError as error:
                self.lost = self.lost or error
                if not self.defers_errors:
                    raise OutputLost(error.strerror) from error
        return memoryview(data).nbytes


def wrap_standard_streams() -> None:
    """Rebuild `sys.stdout` and `sys.stderr` on top of `Output`, escaping unencodable characters.

    A closed descriptor (`>&-`) is reopened on /dev/null. Otherwise the next file opened would reuse
    its number and receive the command's output. If standard input was closed, `sys.stdin` stays
    None, so that a command that needs it can report that.
    """
    codecs.register_error(ESCAPING, _escape)
    if sys.stdin is None:
        _open_devnull(0, os.O_RDONLY)
    for number, name in ((1, "stdout"), (2, "stderr")):
        before: TextIO | None = getattr(sys, name)
        if before is None:
            _open_devnull(number, os.O_WRONLY)
        stream = TextIOWrapper(
            BufferedWriter(Output(number, defers_errors=number == 2)),
            encoding="utf-8" if before is None else before.encoding,
            errors=ESCAPING,
            line_buffering=number == 2 or os.isatty(number) or _is_unbuffered(before),
        )
        setattr(sys, name, stream)


def _is_unbuffered(stream: TextIO | None) -> bool:
    """Return whether unbuffered output was requested (`PYTHONUNBUFFERED`)."""
    return isinstance(stream, TextIOWrapper) and stream.write_through


def _open_devnull(number: int, flags: int) -> None:
    handle = os.open(os.devnull, flags)
    if handle != number:
        os.dup2(handle, number, inheritable=True)
        os.close(handle)


def _escape(error: UnicodeError) -> tuple[str, int]:
    """Escape unencodable characters the way `text.shown` escapes unprintable ones."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(escaped, error.object[error.start : error.end])), error.end


def for_terminal(text: str) -> str:
    """Escape the characters of stored text that could control a terminal, but keep its layout."""
    return "".join([c if c.isprintable() or c in "\n\t" else escaped(c) for c in text])


def _output() -> Output | None:
    """Return the `Output` underlying `sys.stdout`, or None if it was replaced, as in tests."""
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    return raw if isinstance(raw, Output) else None


def lost_output_error(error: OSError) -> Exception:
    """Return the exception to raise when a read-only command's direct write to stdout fails."""
    output = _output()
    if output is None:  # Standard output was replaced, as in tests.
        return error
    output.lost, output.defers_errors = error, False
    return OutputLost(error.strerror)


def defer_output_errors() -> None:
    """Record output errors from now on instead of failing the command.

    Call this before making any change.
    """
    if (output := _output()) is not None:
        output.defers_errors = True


def finish() -> OutputFailure | None:
    """Flush standard output, and return the failure if any output was lost."""
    output = _output()
    try:
        sys.stdout.flush()
    except OutputLost:
        pass  # recorded in `lost`
    except OSError as error:  # Standard output was replaced.
        return OutputFailure(error, is_report=False)
    if output is None or output.lost is None:
        return None
    return OutputFailure(output.lost, output.defers_errors)
