"""Tests that count a node's work for one key request, from the received to the sent bytes.

The real connection class runs on a simulated cluster, with in-memory transports.
"""

import asyncio
import sys
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import pytest

from shardkv.access.table import UserIndex
from shardkv.http.connection import HttpConnection
from shardkv.http.server_state import ServerState
from tests.support.http import World, with_world
from tests.support.users import PASSWORD, TABLE, WRITER, basic, bearer, with_password

pytestmark = pytest.mark.long

CONNECTIONS, REPEATS = 32, 8
PROXIED = {
    "User-Agent": "python-requests/2.32.3",
    "Accept-Encoding": "gzip, deflate",
    "Accept": "application/json, text/plain, */*",
    "Connection": "keep-alive",
    "X-Forwarded-For": "203.0.113.7",
    "X-Forwarded-Proto": "https",
    "X-Request-Id": "{n}",
    "Traceparent": "00-{n:032x}-00f067aa0ba902b7-01",
}
JSON, OCTETS = {"Content-Type": "application/json"}, {"Content-Type": "application/octet-stream"}


class Cost(NamedTuple):
    """The work of all three nodes, per request."""

    tasks: float
    timers: float
    writes: float
    entries: float


class Client(asyncio.Transport):
    """One keep-alive connection, with one request in flight."""

    def __init__(self, connection: HttpConnection, counts: Counter[str]) -> None:
        super().__init__({"peername": ("127.0.0.1", 50000)})
        self._connection, self._counts = connection, counts
        self._is_closed = False
        connection.connection_made(self)

    async def run(self, requests: list[bytes]) -> None:
        self._requests, self._done = requests, asyncio.get_running_loop().create_future()
        self._connection.data_received(requests.pop())
        assert (await self._done)[9:12] in (b"200", b"204")

    def write(self, data: Any) -> None:
        self._counts["writes"] += 1
        if self._requests and data[9:12] in (b"200", b"204"):
            # A socket would deliver the next request in the next loop iteration.
            loop = asyncio.get_running_loop()
            loop.call_soon(self._connection.data_received, self._requests.pop())
        else:
            self._done.set_result(data)

    def is_closing(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        self._is_closed = True
        self._connection.connection_lost(None)


def cost_of(
    directory: Path, method: str, headers: dict[str, str], body: bytes = b"", *, leads: bool = True
) -> Cost:
    counts: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _: object) -> None:
        name = frame.f_code.co_name
        if event == "call" and name in ("create_task", "call_at"):
            counts[name] += 1

    def request(number: int) -> bytes:
        lines = "".join(f"{name}: {value.format(n=number)}\r\n" for name, value in headers.items())
        head = f"{method} /kv/web%2F{number % CONNECTIONS} HTTP/1.1\r\n"
        return (
            f"{head}Host: localhost\r\n{lines}Content-Length: {len(body)}\r\n\r\n".encode() + body
        )

    async def scenario(world: World) -> None:
        loop, gid = asyncio.get_running_loop(), world.cluster.gids[0]
        leader = world.cluster.leader(gid)
        front = next(each for each in world.fronts if (each.node is leader) == leads)
        for number in range(CONNECTIONS):
            await front.http.put(f"/kv/web/{number}", "x")
        if "authorization" in headers:
            front.logins.authenticator.replace(UserIndex(2, TABLE.with_user(with_password(WRITER))))
        state = ServerState(loop, loop.time)
        clients = [
            Client(HttpConnection(front.front.app, state), counts) for _ in range(CONNECTIONS)
        ]

        async def run(at: int, client: Client, repeats: int) -> None:
            await asyncio.sleep(at * 1e-5)  # Independent clients do not start together.
            await client.run([request(at + CONNECTIONS * n) for n in range(repeats)])

        await asyncio.gather(*(run(at, client, 1) for at, client in enumerate(clients)))
        running = [asyncio.ensure_future(run(*each, REPEATS)) for each in enumerate(clients)]
        await asyncio.sleep(0)
        counts.clear()
        replica = leader.assembly.service.groups[gid].replica
        before = replica.applied
        sys.setprofile(count)
        try:
            await asyncio.gather(*running)
        finally:
            sys.setprofile(None)
        counts["entries"] = replica.applied - before
        for client in clients:
            client.close()
        await asyncio.gather(*state.tasks)

    with_world(directory, scenario, fronts=3, joined=1)
    names = ("create_task", "call_at", "writes", "entries")
    return Cost(*(counts[name] / (CONNECTIONS * REPEATS) for name in names))


@pytest.mark.parametrize(
    ("method", "headers", "body", "leads"),
    [
        pytest.param("GET", {}, b"", True, id="get"),
        pytest.param("GET", {}, b"", False, id="get at a follower"),
        pytest.param("GET", PROXIED | bearer(WRITER), b"", True, id="get, proxy and token"),
        pytest.param("GET", basic("writer", PASSWORD), b"", True, id="get with a password"),
        pytest.param("PUT", JSON, b'{"value":"x"}', True, id="put"),
        pytest.param("PUT", OCTETS | {"Shardkv-Ttl": "60"}, b"x", True, id="put with a TTL"),
        pytest.param("DELETE", {}, b"", True, id="delete"),
    ],
)
def test_a_key_request_needs_one_write_and_no_task_or_timer(
    tmp_path: Path, method: str, headers: dict[str, str], body: bytes, leads: bool
) -> None:
    cost = cost_of(tmp_path, method, headers, body, leads=leads)

    print(cost)
    assert cost.writes == 1
    assert cost.tasks < 0.3 and cost.timers < 0.5, "only frames and messages may create these"
    if "Shardkv-Ttl" not in headers:
        assert cost.entries < 1.3 / CONNECTIONS, "the connections do not split into two groups"
