"""Test whether nodes can reach each other, before a step makes them depend on it.

A heartbeat proves only that the controller's leader can reach a node's client address. Replicas
talk through their peer addresses, in both directions, and any follower may become the leader.
Groups copy shards through each other's client addresses. A *link* from one node to another
therefore works if the first gets a response, under the right name, from both addresses of the
second.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import Final

from labrpc.transport import Transport
from shardctrler.types import View
from shardkv.cluster.healing.cluster_view import Link
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.diagnosis.health_checks import failed_links
from shardkv.errors import ShardKVError
from shardkv.protocol.admin import Empty, rpc_handler
from shardkv.protocol.placement import CHECK_PEERS, PING, PeerCheck, PeerCheckResult, Pong

PING_SECONDS: Final = 1.5
RECHECK_SECONDS: Final = 5.0
"""The interval at which broken links are tested again."""


class LinkBroken(ShardKVError):
    """A step was not started, because two of its nodes cannot reach each other."""


def serve_peer_checks(
    node: str,
    clients: Transport,
    peers: Transport,
    view: Callable[[], View | None],
    is_overloaded: Callable[[], bool],
) -> None:
    """Register a node's side of the test.

    A request names nodes instead of addresses, so it can make this node dial only the cluster.

    Args:
        clients, peers: The transports of the node's client port and peer port.
    """

    async def pong(_: Empty) -> Pong:
        return Pong(node, int(is_overloaded()))

    async def is_reachable(other: str) -> bool:
        known = view()
        nodes = {} if known is None else {str(n): at for n, at in known.directory.nodes.items()}
        if other not in nodes:
            return False
        replies = await asyncio.gather(
            try_call(clients, nodes[other].client, PING, Pong, seconds=PING_SECONDS),
            try_call(peers, nodes[other].peer, PING, Pong, seconds=PING_SECONDS),
        )
        return all(reply is not None and reply.node == other for reply in replies)

    async def check(request: PeerCheck) -> PeerCheckResult:
        others = list(dict.fromkeys(request.nodes))
        reached = await asyncio.gather(*map(is_reachable, others))
        return PeerCheckResult(tuple([n for n, ok in zip(others, reached, strict=True) if not ok]))

    clients.serve(PING, rpc_handler(Empty, pong))
    peers.serve(PING, rpc_handler(Empty, pong))
    clients.serve(CHECK_PEERS, rpc_handler(PeerCheck, check))


class PeerLinks:
    """The healer's side of the test.

    Attributes:
        broken: The links that failed their last test.
    """

    def __init__(self, transport: Transport) -> None:
        self.broken: frozenset[Link] = frozenset()
        self._transport = transport
        self._checked_at = -inf

    async def require(self, links: Collection[Link], clients: Mapping[str, str]) -> None:
        """Test the links, and raise `LinkBroken` unless all of them work.

        Args:
            clients: The client address of each registered node.
        """
        if failed := await self._check(links, clients):
            raise LinkBroken("{} cannot reach {}".format(*min(failed)))

    async def _check(self, links: Collection[Link], clients: Mapping[str, str]) -> frozenset[Link]:
        found = await failed_links(self._transport, links, clients)
        failed = frozenset([link for link in links if link in found or (link[0], "") in found])
        self.broken = self.broken.difference(links) | failed
        if failed:
            self._checked_at = asyncio.get_running_loop().time()
        return failed

    async def recheck(self, running: Collection[str], clients: Mapping[str, str]) -> None:
        """Test the broken links again if that is due, and forget those of nodes that are down."""
        self.broken = frozenset([link for link in self.broken if all(n in running for n in link)])
        if self.broken and asyncio.get_running_loop().time() - self._checked_at >= RECHECK_SECONDS:
            await self._check(self.broken, clients)
