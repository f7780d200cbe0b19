"""Provides Redis gateways in front of a simulated cluster, and clients for them."""

import asyncio
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import Any

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.common.types import Put
from shardkv.redis.accounts import Account
from shardkv.redis.connection import Connection
from shardkv.redis.gateway import Gateway, NoAuthStore
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster

ONE_NODE_EACH = {0: ["n1"], 1: ["n2"], 2: ["n3"]}
"""A placement in which a paused node stalls exactly one group, and not the controller."""


class Error(str):
    """An error reply."""


class Client(asyncio.Transport):
    """A client and its connection to a gateway. Strings have one character per byte."""

    def __init__(self, gateway: Gateway) -> None:
        super().__init__()
        self.heard: deque[Any] = deque()
        self.unread_bytes = 0  # the write buffer size reported to the gateway
        self._feeds = asyncio.Event()
        self._is_closed = False
        self._connection = Connection(gateway)
        self._connection.connection_made(self)

    def send(self, *commands: str | list[str]) -> None:
        """Send all commands at once. A string is split at spaces."""
        data = b""
        for command in commands:
            words = command.split() if isinstance(command, str) else command
            data += b"*%d\r\n" % len(words)
            data += b"".join([b"$%d\r\n%b\r\n" % (len(w), w.encode("latin-1")) for w in words])
        self._send_bytes(data)

    def _send_bytes(self, data: bytes) -> None:
        self._connection.data_received(data)

    async def next(self, seconds: float = 60) -> Any:
        async with asyncio.timeout(seconds):
            while not self.heard:
                if self._is_closed:
                    raise ConnectionError("the gateway closed the connection")
                self._feeds.clear()
                await self._feeds.wait()
        return self.heard.popleft()

    async def ask(self, *commands: str | list[str]) -> Any:
        """Send commands, and return the reply to the last one."""
        self.send(*commands)
        return [await self.next() for _ in commands][-1]

    # Methods that the gateway calls

    def write(self, data: bytes | bytearray | memoryview) -> None:
        at, text = 0, bytes(data).decode("latin-1")
        while at < len(text):
            answer, at = _parsed(text, at)
            self.heard.append(answer)
        self._feeds.set()

    def get_write_buffer_size(self) -> int:
        return self.unread_bytes

    def is_closing(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._feeds.set()
            asyncio.get_running_loop().call_soon(self._connection.connection_lost, None)

    abort = close

    def pause_reading(self) -> None:
        """Do nothing, because tests send little data."""

    resume_reading = pause_reading


def _parsed(text: str, at: int) -> tuple[Any, int]:
    """Parse one reply, and return it with the next offset. A RESP3 push becomes a tuple."""
    end = text.index("\r\n", at)
    kind, line, at = text[at], text[at + 1 : end], end + 2
    if kind == "_" or (kind in "$*" and line == "-1"):
        return None, at
    if kind == "$":
        return text[at : at + int(line)], at + int(line) + 2
    if kind in "*>%~":
        items = []
        for _ in range(int(line) * (2 if kind == "%" else 1)):
            item, at = _parsed(text, at)
            items.append(item)
        return tuple(items) if kind == ">" else items, at
    return int(line) if kind == ":" else Error(line) if kind == "-" else line, at


class RealClient(Client):
    """A `Client` of a real server. It blocks the event loop while it waits."""

    def __init__(self, port: int) -> None:
        self.heard = deque()
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self._text = ""

    def _send_bytes(self, data: bytes) -> None:
        self._socket.sendall(data)

    async def next(self, seconds: float = 60) -> Any:
        return self.receive()

    def receive(self) -> Any:
        while True:
            with suppress(ValueError):  # The reply is incomplete.
                answer, end = _parsed(self._text, 0)
                if end <= len(self._text):
                    self._text = self._text[end:]
                    return answer
            data = self._socket.recv(65536)
            assert data, "the server closed the connection"
            self._text += data.decode("latin-1")

    def close(self) -> None:
        self._socket.close()


class World:
    """Three nodes, two groups, and gateways that each have a clerk of their own."""

    def __init__(self, cluster: SimCluster, kv: AsyncStore) -> None:
        self.cluster, self.kv = cluster, kv
        self.gateways: list[Gateway] = []
        self.opened: list[Any] = []
        self._clients: list[Client] = []

    async def add_gateway(self) -> None:
        clerk, controller = self.cluster.client()
        self.opened += [clerk, controller]
        time = asyncio.get_running_loop().time
        rng = Random(len(self.gateways))
        gateway = Gateway(NoAuthStore(clerk), lambda: 1_700_000_000 + time(), rng)
        gateway.timer = time
        await gateway.accounts.check_cluster()
        self.gateways.append(gateway)

    def client(self, gateway: int = 0) -> Client:
        self._clients.append(Client(self.gateways[gateway]))
        return self._clients[-1]

    def account(self, gateway: int = 0) -> Account:
        found = self.gateways[gateway].accounts.anonymous
        assert found is not None
        return found

    async def key_in_each_group(self, prefix: str) -> list[str]:
        """Return one key for each of `cluster.gids`."""
        names = [f"{prefix}{number}" for number in range(64)]
        shards = await self.kv.shards_of(names)
        config = self.kv._internals.config
        assert config is not None
        found = {config.shards[shard]: name for name, shard in zip(names, shards, strict=True)}
        return [found[gid] for gid in self.cluster.gids]

    async def end_gateway(self, number: int) -> None:
        gateway = self.gateways[number]
        for connection in [*gateway.connections.values()]:
            connection.abort()
        await asyncio.sleep(0)
        await gateway.accounts.close()

    async def kill_leaders(self, seconds: float = 3) -> None:
        """Kill each group's leader in turn, and restart it after the given time."""
        for gid in self.cluster.gids:
            while (leader := self.cluster.leader(gid)) is None:  # noqa: ASYNC110  (virtual time)
                await asyncio.sleep(0.1)
            leader.crash()
            await asyncio.sleep(seconds)
            await leader.start()
            await asyncio.sleep(1)


def run_with_gateways[T](
    scenario: Callable[[World], Awaitable[T]], *, gateways: int = 2, seed: int = 1, **layout: Any
) -> T:
    async def main() -> T:
        cluster = SimCluster(RngStreams(f"redis/{seed}"), nodes=3, groups=2, **layout)
        kv, controller = await cluster.bootstrap()
        # Groups accept newer commands once all nodes report support, so wait before any is killed.
        await kv.txn([], [Put(b"%d" % at, b"", ttl=0.001) for at in range(16)])
        await asyncio.gather(*[kv.get_with_ttl(b"%d" % at) for at in range(16)])
        await asyncio.sleep(8)
        world = World(cluster, kv)
        for _ in range(gateways):
            await world.add_gateway()
        try:
            return await scenario(world)
        finally:
            for number in range(len(world.gateways)):
                await world.end_gateway(number)
            for each in (*world.opened, kv, controller):
                await each.close()

    return run(main(), seed=seed)


def gateway_test(scenario: Callable[[World], Awaitable[None]]) -> Callable[[], None]:
    """Turn a scenario into a test with two gateways."""

    def test() -> None:
        run_with_gateways(scenario)

    test.__name__, test.__doc__ = scenario.__name__, scenario.__doc__
    test.__module__ = scenario.__module__
    return test
