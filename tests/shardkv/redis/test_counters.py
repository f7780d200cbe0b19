"""Tests `INCR` while other clients write the same key."""

import asyncio
from typing import Any

import pytest

from tests.support.redis_cluster import World, run_with_gateways

pytestmark = pytest.mark.long

NOT_AN_INTEGER = "ERR value is not an integer or out of range"


@pytest.mark.parametrize("before", [(), ("SET n 5",), ("INCRBY n 6", "INCR n")])
@pytest.mark.parametrize("clients", [1, 3])
def test_incr_rejects_a_padded_number_that_is_written_just_before_its_commit(
    before: tuple[str, ...], clients: int
) -> None:
    async def scenario(world: World) -> None:
        kv = world.account().kv
        await world.client().ask("PING", *before)
        txn = kv.txn
        writes: list[asyncio.Future[int]] = []

        async def late_txn(*arguments: Any, **options: Any) -> Any:
            if not writes:
                writes.append(asyncio.ensure_future(world.kv.put("n", "007")))
            await writes[0]
            return await txn(*arguments, **options)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(kv, "txn", late_txn)
            replies = await asyncio.gather(*[world.client().ask("INCR n") for _ in range(clients)])

        assert replies == [NOT_AN_INTEGER] * clients
        assert await world.kv.get("n") == b"007"

    run_with_gateways(scenario, gateways=1)


def test_gateways_that_share_a_counter_stop_conflicting() -> None:
    async def scenario(world: World) -> None:
        sent: list[bytes] = []

        async def increment(number: int) -> list[int]:
            client = world.client(number % 4)
            return [await client.ask("INCR n") for _ in range(25)]

        with pytest.MonkeyPatch.context() as patch:
            txn = type(world.kv).txn

            async def counted(kv: Any, checks: Any, writes: Any, **options: Any) -> Any:
                sent.append(writes[0].key)
                return await txn(kv, checks, writes, **options)

            patch.setattr(type(world.kv), "txn", counted)
            sums = await asyncio.gather(*map(increment, range(8)))

        assert sorted(total for each in sums for total in each) == [*range(1, 201)]
        assert len(sent) < 300

    run_with_gateways(scenario, gateways=4)


def test_one_set_among_many_increments_does_not_suspend_the_check() -> None:
    async def scenario(world: World) -> None:
        kv, unchecked = world.account().kv, []
        txn, in_order = kv.txn, asyncio.Lock()

        async def counted(checks: Any, writes: Any, **options: Any) -> Any:
            if not checks:
                unchecked.append(writes)
            async with in_order:  # The simulated network reorders requests, which fails checks too.
                return await txn(checks, writes, **options)

        async def increment(number: int) -> None:
            client = world.client()
            await asyncio.sleep(number * 0.0007)
            for step in range(20):
                if (number, step) == (0, 5):
                    await client.ask("SET n 5")
                assert isinstance(await client.ask("INCR n"), int)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(kv, "txn", counted)
            await asyncio.gather(*map(increment, range(20)))
        assert not unchecked

    run_with_gateways(scenario, gateways=1)
