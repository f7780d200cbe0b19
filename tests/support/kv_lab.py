"""The interface of the key/value labs' `run_scenario` fixture (`tests/labs/kvraft/conftest.py`)."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from labs.harness.kv_cluster import KvCluster
from labs.server.compaction import NEVER

Scenario = Callable[[KvCluster], Awaitable[None]]


class RunScenario(Protocol):
    """Runs a scenario on a new cluster."""

    def __call__(
        self,
        scenario: Scenario,
        *,
        servers: int = 5,
        reliable: bool = True,
        maxraftstate: int = NEVER,
    ) -> None: ...
