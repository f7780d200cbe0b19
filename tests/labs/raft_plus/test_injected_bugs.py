"""Tests that `raft+` detects the bugs that it targets and accepts correct designs."""

from pathlib import Path

import pytest

from labs.harness.edition import IMPLEMENTATION_VARIABLE
from tests.labs.raft_plus import test_extra_scenarios
from tests.support.buggy_rafts import RIGHT, WRONG, BuggyRaft, write_variant
from tests.support.raft_lab import RunWithSeeds

pytestmark = pytest.mark.long


@pytest.mark.parametrize("wrong", WRONG, ids=[f"{one.id} {one.what}" for one in WRONG])
def test_a_mistake_is_found(
    wrong: BuggyRaft, run_with_seeds: RunWithSeeds, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(IMPLEMENTATION_VARIABLE, wrong.write(tmp_path))

    with pytest.raises(Exception) as failure:
        getattr(test_extra_scenarios, wrong.found_by)(run_with_seeds)

    assert "replay: LAB_SEED=" in "".join(failure.value.__notes__)


@pytest.mark.parametrize("name", list(RIGHT))
@pytest.mark.parametrize(
    "test", [name for name in vars(test_extra_scenarios) if name.startswith("test_")]
)
def test_a_right_design_passes(
    test: str,
    name: str,
    run_with_seeds: RunWithSeeds,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(IMPLEMENTATION_VARIABLE, write_variant(name, tmp_path))

    getattr(test_extra_scenarios, test)(run_with_seeds)
