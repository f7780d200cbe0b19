"""What can go wrong with a call.

RpcError
├── Unreachable   the request was certainly not handed to the peer: safe to repeat anywhere
├── Refused       the peer answered, and the answer is no (a code and a text)
└── Unknown       sent, no answer in time: it may have happened; repeat only within a session

CannotListen      a port could not be opened
└── AddressInUse  because somebody listens there
"""

from typing import Final


class RpcError(Exception):
    """A call did not bring an answer."""


class Unreachable(RpcError):
    """The request never left, or no connection could be made before the deadline."""


class Refused(RpcError):
    """The peer turned the request down.

    `code` is one of gRPC's names, such as `RESOURCE_EXHAUSTED` or `FAILED_PRECONDITION`. Nothing
    was done, unless it is `INTERNAL`: then the peer failed, perhaps after it had done the work.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code, self.message = code, message


class Unknown(RpcError):
    """The request was sent and no answer came in time: outcome unknown."""


class CannotListen(OSError):
    """A port could not be opened; nothing was started."""

    def __init__(self, address: str, reason: str) -> None:
        super().__init__(f"cannot listen on {address}: {reason}")
        self.address, self.reason = address, reason


LENT_PORTS_FROM: Final = 32768
"""Linux gives ports from here on to outgoing connections, unless it is configured otherwise."""


class AddressInUse(CannotListen):
    """Another process, or another server of this one, listens there; or an outgoing connection of
    any process has been given the port."""

    def __init__(self, address: str) -> None:
        reason = "address already in use"
        port = address.rpartition(":")[2]
        if port.isascii() and port.isdigit() and int(port) >= LENT_PORTS_FROM:
            reason += (
                "; if no process listens there, an outgoing connection holds the port, "
                f"because ports from {LENT_PORTS_FROM} up are ephemeral. Retry, or choose a "
                "lower port"
            )
        super().__init__(address, reason)
