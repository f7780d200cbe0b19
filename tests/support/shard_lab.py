"""The type of the 2024 shardkv lab's `run_scenario` fixture (`tests/labs/shardkv/conftest.py`)."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from labs.harness.shard_kv_cluster import ShardKVCluster
from labs.server.compaction import NEVER

Scenario = Callable[[ShardKVCluster], Awaitable[None]]


class RunScenario(Protocol):
    """Runs a scenario on a new cluster."""

    def __call__(
        self, scenario: Scenario, *, reliable: bool = True, maxraftstate: int = NEVER
    ) -> None: ...
