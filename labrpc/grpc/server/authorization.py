"""Authentication and authorization hooks for a listening port.

The owner of the port makes the decisions. This layer supplies the inputs: the name that the peer
claims, its credential, and the names in its certificate, which the port has verified. It knows
nothing about users or about the meaning of calls.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from labrpc.transport import CallHandler


class PeerInfo(NamedTuple):
    """A peer that has connected and sent its handshake."""

    sender: str
    """The name that the peer claims. It is not authenticated."""
    target: str
    """The address that the peer claims to have dialed."""
    version: int
    """The newest protocol version that both sides support."""
    credential: bytes
    """The peer's secret credential, or empty if it presented none."""
    names: Sequence[str]
    """The names in the peer's certificate, or empty if it presented none."""
    address: str
    """The peer's remote address, in gRPC's notation."""

    def __repr__(self) -> str:
        return f"PeerInfo({self.sender!r:.64}, {self.address})"


ConnectedPeers = Collection[tuple[PeerInfo, float]]
"""The peers that have a call stream open, each with the event loop time when it connected."""


class CallPolicy(Protocol):
    """The authorization policy for a peer that has restricted permissions."""

    def authorize_call(self, method: str, body: bytes, default: CallHandler) -> CallHandler:
        """Return the handler for this call, or raise `Refused`.

        Args:
            default: The handler to use if the peer is allowed everything that it requests.
        """
        ...

    def reauthorize_response(self, method: str, body: bytes, response: bytes) -> bytes:
        """Authorize a response again because the peer's permissions changed during the call.

        Return the part of the response that the peer may see, or raise `Refused` if it may see
        none.
        """
        ...


class Authorizer(Protocol):
    """The policy that authenticates peers when they connect and authorizes their calls."""

    async def authenticate(self, peer: PeerInfo) -> None:
        """Authenticate a peer that has just connected, or raise `Refused`."""
        ...

    def policy_for(self, peer: PeerInfo) -> CallPolicy | None:
        """Return the current policy for the peer's calls, or None if it is unrestricted.

        Raises:
            Refused: The peer is not allowed to use this port and must be disconnected.
        """
        ...

    def peer_handlers(self, peer: PeerInfo, connected: ConnectedPeers) -> Mapping[str, CallHandler]:
        """Return this peer's handlers, by method name, for the RPCs about connected peers.

        They are used only for methods that have no other handler.
        """
        ...

    def subscribe(self, changed: Callable[[], None]) -> Callable[[], None]:
        """Call `changed` whenever peers must be reauthorized; return an unsubscribe function."""
        ...
