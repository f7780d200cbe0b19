"""Applies admission control (`labrpc/admission/`) to the commands of a Redis gateway.

A connection takes *turns*. In one turn it starts one command or batch, so a pipeline pays
for admission once. A connection that must wait leaves its commands in its own queue, which keeps
their order and eventually pauses reading.

Redis commands carry no deadline, and most clients treat an error as fatal (`outages.py`). A command
therefore waits until it can run or its client gives up. Only increments and appends are rejected,
because they must be answered before their client resends them.

Waiting costs the gateway as much CPU time as running a simple command. The limit therefore holds
commands back only while clients time out. Until then, it only keeps new
connections away during a flood (`labrpc/admission/acceptor.py`).

Invariant: **a command is rejected or dropped here only before it has started.**
"""

import asyncio
import re
from collections import Counter
from collections.abc import Sequence
from math import inf
from typing import Final, Protocol
from zlib import crc32

from labrpc.admission.control import AdmissionControl, Workload
from labrpc.admission.limit import HARMFUL_SECONDS
from labrpc.admission.pending_connections import CLASSES
from labrpc.admission.queue import PRESSURE_SECONDS, UNCONDITIONAL, AdmissionQueue, Ticket
from labrpc.calls import UNKNOWN_CALLER, Caller
from shardkv.common.limits import BYTES_PER_COST
from shardkv.errors import Overloaded
from shardkv.redis.commands.blocking import can_block
from shardkv.redis.commands.table import COMMANDS, SCRIPTS
from shardkv.redis.keyspace_commands import FLUSH_COMMANDS, KEYSPACE_COMMANDS, ONE_PAGE_COMMANDS
from shardkv.redis.outages import ACCUMULATING, OUTAGE_SECONDS

ACCUMULATING_WAIT_SECONDS: Final = 0.5
"""How long an increment or append waits. Clients allow a second beyond the gateway's timeout."""
TRANSACTIONS: Final = frozenset({"exec", *SCRIPTS})
TRANSACTION_COST: Final = 4
"""Even a small transaction takes the gateway this many more times the work of a `SET`."""

_NAMESPACE: Final = re.compile(rb"[^0-9]{0,64}[:/]")


def class_of_key(key: bytes) -> int:
    """Hash a prefix such as `cache:user:`. Programs that share an address rarely share one."""
    found = _NAMESPACE.match(key)
    return crc32(found[0]) % CLASSES if found else 0


