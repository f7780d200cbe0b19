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

from shardkv.errors import ShardKVError, TooManyLogins, WrongLogin
from shardkv.util.text import one_line

FOLD_SECONDS: Final = 60.0
KINDS_MAX: Final = 1024
"""Maximum number of events aggregated separately. Others are grouped by type and endpoint."""
TEXT_CHARACTERS_MAX: Final = 2048
OK: Final = "ok"
MANY: Final = "*"

Event = Literal["login", "refusal", "change", "backup"]
Door = Literal["clients", "peers", "grpc", "http"]
"""An endpoint: the native protocol on the client or peer port, typed gRPC, or HTTP."""
DOORS: Final[tuple[Door, ...]] = ("clients", "peers", "grpc", "http")


class AuditEvent(NamedTuple):
    """The caller and the action of an audited request."""

    user: str
    """The user name, or "" if no user has the name that was presented."""
    address: str
    """The caller's address without the port, which differs for each connection."""
    door: Door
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
        self._write, self._when = write, when
        self._folded: dict[tuple[Event, AuditEvent], _SuppressedEvents] = {}
        self.refusals: Counter[Door] = Counter()

    def login(self, audit_event: AuditEvent) -> None:
        self._fold("login", audit_event, OK)

    def refusal(self, audit_event: AuditEvent, why: str) -> None:
        self.refusals[audit_event.door] += 1
        self._fold("refusal", audit_event, why)

    def refused(self, audit_event: AuditEvent, error: ShardKVError) -> None:
        """Record a rejection caused by `error`."""
        if isinstance(error, WrongLogin | TooManyLogins):
            audit_event = audit_event._replace(user=error.known_name, what="login")
        # The message of `TooManyLogins` contains the name as it was typed.
        why = "too many wrong passwords" if isinstance(error, TooManyLogins) else str(error)
        self.refusal(audit_event, why)

    def done(self, event: Event, audit_event: AuditEvent, outcome: str) -> None:
        """Record an operator action. These are never aggregated."""
        self._line(event, audit_event, outcome, 1)

    def close(self) -> None:
        """Write out the pending aggregated events."""
        for kind, folded in self._folded.items():
            folded.timer.cancel()
            if folded.count:
                self._line(*kind, folded.outcome, folded.count)
        self._folded.clear()

    def _fold(self, event: Event, audit_event: AuditEvent, outcome: str) -> None:
        if self._write is None:
            return
        folded = self._folded.get((event, audit_event))
        if folded is None and len(self._folded) >= KINDS_MAX:
            audit_event = AuditEvent(MANY, MANY, audit_event.door, MANY)
            folded = self._folded.get((event, audit_event))
        if folded is None:
            self._begin(event, audit_event, outcome, 1)
        else:
            folded.count, folded.outcome = folded.count + 1, outcome

    def _begin(self, event: Event, audit_event: AuditEvent, outcome: str, count: int) -> None:
        self._line(event, audit_event, outcome, count)
        timer = asyncio.get_running_loop().call_later(FOLD_SECONDS, self._end, event, audit_event)
        self._folded[event, audit_event] = _SuppressedEvents(timer)

    def _end(self, event: Event, audit_event: AuditEvent) -> None:
        folded = self._folded.pop((event, audit_event))
        if folded.count:
            self._begin(event, audit_event, folded.outcome, folded.count)

    def _line(self, event: Event, audit_event: AuditEvent, outcome: str, count: int) -> None:
        if self._write is not None:
            self._write(format_audit_line(self._when(), event, audit_event, outcome, count))


def format_audit_line(
    time: str, event: str, audit_event: AuditEvent | None, outcome: str, count: int
) -> bytes:
    """Format a log line as escaped ASCII, so that no field can forge another line."""
    facts = {**(audit_event._asdict() if audit_event is not None else {}), "outcome": outcome}
    texts = {name: one_line(text, TEXT_CHARACTERS_MAX) for name, text in facts.items()}
    return json.dumps({"time": time, "event": event, **texts, "count": count}).encode() + b"\n"
