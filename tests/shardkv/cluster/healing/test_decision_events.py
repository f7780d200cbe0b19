"""Tests for the events that describe the healer's steps."""

import pytest

from shardkv.cluster.healing.decision_events import FORGET_SECONDS, DecisionEvents
from shardkv.cluster.healing.step_types import AbortChange, HealingStep, MoveShards, describe
from shardkv.diagnosis.events import EventLog
from shardkv.errors import Unavailable

MOVE = MoveShards(((3, 2),), 5, "n1 has 1.52 times the mean load")
CANCEL = AbortChange(1, "n1", (4,), "n4 is dead")


class Healer:
    """Reports steps as the healer does, five seconds apart."""

    def __init__(self) -> None:
        self.now, self.log = 0.0, EventLog()
        self._events = DecisionEvents(
            "n1/7", lambda event: self.log.add([event], "now"), lambda: self.now
        )

    def execute(self, step: HealingStep, error: Exception | None = None) -> None:
        self.now += 5
        self._events.on_start(step)
        self._events.on_end(step, error)

    def texts(self) -> list[str]:
        return [event["text"] for event in self.log.after(0)]


def test_decision_has_its_reason_and_tells_repair_from_rebalancing() -> None:
    healer = Healer()

    healer.execute(MOVE)
    healer.execute(CANCEL)

    assert [(e["kind"], e["is"], e["gids"], e["text"]) for e in healer.log.after(0)] == [
        ("rebalancing", "decided", [2], f"rebalancing: {describe(MOVE)}"),
        ("repair", "decided", [1], f"repair: {describe(CANCEL)}"),
    ]
    assert MOVE.reason in healer.texts()[0] and CANCEL.reason in healer.texts()[1]


def test_retries_are_summarized_even_if_the_figures_in_the_reason_change() -> None:
    healer = Healer()

    for attempt in range(6):
        healer.execute(MOVE._replace(reason=f"the peak is 1.5{attempt}"), Unavailable("timed out"))
    healer.execute(MOVE)

    assert healer.texts() == [
        "rebalancing: move shard 3 to group 2: the peak is 1.50",
        "rebalancing failed to move shard 3 to group 2: timed out",
        "rebalancing failed 2 times to move shard 3 to group 2: timed out",
        "rebalancing failed 4 times to move shard 3 to group 2: timed out",
        "rebalancing succeeded at attempt 7: move shard 3 to group 2",
    ]


@pytest.mark.long
def test_a_day_of_starting_and_canceling_a_change_leaves_few_events() -> None:
    """Each attempt cancels another replica ID, since IDs are never reused."""
    healer = Healer()

    for attempt in range(24 * 360):
        healer.execute(MOVE)
        healer.execute(CANCEL._replace(replicas=(attempt,)))

    assert healer.log.last == 2 * 14
    assert healer.texts()[-1].endswith("n4 is dead (decided 8192 times)")


def test_same_step_is_a_new_decision_after_a_quiet_period() -> None:
    healer = Healer()

    for _ in range(3):
        healer.execute(MOVE)
        healer.now += FORGET_SECONDS

    assert healer.texts() == [f"rebalancing: {describe(MOVE)}"] * 3