class GatewayAdmission:
    """The admission queues of a gateway.

    Attributes:
        rejected: The number of commands and new connections that were not served, by reason.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.control = AdmissionControl()
        queues = self.control.new_interface()
        self.reads = queues[Workload.READS]
        self.writes = queues[Workload.WRITES]
        self.scans = queues[Workload.SCANS]
        self.reports = queues[Workload.REPORTS]
        self.rejected = Counter(overloaded=0, expired=0)
        self._abandoned_at = -inf

    @property
    def is_losing_clients(self) -> bool:
        """Whether clients are giving up, which tells overload from a burst."""
        return self.loop.time() - self._abandoned_at < PRESSURE_SECONDS

    def record_abandoned(self) -> None:
        self.rejected["expired"] += 1
        self._abandoned_at = self.loop.time()

    def queue_for(self, words: Sequence[bytes], *, in_multi: bool) -> AdmissionQueue | None:
        """Return a command's queue, or None if it neither waits nor is measured.

        Those are the commands that the gateway answers itself, and those whose duration does not
        depend on the load: blocking commands, subscriptions and logins.
        """
        name = _name_of(words)
        if in_multi:
            return self.writes if name == "exec" else None
        command = COMMANDS.get(name)
        if command is None or can_block(name, words):
            return self._queue_without_keys(name, words)
        return self.reads if command.flags == "readonly" else self.writes

    def _queue_without_keys(self, name: str, words: Sequence[bytes]) -> AdmissionQueue | None:
        if name in ONE_PAGE_COMMANDS:
            return self.scans
        if name in KEYSPACE_COMMANDS or (name == "info" and b"keyspace" in map(bytes.lower, words)):
            return self.reports
        return self.reads if name == "watch" else None

    def needs_client(self, words: Sequence[bytes]) -> bool:
        """Return whether a command is too costly to wait for a client that may have left."""
        name = _name_of(words)
        return name not in FLUSH_COMMANDS and self._queue_without_keys(name, words) in (
            self.scans,
            self.reports,
        )


class PendingReply(Protocol):
    data: bytes | None


class TurnOwner(Protocol):
    """The connection whose commands take turns."""

    def identity(self) -> object:
        """Return what tells this client from others, whichever connection it uses."""

    def process_requests(self) -> None: ...

    def reject_next(self, error: Overloaded, *, disconnect: bool) -> None: ...


class Turns:
    """The turns of one connection.

    Attributes:
        running: The tickets of the turns in flight, each with the reply that ends its turn.
        waiting: The task that waits for the next turn.
    """

    def __init__(self, admission: GatewayAdmission, owner: TurnOwner) -> None:
        self.running: list[tuple[PendingReply, AdmissionQueue, Ticket]] = []
        self.waiting: asyncio.Task[None] | None = None
        self._admission = admission
        self._owner = owner
        self._queue = admission.writes
        self._ticket: Ticket | None = None  # Set between `begin` or a wait, and `end`.

    def try_begin(self, queue: AdmissionQueue, cost: int) -> bool:
        """Begin a turn, if that needs no wait."""
        if self._ticket is None:
            self._queue = queue
            self._ticket = queue.try_admit(cost, UNKNOWN_CALLER) or queue.try_exceed(cost)
        return self._ticket is not None

    def begin(self, queue: AdmissionQueue, words: Sequence[bytes]) -> bool:
        """Begin a turn and return True, or have the owner process its requests after a wait."""
        if self.waiting is not None:
            return False
        cost = 1 + sum(map(len, words)) // BYTES_PER_COST
        if _name_of(words) in TRANSACTIONS:
            cost += TRANSACTION_COST
        if self.try_begin(queue, cost):
            return True
        self.waiting = asyncio.ensure_future(self._wait(cost, words))
        return False

    def end(self, last: PendingReply | None, commands: int = 1) -> None:
        """Stop starting commands. The turn runs until `last`, if it has started any, is ready."""
        queue = self._queue
        ticket = self._ticket
        self._ticket = None
        if ticket is None:
            return
        if last is None:
            queue.discard(ticket)
            return
        self.running.append((last, queue, ticket))
        if commands > 1 and (rest := queue.try_admit((commands - 1) * ticket.cost, UNCONDITIONAL)):
            self.running.append((last, queue, rest))

    def release_finished(self) -> None:
        running = self.running
        while running and running[0][0].data is not None:
            _, queue, ticket = running.pop(0)
            now = self._admission.loop.time()
            # Such a command has waited out an outage, or is large. Others must not wait for that.
            if now - ticket.started_at > HARMFUL_SECONDS:
                queue.discard(ticket)
            else:
                queue.release(ticket)

    def discard_running(self) -> None:
        """Stop measuring, because the replies now depend on the client or will never come."""
        while self.running:
            _, queue, ticket = self.running.pop()
            queue.discard(ticket)

    def record_timeout(self) -> None:
        """Record that the client has given up, which reveals the deadline of its commands."""
        if self.waiting is not None:
            self._admission.record_abandoned()
        now = self._admission.loop.time()
        while self.running and now - self.running[-1][2].started_at <= HARMFUL_SECONDS:
            _, queue, ticket = self.running.pop()
            queue.release_timed_out(ticket)

    def cancel_wait(self) -> None:
        if self.waiting is not None:
            self.waiting.cancel()
            self.waiting = None

    async def _wait(self, cost: int, words: Sequence[bytes]) -> None:
        admission, queue = self._admission, self._queue
        now = admission.loop.time()
        # Connections do not identify clients, because a pool opens one per concurrent command.
        source = self._owner.identity(), class_of_key(words[1] if words[1:] else b"")
        is_accumulating = _name_of(words) in ACCUMULATING
        seconds = ACCUMULATING_WAIT_SECONDS if is_accumulating else OUTAGE_SECONDS
        caller = Caller(source, now + seconds)
        ticket = queue.try_admit(cost, caller) or await queue.wait(cost, caller)
        if ticket is None and is_accumulating and not admission.is_losing_clients:
            ticket = queue.try_admit(cost, UNCONDITIONAL)  # A mere burst must succeed.
        self.waiting, self._ticket = None, ticket
        if ticket is None:
            admission.rejected["overloaded"] += 1
            text = "the gateway is overloaded, and this attempt had no effect"
            error = Overloaded(text, round(queue.retry_seconds, 1))
            self._owner.reject_next(error, disconnect=not is_accumulating)
        self._owner.process_requests()
        self.end(None)  # The owner cannot use its turn if the client has stopped reading.


def _name_of(words: Sequence[bytes]) -> str:
    return words[0].decode("utf-8", "replace").lower()
