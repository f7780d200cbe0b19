"""Recording of a run's events for visualization.

This module performs no I/O and reads no clock. Callers report each event with its time.

A run has *servers*, which are up or down and may be partitioned, and *groups*. In each group, a
server has a role, a term and a log, applies committed entries, and sends messages. Reports of an
unchanged state are not stored.

Roles and crashes are kept for the whole run. Messages and log changes are too numerous, so only the
most recent ones are kept, together with the contents of each log at the start of that period.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import IntEnum
from operator import eq
from typing import Any, Final, NamedTuple

MESSAGES_MAX: Final = 3_000
"""The maximum number of appends and snapshots kept. Vote requests have their own equal limit."""
CHANGES_MAX: Final = 6_000
"""The maximum number of log changes kept per group, and likewise of applied index changes."""
NOTES_MAX: Final = 2_000
OPERATIONS_MAX: Final = 1_500
TEXT_MAX: Final = 24
ANSWERED_MIN: Final = 8
LAG_MIN: Final = 20
TICKS: Final = 10_000
"""Ticks per second. A document stores times as integer multiples of 0.1 ms."""

RECORDER: ContextVar["Recorder | None"] = ContextVar("recorder", default=None)
"""The recorder for runs that start in this context, or None if they are not recorded."""


class Role(IntEnum):
    """The role of a server in a group."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2


class ProcessState(IntEnum):
    """The state of a server's process."""

    DOWN = 0
    RUNNING = 1
    PAUSED = 2


class Kind(IntEnum):
    """The type of a message."""

    VOTE = 0
    APPEND = 1
    SNAPSHOT = 2


class MessageResult(IntEnum):
    """The outcome of a message, as seen by its sender."""

    NO_REPLY = 0
    ANSWERED = 1
    GRANTED = 2
    REFUSED = 3


class Blame(IntEnum):
    """The role of an operation in a linearizability violation."""

    NONE = 0
    CONTRADICTS = 1
    """The operation is one of those that conflict."""
    UNPLACEABLE = 2
    """The operation cannot be placed in any order of the others."""


class Slot(NamedTuple):
    """A log entry: its term and an abbreviation of its command."""

    term: int
    text: str


@dataclass(slots=True)
class Message:
    """A message between two servers. `ended` is when the sender learned the outcome."""

    kind: Kind
    source: int
    target: int
    term: int
    began: float
    ended: float | None = None
    end: MessageResult = MessageResult.NO_REPLY


@dataclass(frozen=True, slots=True, kw_only=True)
class Span:
    """A client operation, from invocation to response."""

    client: str
    text: str
    began: float
    ended: float | None
    """None if there was no response."""
    blame: Blame = Blame.NONE


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A one-line description of a failure, with an optional hint."""

    text: str
    at: float | None = None
    """When it happened, or None if it has no specific time."""
    hint: str = ""
    source: str = ""
    """A reference for further reading."""
    group: str = ""


@dataclass(slots=True)
class _Log:
    """A log as last reported. `base` is the last index that is covered only by a snapshot."""

    base: int = 0
    slots: list[Slot] = field(default_factory=list)


class LaggingFollower(NamedTuple):
    """A follower that is not catching up, as returned by `Group.find_lagging`."""

    server: str
    leader: str
    answered: int
    """The number of the leader's messages in its current term that the follower replied to."""
    lag: int


