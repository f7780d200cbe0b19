"""The audit log: logins, rejections and operator actions, as one JSON object per line.

    {"time": ..., "event": "refusal", "user": "web", "address": "10.0.0.7", "door": "http",
     "what": "PUT /kv/{key}", "outcome": "user web may not write 'billing/7'; ...", "count": 1}

Key reads and writes are not logged. Logins and rejections can arrive in floods, so identical ones
are aggregated. The first is written immediately, and the rest as one line per minute with their
count and the last outcome. An attacker therefore cannot quickly push other events out of the file.

*The log contains no secrets.* A line never includes a header, body or credential. Unknown user
names are omitted, because people sometimes type their password into the name field.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from shardkv.errors import InvalidCredentials, ShardKVError, TooManyLogins
from shardkv.util.text import one_line

AGGREGATION_SECONDS: Final = 60.0
KINDS_MAX: Final = 1024
"""Maximum number of events aggregated separately. Others are grouped by type and endpoint."""
TEXT_CHARACTERS_MAX: Final = 2048
OK: Final = "ok"
MANY: Final = "*"

Event = Literal["login", "refusal", "change", "backup"]
AuditEndpoint = Literal["clients", "peers", "grpc", "http"]
"""An endpoint: the native protocol on the client or peer port, typed gRPC, or HTTP."""
AUDIT_ENDPOINTS: Final[tuple[AuditEndpoint, ...]] = ("clients", "peers", "grpc", "http")


class AuditEvent(NamedTuple):
    """The caller and the action of an audited request."""

    user: str
    """The user name, or "" if no user has the name that was presented."""
    address: str
    """The caller's address without the port, which differs for each connection."""
    door: AuditEndpoint
    what: str


@dataclass(slots=True)
class _SuppressedEvents:
    """The repetitions of an event since its last line was written."""

    timer: asyncio.TimerHandle
    count: int = 0
    outcome: str = ""


class AuditLog:
    """The audit log, shared by all endpoints of a node.

    Args:
        write: Queues a line for writing without blocking. If None, rejections are only counted.
        when: Returns the current time as text.
    """

    def __init__(
        self, write: Callable[[bytes], None] | None = None, when: Callable[[], str] = str
    ) -> None:
        self._write = write
        self._timestamp = when
        self._suppressed: dict[tuple[Event, AuditEvent], _SuppressedEvents] = {}
        self.refusals: Counter[AuditEndpoint] = Counter()

    def record_login(self, audit_event: AuditEvent) -> None:
        self._aggregate("login", audit_event, OK)

    def record_rejection(self, audit_event: AuditEvent, why: str) -> None:
        self.refusals[audit_event.door] += 1
        self._aggregate("refusal", audit_event, why)

    def record_error(self, audit_event: AuditEvent, error: ShardKVError) -> None:
        """Record a rejection caused by `error`."""
        if isinstance(error, InvalidCredentials | TooManyLogins):
            audit_event = audit_event._replace(user=error.known_name, what="login")
        # The message of `TooManyLogins` contains the name as it was typed.
        why = "too many wrong passwords" if isinstance(error, TooManyLogins) else str(error)
        self.record_rejection(audit_event, why)

    def done(self, event: Event, audit_event: AuditEvent, outcome: str) -> None:
        """Record an operator action. These are never aggregated."""
        self._write_line(event, audit_event, outcome, 1)

    def close(self) -> None:
        """Write out the pending aggregated events."""
        for kind, suppressed in self._suppressed.items():
            suppressed.timer.cancel()
            if suppressed.count:
                self._write_line(*kind, suppressed.outcome, suppressed.count)
        self._suppressed.clear()

    def _aggregate(self, event: Event, audit_event: AuditEvent, outcome: str) -> None:
        if self._write is None:
            return
        suppressed = self._suppressed.get((event, audit_event))
        if suppressed is None and len(self._suppressed) >= KINDS_MAX:
            audit_event = AuditEvent(MANY, MANY, audit_event.door, MANY)
            suppressed = self._suppressed.get((event, audit_event))
        if suppressed is None:
            self._start_window(event, audit_event, outcome, 1)
        else:
            suppressed.count, suppressed.outcome = suppressed.count + 1, outcome

    def _start_window(
        self, event: Event, audit_event: AuditEvent, outcome: str, count: int
    ) -> None:
        self._write_line(event, audit_event, outcome, count)
        timer = asyncio.get_running_loop().call_later(
            AGGREGATION_SECONDS, self._end_window, event, audit_event
        )
        self._suppressed[event, audit_event] = _SuppressedEvents(timer)

    def _end_window(self, event: Event, audit_event: AuditEvent) -> None:
        suppressed = self._suppressed.pop((event, audit_event))
        if suppressed.count:
            self._start_window(event, audit_event, suppressed.outcome, suppressed.count)

    def _write_line(self, event: Event, audit_event: AuditEvent, outcome: str, count: int) -> None:
        if self._write is not None:
            self._write(format_audit_line(self._timestamp(), event, audit_event, outcome, count))


def format_audit_line(
    time: str, event: str, audit_event: AuditEvent | None, outcome: str, count: int
) -> bytes:
    """Format a log line as escaped ASCII, so that no field can forge another line."""
    details = {**(audit_event._asdict() if audit_event is not None else {}), "outcome": outcome}
    texts = {name: one_line(text, TEXT_CHARACTERS_MAX) for name, text in details.items()}
    return json.dumps({"time": time, "event": event, **texts, "count": count}).encode() + b"\n"
