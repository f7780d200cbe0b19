"""The phases of a shard within one group, and the table of legal transitions.

Invariant S1: at most one group serves a shard. A group serves a shard only in `SERVING` and
`MOVING`, and at most one group has the shard in either phase, for these reasons:

- A shard leaves these two phases through an entry in its group's log (the freeze, or the
  configuration that parks it) and never returns under the same configuration. No transition leads
  from `LEAVING` to a serving phase.
- The next group reaches `SERVING` through `INSTALLED`, which requires the end position of the
  change rows. Only a group in `LEAVING` reports an end position (`OwnedShards.pull`), and the shard
  does not change there afterward.
- `CREATED` and `RETURNED` need no transfer, because no group has ever owned the shard, or no other
  group has owned it since it was parked here. Both facts come from the configuration history, which
  is the same for every group.
- `ABANDONED` follows from an operator's decision that is recorded in the configuration history.
  Either the other group of the migration is permanently lost (`transitions.abandon` lists what is
  checked before a shard restarts empty), or this group was recovered and has lost the entry that
  installed the shard (`transitions.renew`).
"""

from collections.abc import Mapping
from enum import Enum, IntEnum
from types import MappingProxyType
from typing import Final


class Phase(IntEnum):
    """The state of a shard in this group. The numeric values are part of the storage format."""

    # Status replies use these names in lower case as codes, so they never change.
    ABSENT = 0  # not stored here; owned by another group or by none
    ARRIVING = 1  # assigned to this group, and being transferred to it
    SERVING = 2  # serves clients
    MOVING = 3  # serves clients and tracks changes while the next owner pulls it
    LEAVING = 4  # frozen; available to the next owner until that group has installed it
    PARKED = 5  # frozen and unassigned; kept here until it gets an owner


class Event(Enum):
    """The cause of a phase transition: a configuration change or a migration step."""

    CREATED = "created"  # assigned here, and never owned before
    ASSIGNED = "assigned"  # assigned here, and held by another group
    REASSIGNED = "reassigned"  # assigned to another group
    UNASSIGNED = "unassigned"  # assigned to no group
    RETURNED = "returned"  # assigned here again after it was parked here
    RESTARTED = "restarted"  # too many changes have accumulated: the transfer starts over
    FROZEN = "frozen"  # the next owner has almost caught up: writes stop here
    INSTALLED = "installed"  # the transfer is complete: this group takes over
    CONFIRMED = "confirmed"  # a later owner has installed it: the local copy is obsolete
    ABANDONED = "abandoned"  # the transfer cannot finish: one of its groups lost its state
    RENEWED = "renewed"  # this group was recovered: the transfer starts over, still frozen
    LOST = "lost"  # the destination is lost, and the history has already moved the shard on from it


TRANSITIONS: Final[Mapping[tuple[Phase, Event], Phase]] = MappingProxyType(
    {  # any pair that is not listed is illegal
        (Phase.ABSENT, Event.CREATED): Phase.SERVING,
        (Phase.ABSENT, Event.ASSIGNED): Phase.ARRIVING,
        (Phase.ARRIVING, Event.INSTALLED): Phase.SERVING,
        (Phase.SERVING, Event.REASSIGNED): Phase.MOVING,
        (Phase.SERVING, Event.UNASSIGNED): Phase.PARKED,
        (Phase.MOVING, Event.RESTARTED): Phase.MOVING,
        (Phase.MOVING, Event.FROZEN): Phase.LEAVING,
        (Phase.LEAVING, Event.RENEWED): Phase.LEAVING,
        (Phase.PARKED, Event.RETURNED): Phase.SERVING,
        (Phase.PARKED, Event.REASSIGNED): Phase.LEAVING,
        (Phase.LEAVING, Event.CONFIRMED): Phase.ABSENT,
        (Phase.ARRIVING, Event.ABANDONED): Phase.SERVING,
        (Phase.MOVING, Event.ABANDONED): Phase.SERVING,
        (Phase.LEAVING, Event.ABANDONED): Phase.PARKED,
        (Phase.MOVING, Event.LOST): Phase.ABSENT,
        (Phase.LEAVING, Event.LOST): Phase.ABSENT,
    }
)

SERVING_PHASES: Final = (Phase.SERVING, Phase.MOVING)
"""The only phases in which a group serves clients (S1)."""

SETTLED_PHASES: Final = (Phase.ABSENT, Phase.SERVING, Phase.PARKED)
"""A group applies the next configuration only when all its shards are in these phases (S5)."""


class IllegalTransition(AssertionError):
    """An event is not allowed in the current phase. This is a bug, and the replica stops."""

    def __init__(self, phase: Phase, event: Event) -> None:
        super().__init__(f"a shard in phase {phase.name} cannot be {event.value}")
        self.phase = phase
        self.event = event


def next_phase(phase: Phase, event: Event) -> Phase:
    """Return the phase after `event`. Raise `IllegalTransition` if the table has no such entry."""
    after = TRANSITIONS.get((phase, event))
    if after is None:
        raise IllegalTransition(phase, event)
    return after
