"""Applies admission control (`labrpc/admission/`) to the unary calls of the typed service.

A call that cannot start is held until shortly before its deadline, instead of being rejected at
once. It occupies one of its connection's HTTP/2 streams meanwhile, so a client that retries without
a pause still sends only one call per stream and timeout.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from labrpc.admission.control import AdmissionControl
from labrpc.admission.limit import FOR_FRAMES
from labrpc.admission.loop_lag import LoopLag
from labrpc.admission.queue import PRESSURE_SECONDS, AdmissionQueue, Ticket
from labrpc.calls import Caller
from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.large_fields import large_field
from labrpc.grpc.server.connections import PortConnections
from labrpc.grpc.server.flood_guard import FloodGuard
from labrpc.limits import BODY_BYTES_MAX

CHECKS_MAX: Final = 128
"""How many checks are examined. A call with more already has a high cost because of its size."""
_CHECK_TAG: Final = large_field(kv.TransactRequest.CHECKS_FIELD_NUMBER, 0)[:1]
_RANGE_TAG: Final = large_field(kv.Check.RANGE_FIELD_NUMBER, 0)[:1]
_LENGTH_BYTES_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class AdmissionHooks:
    """What the typed service shares with the other interfaces of its process."""

    control: AdmissionControl = field(default_factory=AdmissionControl)
    count_rejected: Callable[[str], None] = lambda reason: None
    """Counts one call as "overloaded" or "expired"."""
    bytes_per_cost: int = BODY_BYTES_MAX
    """This much of a request counts as one more operation."""


class KvAdmission:
    """The queues of one port. Each connection is one source."""

    def __init__(self, hooks: AdmissionHooks, connections: PortConnections) -> None:
        self.queues = hooks.control.new_interface(FOR_FRAMES)
        self.guard = FloodGuard(connections, LoopLag().is_lagging)
        self.bytes_per_cost = hooks.bytes_per_cost
        self._count_rejected = hooks.count_rejected

    async def wait(self, queue: AdmissionQueue, cost: int, peer: str, deadline: float) -> Ticket:
        """Wait after `try_admit` has failed. Return a ticket, or raise `Refused`."""
        self.guard.begin_wait(peer)
        try:
            ticket = await queue.wait(cost, Caller(peer, deadline))
        except asyncio.CancelledError:
            self.record_expired(peer)
            raise
        finally:
            self.guard.end_wait(peer)
        if ticket is None:
            self.record_overloaded(peer)
            await asyncio.sleep(min(deadline - asyncio.get_running_loop().time(), PRESSURE_SECONDS))
            raise overloaded_error(queue.retry_seconds)
        return ticket

    def record_overloaded(self, peer: str) -> None:
        self._count_rejected("overloaded")
        self.guard.record_waste(peer)

    def record_expired(self, peer: str | None) -> None:
        """Record a call whose caller gave up before it started. Its peer may be unknown."""
        self._count_rejected("expired")
        self.guard.record_waste(peer)


def overloaded_error(retry_seconds: float) -> Refused:
    # The call may be the retry of a write that was applied, so the text speaks only of the attempt.
    refusal = Refused(
        "RESOURCE_EXHAUSTED",
        f"the node is overloaded, and this attempt had no effect; retry in {retry_seconds:.1f} s",
    )
    refusal.retry_seconds = retry_seconds
    return refusal


def checks_range(raw: bytes) -> bool:
    """Return whether an encoded `TransactRequest` has a range check. It may be malformed.

    Decoding a large request can take tens of milliseconds, so it must wait for admission.
    Protobuf's encoders write the fields in order and omit the empty `key` of a range check. The
    answer only chooses a queue, so a call that is encoded differently still gets the right result.
    """
    at = 0
    for _ in range(CHECKS_MAX):
        if not raw.startswith(_CHECK_TAG, at):
            return False
        at += 1
        size = 0
        for place, byte in enumerate(raw[at : at + _LENGTH_BYTES_MAX]):
            size |= (byte & 0x7F) << 7 * place
            at += 1
            if byte <= 0x7F:
                break
        if raw.startswith(_RANGE_TAG, at, at + size):
            return True
        at += size
    return False
