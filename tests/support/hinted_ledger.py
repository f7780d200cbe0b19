"""Checks a history of writes with `consistency="one"` against `docs/hinted-handoff.md`.

The checker knows only what clients and the fault injector can observe. Every put has a unique
value. An acknowledged write is accounted for if it is the key's final state, if it is a sibling, or
if the manual allows a write that is itself accounted for to replace it.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from math import inf

HTTP = "http"
"""The name of the client whose requests carry no identity."""


class Outcome(Enum):
    APPLIED = "applied"
    HINTED = "hinted"
    UNKNOWN = "unknown"
    REFUSED = "refused"


@dataclass(eq=False, slots=True)
class Write:
    """One put, or a delete if `value` is None. A write of unknown outcome never ends."""

    client: str
    value: bytes | None
    began: float
    ended: float = inf
    outcome: Outcome = Outcome.UNKNOWN
    node: str = ""
    """The node that hinted it."""
    version: int = 0
    """The version of an applied put, if the client learned it."""

    @property
    def is_acknowledged(self) -> bool:
        return self.outcome in (Outcome.APPLIED, Outcome.HINTED)


@dataclass(slots=True)
class Ledger:
    """The writes to each key, and the periods in which a node could reach no other node."""

    writes: dict[str, list[Write]] = field(default_factory=dict)
    isolations: list[tuple[str, float, float]] = field(default_factory=list)
    figures: Counter[str] = field(default_factory=Counter)

    def check(self, key: str, value: bytes | None, siblings: Sequence[bytes | None]) -> list[str]:
        """Return the violations in a key's final state. A sibling of None is a deletion."""
        writes = [write for write in self.writes[key] if write.outcome is not Outcome.REFUSED]
        hinted = [write for write in writes if write.outcome is not Outcome.APPLIED]
        final = [write for write in writes if write.value == value]
        beside = [write for write in hinted if write.value in siblings]
        problems = []
        if value is not None and not final:
            problems.append(f"the value {value!r} was refused or never written")
        spare = Counter(siblings) - Counter(
            w.value for w in hinted if value is None or w not in final
        )
        if spare:
            problems.append(f"the siblings {[*spare]} are duplicates or were never hinted")
        if siblings and self.has_one_sure_writer(key):
            problems.append("a key with a single writer has siblings")

        accounted = self._accounted(writes, final, beside)
        for write in writes:
            if write.is_acknowledged and write not in accounted:
                problems.append(f"lost or undone: {write}")
        self.figures.update(write.outcome.value for write in self.writes[key])
        self.figures["accounted puts"] += sum(
            w.is_acknowledged and bool(w.value) for w in accounted
        )
        self.figures["accounted deletes"] += sum(
            w.is_acknowledged and not w.value for w in accounted
        )
        self.figures["siblings"] += len(siblings)
        return problems

    def has_one_sure_writer(self, key: str) -> bool:
        """Whether one Python client made all writes to the key, and knows the outcome of each."""
        writes = self.writes[key]
        clients = {write.client for write in writes}
        is_sure = all(write.outcome is not Outcome.UNKNOWN for write in writes)
        return is_sure and len(clients) == 1 and HTTP not in clients

    def _accounted(
        self, writes: list[Write], final: list[Write], beside: list[Write]
    ) -> set[Write]:
        """Follow the permitted replacements backwards from the final state and the siblings."""
        reached, unvisited = set(final), [*final]
        while unvisited:
            newer = unvisited.pop()
            found = {w for w in writes if w not in reached and self._may_replace(newer, w)}
            reached |= found
            unvisited += found
        # A hinted delete has nothing left to do if another client has deleted the key.
        deleters = {write.client for write in reached if write.value is None}
        moot = [
            write
            for write in writes
            if write.value is None and write.outcome is Outcome.HINTED and deleters - {write.client}
        ]
        # These never reached the key, so they can have replaced only other hinted writes.
        unvisited = [*beside, *moot]
        reached.update(unvisited)
        while unvisited:
            newer = unvisited.pop()
            found = {w for w in writes if w not in reached and _may_replace_in_queue(newer, w)}
            reached |= found
            unvisited += found
        return reached

    def _may_replace(self, newer: Write, older: Write) -> bool:
        if newer.ended < older.began:
            return False
        if newer.version and older.version:
            return newer.version > older.version
        if newer.outcome is Outcome.UNKNOWN or newer.client == older.client != HTTP:
            return True
        return newer.node == older.node or not any(
            node in (newer.node, older.node) and since <= older.began and newer.ended <= until
            for node, since, until in self.isolations
        )


def _may_replace_in_queue(newer: Write, older: Write) -> bool:
    if newer.ended < older.began or older.outcome is Outcome.APPLIED:
        return False
    return newer.node == older.node or Outcome.UNKNOWN in (newer.outcome, older.outcome)
