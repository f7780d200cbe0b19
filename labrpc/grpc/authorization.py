"""Who has connected to a port, and what that partner may ask for.

Whoever owns the port judges that. What it judges by is here: what the partner calls itself, what it
shows, and the names in its certificate, which the port has checked. This layer knows nothing of
users, nor of what calls are about.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from labrpc.transport import CallHandler


class PeerInfo(NamedTuple):
    """Somebody who has connected, and has said hello."""

    sender: str
    """What it calls itself. Anybody may say anything."""
    target: str
    """The address that it says it has dialled."""
    version: int
    """The newest version of the protocol that both ends speak."""
    credential: bytes
    """What it shows to prove who it is; empty: nothing. It is secret."""
    names: Sequence[str]
    """Those in its certificate; none if it has shown none."""
    address: str
    """Where it comes from, as gRPC names it."""

    def __repr__(self) -> str:
        return f"Partner({self.sender!r:.64}, {self.address})"


Connected = Collection[tuple[PeerInfo, float]]
"""Who is connected for calls at the moment, each with the time when he or she came, by the loop."""


class Caller(Protocol):
    """A partner that may not simply ask for everything."""

    def handler(self, method: str, body: bytes, usual: CallHandler) -> CallHandler:
        """What answers this call. Raises Refused.

        Args:
            usual: What answers it if this partner may do all that it asks for.
        """
        ...

    def still(self, method: str, body: bytes, answer: bytes) -> bytes:
        """What may leave of an answer, if the partner's rights have changed since it asked.

        Raises Refused: nothing of it may.
        """
        ...


class Authorizer(Protocol):
    """Says what partners may do, from the moment that they connect."""

    async def meet(self, partner: PeerInfo) -> None:
        """Find out who somebody is that has just connected. Raises Refused."""
        ...

    def caller(self, partner: PeerInfo) -> Caller | None:
        """What judges the partner's calls, as things stand now; None: it may ask for everything.

        Raises Refused: the partner has no business here, and is to be disconnected.
        """
        ...

    def own(self, partner: PeerInfo, connected: Connected) -> Mapping[str, CallHandler]:
        """Methods that are about who is connected, by their names, to answer them to this partner.
        They are looked for where no other handler has the name."""
        ...

    def listen(self, changed: Callable[[], None]) -> Callable[[], None]:
        """Call `changed` whenever partners are to be judged anew; what is returned ends that."""
        ...
