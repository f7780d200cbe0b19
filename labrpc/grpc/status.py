"""gRPC status codes and call errors, usable without importing the gRPC library.

A channel comes either from the library or from `http2.py`. Code that handles both compares status
codes by `name` and catches `call_errors()`.
"""

import sys
from enum import Enum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from grpc.aio import AioRpcError


class StatusCode(Enum):
    """The values of the `grpc-status` header, named as in `grpc.StatusCode`."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class CallError(Exception):
    """A call on an `http2.Channel` failed. The methods match those of `grpc.aio.AioRpcError`."""

    def __init__(self, code: StatusCode, details: str) -> None:
        super().__init__(code, details)
        self._code = code
        self._details = details

    def code(self) -> StatusCode:
        return self._code

    def details(self) -> str:
        return self._details


def call_errors() -> "tuple[type[CallError | AioRpcError], ...]":
    """Return the exception types of a failed call. The library cannot raise before it is loaded."""
    library_error = getattr(sys.modules.get("grpc.aio"), "AioRpcError", None)
    return (CallError,) if library_error is None else (CallError, library_error)
