"""Rejects nodes of protocol version 1 in a cluster that has users.

Such a node does not support authentication. It would serve any client on its own ports, and its
controller replica would stop. Its certificate would still be accepted, so it is identified by its
protocol version.

Clients of that version keep working, even with a node's certificate. They are distinguished from
nodes by the sender name that they report. This guards against mistakes such as deploying an old
image, not against attacks: the holder of a node certificate controls the cluster anyway.
"""

from collections.abc import Mapping
from typing import Final

from labrpc.errors import Refused
from labrpc.grpc.server.authorization import Authorizer, CallPolicy, ConnectedPeers, PeerInfo
from labrpc.transport import CallHandler
from shardkv.node.auth.authenticator import Authenticator

USERS_SINCE: Final = 2
OLDER_CLIENTS: Final = frozenset(("clerk", "backup", "ctl", "lock", "recover", "status", "top"))
"""Sender names of clients and commands up to 0.2.0, except `init` and `up`, which create nodes."""


class OldNodeFilter:
    """An authorizer that rejects old nodes and delegates all other decisions.

    Args:
        inner: The authorizer for all other callers. If None, they have full access.
        only_nodes: Whether every caller on this port acts as a node.
    """

    def __init__(
        self, inner: Authorizer | None, authenticator: Authenticator, *, only_nodes: bool
    ) -> None:
        self._inner = inner
        self._authenticator = authenticator
        self._only_nodes = only_nodes
        self.subscribe = authenticator.listen if inner is None else inner.subscribe

    async def authenticate(self, peer: PeerInfo) -> None:
        if self._inner is not None:
            await self._inner.authenticate(peer)

    def policy_for(self, peer: PeerInfo) -> CallPolicy | None:
        is_node = self._only_nodes or peer.sender not in OLDER_CLIENTS
        has_users = self._authenticator.has_table and self._authenticator.users.version > 0
        if peer.version < USERS_SINCE and is_node and has_users:
            raise Refused(
                "PERMISSION_DENIED",
                f"{peer.sender!r:.64} runs an older version that does not support "
                "authentication, and this cluster has users: upgrade it first",
            )
        return None if self._inner is None else self._inner.policy_for(peer)

    def peer_handlers(self, peer: PeerInfo, connected: ConnectedPeers) -> Mapping[str, CallHandler]:
        return {} if self._inner is None else self._inner.peer_handlers(peer, connected)
