"""A complete key/value server for the kvraft lab, implementing docs/labs-interface.md.

    python -m labs run kvraft --impl docs/examples/compact_kv.py:CompactKv

The server is built on compact_raft.py. Every request, including a read, goes through the Raft log,
so the server that replies has applied all earlier requests. Each clerk (client) gives its requests
sequence numbers. For deduplication, the replicated state holds each clerk's last sequence number
and reply, so a retried write gets the original reply and is not applied twice.
"""

import asyncio
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, ClassVar

import msgpack
from compact_raft import CompactRaft

from labs.raft import ApplyMsg

WAIT_SECONDS = 1.0
"""How long a server waits for a request to be applied before it tells the clerk to retry."""
PAUSE_SECONDS = 0.02
"""A clerk's backoff after it has tried the last server without finding the leader."""


class Clerk:
    """A client with at most one request in flight. `ends` holds an RPC endpoint for each server."""

    def __init__(self, ends: Sequence[Any], rng: Random) -> None:
        self.ends, self.me, self.number = ends, rng.getrandbits(62), 0
        self.leader = 0

    async def ask(self, what: str, key: str, value: str = "", version: int = 0) -> Any:
        """Retry a request until a leader replies. The sequence number makes retries safe."""
        self.number += 1
        request = msgpack.packb([self.me, self.number, what, key, value, version])
        while True:
            answer = await self.ends[self.leader].call("KV.Ask", request)
            reply = None if answer is None else msgpack.unpackb(answer)
            if reply is not None:
                return reply[0]
            self.leader = (self.leader + 1) % len(self.ends)
            if self.leader == 0:
                await asyncio.sleep(PAUSE_SECONDS)


class StringsClerk(Clerk):
    """The clerk of the 2024 labs, where a value is a string that defaults to ""."""

    async def get(self, key: str) -> str:
        value: str = (await self.ask("get", key))[0]
        return value

    async def put(self, key: str, value: str) -> None:
        await self.ask("set", key, value)

    async def append(self, key: str, value: str) -> None:
        await self.ask("append", key, value)


class VersionedClerk(Clerk):
    """The clerk of the 2025 labs, where versions start at 1 and a put names the expected
    version.
    """

    async def get(self, key: str) -> tuple[str, int, str]:
        value, version = await self.ask("get", key)
        return value, version, "OK" if version else "ErrNoKey"

    async def put(self, key: str, value: str, version: int) -> str:
        err: str = await self.ask("put", key, value, version)
        return err


class CompactKv:
    """A key/value server.

    `data` maps each key to its value and version. `last` maps each clerk to its last sequence
    number and reply. Both are derived from the log and included in snapshots.
    """

    clerks: ClassVar = {"2024": StringsClerk, "2025": VersionedClerk}

    def __init__(self, peers: Any, me: int, persister: Any, maxraftstate: int, rng: Random) -> None:
        self.persister, self.maxraftstate = persister, maxraftstate
        self.data: dict[str, list[Any]] = {}
        self.last: dict[int, list[Any]] = {}
        self.waiting: dict[int, tuple[list[Any], asyncio.Future[Any]]] = {}  # by log index
        if persister.snapshot:
            self.data, self.last = unpack(persister.snapshot)
        queue: asyncio.Queue[ApplyMsg] = asyncio.Queue(1)
        self.raft = CompactRaft(peers, me, persister, queue, rng)
        self.raft.begin(self.apply_all(queue))

    @property
    def handlers(self) -> Mapping[str, Any]:
        return {**self.raft.handlers, "KV.Ask": self.answer}

    def get_state(self) -> tuple[int, bool]:
        return self.raft.get_state()

    def kill(self) -> None:
        self.raft.kill()

    # Request handling

    async def answer(self, body: bytes) -> bytes:
        """Return `[reply]`, or nil if this server is not the leader or the outcome is unknown."""
        request = msgpack.unpackb(body)
        index, _, leads = self.raft.start(request)
        if not leads:
            return msgpack.packb(None)
        outcome: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.waiting[index] = (request, outcome)
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                return msgpack.packb(await outcome)
        except TimeoutError:
            return msgpack.packb(None)

    # State machine

    async def apply_all(self, queue: "asyncio.Queue[ApplyMsg]") -> None:
        while True:
            message = await queue.get()
            if message.snapshot_valid:
                self.data, self.last = unpack(message.snapshot)
                continue
            index, request = message.command_index, message.command
            reply = self.apply(request)
            asked, outcome = self.waiting.pop(index, (None, None))
            if outcome is not None and not outcome.done():
                # Another leader may have committed a different entry at this index.
                outcome.set_result([reply] if asked == request else None)
            if 0 < self.maxraftstate < len(self.persister.state):
                self.raft.snapshot(index, msgpack.packb([self.data, self.last]))

    def apply(self, request: list[Any]) -> Any:
        """Apply a request, or return the cached reply if it is a duplicate."""
        clerk, number, what, key, value, version = request
        if what == "get":  # Reads are safe to retry, so their replies are not cached.
            return self.data.get(key, ["", 0])
        if self.is_repeated(clerk, number):
            return self.last[clerk][1]
        reply = self.write(what, key, value, version)
        self.last[clerk] = [number, reply]
        return reply

    def is_repeated(self, clerk: int, number: int) -> bool:
        done: int = self.last.get(clerk, [0])[0]
        return number <= done

    def write(self, what: str, key: str, value: str, version: int) -> str:
        before, now = self.data.get(key, ["", 0])
        if what == "put" and version != now:
            return "ErrVersion" if now else "ErrNoKey"
        self.data[key] = [before + value if what == "append" else value, now + 1]
        return "OK"


def unpack(snapshot: bytes) -> list[Any]:
    state: list[Any] = msgpack.unpackb(snapshot, strict_map_key=False)
    return state
