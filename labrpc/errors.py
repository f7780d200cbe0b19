"""RPC errors, classified by whether the request may have been executed.

RpcError
├── Unreachable   the peer definitely did not receive the request; safe to retry anywhere
├── Refused       the peer rejected the request with a status code and a message
│   └── HandshakeRejected  the peer belongs to another cluster or protocol version
└── Unknown       sent, but no response in time; retry only with session deduplication

CannotListen      a port could not be opened
└── AddressInUse  the address is already in use
"""

from typing import Final


class RpcError(Exception):
    """The base class of errors from a failed call.

    Attributes:
        error_type: The stable name that the typed service reports to its client. If it is empty,
            the name follows from the status code.
        retry_seconds: How long the typed service tells its client to wait before a retry, or 0.
    """

    error_type = ""
    retry_seconds = 0.0


class Unreachable(RpcError):
    """The request was never sent, or no connection could be made before the deadline.

    Attributes:
        reason: Why the connection failed, without the address. Only discovery sets it.
    """

    reason = ""


class Refused(RpcError):
    """The peer rejected the request.

    `code` is a gRPC status name, such as `RESOURCE_EXHAUSTED` or `FAILED_PRECONDITION`. The request
    had no effect unless the code is `INTERNAL`, which means that the peer failed, possibly after
    executing it.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message


class HandshakeRejected(Refused):
    """The two processes belong to different clusters, or have no protocol version in common."""

    def __init__(self, message: str) -> None:
        super().__init__("FAILED_PRECONDITION", message)


class Unknown(RpcError):
    """The request was sent but no response arrived in time, so its outcome is unknown."""


def with_address(address: str, failure: object) -> str:
    """Return a failure's text, prefixed with the peer's address unless it already names it."""
    text = str(failure)
    is_named = any(word.rstrip(":,;") == address for word in text.split())
    return text if is_named else f"{address}: {text}"


class CannotListen(OSError):
    """A port could not be opened, and the server was not started."""

    def __init__(self, address: str, reason: str) -> None:
        super().__init__(f"cannot listen on {address}: {reason}")
        self.address = address
        self.reason = reason


EPHEMERAL_PORT_MIN: Final = 32768
"""The start of the default ephemeral port range, which Linux uses for outgoing connections."""


class AddressInUse(CannotListen):
    """Another server listens at the address, or an outgoing connection holds the port.

    Either may belong to this process or to another one.
    """

    def __init__(self, address: str) -> None:
        reason = "address already in use"
        port = address.rpartition(":")[2]
        if port.isascii() and port.isdigit() and int(port) >= EPHEMERAL_PORT_MIN:
            reason += (
                "; if no process listens there, an outgoing connection holds the port, "
                f"because ports from {EPHEMERAL_PORT_MIN} up are ephemeral. Retry, or choose a "
                "lower port"
            )
        super().__init__(address, reason)
