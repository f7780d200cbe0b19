"""Passes a call's priority and deadline from the caller to the handler.

Both are optional, and `Transport.call` and `CallHandler` do not mention them. A transport that
knows nothing about them, or that only wraps another one, therefore works unchanged.
"""

from collections.abc import Callable
from contextvars import ContextVar
from math import inf
from typing import Final, NamedTuple

# Priorities. They are sent on the wire, where 0 means that the caller stated none.
BULK: Final = 1
"""Work that yields to ordinary requests, such as an import."""
NORMAL: Final = 2
CONTROL: Final = 3
"""Work that never waits for admission, because delaying it would lose a lock or block others."""


class ControlMethod(str):
    """A method name that gives a call on a blocking connection the priority `CONTROL`."""

    __slots__ = ()


class AnnotatedMethod(str):
    """The method name of one call, together with what the caller needs from that call.

    Times are on the clock of the caller's event loop. All attributes must be set.

    Attributes:
        deadline: When the caller's own caller gives up. The server should not start the call if it
            cannot finish by then. The call's timeout is independent: it decides when to retry.
        late_until: Until when a response is useful, even if the call has timed out.
        on_late_response: Receives such a response. A transport that cannot lose messages extends
            the call's timeout instead.
    """

    __slots__ = ("deadline", "late_until", "on_late_response", "priority")

    priority: int
    deadline: float
    late_until: float
    on_late_response: Callable[[bytes], None] | None


def annotate(
    method: str,
    priority: int,
    deadline: float,
    late_until: float = -inf,
    on_late_response: Callable[[bytes], None] | None = None,
) -> AnnotatedMethod:
    """Return the `method` argument for a call with these needs."""
    annotated = AnnotatedMethod(method)
    annotated.priority = priority
    annotated.deadline = deadline
    annotated.late_until = late_until
    annotated.on_late_response = on_late_response
    return annotated


class Caller(NamedTuple):
    """What a handler knows about the caller of its request."""

    source: object = None
    """Identifies the connection. An overloaded server gives each source an equal share."""
    deadline: float = inf
    """When the caller gives up, on the clock of the server's event loop."""
    priority: int = NORMAL
    is_annotated: bool = False
    """Whether the caller annotated the call, and so can act on advice to send less."""
    is_previous_release: bool = False
    """Whether the caller speaks only the oldest protocol version that this process supports."""


OWN_PROCESS: Final = "own process"
"""The source of the calls that a server makes to itself, for requests that it has admitted."""
UNKNOWN_CALLER: Final = Caller()
CALLER: Final = ContextVar("caller", default=UNKNOWN_CALLER)
"""Set by the transport for each handler. Only the handler's own task may rely on it."""


def describe_caller(source: object, method: str, expires: float) -> Caller:
    """Return the caller of a call that times out at `expires`, on the caller's clock."""
    if isinstance(method, AnnotatedMethod):
        return tuple.__new__(Caller, (source, method.deadline, method.priority, True, False))
    return Caller(source, expires)


def useful_seconds(method: str, timeout: float, now: float) -> float:
    """Return for how long the response to a call is useful. This is at least `timeout`."""
    if isinstance(method, AnnotatedMethod):
        return max(timeout, method.late_until - now)
    return timeout
