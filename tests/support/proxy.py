"""A TCP proxy for each direction between two nodes, to inject network faults without root.

A node writes only to connections that it opened itself. A fault on the connections from A to B
therefore affects only A's messages to B, and not B's replies, which use B's own connections. This
allows one-way partitions. `proxied_node.py` routes each node's connections through its proxies.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from random import Random
from typing import Final

from labrpc.transport import Address

CHUNK_BYTES: Final = 16 * 1024
CHUNKS_MAX: Final = 64
"""The chunks in flight per direction of a connection. Beyond this, the sender blocks."""
GARBAGE_BYTES: Final = 300


class Link:
    """The proxy from `source` to `target`. Its attributes may be changed at any time.

    Attributes:
        stalled: Existing and new connections stay open but carry no data. To the node, this looks
            like a network that drops every packet.
        refused: Existing connections are reset immediately, and new ones once they are accepted.
        delay_seconds: The range of each chunk's random delay. Order is preserved, as in TCP.
        bytes_per_second: The bandwidth limit, or 0 for none.
        garbled: New connections first receive garbage, and are then closed.
    """

    def __init__(self, source: str, target: str, to: Address, rng: Random) -> None:
        self.source, self.target = source, target
        self.refused = self.garbled = False
        self.delay_seconds = (0.0, 0.0)
        self.bytes_per_second = 0
        self.carried = 0
        self._host, _, port = to.rpartition(":")
        self._port = int(port)
        self._rng = rng
        self._open = asyncio.Event()
        self._open.set()
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()

    async def start(self, port: int = 0) -> Address:
        """Start listening, and return the address."""
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", port)
        host, port = self._server.sockets[0].getsockname()
        return Address(f"{host}:{port}")

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        self.reset()
        await asyncio.gather(*self._connections, return_exceptions=True)

    # Fault injection

    @property
    def stalled(self) -> bool:
        return not self._open.is_set()

    def stall(self) -> None:
        self._open.clear()

    def reconnect(self) -> None:
        """Clear all faults. Stalled connections resume."""
        self._open.set()
        self.refused = self.garbled = False
        self.delay_seconds = (0.0, 0.0)
        self.bytes_per_second = 0

    def refuse(self) -> None:
        self.refused = True
        self.reset()

    def reset(self) -> None:
        """Reset the existing connections, even in the middle of a message."""
        for connection in self._connections:
            connection.cancel()

    # Forwarding

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        try:
            await self._carry(reader, writer)
        except OSError, asyncio.CancelledError:
            pass  # the link broke, and the reset below notifies both ends
        finally:
            self._connections.discard(task)
            writer.transport.abort()

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.refused:
            return
        await self._open.wait()
        far_reader, far_writer = await asyncio.open_connection(self._host, self._port)
        try:
            if self.garbled:
                far_writer.write(self._rng.randbytes(GARBAGE_BYTES))
                writer.write(self._rng.randbytes(GARBAGE_BYTES))
                await far_writer.drain()
                await asyncio.sleep(0.05)
                return
            async with asyncio.TaskGroup() as both:
                both.create_task(self._pump(reader, far_writer))
                both.create_task(self._pump(far_reader, writer))
        except* OSError:
            pass  # one end is gone, and the reset notifies the other
        finally:
            far_writer.transport.abort()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one direction in order, applying the delay in effect when each chunk arrives."""
        loop = asyncio.get_running_loop()
        waiting: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_MAX)

        async def read() -> None:
            due = 0.0
            while data := await reader.read(CHUNK_BYTES):
                due = max(due, loop.time() + self._rng.uniform(*self.delay_seconds))
                await waiting.put((due, data))
            raise ConnectionResetError("an end closed it")

        async def write() -> None:
            while True:
                due, data = await waiting.get()
                await asyncio.sleep(max(0.0, due - loop.time()))
                if self.bytes_per_second:
                    await asyncio.sleep(len(data) / self.bytes_per_second)
                await self._open.wait()
                writer.write(data)
                self.carried += len(data)
                await writer.drain()

        async with asyncio.TaskGroup() as both:
            both.create_task(read())
            both.create_task(write())


class Links:
    """A proxy for each ordered pair of nodes.

    Args:
        nodes: The peer address on which each node listens.
    """

    def __init__(self, nodes: Mapping[str, Address], seed: int = 1) -> None:
        self._nodes = nodes
        self._links = {
            (a, b): Link(a, b, to, Random(f"{seed}/{a}/{b}"))
            for a in nodes
            for b, to in nodes.items()
            if a != b
        }
        self._addresses: dict[tuple[str, str], Address] = {}

    def __getitem__(self, ends: tuple[str, str]) -> Link:
        return self._links[ends]

    def __iter__(self) -> Iterator[Link]:
        return iter(self._links.values())

    async def __aenter__(self) -> "Links":
        for ends, link in self._links.items():
            self._addresses[ends] = await link.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.reconnect()
        for link in self._links.values():
            with suppress(asyncio.CancelledError):
                await link.close()

    def map_of(self, name: str) -> dict[str, str]:
        """Return a node's map from each peer's address to the address of that link's proxy."""
        return {
            str(self._nodes[b]): str(address)
            for (a, b), address in self._addresses.items()
            if a == name
        }

    def reconnect(self) -> None:
        for link in self._links.values():
            link.reconnect()

    def stall_one_way(self, source: str, targets: Iterable[str]) -> None:
        """Stall the links from `source` to these nodes, but not the reverse links."""
        for target in targets:
            self._links[source, target].stall()

    def keep_only(self, *pairs: tuple[str, str]) -> None:
        """Stall every link except those between these nodes, which work in both directions."""
        kept = {*pairs, *((b, a) for a, b in pairs)}
        for ends, link in self._links.items():
            if ends not in kept:
                link.stall()
