"""Standard output and standard error of a command, and what becomes of it if they fail.

**A command that changes something** has done it when it prints, so an error while printing is no
failure of the operation: whoever takes it for one does it again. From `defer_output_errors` on the
output may get lost; the command goes on, ends with its own status, and says that the answer was
lost.

**A command that only tells** has failed if it cannot tell. If nobody reads it any more, as in
`shardkv list | head -1`, it ends at once and silently, with the status of a program that the signal
SIGPIPE ended: shells expect that.

**No character is an error.** What the output's encoding lacks is escaped, as `text.shown` does it.
"""

import codecs
import errno
import os
import signal
import sys
from io import BufferedWriter, FileIO, TextIOWrapper
from typing import Any, Final, NamedTuple, TextIO

from shardkv.util.text import escaped

NOBODY_READS: Final = 128 + signal.SIGPIPE
"""The exit status of a command whose output nobody reads."""
ESCAPING: Final = "shardkv.escaping"
"""The name of `_escape` as a way to handle encoding errors."""


class OutputLost(Exception):
    """Output could not be written, by a command that only tells. It is no OSError: whoever handles
    one means a file of his own."""


class OutputFailure(NamedTuple):
    """What became of output that could not be written."""

    error: OSError
    is_report: bool
    """Whether it only told of what was done."""

    @property
    def nobody_reads(self) -> bool:
        return self.error.errno == errno.EPIPE

    @property
    def why(self) -> str:
        return self.error.strerror or str(self.error)


class Output(FileIO):
    """The file below `sys.stdout` or `sys.stderr`.

    Its first error is kept in `lost`. Once that was raised, what comes after it is dropped: Python
    would write it again at exit, and fail again.
    """

    def __init__(self, descriptor: int, *, only_reports: bool = False) -> None:
        super().__init__(descriptor, "wb", closefd=False)
        self.only_reports = only_reports
        """Whether an error is kept, and not raised."""
        self.lost: OSError | None = None

    def write(self, data: Any, /) -> int:
        if self.lost is None or self.only_reports:  # there may be room again
            try:
                return super().write(data)
            except OSError as error:
                self.lost = self.lost or error
                if not self.only_reports:
                    raise OutputLost(error.strerror) from error
        return memoryview(data).nbytes


def wrap_standard_streams() -> None:
    """Put an `Output` below `sys.stdout` and `sys.stderr`, and let no character be an error.

    A descriptor that was closed (`>&-`) is opened on /dev/null. Otherwise the next file to be
    opened would get its number, and with that all that is written for people. `sys.stdin` stays
    None then, so that who reads it can say so.
    """
    codecs.register_error(ESCAPING, _escape)
    if sys.stdin is None:
        _open_nowhere(0, os.O_RDONLY)
    for number, name in ((1, "stdout"), (2, "stderr")):
        before: TextIO | None = getattr(sys, name)
        if before is None:
            _open_nowhere(number, os.O_WRONLY)
        stream = TextIOWrapper(
            BufferedWriter(Output(number, only_reports=number == 2)),
            encoding="utf-8" if before is None else before.encoding,
            errors=ESCAPING,
            line_buffering=number == 2 or os.isatty(number) or _is_unbuffered(before),
        )
        setattr(sys, name, stream)


def _is_unbuffered(stream: TextIO | None) -> bool:
    """Whether Python was asked for output without delay (`PYTHONUNBUFFERED`)."""
    return isinstance(stream, TextIOWrapper) and stream.write_through


def _open_nowhere(number: int, flags: int) -> None:
    handle = os.open(os.devnull, flags)
    if handle != number:
        os.dup2(handle, number, inheritable=True)
        os.close(handle)


def _escape(error: UnicodeError) -> tuple[str, int]:
    """Escape what the encoding lacks, as `text.shown` does with what cannot be shown."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(escaped, error.object[error.start : error.end])), error.end


def _output() -> Output | None:
    """The file below `sys.stdout`; None if it is another's, as in tests."""
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    return raw if isinstance(raw, Output) else None


def lost(error: OSError) -> Exception:
    """What to raise where a command that only tells has written to standard output itself, and that
    has failed."""
    output = _output()
    if output is None:  # another's file, as in tests
        return error
    output.lost, output.only_reports = error, False
    return OutputLost(error.strerror)


def defer_output_errors() -> None:
    """From here on the output tells of what was done: an error in it is no failure of the command.
    To be called before anything is done."""
    if (output := _output()) is not None:
        output.only_reports = True


def finish() -> OutputFailure | None:
    """Write what is still buffered. Returns what is known of output that was lost, if any was."""
    output = _output()
    try:
        sys.stdout.flush()
    except OutputLost:
        pass  # it is in `lost`
    except OSError as error:  # another's file
        return OutputFailure(error, is_report=False)
    if output is None or output.lost is None:
        return None
    return OutputFailure(output.lost, output.only_reports)
