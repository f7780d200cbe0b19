"""Adds users to the native protocol in a simulated cluster, whose network has no authentication.

Each call passes through a real node's authorizer, as in `labrpc/grpc/server/server_stream.py`: once
before it is handled, and again if the users have changed in the meantime. If a node serves `stands
for METHOD`, that handler replaces the method's own.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from random import Random
from typing import Any, cast

from labrpc.errors import Refused
from labrpc.grpc.handshake import PROTOCOL_VERSION
from labrpc.grpc.server.authorization import PeerInfo
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address, Transport
from shardctrler.client import ControllerClient
from shardkv.access.table import ANYBODY, User, UserIndex, UserTable
from shardkv.common.routing import SlotRouting
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.rpc_authorizer import RpcAuthorizer
from shardkv.protocol import kv
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import ClientRequest
from shardkv.store.async_store import AsyncStore
from simulator.cluster import CLUSTER, SimCluster
from tests.support.http import silent
from tests.support.users import TABLE, secret

SHARDS = 4
shard_of = SlotRouting(SHARDS)


class Connections:
    """One client's connections to all nodes: a `Transport` that only makes calls."""

    def __init__(self, judged: "AuthorizedCluster", name: str, user: User, version: int) -> None:
        self._judged, self._name = judged, name
        self._own = judged.cluster.network.transport(Address(name))
        shown = b"" if user.name == ANYBODY else secret(user.name).wire_form
        self._peer = PeerInfo(name, "", version, shown, (), "ipv4:127.0.0.1:9")
        self.denied: list[Exception] = []
        """The denials of single operations, which do not fail their call."""

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        node, named = self._judged.cluster.nodes[to], f"{self._name} {method}"
        if node.transport is not None and node.assembly is not None:
            node.transport.serve(
                named, partial(self._answer, node.transport, node.assembly, method)
            )
        return await self._own.call(to, named, body, timeout=timeout)

    async def _answer(self, port: Any, assembly: Any, method: str, body: bytes) -> bytes:
        authenticator = self._judged.authenticator
        judge = RpcAuthorizer(authenticator, CLUSTER, b"", None, keys=lambda: assembly.authorizing)
        judge.on_denied = lambda _, error: self.denied.append(error)
        users, caller = authenticator.users, judge.policy_for(self._peer)
        handler = port._handlers.get(f"stands for {method}") or port._handlers.get(method)
        if handler is None:
            raise Refused("UNIMPLEMENTED", f"unknown method {method}")
        if caller is not None:
            handler = caller.authorize_call(method, body, handler)
        answer: bytes = await handler(body)
        if (
            authenticator.users is not users
            and (caller := judge.policy_for(self._peer)) is not None
        ):
            return caller.reauthorize_response(method, body, answer)
        return answer


class AuthorizedCluster:
    """A simulated cluster whose nodes all share one user table."""

    def __init__(self, cluster: SimCluster, authenticator: Authenticator, seed: int = 0) -> None:
        self.cluster, self.authenticator, self._seed = cluster, authenticator, seed
        self.closing = AsyncExitStack()
        self.ops, self.controller = cluster.client()
        """The clients with full permissions."""
        self.closing.push_async_callback(self.controller.close)
        self.closing.push_async_callback(self.ops.close)
        self._programs = 0

    def change(self, *users: User, without: str = "") -> None:
        """Replace the users with these names, on every node at once."""
        table = self.authenticator.users.table.without_user(without)
        for user in users:
            table = table.with_user(user)
        self.authenticator.replace(UserIndex(self.authenticator.users.version + 1, table))
        for node in self.cluster.nodes.values():
            if node.assembly is not None:
                node.assembly.change_feed.expire_requests()

    def connections(self, user: User, version: int = PROTOCOL_VERSION) -> Connections:
        self._programs += 1
        return Connections(self, f"program{self._programs}", user, version)

    def clerk(self, user: User, version: int = PROTOCOL_VERSION) -> AsyncStore:
        transport = cast(Transport, self.connections(user, version))
        rng = Random(1000 * self._seed + self._programs)
        controller = ControllerClient(transport, self.cluster.controllers, rng)
        clerk = AsyncStore(transport, controller, rng=rng)
        self.closing.push_async_callback(controller.close)
        self.closing.push_async_callback(clerk.close)
        return clerk

    def leader_of(self, shard: int) -> tuple[int, Address]:
        """Return the group that serves a shard, and its leader."""
        for gid in self.cluster.gids:
            leader = self.cluster.leader(gid)
            if leader is not None and leader.assembly.groups[gid].server.machine.serves(shard):
                return gid, leader.address
        raise AssertionError(f"nobody serves shard {shard}")

    async def ask(self, user: User, command: ClientRequest) -> kv.Result:
        """Send one raw command, which may be one that a clerk would never send."""
        gid, to = self.leader_of(command.shard)
        frame = kv.encode_frame(gid, 0, [encode(command)])
        method = kv.KV if type(command).__name__ in ("Mutation", "Batch") else kv.KV_TXN
        reply = kv.decode_reply(await self.connections(user).call(to, method, frame, timeout=5))
        (result,) = reply.results
        return result


def with_users[T](
    scenario: Callable[[AuthorizedCluster], Awaitable[T]], table: UserTable = TABLE, seed: int = 0
) -> T:
    """Run a scenario on a stable cluster of three nodes and two groups, in virtual time."""

    async def main() -> T:
        cluster = SimCluster(RngStreams(f"users {seed}"), nodes=3, groups=2, nshards=SHARDS)
        await cluster.start()
        judged = AuthorizedCluster(cluster, Authenticator(UserIndex(1, table), silent))
        async with judged.closing:
            number = await judged.controller.join([cluster.joining(gid) for gid in cluster.gids])
            while not cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.01)
            return await scenario(judged)

    return run(main())


def key_in(shard: int, prefix: bytes) -> bytes:
    """Return a key with this prefix that belongs to this shard."""
    return next(key for n in range(999) if shard_of(key := b"%s%d" % (prefix, n)) == shard)
