"""Key directories in simulated clusters: invariant S13."""

import pytest

from raft.host.host import CompactionConfig
from shardkv.group.server import directory_keeper
from shardkv.group.statemachine.rows import DIRECTORY_CURSOR_KEY, encode_cursor
from simulator.knobs import Knobs
from simulator.scenario import RunFailed, ScenarioConfig, play

pytestmark = pytest.mark.long

CONFIG = ScenarioConfig(
    seconds=6.0,
    topology="T1",
    faults=("changes", "partition", "loss"),
    knobs=Knobs(compaction=CompactionConfig(log_entries_max=5, keep_entries=0)),
)


def test_an_ordinary_run_compares_directories_with_scans():
    outcome, _ = play(1, ScenarioConfig(seconds=4.0, topology="T1"))
    assert outcome.probes["key directory compared with a scan"] > 10


def ignores_writes(patch):
    patch.setattr(directory_keeper, "record_writes", lambda rows: None)


def keeps_the_keys_of_shards_that_have_left(patch):
    patch.setattr(directory_keeper, "obsolete_rows", lambda *_: [])


def ends_a_build_after_its_first_step(patch):
    step, end = directory_keeper.build_step, (DIRECTORY_CURSOR_KEY, encode_cursor(b"t"))
    patch.setattr(directory_keeper, "build_step", lambda *arguments: [*step(*arguments), end])


@pytest.mark.parametrize(
    "inject",
    [ignores_writes, keeps_the_keys_of_shards_that_have_left, ends_a_build_after_its_first_step],
)
def test_a_stale_directory_breaks_s13(monkeypatch, inject):
    def breaks_s13(seed):
        try:
            play(f"directory/{seed}", CONFIG)
        except RunFailed as error:
            return error.invariant == "S13"  # A client may notice the bug first.
        return False

    inject(monkeypatch)
    assert any(map(breaks_s13, range(20)))
