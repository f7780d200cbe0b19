"""Tests for the metrics that a group's state machine records on one replica."""

import asyncio
from typing import Any, cast

from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.protocol.commands import Expire
from shardkv.server.group_machine import GroupStateMachine
from shardkv.server.node_services import NodeServices
from shardkv.server.request_metrics import RequestMetrics
from shardkv.statemachine.store_machine import StoreMachine
from tests.support.memory_rows import MemoryRows


class Slow:
    """A store whose commands take as many seconds as they say; ending keys takes one."""

    now = 0.0

    def apply(self, index: Index, command: object, rows: object) -> object:
        self.now += 1.0 if isinstance(command, Expire) else cast(float, command)
        return command


def test_what_others_do_in_the_same_entry_is_not_taken_for_the_ends_of_keys() -> None:
    """Else few keys would end while much is written, and more would come than go."""

    async def main() -> None:
        machine = Slow()
        services = NodeServices(meter=RequestMetrics(lambda: machine.now))
        rsm = GroupStateMachine(StoreMachine(GroupId(1), 2), services)
        rsm.machine = cast(Any, machine)
        end = Expire(ShardId(1), 5, 0, 256)
        entry = [20.0, end, 30.0, end]

        assert rsm._carry_out(Index(1), entry, MemoryRows()) == entry
        assert rsm.ending_seconds == 0  # nobody wants to know
        rsm.times_ends = True
        assert rsm._carry_out(Index(2), entry, MemoryRows()) == entry
        assert rsm.ending_seconds == 2

    asyncio.run(main())
