"""Keeps nodes of protocol version 1 out of a cluster that has users.

Such a node knows no users. It would serve everybody at its own ports, and stop as a replica of the
controller. Its certificate would let it in all the same, so it is told by its version.

Clients of that version go on working, also with the certificate of a node. They are told from nodes
by what they call themselves. That guards against a slip, such as an old image: whoever has a node's
certificate rules the cluster anyway.
"""

from collections.abc import Mapping
from typing import Final

from labrpc.errors import Refused
from labrpc.grpc.authorization import Authorizer, Caller, Connected, PeerInfo
from labrpc.transport import CallHandler
from shardkv.node.auth.authenticator import Authenticator

USERS_SINCE: Final = 2
OLDER_CLIENTS: Final = frozenset(("clerk", "backup", "ctl", "lock", "recover", "status", "top"))
"""What clients and commands called themselves up to 0.2.0. `init` and `up` make nodes."""


class OldNodeFilter:
    """The judge of one port, around the one that judges all others.

    Args:
        inner: None: the others may do everything.
        only_nodes: Whether whoever comes to this port speaks as a node.
    """

    def __init__(
        self, inner: Authorizer | None, keeper: Authenticator, *, only_nodes: bool
    ) -> None:
        self._inner, self._keeper, self._only_nodes = inner, keeper, only_nodes
        self.listen = keeper.listen if inner is None else inner.listen

    async def meet(self, partner: PeerInfo) -> None:
        if self._inner is not None:
            await self._inner.meet(partner)

    def caller(self, partner: PeerInfo) -> Caller | None:
        is_node = self._only_nodes or partner.sender not in OLDER_CLIENTS
        has_users = self._keeper.is_heard and self._keeper.users.version > 0
        if partner.version < USERS_SINCE and is_node and has_users:
            raise Refused(
                "PERMISSION_DENIED",
                f"{partner.sender!r:.64} runs an older version that does not support "
                "authentication, and this cluster has users: upgrade it first",
            )
        return None if self._inner is None else self._inner.caller(partner)

    def own(self, partner: PeerInfo, connected: Connected) -> Mapping[str, CallHandler]:
        return {} if self._inner is None else self._inner.own(partner, connected)
