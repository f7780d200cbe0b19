"""Fixture that runs a scenario on several clusters in sequence, each with its own seed."""

from typing import Final

import pytest

from labs.harness.edition import Edition, implementation, run_lab, seed_of
from labs.harness.foreign import maker_of
from labs.harness.raft_cluster import RaftCluster
from labs.raft import Raft
from tests.support.raft_lab import RunWithSeeds, Scenario

QUICK_RUNS: Final = 2
"""The runs per test of our own Raft in `make test`. `labs run raft+` has all of them."""


@pytest.fixture
def run_with_seeds(request: pytest.FixtureRequest) -> RunWithSeeds:
    # The first run uses exactly the given seed, so that a replay starts with the failed run.
    first = seed_of(request.node.name.partition("[")[0], Edition.E2025)
    is_quick = request.config.getoption("markexpr") == "not long"

    def run_with_seeds(
        scenario: Scenario, *, servers: int = 5, runs: int, snapshots: bool = False
    ) -> None:
        foreign = implementation()

        async def main(seed: str) -> None:
            cluster = RaftCluster(
                servers,
                seed=seed,
                edition=Edition.E2025,
                reliable=True,
                snapshots=snapshots,
                make=Raft.make if foreign is None else maker_of(foreign),
            )
            async with cluster:
                await scenario(cluster)

        for number in range(min(runs, QUICK_RUNS) if foreign is None and is_quick else runs):
            seed = f"{first}/{number}" if number else first
            run_lab(main(seed), seed=seed, test=request.node.nodeid)

    return run_with_seeds
