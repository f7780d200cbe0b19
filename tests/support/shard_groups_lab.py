"""The type of the shard group lab's `run_scenario` fixture (`tests/labs/shardgrp/conftest.py`)."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from labs.harness.shard_groups_cluster import ShardGroupsCluster
from labs.server.compaction import NEVER

Scenario = Callable[[ShardGroupsCluster], Awaitable[None]]


class RunScenario(Protocol):
    """Runs a scenario on a new cluster."""

    def __call__(
        self,
        scenario: Scenario,
        *,
        reliable: bool = True,
        maxraftstate: int = NEVER,
        with_group1: bool = True,
    ) -> None: ...
