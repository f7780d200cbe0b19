"""The state that the connections of a Redis gateway share. Nothing is persisted."""

import asyncio
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import inf
from random import Random
from typing import Final

from labrpc.admission.slow_readers import SlowReaders
from labrpc.admission.time_slice import TimeSlice
from raft.histogram import Histogram
from shardkv.access.table import ANYBODY
from shardkv.access.tokens import Credential
from shardkv.common.limits import MIB
from shardkv.protocol.access import Identity
from shardkv.redis.accounts import Accounts, Peer, Store, StoreSession
from shardkv.redis.admission import GatewayAdmission
from shardkv.redis.store_client import StoreClient

CONNECTIONS_MAX: Final = 2_000
HELD_BYTES_MAX: Final = 256 * MIB
"""Maximum total size of the buffered requests of all connections."""
UNSENT_BYTES_MAX: Final = 256 * MIB
"""Total size of the unsent replies above which clients that do not read are disconnected."""
ERRORS: Final = frozenset(
    {"EXECABORT", "LOADING", "NOAUTH", "NOPERM", "NOSCRIPT", "OOM", "OUTCOMEUNKNOWN", "TRYAGAIN"}
    | {"WRONGPASS", "WRONGTYPE"}
)


class Gateway:
    """The state and statistics that all connections of a gateway share.

    Args:
        clock: Returns seconds since the epoch.
        scripts: Whether clients may run Lua scripts.

    Attributes:
        large_replies: The time for encoding and sending large replies.
        connections: The open connections by client ID.
        connections_vacated: Connections closed after their last reply. The acceptor resets it.
        commands: The number of commands started, by name.
        errors: The number of error replies, by error code.
        queued_bytes: The size of the commands queued after MULTI on all connections.
        latency: The time from the start of a command until its reply is sent.
    """

    def __init__(
        self, store: Store, clock: Callable[[], float], rng: Random, *, scripts: bool = True
    ) -> None:
        self.clock = clock
        self.timer = time.monotonic
        self.accounts = Accounts(store, clock, rng, asyncio.to_thread, scripts=scripts)
        self.admission = GatewayAdmission()
        self.large_replies = TimeSlice(lambda: self.timer(), wait_seconds_max=inf)
        self.slow_readers = SlowReaders(UNSENT_BYTES_MAX)
        self.connections: dict[int, Peer] = {}
        self.connections_made = 0
        self.connections_vacated = 0
        self.connections_refused = 0
        self.commands: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.latency = Histogram()
        self.held_bytes = 0
        self.queued_bytes = 0
        self.port = 0
        self.pid = os.getpid()
        self.run_id = rng.randbytes(20).hex()
        self._started_at = clock()
        self._at_reset: list[Counter[str]] = [Counter(), Counter(), Counter()]

    @property
    def uptime(self) -> float:
        """The gateway's uptime in seconds."""
        return self.clock() - self._started_at

    @property
    def is_overfull(self) -> bool:
        return self.held_bytes > HELD_BYTES_MAX

    @property
    def totals(self) -> Counter[str]:
        return Counter(
            total_connections_received=self.connections_made,
            rejected_connections=self.connections_refused,
            keyspace_hits=self.accounts.lookups.hits,
            keyspace_misses=self.accounts.lookups.misses,
        )

    def statistics(self) -> list[Counter[str]]:
        """Return by how much `totals`, `commands` and `errors` have grown since their reset."""
        counters = self.totals, self.commands, self.errors
        return [now - then for now, then in zip(counters, self._at_reset, strict=True)]

    def reset_statistics(self) -> None:
        """Reset `statistics`, but not the counters. They are metrics, which must not decrease."""
        self._at_reset = [self.totals, self.commands.copy(), self.errors.copy()]

    def count_error(self, data: bytes) -> None:
        """Count an error reply. Scripts can return any code, so unknown codes count as `ERR`."""
        word = data[1:16].partition(b" ")[0].decode("ascii", "replace")
        self.errors[word if word in ERRORS else "ERR"] += 1

    def register(self, connection: Peer) -> int:
        """Register a connection and return its client ID, or 0 if the gateway is full.

        At the limit, the oldest unauthenticated connection is evicted, so that unauthenticated
        clients cannot lock users out.
        """
        if len(self.connections) >= CONNECTIONS_MAX:
            unauthenticated = next(
                (each for each in self.connections.values() if each.needs_auth), None
            )
            self.connections_refused += 1
            if unauthenticated is None:
                return 0
            self.unregister(unauthenticated)
            unauthenticated.abort()
        self.connections_made += 1
        self.connections[self.connections_made] = connection
        return self.connections_made

    def unregister(self, connection: Peer) -> None:
        self.connections.pop(connection.id, None)


class NoAuthStore:
    """Adapter for a store without users, such as an embedded one. The caller closes the store."""

    def __init__(self, kv: StoreClient) -> None:
        self._kv = kv

    @asynccontextmanager
    async def open_session(
        self, credential: Credential
    ) -> AsyncIterator[tuple[StoreSession, Identity]]:
        yield StoreSession(self._kv, self._fetch_identity), await self._fetch_identity(False)

    async def _fetch_identity(self, is_used: bool) -> Identity:
        return Identity(ANYBODY, 1, (), ())

    async def salt(self) -> bytes:
        return b""
