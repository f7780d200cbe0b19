"""Tests that a shard's phase changes only as the transition table allows."""

from itertools import product
from pathlib import Path

import pytest

from shardkv.group.statemachine.phases import (
    SERVING_PHASES,
    SETTLED_PHASES,
    TRANSITIONS,
    Event,
    IllegalTransition,
    Phase,
    next_phase,
)

LEGAL = [
    (Phase.ABSENT, Event.CREATED, Phase.SERVING),
    (Phase.ABSENT, Event.ASSIGNED, Phase.ARRIVING),
    (Phase.ARRIVING, Event.INSTALLED, Phase.SERVING),
    (Phase.SERVING, Event.REASSIGNED, Phase.MOVING),
    (Phase.SERVING, Event.UNASSIGNED, Phase.PARKED),
    (Phase.MOVING, Event.RESTARTED, Phase.MOVING),
    (Phase.MOVING, Event.FROZEN, Phase.LEAVING),
    (Phase.LEAVING, Event.RENEWED, Phase.LEAVING),
    (Phase.PARKED, Event.RETURNED, Phase.SERVING),
    (Phase.PARKED, Event.REASSIGNED, Phase.LEAVING),
    (Phase.LEAVING, Event.CONFIRMED, Phase.ABSENT),
    (Phase.ARRIVING, Event.ABANDONED, Phase.SERVING),
    (Phase.MOVING, Event.ABANDONED, Phase.SERVING),
    (Phase.LEAVING, Event.ABANDONED, Phase.PARKED),
    (Phase.MOVING, Event.LOST, Phase.ABSENT),
    (Phase.LEAVING, Event.LOST, Phase.ABSENT),
]


@pytest.mark.parametrize(("before", "event", "after"), LEGAL)
def test_legal_transitions(before: Phase, event: Event, after: Phase) -> None:
    assert next_phase(before, event) is after


@pytest.mark.parametrize(
    ("phase", "event"),
    [pair for pair in product(Phase, Event) if pair not in [legal[:2] for legal in LEGAL]],
)
def test_every_other_transition_is_refused(phase: Phase, event: Event) -> None:
    with pytest.raises(IllegalTransition, match=f"{phase.name} cannot be {event.value}"):
        next_phase(phase, event)


def test_frozen_shard_never_returns_to_serving() -> None:
    """Invariant S1: a frozen shard can only be dropped or, if its destination is abandoned, be
    parked until a later configuration assigns it again."""
    after = {
        event: after for (before, event), after in TRANSITIONS.items() if before is Phase.LEAVING
    }

    assert after == {
        Event.CONFIRMED: Phase.ABSENT,
        Event.RENEWED: Phase.LEAVING,
        Event.ABANDONED: Phase.PARKED,
        Event.LOST: Phase.ABSENT,
    }


def test_shard_is_served_only_before_freeze_and_after_install() -> None:
    """Invariant S1: only the freeze leads from a serving phase to one that hands out a frozen
    shard, and only the install or an abandonment ends the destination's wait."""
    assert SERVING_PHASES == (Phase.SERVING, Phase.MOVING)
    for (before, event), after in TRANSITIONS.items():
        if after is Phase.LEAVING:
            assert event is Event.FROZEN or before in (Phase.LEAVING, Phase.PARKED)
        if before is Phase.ARRIVING:
            assert event in (Event.INSTALLED, Event.ABANDONED)


def test_config_events_apply_only_to_settled_shards() -> None:
    """Invariant S5: only a migration step can end a phase in which a configuration must wait."""
    by_config = (
        Event.CREATED,
        Event.ASSIGNED,
        Event.REASSIGNED,
        Event.UNASSIGNED,
        Event.RETURNED,
    )
    for phase, event in TRANSITIONS:
        assert (phase in SETTLED_PHASES) == (event in by_config)


def diagram() -> str:
    """Render the table as a Mermaid state diagram for the docs, omitting unused phases."""
    lines = ["stateDiagram-v2", f"    [*] --> {Phase.ABSENT.name}"]
    lines += [
        f"    {before.name} --> {after.name}: {event.value}"
        for (before, event), after in TRANSITIONS.items()
    ]
    return "\n".join(lines) + "\n"


def test_migration_doc_contains_the_current_diagram() -> None:
    document = Path(__file__).parents[4] / "docs" / "design" / "migration.md"

    assert f"```mermaid\n{diagram()}```\n" in document.read_text(encoding="utf-8")
