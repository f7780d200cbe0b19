"""Writes down who has logged in, who was refused, and what operators did: one JSON object a line.

    {"time": ..., "event": "refusal", "user": "web", "address": "10.0.0.7", "door": "http",
     "what": "PUT /kv/{key}", "outcome": "user web may not write 'billing/7'; ...", "count": 1}

Reads and writes of keys are not written down. Logins and refusals come in floods, so those that
are alike are folded: the first is written at once, and the others as one line a minute, with their
count and the outcome of the last. So a stranger cannot push the rest out of the file in a moment.

*No secret gets here.* A line has no header, body or credential. A name that no user has is left
out, since people type their password where the name belongs.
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
"""So many kinds of lines are folded apart. Further ones are folded by their event and door."""
TEXT_CHARACTERS_MAX: Final = 2048
OK: Final = "ok"
MANY: Final = "*"

Event = Literal["login", "refusal", "change", "backup"]
Door = Literal["clients", "peers", "grpc", "http"]
"""Our own protocol at either port, typed gRPC, and HTTP."""
DOORS: Final[tuple[Door, ...]] = ("clients", "peers", "grpc", "http")


class AuditEvent(NamedTuple):
    """Who has asked for what."""

    user: str
    """Empty: nobody has the name that was shown."""
    address: str
    """Without the port, which differs with each connection."""
    door: Door
    what: str


@dataclass(slots=True)
class _SuppressedEvents:
    """What was alike since the last line of its kind."""

    timer: asyncio.TimerHandle
    count: int = 0
    outcome: str = ""


class AuditLog:
    """One for all doors of a node.

    Args:
        write: Has a line written, and does not wait for that; None: refusals are only counted.
        when: The time, as text.
    """

    def __init__(
        self, write: Callable[[bytes], None] | None = None, when: Callable[[], str] = str
    ) -> None:
        self._write, self._when = write, when
        self._folded: dict[tuple[Event, AuditEvent], _SuppressedEvents] = {}
        self.refusals: Counter[Door] = Counter()

    def login(self, deed: AuditEvent) -> None:
        self._fold("login", deed, OK)

    def refusal(self, deed: AuditEvent, why: str) -> None:
        self.refusals[deed.door] += 1
        self._fold("refusal", deed, why)

    def refused(self, deed: AuditEvent, error: ShardKVError) -> None:
        """A refusal by the error that says why."""
        if isinstance(error, WrongLogin | TooManyLogins):
            deed = deed._replace(user=error.known_name, what="login")
        # The text of that one has the name as it was typed.
        why = "too many wrong passwords" if isinstance(error, TooManyLogins) else str(error)
        self.refusal(deed, why)

    def done(self, event: Event, deed: AuditEvent, outcome: str) -> None:
        """What an operator did. It is never folded."""
        self._line(event, deed, outcome, 1)

    def close(self) -> None:
        """Write what is counted so far."""
        for kind, folded in self._folded.items():
            folded.timer.cancel()
            if folded.count:
                self._line(*kind, folded.outcome, folded.count)
        self._folded.clear()

    def _fold(self, event: Event, deed: AuditEvent, outcome: str) -> None:
        if self._write is None:
            return
        folded = self._folded.get((event, deed))
        if folded is None and len(self._folded) >= KINDS_MAX:
            deed = AuditEvent(MANY, MANY, deed.door, MANY)
            folded = self._folded.get((event, deed))
        if folded is None:
            self._begin(event, deed, outcome, 1)
        else:
            folded.count, folded.outcome = folded.count + 1, outcome

    def _begin(self, event: Event, deed: AuditEvent, outcome: str, count: int) -> None:
        self._line(event, deed, outcome, count)
        timer = asyncio.get_running_loop().call_later(FOLD_SECONDS, self._end, event, deed)
        self._folded[event, deed] = _SuppressedEvents(timer)

    def _end(self, event: Event, deed: AuditEvent) -> None:
        folded = self._folded.pop((event, deed))
        if folded.count:
            self._begin(event, deed, folded.outcome, folded.count)

    def _line(self, event: Event, deed: AuditEvent, outcome: str, count: int) -> None:
        if self._write is not None:
            self._write(format_audit_line(self._when(), event, deed, outcome, count))


def format_audit_line(
    time: str, event: str, deed: AuditEvent | None, outcome: str, count: int
) -> bytes:
    """A line of the file. It is plain ASCII, so nothing in it can forge another."""
    facts = {**(deed._asdict() if deed is not None else {}), "outcome": outcome}
    texts = {name: one_line(text, TEXT_CHARACTERS_MAX) for name, text in facts.items()}
    return json.dumps({"time": time, "event": event, **texts, "count": count}).encode() + b"\n"
