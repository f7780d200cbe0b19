"""Tests for clients that send long pipelines before reading, or disconnect before the replies."""

import asyncio
from pathlib import Path

import pytest

from shardkv import aio
from shardkv.redis import connection, evaluation, flow_control
from shardkv.redis.data.replies import encode
from shardkv.redis.gateway import Gateway
from shardkv.redis.listener import serving
from tests.support.redis_cluster import Client, World, gateway_test, run_with_gateways
from tests.support.redis_wire import Marked, wired

MANY = ["PING"] * (flow_control.WAITING_MAX + 1)


class Slow(Client):
    """A client that obeys flow control, and whose socket buffer can fill up."""

    def __init__(self, gateway: Gateway) -> None:
        self.is_heard = True
        self.room = 10**9  # The number of replies that still fit.
        super().__init__(gateway)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        before = len(self.heard)
        super().write(data)
        had_room, self.room = self.room > 0, self.room - (len(self.heard) - before)
        if had_room and self.room <= 0:
            self._connection.pause_writing()

    def read_on(self) -> None:
        self.room = 10**9
        self._connection.resume_writing()

    def pause_reading(self) -> None:
        self.is_heard = False

    def resume_reading(self) -> None:
        self.is_heard = True


@pytest.mark.long
def test_client_can_send_a_whole_pipeline_before_reading(tmp_path: Path) -> None:
    value = bytes(100_000)

    async def use() -> None:
        async with (
            aio.open(tmp_path / "store", shards=1) as kv,
            serving(kv, "127.0.0.1", 0) as gateway,
            wired(gateway.port) as wire,
            asyncio.timeout(120),
        ):
            wire.writer.write((encode([b"SET", b"k", value]) + encode([b"GET", b"k"])) * 300)
            await wire.writer.drain()

            for _ in range(300):
                assert [await wire.read(), await wire.read()] == [Marked("+", "OK"), value]
            assert gateway.held_bytes == 0

    asyncio.run(use())


@pytest.mark.long
@pytest.mark.parametrize("bound", ["AHEAD_BYTES_MAX", "ALL_AHEAD_BYTES_MAX"])
def test_full_buffer_pauses_a_client_and_closes_it_only_if_not_reading(
    bound: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(world: World) -> None:
        gateway = world.gateways[0]
        for reads in (True, False):
            client = Slow(gateway)
            client.room = 1
            await client.ask("PING")
            client.send(*MANY)
            assert client.is_heard
            client.send(*MANY, "INCR n")
            assert not client.is_heard

            for _ in range(4):
                client.unread_bytes -= reads
                await asyncio.sleep(flow_control.STUCK_SECONDS * 0.9)
            assert client.is_closing() != reads == (not caplog.records)
            if reads:
                client.read_on()
                await asyncio.sleep(1)
                assert [*client.heard] == ["PONG"] * 2 * len(MANY) + [1] and client.is_heard
            assert gateway.held_bytes == 0
        assert await world.client().ask("GET n") == "1"

    monkeypatch.setattr(flow_control, bound, 20_000)
    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
@gateway_test
async def test_received_commands_are_executed_after_a_disconnect(world: World) -> None:
    gateway, other = world.gateways[0], world.client(1)
    client = world.client()
    client.send(*["INCR n"] * 10, "RPUSH l a", *MANY)
    client.send("MULTI", "INCR n", "EXEC", "BLPOP l 0", "INCR n")
    client.close()
    await asyncio.sleep(2)

    assert await other.ask("GET n") == "11" and await other.ask("LLEN l") == 1
    assert not (gateway.connections or world.account().connections or gateway.held_bytes)


@pytest.mark.long
@gateway_test
async def test_client_kill_drops_pending_commands(world: World) -> None:
    other = world.client()
    for has_left in (False, True):
        client = world.client()
        number = await client.ask("CLIENT ID")
        client.send(*[f"INCR {number}", "PING"] * 10)  # PING ends a batch.
        if has_left:
            client.close()
            await asyncio.sleep(0)
        assert await other.ask(f"CLIENT KILL ID {number}") == 1
        await asyncio.sleep(2)

        assert await other.ask(f"GET {number}") in (None, "1")  # The first was in flight.
        assert len(world.gateways[0].connections) == 1


@gateway_test
async def test_blocked_client_connection_is_still_read(world: World) -> None:
    """The gateway must notice a disconnect, or it would pop an element that no client gets."""
    client = Slow(world.gateways[0])
    client.send("BLPOP q 0", *MANY)
    client.send(*MANY)
    await asyncio.sleep(1)
    assert client.is_heard

    await world.client().ask("RPUSH q x")
    await asyncio.sleep(1)
    assert [*client.heard] == [["q", "x"], *["PONG"] * 2 * len(MANY)]


@pytest.mark.parametrize("first", ["RPUSH other x", "LRANGE l 0 -1"])
def test_large_replies_are_computed_only_as_the_client_reads(
    first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        client, items = Slow(world.gateways[0]), ["x" * 1000] * 4
        await client.ask(["RPUSH", "l", *items])
        client.room = 3
        client.send(first, *["LRANGE l 0 -1"] * 20)
        await asyncio.sleep(2)
        assert len(client.heard) == 3

        client.read_on()
        await asyncio.sleep(2)
        assert [*client.heard][1:] == [items] * 20

    monkeypatch.setattr(evaluation, "REPLY_BYTES_MAX", 20_000)
    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
def test_pipeline_is_abandoned_soon_after_its_client_disconnects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        client.send(*["INCR n"] * 1000)
        client.close()
        await asyncio.sleep(2)

        assert not world.gateways[0].connections
        assert 0 < int(await world.client().ask("GET n")) < 1000

    monkeypatch.setattr(connection, "STUCK_SECONDS", 0.05)
    run_with_gateways(scenario, gateways=1)
