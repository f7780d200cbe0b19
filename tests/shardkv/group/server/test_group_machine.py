"""Tests for the metrics that a group's state machine records on one replica."""

import asyncio
from typing import Any, cast

from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.node_services import NodeServices
from shardkv.group.server.request_metrics import RequestMetrics
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import ExpireKeys
from tests.support.memory_rows import MemoryRows


class Slow:
    """A store in which each command is its own duration in seconds. An expiry takes one second."""

    now = 0.0

    def apply(self, index: Index, command: object, rows: object) -> object:
        self.now += 1.0 if isinstance(command, ExpireKeys) else cast(float, command)
        return command


def test_expiry_timing_excludes_other_commands_in_the_entry() -> None:
    """Otherwise few keys would expire under heavy writes, and expiry would fall behind."""

    async def main() -> None:
        machine = Slow()
        services = NodeServices(metrics=RequestMetrics(lambda: machine.now))
        rsm = GroupStateMachine(StoreMachine(GroupId(1), 2), services)
        rsm.machine = cast(Any, machine)
        end = ExpireKeys(ShardId(1), 5, 0, 256)
        entry = [20.0, end, 30.0, end]

        assert rsm._apply_commands(Index(1), entry, MemoryRows()) == entry
        assert rsm.expiry_seconds == 0  # measurement is off
        rsm.measures_expiry = True
        assert rsm._apply_commands(Index(2), entry, MemoryRows()) == entry
        assert rsm.expiry_seconds == 2

    asyncio.run(main())
