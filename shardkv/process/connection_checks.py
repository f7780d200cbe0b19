"""The step of a restart rehearsal that opens new connections to the other nodes.

Invariant: **overload neither raises an alarm nor counts as a success.** A node that is short of CPU
time may miss a connection's timeout without any fault in the network. If either end is overloaded,
only an explicit refusal is therefore a failure, and anything else is inconclusive.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from labrpc.errors import Refused, RpcError
from labrpc.transport import Transport
from shardctrler.types import NodeAddresses
from shardkv.diagnosis.ask_nodes import CALL_SECONDS, call_node, try_call
from shardkv.protocol.placement import PING, Pong
from shardkv.protocol.self_check import FailedConnection, Rehearsal

CONNECT_SECONDS: Final = 4.0
"""The timeout of a call on a new connection, which takes five round trips."""


class _Failure(NamedTuple):
    connection: FailedConnection
    may_be_overload: bool


@dataclass(frozen=True, kw_only=True)
class ConnectionChecks:
    """Connects to both ports of other nodes.

    Args:
        new: A transport that has no connections yet.
        peers: The transport with the node's open connections to peer ports.
        is_overloaded: Returns whether this node is overloaded.
    """

    new: Transport
    peers: Transport
    is_overloaded: Callable[[], bool]

    async def run(self, nodes: Mapping[str, NodeAddresses], *, are_running: bool) -> Rehearsal:
        """Return the failures.

        Args:
            are_running: Whether the caller has seen these nodes running. If not, those that do not
                respond on an open connection either are left out.
        """
        results = await asyncio.gather(*[self._check(*each) for each in sorted(nodes.items())])
        return Rehearsal(
            failed_connections=tuple([one for each in results for one in each.failed_connections]),
            unreachable=tuple([one for each in results for one in each.unreachable if are_running]),
            inconclusive=tuple([one for each in results for one in each.inconclusive]),
        )

    async def _check(self, node: str, at: NodeAddresses) -> Rehearsal:
        # Both ends measure their event loop's lag only after they have been asked for it.
        was_overloaded = self.is_overloaded()
        before, *attempts = await asyncio.gather(
            self._ping_open_connection(node, at),
            self._connect(node, "client", at.client),
            self._connect(node, "peer", at.peer),
        )
        failures = [attempt for attempt in attempts if isinstance(attempt, _Failure)]
        if not failures:
            return Rehearsal()
        after = await self._ping_open_connection(node, at)
        if after is None:
            return Rehearsal(unreachable=tuple([failure.connection for failure in failures]))
        was_peer_calm = before == Pong(node)
        if was_overloaded or self.is_overloaded() or after.is_overloaded or not was_peer_calm:
            certain = [one.connection for one in failures if not one.may_be_overload]
        else:
            certain = [one.connection for one in failures]
        inconclusive = (node,) if len(certain) < len(failures) else ()
        return Rehearsal(failed_connections=tuple(certain), inconclusive=inconclusive)

    async def _ping_open_connection(self, node: str, at: NodeAddresses) -> Pong | None:
        reply = await try_call(self.peers, at.peer, PING, Pong, seconds=CALL_SECONDS)
        return reply if reply is not None and reply.node == node else None

    async def _connect(self, node: str, port: str, address: str) -> _Failure | None:
        """Return why `node` does not accept a call on a new connection, or None if it does."""
        try:
            reply = await call_node(self.new, address, PING, Pong, seconds=CONNECT_SECONDS)
        except Refused as refusal:
            if refusal.code == "UNIMPLEMENTED":
                return None  # A node that is still starting has admitted the connection.
            reason = f"{refusal.message}. Check the certificates and the node secret of both nodes"
            return _Failure(
                FailedConnection(node, port, reason), refusal.code == "RESOURCE_EXHAUSTED"
            )
        except RpcError as error:
            advice = f"Allow new connections to {address}: check firewalls, DNS and certificates"
            return _Failure(FailedConnection(node, port, f"{error}. {advice}"), True)
        if reply.node == node:
            return None
        reason = f"{reply.node} responds at {address}. Check DNS and the nodes' addresses"
        return _Failure(FailedConnection(node, port, reason), False)
