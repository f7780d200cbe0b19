"""Tests the leader's limit on expensive commands in flight. `tests/overload/` floods a cluster."""

import asyncio
from types import SimpleNamespace

from labrpc.sim.loop import run
from shardkv.group.server.admission.weights import IN_FLIGHT_WEIGHT_MAX, WeightLimit
from shardkv.protocol.commands import IndexStep
from shardkv.protocol.kv import Proposal
from tests.support.stores import S0, served

STEP = Proposal(b"", IndexStep(S0, b"r/", b"0" * 16, 1))


def test_commands_count_until_they_are_applied_even_if_their_client_leaves():
    async def main():
        group = served()
        replica = SimpleNamespace(store=SimpleNamespace(reader=group.rows))
        limit = WeightLimit(group.machine, replica)
        outcomes = asyncio.get_running_loop().create_future()

        def admitted():
            return limit.admit([0, 1], [STEP, STEP], [None, None])[0]

        limit.track(outcomes, [IN_FLIGHT_WEIGHT_MAX - 2, 1]).cancel()
        await asyncio.sleep(1)
        assert admitted() == [0]
        limit.track(outcomes, [1])
        assert admitted() == []

        outcomes.set_result([])
        await asyncio.sleep(1)
        assert admitted() == [0, 1]

    run(main())
