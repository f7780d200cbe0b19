"""Scorecard rows for replica reads, read sessions and listings."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from raft.host.read_barriers import ReadBarriers
from raft.host.staleness import Staleness
from raft.types import Role
from shardkv.group.statemachine.store_machine import StoreMachine
from simulator.scenario import ScenarioConfig
from simulator.scenario import play as run_cluster
from simulator.workload import WorkloadConfig
from tests.scorecard.raft_host import read_on_a_follower
from tests.scorecard.trials import Row, Trial, quietly

Patch = pytest.MonkeyPatch
FAULTS = ("loss", "partition", "crash", "changes")


def readers(*faults: str, seeds: int = 12) -> Callable[[], Iterator[Trial]]:
    """Return trials that simulate a whole cluster with more readers than writers."""

    def trials() -> Iterator[Trial]:
        for seed in range(seeds):
            workload = WorkloadConfig(clients=3, readers=8, lists=4, registers=4, pause_max=0.1)
            config = ScenarioConfig(seconds=8.0, faults=faults or FAULTS, workload=workload)
            yield Trial(
                f"cluster of readers, seed {seed}", partial(quietly, run_cluster, seed, config)
            )

    return trials


def followers_do_not_wait(patch: Patch) -> None:
    handle_read_state = ReadBarriers.handle_read_state

    def broken(self: ReadBarriers, read: Any, applied: Any) -> None:
        is_leader = self._core.role is Role.LEADER
        handle_read_state(
            self, read if is_leader or not read.index else read._replace(index=1), applied
        )

    patch.setattr(ReadBarriers, "handle_read_state", broken)


def never_stale(patch: Patch) -> None:
    patch.setattr(Staleness, "age", lambda self, now: 0.0)


def list_unserved_shards(patch: Patch) -> None:
    """A listing does not check the shard's phase."""
    spans = StoreMachine.spans

    def broken(self: StoreMachine, *args: Any) -> Any:
        with patch.context() as inner:
            inner.setattr(StoreMachine, "_is_served", lambda self, held: True)
            return spans(self, *args)

    patch.setattr(StoreMachine, "spans", broken)


def rows() -> list[Row]:
    reads = ("R14", "C1", "C2", "C6", "C9")
    return [
        Row("J01", "a follower serves reads without querying its leader", read_on_a_follower, reads,
            readers()),
        Row("J02", "a follower serves reads before it applies the read index",
            followers_do_not_wait, reads, readers()),
        Row("J04", "the staleness limit is ignored", never_stale, ("C6",), readers()),
        Row("J08", "a listing includes a shard that is not being served", list_unserved_shards,
            ("C9",), readers()),
    ]  # fmt: skip
