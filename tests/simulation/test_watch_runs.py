"""Tests for watch invariant K6 in full simulator runs, including mutation tests."""

from collections.abc import Callable, Iterable, Sequence

import pytest

from raft.types import Index
from shardctrler.types import ShardId
from shardkv.client.watch_state import WatchState
from shardkv.group.server.change_feed import ChangedKey, ChangeFeed, RecentChanges
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.change_feed import ChangeFeedReply, ChangeFeedRequest, WatchPosition
from simulator.nemesis import COSTLY_FAULTS, RARE_FAULTS
from simulator.observer import InvariantBroken
from simulator.scenario import ScenarioConfig, draw_faults
from simulator.watch_runs import play_watched

pytestmark = pytest.mark.long


def config(seed: int) -> ScenarioConfig:
    """Use the usual faults, except those that may lose acknowledged writes and roll keys back."""
    left_out = {*RARE_FAULTS, *COSTLY_FAULTS}
    faults = tuple(fault for fault in draw_faults(seed) if fault not in left_out)
    return ScenarioConfig(seconds=6.0, faults=faults or ("crash",))


@pytest.mark.parametrize("seed", range(1, 13))
def test_watch_converges_to_store_contents(seed: int) -> None:
    _, changes = play_watched(seed, config(seed))

    assert changes > 50, "too few changes were delivered to prove anything"


# Injected bugs (tests/shardkv/client/test_watch_model.py has more)


def lists_before_it_asks(patch: pytest.MonkeyPatch) -> None:
    """Track changes only from the end of the initial listing, and miss those during it."""
    end = WatchState.end_list

    def end_list(self: WatchState, shards: Sequence[ShardId]) -> object:
        found = end(self, shards)
        for shard in shards:
            self._shards[shard].position.seen = None
        return found

    patch.setattr(WatchState, "end_list", end_list)


def answers_from_a_memory_that_was_trimmed(patch: pytest.MonkeyPatch) -> None:
    note = RecentChanges.record

    def forgetful(self: RecentChanges, index: Index, changed: Iterable[ChangedKey]) -> None:
        self._keys_max, since = 2, self.since
        note(self, index, changed)
        self.since = since

    patch.setattr(RecentChanges, "record", forgetful)


def compares_no_epochs(patch: pytest.MonkeyPatch) -> None:
    look = ChangeFeed._build_reply

    def careless(self: ChangeFeed, question: ChangeFeedRequest) -> ChangeFeedReply:
        places = [
            place
            if place.seen is None
            else WatchPosition(
                (shard,), ShardPosition(self.server.machine.epoch(shard), place.seen.index)
            )
            for place in question.positions
            for shard in place.shards
        ]
        return look(self, question._replace(positions=tuple(places)))

    patch.setattr(ChangeFeed, "_build_reply", careless)


@pytest.mark.parametrize(
    "bug", [lists_before_it_asks, answers_from_a_memory_that_was_trimmed, compares_no_epochs]
)
def test_injected_watch_bugs_break_k6(
    bug: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """One of a few runs must violate K6.

    Others miss the race, or violate a resource bound first.
    """
    bug(monkeypatch)

    for seed in (12, *range(1, 9)) if bug is lists_before_it_asks else range(1, 9):
        try:
            play_watched(seed, config(seed))
        except InvariantBroken as broken:
            if str(broken).startswith("K6"):
                return
    pytest.fail("nobody noticed")
