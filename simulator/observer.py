"""The trace, coverage probes and violations that all checkers of a run share.

The *trace* has one line of text per event. It contains nothing that could differ between processes,
such as wall-clock times, PIDs or paths. Its hash identifies the run: the same seed must produce the
same hash (H2).

A *probe* counts how often a rare state was reached. A simulation proves nothing about states that
it never reaches, so a campaign fails if it misses one of `REQUIRED_PROBES`.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable
from hashlib import blake2b
from typing import Final

from labrpc.sim.loop import true_clock
from labrpc.transport import Address
from simulator.invariants import INVARIANTS
from simulator.links import Links
from simulator.page.record import RECORDER
from simulator.page.replicas import ReplicaRecorder

EVENTS_KEPT: Final = 40
"""The number of recent events that are printed with a failure."""

FREQUENT_PROBES: Final = (
    "leader deposed with uncommitted tail",
    "leader stepped down without a quorum",
    "pre-vote refused",
    "two candidates in a term",
    "entry of an old term committed with a new one",
    "uncommitted tail overwritten",
    "snapshot sent",
    "snapshot installed",
    "log cut while a peer lagged",
    "duplicate answered from the table",
    "duplicate answered after leader change",
    "batch done",
    "batch refused in the middle",
    "batch repeated",
    "transaction over groups",
    "named write answered from the table",
    "named batch answered from the table",
    "list that showed a whole batch",
    "key directory compared with a scan",
    "shard moved A to B to A",
    "source down during a hand-over",
    "destination down during a hand-over",
    "replica replaced",
    "learner promoted",
    "leader removed itself",
    "transfer succeeded",
    "power cut of all nodes with acked writes",
    "unknown outcome that took effect",
    "unknown outcome that did not",
    "vote after restart in same term refused",
    "snapshot interrupted by a newer one",
    "mutual moves",
    "disk full at a vote or term",
)
"""Probes that every campaign of at least `OFTEN_SEEDS_MIN` seeds must hit."""

REQUIRED_PROBES: Final = (
    *FREQUENT_PROBES,
    "one-way-isolated leader",
    "leader paused",
    "snapshot interrupted by crash",
    "snapshot interrupted by leader change",
    "snapshot installed over a conflicting log",
    "writes under way lost by a power cut",
    "damage refused: log row flipped",
    "damage refused: log wiped",
    "damage refused: log rolled back",
    "damage refused: promises flipped",
    "damage refused: data progress flipped",
    "disk full at an entry",
    "disk of a leader failed",
    "disk of a follower failed",
    "disk of a leader stalled",
    "change of members truncated",
    "node re-added with new id",
    "transfer failed",
    "duplicate answered after migration",
    "op refused at apply",
    "install repeated or late",
    "drop repeated or late",
    "freeze crossed by leader change",
    "freeze crossed by snapshot",
    "group left while its hand-over ran",
    "controller's leader changed during a change",
    "two administrators at once",
    "old frames replayed",
    "wrong peer at a reused address",
    "damaged frame dropped",
    "pre-vote refused under a live leader",
    "read waited for apply",
    "read waited for the term's first commit",
    "read failed by a step-down",
    "freeze crossed by restart",
    "three configurations behind",
    "outsiders flapped",
    "outsiders came back",
    "split vote",
    "uncommitted tail of three terms overwritten",
    "transfer crossed by an election",
    "snapshot refused as old",
    "half-written promise left by a power cut",
    "disk full at a snapshot",
    "duplicate answered after a restart or snapshot",
    "append refused at the value limit",
    "batch refused at the value limit",
    "overload borne",
    "clock jumped",
    "key ended",
)
"""Probes that every campaign of at least `PROBED_SEEDS_MIN` seeds must hit."""

NAMED_PROBES: Final = {
    "death": (
        "node died with its disk",
        "stranger came under a dead node's name",
        "healing made a replica anew",
    ),
    "quorum-loss": (
        "acknowledged write lost with a majority",
        "shard begun anew, as the plan said",
        "survivor was configurations behind",
        "recovery died half-way",
        "hand-over of a recovered group begun anew",
        "group went on from a survivor",
    ),
    "group-loss": (
        "acknowledged write lost with a majority",
        "shard begun anew, as the plan said",
        "group given up",
    ),
    "hinted-handoff": (
        "write kept",
        "write done by its group",
        "kept write became a copy",
        "kept write replaced on its node",
        "kept write lost with its disk",
        "copies merged",
    ),
    "rollback": ("cluster rolled back",),
}
"""Probes that a campaign of at least `NAMED_SEEDS_MIN` runs of a named fault must hit instead."""


class InvariantBroken(AssertionError):
    """An invariant was violated. A note on the exception gives the invariant's definition."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"{invariant}: {text}")
        if invariant in INVARIANTS:
            self.add_note(f"invariant {invariant}: {INVARIANTS[invariant]}")
        self.invariant = invariant


