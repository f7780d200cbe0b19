"""Tests for collections whose long members differ only at their end."""

import pytest

from shardkv.redis.data.tree_flush import PREFIX_TOO_LONG, SHARED_PREFIX_BYTES
from tests.support.redis_cluster import World, run_with_gateways

pytestmark = pytest.mark.long
COUNT = 12


def member(number: int, prefix_bytes: int = SHARED_PREFIX_BYTES) -> str:
    return "p" * prefix_bytes + f"{number:02}"


def test_a_sorted_set_takes_members_that_share_a_long_prefix() -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        for number in range(COUNT):
            assert await client.ask(["ZADD", "k", "0", member(number)]) == 1

        assert await world.client(1).ask("ZRANGE k 0 -1") == [*map(member, range(COUNT))]
        for number in range(COUNT):
            assert await client.ask(["ZREM", "k", member(number)]) == 1

    run_with_gateways(scenario)


@pytest.mark.parametrize(("add", "count"), [("HSET k M v", "HLEN k"), ("SADD k M", "SCARD k")])
def test_hashes_and_sets_take_members_that_share_any_prefix(add: str, count: str) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        for number in range(COUNT):
            assert await client.ask(add.replace("M", member(number, 700_000))) == 1

        assert await client.ask(count) == COUNT

    run_with_gateways(scenario, gateways=1)


def test_a_consumer_with_a_long_name_can_have_many_pending_entries() -> None:
    async def scenario(world: World) -> None:
        client, name = world.client(), member(0, 200_000)
        await client.ask("XGROUP CREATE k g 0 MKSTREAM")
        for _ in range(COUNT):
            await client.ask("XADD k * f v", f"XREADGROUP GROUP g {name} STREAMS k >")

        assert (await client.ask("XPENDING k g"))[0] == COUNT

    run_with_gateways(scenario, gateways=1)


@pytest.mark.parametrize("prefix_bytes", [400_000, 700_000])
def test_a_longer_prefix_gets_a_clear_error_and_loses_nothing(prefix_bytes: int) -> None:
    async def scenario(world: World) -> None:
        client, members = world.client(), [member(n, prefix_bytes) for n in range(COUNT)]
        replies = [await client.ask(["ZADD", "k", "0", each]) for each in members]

        assert set(replies) == {1, PREFIX_TOO_LONG}
        added = [each for each, reply in zip(members, replies, strict=True) if reply == 1]
        assert await client.ask("ZRANGE k 0 -1") == added
        for each in added:
            assert await client.ask(["ZREM", "k", each]) == 1

    run_with_gateways(scenario, gateways=1)
