"""Seeded tests that real Raft hosts keep their guarantees under every kind of fault.

A failure reports its seed. To replay it:

    CHAOS_FIRST=4711 CHAOS_SEEDS=1 python -m pytest tests/raft/test_host_chaos.py -k random_faults

`CHAOS_SEEDS` is the number of seeds to run, starting at `CHAOS_FIRST`.
"""

import os
from collections import Counter
from typing import Final

import pytest

from tests.support.chaos import live

DEFAULT: Final = 60
SEEDS: Final = int(os.environ.get("CHAOS_SEEDS", DEFAULT))
FIRST: Final = int(os.environ.get("CHAOS_FIRST", "0"))
BATCH: Final = 10

PROBES: Final = (
    "elections", "votes", "reads", "installed", "changes of members", "created", "dropped",
    "transfers", "sent SnapshotChunk", "trapped at log", "trapped at data", "trapped at promise",
    "unknown, and done", "unknown, not done",
)  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("first_seed", range(FIRST, FIRST + SEEDS, BATCH))
def test_invariants_hold_under_random_faults(first_seed: int) -> None:
    for seed in range(first_seed, min(first_seed + BATCH, FIRST + SEEDS)):
        replay(seed)


@pytest.mark.long
def test_fault_schedules_reach_rare_states() -> None:
    """A simulation that never reaches the hard states proves nothing."""
    missed = list(PROBES)
    for seed in range(DEFAULT):
        if missed:
            seen = replay(seed)
            missed = [probe for probe in missed if not seen[probe]]

    assert missed == []


def test_same_seed_reproduces_the_run() -> None:
    """Two runs with the same seed produce the same messages, entries and results."""
    first, again = live(3), live(3)

    assert first.canonical == again.canonical
    assert first.probes == again.probes
    assert first.acknowledged == again.acknowledged


def replay(seed: int) -> Counter[str]:
    try:
        return live(seed).probes
    except BaseException as error:
        error.add_note(
            f"replay: CHAOS_FIRST={seed} CHAOS_SEEDS=1 python -m pytest "
            "tests/raft/test_host_chaos.py -k random_faults"
        )
        raise
