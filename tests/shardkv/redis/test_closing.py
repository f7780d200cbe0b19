"""Invariants of the table that says how a connection closes."""

import pytest

from shardkv.redis.disconnects import TRANSITIONS, Phase, Trigger


@pytest.mark.parametrize("trigger", Trigger)
def test_no_transition_undoes_a_step_of_closing(trigger: Trigger) -> None:
    for before, after in TRANSITIONS[trigger].items():
        assert after.value >= before.value
        for fact in ("is_closing", "is_eof", "is_disconnected", "is_aborted"):
            assert getattr(after, fact) >= getattr(before, fact), (before, after, fact)


@pytest.mark.parametrize(
    ("trigger", "fact"),
    [
        (Trigger.LOST, "is_disconnected"),
        (Trigger.CLOSE, "is_closing"),
        (Trigger.BAD_INPUT, "is_closing"),
        (Trigger.ABORT, "is_aborted"),
    ],
)
def test_a_trigger_takes_effect_in_every_phase(trigger: Trigger, fact: str) -> None:
    assert [p for p in Phase if not getattr(TRANSITIONS[trigger].get(p, p), fact)] == []