class Group:
    """The recorded events of one Raft group."""

    def __init__(self, recorder: "Recorder", name: str) -> None:
        self.name = name
        self.leaders: dict[int, str] = {}
        """The first leader of each term."""
        self.double_leaders: list[tuple[float, int, str, str]] = []
        """(time, term, first leader, second leader) for each term that had two leaders."""
        self._recorder = recorder
        self._roles: list[tuple[float, int, Role, int]] = []
        self._role: dict[int, tuple[Role, int]] = {}
        self._logs: dict[int, _Log] = {}
        self._initial_logs: dict[int, _Log] = {}  # each log before the oldest retained change
        self._changes: deque[tuple[float, int, int, int, list[Slot]]] = deque()
        self._applied: dict[int, int] = {}
        self._applied_before: dict[int, int] = {}
        self._applies: deque[tuple[float, int, int]] = deque()
        self._votes: deque[Message] = deque(maxlen=MESSAGES_MAX)
        self._messages: deque[Message] = deque(maxlen=MESSAGES_MAX)

    def record_role(self, at: float, server: str, role: Role, term: int) -> None:
        who = self._recorder.number(server)
        if self._role.get(who) == (role, term) or self._recorder.finished:
            return
        self._role[who] = (role, term)
        change = (self._recorder.elapsed(at), who, role, term)
        if self._roles and self._roles[-1][:2] == change[:2]:
            self._roles[-1] = change  # a state that lasted no time cannot be displayed
        else:
            self._roles.append(change)
        if role is Role.LEADER:
            first = self.leaders.setdefault(term, server)
            if first != server:
                self.double_leaders.append((self._recorder.elapsed(at), term, first, server))

    def role_of(self, server: str) -> tuple[Role, int]:
        """Return the last reported role and term of a server."""
        return self._role.get(self._recorder.number(server), (Role.FOLLOWER, 0))

    def record_log(
        self, at: float, server: str, base: int, first: int, slots: Sequence[Slot]
    ) -> None:
        """Record that a server's log now ends with `slots`, starting at index `first`.

        Args:
            base: The last index that is covered only by a snapshot.
            first: At least `base + 1`. Earlier entries are unchanged.
        """
        if self._recorder.finished:
            return
        who = self._recorder.number(server)
        _apply_change(self._logs.setdefault(who, _Log()), base, first, slots)
        self._changes.append((self._recorder.elapsed(at), who, base, first, list(slots)))
        if len(self._changes) > CHANGES_MAX:
            _, old, old_base, old_first, old_slots = self._changes.popleft()
            _apply_change(
                self._initial_logs.setdefault(old, _Log()), old_base, old_first, old_slots
            )

    def log_of(self, server: str) -> tuple[int, Sequence[Slot]]:
        """Return the base of a server's log and the entries after it, as last reported."""
        log = self._logs.setdefault(self._recorder.number(server), _Log())
        return log.base, log.slots

    def record_applied(self, at: float, server: str, index: int) -> None:
        """Record a server's applied index, which is 0 after a restart."""
        who = self._recorder.number(server)
        if self._applied.get(who, 0) == index or self._recorder.finished:
            return
        self._applied[who] = index
        self._applies.append((self._recorder.elapsed(at), who, index))
        if len(self._applies) > CHANGES_MAX:
            _, old, before = self._applies.popleft()
            self._applied_before[old] = before

    def candidates_since(self, since: float) -> dict[int, set[int]]:
        """Return, by term, the servers that have requested votes since the given time."""
        found: dict[int, set[int]] = {}
        for vote in self._votes:
            if vote.began >= since:
                found.setdefault(vote.term, set()).add(vote.source)
        return found

    def find_lagging(self) -> "LaggingFollower | None":
        """Return a running follower that replies to the leader but still lacks much of its log."""
        leading = [(term, who) for who, (role, term) in self._role.items() if role is Role.LEADER]
        if not leading:
            return None
        term, leader = max(leading)
        held = self._logs.get(leader, _Log())
        found = []
        for who, log in self._logs.items():
            answered = sum(
                (one.source, one.target, one.term) == (leader, who, term) and bool(one.end)
                for one in self._messages
            )
            # compare from the later of the two bases
            same = sum(map(eq, _slots_after(held, log.base), log.slots, strict=False))
            lag = held.base + len(held.slots) - log.base - same
            if who != leader and self._recorder.is_running(who) and answered >= ANSWERED_MIN:
                found.append((lag, answered, who))
        lag, answered, who = max(found, default=(0, 0, 0))
        name = self._recorder.name
        return LaggingFollower(name(who), name(leader), answered, lag) if lag >= LAG_MIN else None

    def record_message(self, at: float, kind: Kind, source: str, target: str, term: int) -> Message:
        """Record a sent message. The caller sets `ended` and `end` on the result later."""
        number, since = self._recorder.number, self._recorder.elapsed
        message = Message(kind, number(source), number(target), term, since(at))
        (self._votes if kind is Kind.VOTE else self._messages).append(message)
        return message

    def document(self) -> dict[str, Any]:
        texts = self._recorder.text
        begun = [
            [0, who, log.base, log.base + 1, _flatten(log.slots, texts)]
            for who, log in self._initial_logs.items()
        ]
        messages = sorted([*self._votes, *self._messages], key=lambda message: message.began)
        return {
            "name": self.name,
            "roles": [[_to_ticks(at), who, int(role), term] for at, who, role, term in self._roles],
            "logs": begun
            + [
                [_to_ticks(at), who, base, first, _flatten(slots, texts)]
                for at, who, base, first, slots in self._changes
            ],
            "logsFrom": _to_ticks(self._changes[0][0]) if self._initial_logs else 0,
            "applied": [[0, who, index] for who, index in self._applied_before.items()]
            + [[_to_ticks(at), who, index] for at, who, index in self._applies],
            "messages": [
                [
                    _to_ticks(one.began),
                    -1 if one.ended is None else _to_ticks(one.ended),
                    int(one.kind), one.source, one.target, one.term, int(one.end),
                ]
                for one in messages
            ],
        }  # fmt: skip


