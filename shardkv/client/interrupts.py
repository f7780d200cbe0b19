"""Recognize an exception that interrupted the caller's code instead of coming from that code.

The client wraps the errors of a codec, and retries a transaction function that failed on
inconsistent reads. Neither may happen to a deadline that merely expired while that code ran.
"""

import signal
from functools import partial
from traceback import walk_tb


def is_interrupt(error: Exception) -> bool:
    """Return whether an exception is a timeout or was raised by an installed signal handler."""
    if isinstance(error, TimeoutError):
        return True
    handlers = {_code_of(signal.getsignal(number)) for number in signal.Signals}
    return any(frame.f_code in handlers for frame, _ in walk_tb(error.__traceback__))


def _code_of(handler: object) -> object:
    """Return the code object that runs when a handler is called, or None if it has none."""
    while isinstance(handler, partial):
        handler = handler.func
    if callable(handler) and not hasattr(handler, "__code__"):
        handler = type(handler).__call__
    return getattr(handler, "__code__", None)
