"""The state that all request engines of one client share.

A client has separate engines (`Operations` or a subclass) for plain operations, TTLs, transactions
and two-phase commit. Each has its own queues and links, so that a backlog in one never delays the
others. State that describes the client as a whole exists only once, and is kept here. The engines
also share their sessions (`Operations.sibling_engine`).
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from random import Random
from typing import Final, Protocol

from labrpc.transport import Transport
from shardkv.client.engine.cluster_view import ClusterView
from shardkv.client.engine.leaders import Leaders
from shardkv.client.engine.operation import Pending
from shardkv.errors import Overloaded

OPERATIONS_MAX: Final = 16_384
"""The number of operations that one client may have in flight. The next one is rejected."""
OPERATIONS_BYTES_MAX: Final = 64 * 1024 * 1024
"""The total size of the operations that one client may have in flight."""
TICKET_RANDOM_BITS: Final = 18


class Budget:
    """Counts the operations in flight and their bytes."""

    def __init__(self) -> None:
        self.operations = 0
        self.size = 0

    def has_capacity(self, size: int) -> bool:
        """Return whether one more operation of this size is within the limits."""
        return self.operations < OPERATIONS_MAX and self.size + size <= OPERATIONS_BYTES_MAX

    def overloaded_error(self) -> Overloaded:
        """Return the error for an operation that does not fit."""
        return Overloaded(
            f"this client has {self.operations} operations ({self.size} bytes) in flight; the "
            f"limits are {OPERATIONS_MAX} operations and {OPERATIONS_BYTES_MAX} bytes"
        )


class Tracer(Protocol):
    """Records a client span for each operation. `tracing.py` has the implementation."""

    def span(self, pending: Pending, contexts: dict[Pending, str]) -> AbstractContextManager[None]:
        """Return a span, which keeps its entry in `SharedState.contexts` while it is open."""
        ...


class SharedState:
    """One client's cluster view, known leaders, in-flight budget and tracing hook."""

    def __init__(
        self,
        view: ClusterView,
        tracer: Tracer | None,
        first_seq: Callable[[], int],
        rng: Random,
    ) -> None:
        self.view = view
        self._rng = rng
        self.wall_clock: Callable[[], float] = asyncio.get_running_loop().time
        """Returns seconds on a clock that roughly agrees with those of the other clients."""
        self.first_seq = first_seq
        """Returns the first sequence number of a new session."""
        self.leaders = Leaders(view.members, view.refresh)
        self.budget = Budget()
        self.lock_polls = 0
        """The number of long polls in flight for positions in lock queues."""
        self.may_shed = True
        """Whether operations may fail early. A node's own client has only admitted ones."""
        self.tracer = tracer
        self.new_transport: Callable[[], Transport] | None = None
        """Creates a transport with its own connections, or is None if the client cannot."""
        self.contexts: dict[Pending, str] = {}
        """The W3C `traceparent` of each operation that has a span, or "" if it is not sampled."""
        self.storage_alarm: Callable[[], str] = lambda: ""
        """Returns the damage for which an embedded store rejects writes, if there is any."""
        self.endpoints: Sequence[str] = ()
        """The addresses or the directory that the client was given. An embedded store has none."""
        self.failure = ""
        """Why the client has stopped, or "" if it is running or the program closed it."""

    def new_ticket(self) -> int:
        """Return a number that orders transactions by their start, and rarely repeats."""
        milliseconds = max(1, int(self.wall_clock() * 1000))
        return (milliseconds << TICKET_RANDOM_BITS) + self._rng.getrandbits(TICKET_RANDOM_BITS)

    def describe_close(self, outcome: str) -> str:
        """Return the error message for an operation that ends because the client is closing."""
        if self.failure:
            return f"{outcome}: {self.failure}"
        return f"the client was closed: {outcome}"