class Recorder:
    """Recorder for one run. Servers and groups are registered by name on first use."""

    def __init__(self) -> None:
        self.begin(0.0)

    def __deepcopy__(self, memo: object) -> "Recorder":
        """Return this recorder, so that copies of the checkers draw on the same page."""
        return self

    def begin(self, at: float) -> None:
        """Start recording a new run and discard the previous one.

        Args:
            at: The start time. All later times must come from the same clock.
        """
        self.groups: dict[str, Group] = {}
        self.seconds = 0.0
        """The duration of the run."""
        self.operations: Callable[[], Sequence[Span]] = list
        """Called at the end to get the client operations in order of invocation."""
        self.finished = False
        """Whether the run is being torn down, in which case further events are ignored."""
        self._origin = at
        self._numbers: dict[str, int] = {}
        self._ups: list[tuple[float, int, ProcessState]] = []
        self._up: dict[int, ProcessState] = {}
        self._cut: set[tuple[int, int]] = set()
        self._cuts: list[tuple[float, set[tuple[int, int]]]] = []
        self._notes: deque[tuple[float, str]] = deque(maxlen=NOTES_MAX)
        self._texts: dict[str, int] = {}

    def group(self, name: str) -> Group:
        found = self.groups.get(name)
        if found is None:
            found = self.groups[name] = Group(self, name)
        return found

    def elapsed(self, at: float) -> float:
        """Convert a clock time to seconds since the start of the run."""
        return at - self._origin

    def number(self, server: str) -> int:
        return self._numbers.setdefault(server, len(self._numbers))

    def name(self, number: int) -> str:
        return list(self._numbers)[number]

    def is_running(self, number: int) -> bool:
        return self._up.get(number) == ProcessState.RUNNING

    def text(self, text: str) -> int:
        """Intern a string and return its index, since most strings occur many times."""
        return self._texts.setdefault(text, len(self._texts))

    def record_process(self, at: float, server: str, up: ProcessState) -> None:
        """Record that a process started, stopped or paused."""
        who = self.number(server)
        if self._up.get(who, ProcessState.DOWN) != up and not self.finished:
            self._up[who] = up
            self._ups.append((self.elapsed(at), who, up))

    def record_link(self, at: float, source: str, target: str, open_: bool) -> None:
        """Record that a link was opened or cut. Changes at the same instant are merged."""
        pair = (self.number(source), self.number(target))
        if pair[0] == pair[1] or (pair not in self._cut) == open_ or self.finished:
            return
        (self._cut.discard if open_ else self._cut.add)(pair)
        at = self.elapsed(at)
        if self._cuts and self._cuts[-1][0] == at:
            self._cuts[-1] = (at, set(self._cut))
        else:
            self._cuts.append((at, set(self._cut)))

    def record_event(self, at: float, text: str) -> None:
        """Record an external event, such as an injected fault."""
        self._notes.append((self.elapsed(at), text))

    def document(self, about: Mapping[str, str], findings: Iterable[Finding]) -> dict[str, Any]:
        """Return the record as plain values for `page.py`. See web/src/picture/record.ts.

        Args:
            about: The run's `title`, `seed` and `again` (its replay command).
            findings: The failures, most important first.
        """
        all_spans = self.operations()
        spans = _select_spans(all_spans)
        groups = [group.document() for group in self.groups.values()]
        return {
            "version": 1,
            "about": dict(about),
            "seconds": round(self.seconds, 4),
            "findings": [
                {
                    "text": one.text,
                    "at": None if one.at is None else _to_ticks(one.at),
                    "hint": one.hint,
                    "source": one.source,
                    "group": one.group,
                }
                for one in findings
            ],
            "servers": list(self._numbers),
            "ups": [[_to_ticks(at), who, int(up)] for at, who, up in self._ups],
            "cuts": _changed_cuts(self._cuts),
            "notes": [[_to_ticks(at), text] for at, text in self._notes],
            "groups": groups,
            "spans": [
                [
                    one.client, one.text, _to_ticks(self.elapsed(one.began)),
                    -1 if one.ended is None else _to_ticks(self.elapsed(one.ended)), int(one.blame),
                ]
                for one in spans
            ],
            "spansLeftOut": len(all_spans) - len(spans),
            "texts": list(self._texts),
        }  # fmt: skip


