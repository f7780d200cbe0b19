"""What a user is told when something goes wrong: one line on standard error, and an exit status.

    0 done
    1 certainly refused, failed, or nothing found
    2 wrong usage or configuration
    3 no answer in time: the line says whether the outcome is unknown, or the cluster not available
    4 this node's data or identity cannot be used
    5 in use already (a lock, a port)

Nobody sees a traceback: for an unforeseen error the line says how to get one.
"""

from enum import IntEnum
from typing import Final, NamedTuple

from labrpc.errors import AddressInUse, CannotListen, Refused, RpcError, Unknown
from raft.errors import DataInUse, DataUnusable, StorageFailed
from shardctrler.errors import NoSuchConfig, ShardCtrlerError
from shardctrler.errors import OutcomeUnknown as ChangeUnknown
from shardkv.errors import (
    OutcomeUnknown,
    SessionExpired,
    ShardKVError,
    Unavailable,
    Unfinished,
)
from shardkv.settings.values import ConfigError
from shardkv.util.text import one_line, quoted, shown

MESSAGE_CHARACTERS_MAX: Final = 2000


class Exit(IntEnum):
    """Exit statuses; the module's text says when."""

    DONE = 0
    REFUSED = 1
    USAGE = 2
    UNKNOWN = 3
    UNUSABLE = 4
    IN_USE = 5


class Failure(Exception):
    """A command has failed.

    Args:
        status: The exit status.
        message: One line: what was wrong, which rule it broke, and what to do.
        code: A name for programs, shown with `--json`.
        hint: What to do, if the message does not say that.
    """

    def __init__(self, status: Exit, message: str, code: str = "", hint: str = "") -> None:
        super().__init__(message)
        self.status, self.code, self.hint = status, code or status.name.lower(), hint


class ErrorReport(NamedTuple):
    """A failure as it is shown."""

    status: Exit
    code: str
    message: str
    hint: str


def report_for(error: BaseException) -> ErrorReport:
    """How an exception is shown to the user."""
    name = type(error).__name__
    match error:
        case Failure():
            return ErrorReport(error.status, error.code, str(error), error.hint)
        case ConfigError():
            return ErrorReport(Exit.USAGE, name, str(error), "")
        case OutcomeUnknown() | ChangeUnknown() | SessionExpired() | Unknown():
            return ErrorReport(
                Exit.UNKNOWN,
                name,
                f"outcome unknown: {error}",
                "read the current state before retrying",
            )
        case Unfinished():
            return ErrorReport(Exit.UNKNOWN, Unavailable.__name__, str(error), "")
        case Unavailable() if error.outage:
            return ErrorReport(Exit.UNKNOWN, name, f"unavailable: {error}", "")
        case Unavailable() if error.silent:
            hint = "check that the cluster is running and that these are its client ports"
            return ErrorReport(Exit.UNKNOWN, name, f"unavailable: {error}", hint)
        case Unavailable() | RpcError() if not isinstance(error, Refused):
            return ErrorReport(Exit.UNKNOWN, name, f"unavailable: {error}", "")
        case DataUnusable() | StorageFailed():
            return ErrorReport(Exit.UNUSABLE, name, str(error), "")
        case DataInUse():
            return ErrorReport(Exit.IN_USE, name, str(error), "")
        case AddressInUse():
            return ErrorReport(
                Exit.IN_USE,
                name,
                str(error),
                "stop the process that uses the port, or choose another port",
            )
        case CannotListen():
            hint = "if this is the advertised address, set listen_host to a local address"
            return ErrorReport(Exit.IN_USE, name, str(error), f"{hint}, such as 0.0.0.0")
        case NoSuchConfig():  # a definite answer, although it may exist some day
            return ErrorReport(Exit.REFUSED, name, str(error), "")
        case ShardKVError() | ShardCtrlerError() | Refused():
            unavailable = getattr(error, "retriable", False)
            return ErrorReport(Exit.UNKNOWN if unavailable else Exit.REFUSED, name, str(error), "")
        case KeyboardInterrupt():
            return ErrorReport(Exit.UNKNOWN, "interrupted", "interrupted", "")
        case BrokenPipeError():
            return ErrorReport(Exit.REFUSED, name, "broken pipe: the reader closed the output", "")
        case OSError():
            place = f"{shown(str(error.filename))}: " if error.filename else ""
            return ErrorReport(Exit.REFUSED, name, f"{place}{error.strerror or error}", "")
        case _:
            hint = "this is a bug in shardkv; set SHARDKV_TRACEBACK=1 to see the traceback"
            return ErrorReport(Exit.REFUSED, name, f"{name}: {error}", hint)


def format_report(failure: ErrorReport, command: str) -> str:
    """A failure as the line on standard error."""
    text = one_line(failure.message, MESSAGE_CHARACTERS_MAX)
    return f"{command}: {text}" + (f" ({failure.hint})" if failure.hint else "")


def refused(message: str) -> Failure:
    """A failure: certainly refused, or not found."""
    return Failure(Exit.REFUSED, message)


def usage_error(message: str) -> Failure:
    """A failure: wrong usage."""
    return Failure(Exit.USAGE, message)


def not_found(key: bytes) -> Failure:
    """A failure: the key is absent."""
    return Failure(Exit.REFUSED, f"key {quoted(key)} not found", "NotFound")
