"""Tests for a survivor that learns during a snapshot install that its group was superseded."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from labrpc.sim.loop import run
from shardkv.cluster.recovery.service import SUPERSEDED, RecoveryService
from tests.support.hosts import GID
from tests.support.raft_hosts import SHORT_LOGS, begin_install, lagging_follower, start_three_hosts

pytestmark = pytest.mark.long


def test_survivor_superseded_during_install_stays_recoverable() -> None:
    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS)
        follower = await lagging_follower(world, leader)
        await begin_install(world, follower)
        replica = follower.replica

        async def newest(timeout: float) -> Any:
            groups = {GID: SimpleNamespace(uuid=b"n" * 16)}
            return SimpleNamespace(directory=SimpleNamespace(groups=groups))

        service: Any = SimpleNamespace(_host=follower.host, _client=SimpleNamespace(newest=newest))
        await RecoveryService._stop_superseded(service)
        await asyncio.sleep(100)
        assert replica.stop_reason == SUPERSEDED
        # `_check_unchanged` rejects the recovery for as long as an install is in progress.
        assert not replica.installing

    run(main())
