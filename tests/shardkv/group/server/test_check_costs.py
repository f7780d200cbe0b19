"""Tests the leader's limit on range checks in flight. `tests/overload/` floods a cluster."""

import asyncio

from labrpc.sim.loop import run
from shardkv.group.server.admission.check_costs import IN_FLIGHT_WEIGHT_MAX, ChecksInFlight


def test_checks_count_until_they_are_applied_even_if_their_client_leaves():
    async def main():
        checks = ChecksInFlight()
        outcomes = asyncio.get_running_loop().create_future()

        checks.track(outcomes, [IN_FLIGHT_WEIGHT_MAX - 1, 1]).cancel()
        await asyncio.sleep(1)
        assert not checks.has_capacity(0)

        outcomes.set_result([])
        await asyncio.sleep(1)
        assert checks.has_capacity(IN_FLIGHT_WEIGHT_MAX - 1)
        assert not checks.has_capacity(IN_FLIGHT_WEIGHT_MAX)

    run(main())
