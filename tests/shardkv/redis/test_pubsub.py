"""Tests for pub/sub across gateways, in virtual time."""

import asyncio

import pytest

from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.common.routing import hash_tag
from shardkv.group.server import change_feed
from shardkv.redis import pubsub
from shardkv.redis.data.pubsub_messages import (
    MESSAGE_SECONDS,
    MESSAGES,
    channel_of,
    channel_prefix,
    message_key_prefix,
)
from tests.support.redis_cluster import World, gateway_test, run_with_gateways


@pytest.mark.long
@gateway_test
async def test_subscribers_receive_only_messages_published_after_subscribing(world: World) -> None:
    one, two, near, far = world.client(), world.client(), world.client(), world.client(1)
    assert await far.ask("PUBLISH news old") == 0
    one.send("SUBSCRIBE news sport news")
    assert [await one.next() for _ in range(3)] == [
        ["subscribe", "news", 1], ["subscribe", "sport", 2], ["subscribe", "news", 2],
    ]  # fmt: skip
    assert await two.ask("HELLO 3", "PSUBSCRIBE n?ws*") == ("psubscribe", "n?ws*", 1)

    assert await far.ask("PUBLISH news}x a") == 1
    assert await two.next() == ("pmessage", "n?ws*", "news}x", "a")
    assert await near.ask("SELECT 3", "PUBLISH news b") == 2
    assert await one.next() == ["message", "news", "b"]
    assert await two.next() == ("pmessage", "n?ws*", "news", "b")

    assert await near.ask("PUBSUB CHANNELS s*") == ["sport"]
    assert await near.ask("PUBSUB NUMSUB news x") == ["news", 1, "x", 0]
    assert await near.ask("PUBSUB NUMPAT") == 1
    assert (await one.ask("GET a")).startswith("ERR Can't execute 'get'")
    assert await one.ask("PING") == ["pong", ""] and await two.ask("GET a") is None
    assert await far.ask("KEYS *") == []

    one.send("PUNSUBSCRIBE", "UNSUBSCRIBE", "GET a")
    assert [await one.next() for _ in range(4)] == [
        ["punsubscribe", None, 2], ["unsubscribe", "news", 1], ["unsubscribe", "sport", 0], None,
    ]  # fmt: skip
    assert await two.ask("RESET") == "RESET"
    assert await near.ask("PUBLISH news c") == 0
    await asyncio.sleep(MESSAGE_SECONDS + 3)
    assert not one.heard and not two.heard and not world.account().channels._sources
    assert not (await world.kv.list_page(MESSAGES)).rows, "messages end by themselves"


@pytest.mark.long
@gateway_test
async def test_publish_in_multi_is_atomic_with_its_writes(world: World) -> None:
    subscriber, publisher = world.client(), world.client(1)
    await subscriber.ask("SUBSCRIBE done")

    await publisher.ask("WATCH result")
    await world.kv.put("result", "other")
    assert await publisher.ask("MULTI", "SET result 1", "PUBLISH done lost", "EXEC") is None
    assert await publisher.ask("MULTI", "SET result 2", "PUBLISH done 2", "EXEC") == ["OK", 1]

    assert await subscriber.next() == ["message", "done", "2"]
    assert await world.client().ask("GET result") == "2"


def in_order(count: int, kills: bool) -> None:
    async def scenario(world: World) -> None:
        subscriber, publisher = world.client(), world.client(1)
        await subscriber.ask("SUBSCRIBE c")
        killing = asyncio.ensure_future(world.kill_leaders() if kills else asyncio.sleep(0))
        for at in range(0, count, 20):
            await publisher.ask("MULTI", f"SET k{at} x", f"PUBLISH c {at}", "EXEC")
            await publisher.ask(*[f"PUBLISH c {each}" for each in range(at + 1, at + 20)])
            await asyncio.sleep(0.15 * kills)
        await killing

        assert [(await subscriber.next())[2] for _ in range(count)] == [*map(str, range(count))]
        await asyncio.sleep(2)
        assert not subscriber.heard

    run_with_gateways(scenario)


def test_messages_of_a_channel_keep_their_order() -> None:
    in_order(200, kills=False)


@pytest.mark.long
def test_messages_arrive_once_and_in_order_under_leader_kills() -> None:
    in_order(1000, kills=True)


def test_small_message_does_not_overtake_large_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        subscriber, texts = world.client(), ["a" * 600, "b" * 600, "c"]
        await subscriber.ask("SUBSCRIBE c")

        await world.client(1).ask(*[f"PUBLISH c {text}" for text in texts])

        assert [(await subscriber.next())[2] for _ in texts] == texts

    monkeypatch.setattr(change_feed, "VALUES_BYTES_MAX", 1000)
    run_with_gateways(scenario)


@pytest.mark.long
def test_channels_with_a_common_prefix_share_a_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        subscriber, names = world.client(), [f"result-{at * 7919 % 1000}" for at in range(60)]
        await subscriber.ask(*[f"SUBSCRIBE {name}" for name in names])
        prefixes = [*world.account().channels._sources]
        assert len(prefixes) < 12 and min(prefixes, key=len) == message_key_prefix(b"result-")

        await world.client(1).ask(*[f"PUBLISH {name} x" for name in ("result-x", *names)])
        await asyncio.sleep(1)
        assert sorted([message[1] for message in subscriber.heard]) == sorted(names)

    monkeypatch.setattr(pubsub, "NARROW_SOURCES_MAX", 8)
    monkeypatch.setattr(pubsub, "SHARED_PREFIX_WATCHES", 4)
    run_with_gateways(scenario)


@gateway_test
async def test_limits_are_enforced_and_slow_subscribers_are_disconnected(world: World) -> None:
    client, other = world.client(), world.client()
    for command in (["SUBSCRIBE", "a", "x" * 5000], ["PUBLISH", "x" * 5000, "a"]):
        assert (await client.ask(command)).startswith("ERR channel name is limited")
    assert (await client.ask(["PSUBSCRIBE", "?" * 2000])).startswith("ERR pattern is limited")
    patterns = [f"p{at}*" for at in range(pubsub.PATTERNS_MAX + 1)]
    assert (await client.ask(["PSUBSCRIBE", *patterns])).startswith("ERR too many subscriptions")
    assert await client.ask(["PUBLISH", "unheard", "x" * (VALUE_BYTES_MAX - 100)]) == 0
    assert (await client.ask(["PUBLISH", "a", "x" * VALUE_BYTES_MAX])).startswith(
        "ERR value too long"
    )
    assert not world.account().channels._sources

    await client.ask("SUBSCRIBE a")
    client.unread_bytes = pubsub.UNSENT_BYTES_MAX + 1
    assert await other.ask("PUBLISH a x") == 1
    await asyncio.sleep(1)
    assert client.is_closing() and await other.ask("PUBLISH a x") == 0


@pytest.mark.parametrize("channel", [b"", b"}", b"\0", b"\0}", b"a}b", b"{a}", b"{}"])
def test_channel_keys_share_a_shard_and_decode_to_the_channel(channel: bytes) -> None:
    prefix = channel_prefix(channel)

    assert hash_tag(prefix + b"1") == hash_tag(prefix + b"2")
    assert channel_of(prefix + b"1") == channel
    assert prefix.startswith(message_key_prefix(channel[:1]))