@contextmanager
def recording() -> Iterator[Recorder]:
    """Record the runs that start in this context. Each run replaces the previous one."""
    recorder = Recorder()
    token = RECORDER.set(recorder)
    try:
        yield recorder
    finally:
        RECORDER.reset(token)


def abbreviate(command: object) -> str:
    """Abbreviate a command to fit the box of a log entry."""
    text = command if isinstance(command, str) else repr(command)
    return text if len(text) <= TEXT_MAX else f"{text[: TEXT_MAX - 1]}…"


def _apply_change(log: _Log, base: int, first: int, slots: Sequence[Slot]) -> None:
    if base != log.base:
        del log.slots[: max(base - log.base, 0)]
        if base < log.base:
            log.slots.clear()  # the server restarted from an older snapshot
        log.base = base
    del log.slots[max(first - base - 1, 0) :]
    log.slots.extend(slots)


def _slots_after(log: _Log, base: int) -> Sequence[Slot]:
    """Return the entries after index `base`."""
    return log.slots[max(base - log.base, 0) :]


def _flatten(slots: Iterable[Slot], text: Any) -> list[int]:
    return [number for slot in slots for number in (slot.term, text(slot.text))]


def _changed_cuts(cuts: Iterable[tuple[float, set[tuple[int, int]]]]) -> list[Any]:
    """Encode the partition changes, omitting those that left the set of cut links unchanged."""
    kept: list[Any] = []
    before: list[tuple[int, int]] = []
    for at, cut in cuts:
        if sorted(cut) != before:
            before = sorted(cut)
            kept.append([_to_ticks(at), [number for pair in before for number in pair]])
    return kept


def _select_spans(spans: Sequence[Span]) -> Sequence[Span]:
    """Return at most `OPERATIONS_MAX` operations, ending with the violation if there is one."""
    if len(spans) <= OPERATIONS_MAX:
        return spans
    wrong = [span.began for span in spans if span.blame]
    until = max(wrong) if wrong else spans[-1].began
    before = [span for span in spans if span.began <= until]
    return before[-OPERATIONS_MAX:]


def _to_ticks(at: float) -> int:
    return round(at * TICKS)
