"""Detects that a client's cluster has been replaced by an incompatible one.

A node rejects the handshake of a client with another cluster ID or protocol version. One rejection
proves little, because an address can be reused by a node of another cluster. The rejection is
permanent only if it persists while no node of the client's own cluster responds.
"""

from collections.abc import Sequence
from typing import Final

from labrpc.errors import HandshakeRejected, Refused
from labrpc.transport import Address

MAJORITY_SECONDS: Final = 3.0
"""How long rejections by a majority of the endpoints must persist."""
MINORITY_SECONDS: Final = 30.0
"""How long rejections by fewer endpoints must persist. The others may just be restarting."""
EXPIRY_SECONDS: Final = 15.0
"""Observations are discarded after this long without an attempt."""


class RejectionTracker:
    """The outcome of the last attempt at each endpoint, since the cluster last responded."""

    def __init__(self) -> None:
        self._reasons: dict[Address, str] = {}  # An empty reason means that there was no response.
        self._first_at = 0.0
        self._last_at = 0.0

    def record_response(self) -> None:
        """Record that a node of the client's cluster responded."""
        self._reasons.clear()

    def record_no_response(self, endpoint: Address, now: float) -> None:
        """Record that an endpoint did not respond."""
        self._record(endpoint, "", now)

    def record_refusal(self, endpoint: Address, refusal: Refused, now: float) -> None:
        """Record a failed call, which may or may not be a rejected handshake."""
        if isinstance(refusal, HandshakeRejected):
            self._record(endpoint, f"{endpoint}: {refusal.message}", now)
        else:
            self.record_response()

    def permanent_reason(self, endpoints: Sequence[Address], now: float) -> str:
        """Return the reason if the client is rejected permanently, and "" otherwise."""
        if not all(endpoint in self._reasons for endpoint in endpoints):
            return ""
        reasons = [self._reasons[endpoint] for endpoint in endpoints if self._reasons[endpoint]]
        seconds = MAJORITY_SECONDS if 2 * len(reasons) > len(endpoints) else MINORITY_SECONDS
        return reasons[0] if reasons and now - self._first_at >= seconds else ""

    def _record(self, endpoint: Address, reason: str, now: float) -> None:
        if now - self._last_at > EXPIRY_SECONDS:
            self._reasons.clear()
        if not any(self._reasons.values()):
            self._first_at = now
        self._reasons[endpoint] = reason
        self._last_at = now
