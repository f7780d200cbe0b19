"""Fixtures that run the key/value lab's scenarios in virtual time, on any implementation.

Each test module declares its edition of the lab.
"""

import asyncio
from typing import Any

import pytest

from labs.harness.edition import (
    TEST_SECONDS_MAX,
    Edition,
    implementation,
    run_lab,
    seed_of,
)
from labs.harness.foreign_kv import maker_of
from labs.harness.kv_cluster import KvCluster
from labs.server.compaction import NEVER
from tests.support.kv_lab import RunScenario, Scenario


@pytest.fixture
def run_scenario(request: pytest.FixtureRequest) -> RunScenario:
    edition: Edition = request.module.EDITION
    seed = seed_of(request.node.name.partition("[")[0], edition)

    def run_scenario(
        scenario: Scenario,
        *,
        servers: int = 5,
        reliable: bool = True,
        maxraftstate: int = NEVER,
    ) -> None:
        async def main() -> None:
            cluster = KvCluster(
                servers,
                seed=seed,
                edition=edition,
                reliable=reliable,
                maxraftstate=maxraftstate,
                **_foreign(edition),
            )
            try:
                async with asyncio.timeout(TEST_SECONDS_MAX), cluster:
                    await scenario(cluster)
            except TimeoutError as late:
                raise cluster.recorder.out_of_time() from late

        run_lab(main(), seed=seed, test=request.node.nodeid)

    return run_scenario


def _foreign(edition: Edition) -> dict[str, Any]:
    """Return the student's server and clerks, if the environment specifies them."""
    name = implementation()
    if name is None:
        return {}
    maker = maker_of(name, edition)
    return {"make": maker, "strings": maker.strings, "versioned": maker.versioned}
