"""Evidence that a caller's host cannot reach a port for direct connections.

A caller that misses an offer may only have been suspended or busy. A miss therefore counts only if
no connection from its host has arrived since the offer, and a host that has connected before must
miss several offers in a row.
"""

import math
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

RECENT_MISSES: Final = 3
RECENT_SECONDS: Final = 300.0
"""This many missed offers within this time suggest a blocked port rather than a stalled caller."""
HOSTS_MAX: Final = 4096


@dataclass
class _Host:
    connected_at: float = -math.inf
    missed_at: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT_MISSES))


class MissedOffers:
    """The outcomes of the offers of one port, for the hosts that most recently got one."""

    def __init__(self) -> None:
        self._hosts: dict[str, _Host] = {}

    def on_offered(self, host: str) -> None:
        self._hosts[host] = self._hosts.pop(host, _Host())
        if len(self._hosts) > HOSTS_MAX:
            del self._hosts[next(iter(self._hosts))]

    def on_connected(self, host: str, now: float) -> None:
        if host in self._hosts:
            self._hosts[host] = _Host(now)

    def on_missed(self, host: str, offered_at: float) -> None:
        if (known := self._hosts.get(host)) is not None and known.connected_at < offered_at:
            known.missed_at.append(offered_at)

    def blocked_hosts(self, on_grpc: Collection[str], now: float) -> list[str]:
        """Return the hosts that cannot reach the port, given those that have a stream on gRPC."""
        blocked = []
        for host, known in self._hosts.items():
            if len(known.missed_at) == RECENT_MISSES:
                if host in on_grpc or known.missed_at[0] >= now - RECENT_SECONDS:
                    blocked.append(host)
            elif known.missed_at and known.connected_at == -math.inf and host in on_grpc:
                blocked.append(host)
        return sorted(blocked)