class Observer:
    """The shared state of one run's checkers. It must be created on the run's loop.

    Args:
        sink: Receives each trace line. If None, only the most recent lines are kept.
        wire: Whether to also trace messages and fsyncs. They are numerous, and are not included in
            the hash.
    """

    def __init__(self, sink: Callable[[str], None] | None = None, *, wire: bool = False) -> None:
        self.probes: Counter[str] = Counter()
        self.violations: list[InvariantBroken] = []
        self.last: deque[str] = deque(maxlen=EVENTS_KEPT)
        self.wire = wire and sink is not None
        self._sink = sink
        self._hash = blake2b(digest_size=8)
        self._loop = asyncio.get_running_loop()
        self.now = true_clock()
        self._recorder = RECORDER.get()
        self.links = Links(self._recorder)

    def __deepcopy__(self, memo: object) -> "Observer":
        """Return this observer, so that copies of the checkers report to the same run."""
        return self

    def recorder_for(self, group: str) -> ReplicaRecorder | None:
        """Return the recorder for a group's visualization, or None if the run is not recorded."""
        return None if self._recorder is None else ReplicaRecorder(self._recorder, group)

    def on_link_change(self, source: Address, target: Address, open_: bool) -> None:
        self._trace_links()
        self.links.on_change(self.now(), source, target, open_)

    def _trace_links(self) -> None:
        """Trace a completed change of the network partition, before any later event."""
        change = self.links.pop_change(self.now())
        if change is not None:
            self._append_line(*change)

    def trace(self, text: str) -> None:
        """Append an event to the trace."""
        self._trace_links()
        self._append_line(self.now(), text)
        if self._recorder is not None and text.startswith("nemesis"):
            self._recorder.record_event(self.now(), text.replace("nemesis", "fault:", 1))

    def _append_line(self, at: float, text: str) -> None:
        line = f"{at:.6f} {text}"
        self.last.append(line)
        self._hash.update(line.encode())
        if self._sink is not None:
            self._sink(line)

    def trace_wire(self, text: str) -> None:
        """Trace a message-level event. Check `wire` first, because formatting it is expensive."""
        if self._sink is not None:
            self._sink(f"{self.now():.6f} {text}")

    def probe(self, name: str) -> None:
        self.probes[name] += 1

    @property
    def trace_hash(self) -> str:
        return self._hash.hexdigest()

    def fail(self, invariant: str, text: str) -> None:
        """Record a violation and fail the run."""
        error = InvariantBroken(invariant, text)
        self.violations.append(error)
        self.trace(f"VIOLATION {error}")
        # Raise from the loop, because the Raft driver would catch the error here, stop the replica
        # and continue.
        self._loop.call_soon(_throw, error)

    def finish(self) -> None:
        """Raise the first recorded violation at the end of a run, if there is one.

        Raises:
            InvariantBroken: An invariant was violated.
        """
        if self.violations:
            raise self.violations[0]


def missed_probes(probes: Counter[str], required: Iterable[str] = REQUIRED_PROBES) -> list[str]:
    """Return the required probes that were never hit."""
    return [name for name in required if not probes[name]]


def _throw(error: InvariantBroken) -> None:
    raise error
