"""Tests for when a subscription starts and which gateways count it, in virtual time."""

import asyncio
from random import Random

import pytest

from shardkv.protocol.access import Identity
from shardkv.redis.data import pubsub_registrations as stored
from shardkv.redis.data.pubsub_messages import MESSAGES, decode_message, published_at
from shardkv.redis.data.pubsub_registrations import Registration, Topic
from shardkv.redis.subscriber_counts import REGISTRATION_SECONDS, LocalCounts, SubscriberCounts
from tests.support.redis_cluster import World, gateway_test, run_with_gateways


@pytest.mark.long_except("False-SUBSCRIBE-0")
@pytest.mark.parametrize(("command", "gateway"), [("SUBSCRIBE", 0), ("PSUBSCRIBE", 1)])
@pytest.mark.parametrize("is_watched", [False, True])
def test_a_subscription_starts_when_it_is_read(
    command: str, gateway: int, is_watched: bool
) -> None:
    async def scenario(world: World) -> None:
        subscriber, publisher = world.client(), world.client(gateway)
        if is_watched:
            await world.client().ask("PSUBSCRIBE room*")
        await publisher.ask("PUBLISH room old")
        for name in ("a", "b", "c", "d", "room"):
            subscriber.send(f"{command} {name}")
        for number in range(20):
            await publisher.ask(f"PUBLISH room {number}")
        await asyncio.sleep(2)

        assert [each[-1] for each in subscriber.heard] == [1, 2, 3, 4, 5, *map(str, range(20))]

    run_with_gateways(scenario)


@pytest.mark.long
@gateway_test
async def test_a_queued_subscription_skips_what_earlier_commands_covered(world: World) -> None:
    client = world.client()
    client.send("PUBLISH a own", "PING", "SUBSCRIBE a")
    await asyncio.sleep(1)
    assert [*client.heard] == [0, "PONG", ["subscribe", "a", 1]]

    client.heard.clear()
    client.send(*[f"SUBSCRIBE slow{n}" for n in range(6)], "UNSUBSCRIBE a", "SUBSCRIBE a")
    await world.client().ask("PUBLISH a once")
    await asyncio.sleep(1)
    assert [each for each in client.heard if each[0] == "message"] == [["message", "a", "once"]]


@gateway_test
async def test_client_reply_off_does_not_suppress_confirmations(world: World) -> None:
    client = world.client()
    client.send("CLIENT REPLY OFF", "PUBSUB NUMPAT", "SUBSCRIBE a", "UNSUBSCRIBE")

    assert [await client.next(), await client.next()] == [
        ["subscribe", "a", 1], ["unsubscribe", "a", 0],
    ]  # fmt: skip


@pytest.mark.long
@gateway_test
async def test_a_busy_publisher_counts_every_acknowledged_change(world: World) -> None:
    async def keep_reading() -> None:
        busy = world.client(1)
        while True:
            await busy.ask("PUBLISH news x")

    subscriber, publisher = world.client(), world.client(1)
    reading = asyncio.ensure_future(keep_reading())
    steps = [("SUBSCRIBE news", 1), ("PSUBSCRIBE n*", 2), ("UNSUBSCRIBE", 1), ("PUNSUBSCRIBE", 0)]
    for command, count in steps * 2:
        subscriber.send(command)
        while (await subscriber.next())[0].endswith("message"):
            pass
        assert await publisher.ask("PUBLISH news x") == count
    reading.cancel()


@pytest.mark.long
@gateway_test
async def test_registrations_last_as_long_as_their_gateway(world: World) -> None:
    far = world.client(1)
    for client in (world.client(), world.client(), world.client(1)):
        await client.ask("SUBSCRIBE news", "PSUBSCRIBE n*")
    await world.client().ask("SUBSCRIBE news}~x")
    await asyncio.sleep(REGISTRATION_SECONDS + 5)
    assert await far.ask("PUBSUB NUMSUB news") == ["news", 3]
    assert await far.ask("PUBSUB CHANNELS") == ["news", "news}~x"]
    assert await far.ask("PUBSUB NUMPAT") == 1 and await far.ask("PUBLISH news x") == 6
    assert await far.ask("DBSIZE") == 0 and await far.ask("SCAN 0") == ["0", []]

    await world.kv.delete_many([row.key async for row in world.kv.list(MESSAGES)])
    await asyncio.sleep(REGISTRATION_SECONDS / 2)
    assert await far.ask("PUBLISH news x") == 6, "lost registrations are stored again"

    world.account().channels.registrar._task.cancel()
    await asyncio.sleep(REGISTRATION_SECONDS + 3)
    assert await far.ask("PUBLISH news x") == 2
    assert await far.ask("PUBSUB CHANNELS") == ["news"]


@gateway_test
async def test_a_user_sees_only_the_channels_that_it_may_read(world: World) -> None:
    await world.client().ask("SUBSCRIBE web/a", "SUBSCRIBE pay/a", "PSUBSCRIBE web/*")
    await world.client().ask("PSUBSCRIBE pay/*")
    local = LocalCounts(Random(7))
    for topic in (Topic(b"pay/b", False), Topic(b"pay/b*", True), Topic(b"web/a", False)):
        local.add(topic, 1)
    web = Identity("web", 0, (b"web/", b"web/a"), ())
    counts = SubscriberCounts(world.kv, local, lambda: web)

    assert await counts.pubsub([b"CHANNELS"]) == [b"web/a"]
    assert await counts.pubsub([b"NUMPAT"]) == 1
    assert await counts.pubsub([b"NUMSUB", b"web/a", b"pay/b"]) == [b"web/a", 2, b"pay/b", 0]
    assert await counts.count_receivers(b"web/a") == 3
    await counts.close()


@pytest.mark.parametrize("name", [b"", b"}", b"\0", b"a}~b", b"{a}*"])
@pytest.mark.parametrize("is_pattern", [False, True])
def test_a_registration_is_never_a_message(name: bytes, is_pattern: bool) -> None:
    topic = Topic(name, is_pattern)
    key, value = stored.registration_prefix(topic) + b"0123456789abcdef1", stored.encode_count(7)

    assert stored.decode(key, value) == Registration(topic, b"0123456789abcdef1", 7)
    assert decode_message(value) is None and published_at(key) is None
