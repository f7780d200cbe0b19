"""Counts the work that a plain GET or SET causes, since timing would be unreliable."""

import asyncio
import sys
from collections.abc import Sequence
from types import FrameType
from typing import Any

import pytest

from shardkv.client.engine.leader_link import GATHER_ITERATIONS_MAX, LeaderLink
from shardkv.client.engine.operation import Pending
from shardkv.redis.data.replies import encode
from shardkv.redis.parsing import Parser, single_get_or_set
from tests.support.redis_cluster import Client, World, run_with_gateways

CONNECTIONS = 32
CONNECTION_MODULES = tuple(
    f"redis/{name}.py" for name in ("connection", "dispatcher", "flow_control", "reply_queue")
)
COMMANDS = {"GET {k}%d": "v", "SET {k}%d v": "OK"}
"""Commands and their replies. The hash tag puts all keys into one group."""


@pytest.fixture
def frames(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of operations in each frame that a client sends."""
    sizes: list[int] = []
    original = LeaderLink.encode

    def counted(link: LeaderLink, batch: Sequence[Pending], operations: Any) -> bytes:
        sizes.append(len(batch))
        return original(link, batch, operations)

    monkeypatch.setattr(LeaderLink, "encode", counted)
    return sizes


async def warm_clients(world: World) -> list[Client]:
    """Return clients of a gateway that already has its sessions and knows the leader."""
    clients = [world.client() for _ in range(CONNECTIONS)]
    for number, client in enumerate(clients):
        client.send(f"SET {{k}}{number} v")
    await asyncio.gather(*[client.next() for client in clients])
    await clients[0].ask("GET {k}0")
    return clients


@pytest.mark.long
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    ("each_iteration", "expected"),
    [
        (8, [CONNECTIONS]),
        # A steady trickle cannot hold back the first frame, and the rest share the second.
        (1, [GATHER_ITERATIONS_MAX + 1, CONNECTIONS - GATHER_ITERATIONS_MAX - 1]),
    ],
)
def test_connections_share_frames(
    command: str, each_iteration: int, expected: list[int], frames: list[int]
) -> None:
    async def scenario(world: World) -> None:
        clients = await warm_clients(world)
        frames.clear()

        for number, client in enumerate(clients):
            client.send(command % number)
            if (number + 1) % each_iteration == 0:
                await asyncio.sleep(0)

        assert {await client.next() for client in clients} == {COMMANDS[command]}
        assert frames == expected

    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_needs_no_task_or_timer(command: str) -> None:
    scheduled: list[str] = []

    def note(frame: FrameType, event: str, _: object) -> None:
        if event != "call":
            return
        name, caller = frame.f_code.co_name, frame.f_back
        if name in ("call_soon", "call_later", "ensure_future", "create_task"):
            assert caller is not None
            if caller.f_code.co_filename.endswith(CONNECTION_MODULES):
                scheduled.append(name)

    async def scenario(world: World) -> None:
        clients = await warm_clients(world)

        sys.setprofile(note)
        try:
            for number, client in enumerate(clients):
                client.send(command % number)
            replies = {await client.next() for client in clients}
        finally:
            sys.setprofile(None)

        assert replies == {COMMANDS[command]}

    run_with_gateways(scenario, gateways=1)

    assert not scheduled


@pytest.mark.parametrize(
    "words",
    [
        [b"GET", b"key"],
        [b"get", b""],
        [b"GET", b"a\r\n$1\r\nb"],
        [b"SET", b"key", b"value"],
        [b"set", b"$0", b"\r\n$2\r\n"],
    ],
)
def test_fast_path_agrees_with_the_parser_on_corrupted_requests(words: list[bytes]) -> None:
    data = encode(words)
    variants = [data + data, data + b"\r\n", encode([*words, b"x"])]
    for at in range(len(data)):
        variants += [data[:at], data[:at] + data[at + 1 :], data[:at] + b"\r\n" + data[at:]]
        variants += [data[:at] + bytes([byte]) + data[at + 1 :] for byte in b"0123$*\r\n"]

    assert single_get_or_set(data) == words
    for variant in variants:
        if (found := single_get_or_set(variant)) is not None:
            parser = Parser()
            requests: list[list[bytes]] = []
            parser.feed(variant, requests)
            assert requests == [found] and parser.is_idle, variant
