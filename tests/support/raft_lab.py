"""The interface of the Raft lab's `run_scenario` fixture (`tests/labs/raft/conftest.py`)."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from labs.harness.raft_cluster import RaftCluster

Scenario = Callable[[RaftCluster], Awaitable[None]]


class RunScenario(Protocol):
    """Runs a scenario on a new cluster."""

    def __call__(
        self,
        scenario: Scenario,
        *,
        servers: int,
        reliable: bool = True,
        snapshots: bool = False,
    ) -> None: ...


class RunWithSeeds(Protocol):
    """Runs a scenario on several new clusters."""

    def __call__(
        self, scenario: Scenario, *, servers: int = 5, runs: int, snapshots: bool = False
    ) -> None: ...
