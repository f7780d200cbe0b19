"""A two-node `FakeStore` group that blocking clients reach over sockets."""

import inspect
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import CLIENT, PortLimits
from shardctrler.types import Directory, View
from shardkv import Store
from shardkv.common.types import Answer, Code
from shardkv.protocol.commands import Mutation, OpenSession
from shardkv.protocol.kv import (
    FRAME_METHODS,
    Frame,
    Proposal,
    Reply,
    Status,
    decode_frame,
    encode_reply,
)
from shardkv.store.async_store import AsyncStore
from shardkv.sync import cluster_calls
from tests.support.fake_store import FakeStore, Fate
from tests.support.grpc_services import Shelf
from tests.support.processes import wait_for
from tests.support.thread_handoffs import hand_offs
from tests.support.wire import CLUSTER, LOOPBACK

Hook = Callable[[], Awaitable[object]]


class World:
    """A client and its nodes, which all run on the client's event loop."""

    def __init__(
        self,
        limits: PortLimits | None = None,
        *,
        direct: bool = True,
        nshards: int = 1,
        **options: Any,
    ) -> None:
        self.is_direct = direct
        self.store = FakeStore(gids=(1, 2), nshards=nshards)
        self.nodes: list[GrpcTransport] = []
        self.frames: list[Frame] = []
        self.hooks: deque[Hook] = deque()
        """Each runs once, after a frame was applied and before its reply is sent."""
        self.fates: deque[Fate] = deque()
        self.sessions_full = False
        self.kv = Store(
            partial(self._opening, limits, options), is_client=True, new_calls=cluster_calls
        )

    @asynccontextmanager
    async def _opening(self, limits: PortLimits | None, options: Any) -> AsyncIterator[AsyncStore]:
        async with AsyncExitStack() as stack:
            for name in "ab":
                node = GrpcTransport(
                    CLUSTER,
                    name,
                    address=LOOPBACK,
                    limits=limits,
                    close_grace_seconds=0.05,
                    direct=self.is_direct,
                )
                node.serve_kv(Shelf())  # selects the server that a node's client port has
                for method in FRAME_METHODS:
                    node.serve(method, partial(self._serve, node, method))
                await node.start()
                stack.push_async_callback(node.close)
                self.nodes.append(node)
            for group in self.store.groups.values():
                group.members = tuple(node.address for node in self.nodes)
                group.leader = group.members[0]
            self.transport = GrpcTransport(CLUSTER, CLIENT)
            stack.push_async_callback(self.transport.close)
            clerk = AsyncStore(self.transport, self, rng=Random(1), **options)
            stack.push_async_callback(clerk.close)
            yield clerk

    async def newest(self) -> View:
        """Act as the controller, and replace the configuration's placeholder addresses."""
        groups = {gid: group.info for gid, group in self.store.groups.items()}
        return View(replace(self.store.config, groups=groups), Directory())

    async def _serve(self, node: GrpcTransport, method: str, body: bytes) -> bytes:
        frame = decode_frame(body, method)
        if (reply := self.store.answer_probe(node.address, frame)) is not None:
            return encode_reply(reply)
        self.frames.append(frame)
        first = frame.operations[0]
        opens = isinstance(first, Proposal) and isinstance(first.command, OpenSession)
        if opens and self.sessions_full:
            return encode_reply(Reply(Status.ANSWERED, results=(FULL,)))
        reply = self.store.serve(node.address, frame, self.fates.popleft() if self.fates else None)
        if self.hooks:
            await self.hooks.popleft()()
        return encode_reply(reply)

    def on_loop(self, work: Callable[[], Any]) -> None:
        async def run() -> None:
            if inspect.isawaitable(result := work()):
                await result

        self.kv._on_loop(run)

    def warm(self) -> None:
        """Write until a call no longer needs the event loop."""
        wait_for(lambda: not hand_offs(lambda: self.kv.put("warm", "")), "a pooled connection")

    def commands(self, kind: type) -> list[Any]:
        sent = [one for frame in self.frames for one in frame.operations]
        return [
            one.command
            for one in sent
            if isinstance(one, Proposal) and isinstance(one.command, kind)
        ]

    def numbers(self, key: bytes) -> list[tuple[int, int]]:
        """The session and sequence number of each write to `key` that reached a node."""
        return [(one.session, one.seq) for one in self.commands(Mutation) if one.key == key]

    @property
    def connections(self) -> int:
        """The connections to the leader. A slow reply also opens one to the other node."""
        return self.nodes[0].server.in_flight.clients


FULL = Answer(Code.SESSIONS_FULL, (4096,))
