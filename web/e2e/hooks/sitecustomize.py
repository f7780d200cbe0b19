"""Lets a browser test hold shard transfers in a phase until the page has shown it.

`cluster.ts` puts this directory on the nodes' `PYTHONPATH`, so Python imports this module at
startup. A transfer pulls nothing while `TEST_HOLDS` contains a file named after its phase.
"""

import asyncio
import os
from pathlib import Path

from shardkv.group.migration.driver import MigrationDriver
from shardkv.group.migration.plan import Pull

HOLDS = Path(os.environ["TEST_HOLDS"])
pull_batch = MigrationDriver._pull


async def pull_unless_held(driver: MigrationDriver, pull: Pull) -> bool:
    progress = driver.progress(pull.shard, driver._server.machine.record(pull.shard))
    while (HOLDS / progress.phase).exists():  # noqa: ASYNC110 - another process removes the file
        await asyncio.sleep(0.05)
    return await pull_batch(driver, pull)


MigrationDriver._pull = pull_unless_held
