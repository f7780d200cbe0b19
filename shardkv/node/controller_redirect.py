"""Redirects controller RPCs on a node that has no controller replica.

A client can thus find the controller from any node's address, wherever its replicas have moved. The
redirect names the node that last responded to this node's own controller calls. If there is none,
it cycles through the known nodes.
"""

from typing import Final

from labrpc.transport import Address, Transport
from shardctrler.client import ControllerClient
from shardctrler.protocol import (
    ACCESS,
    CHANGE,
    QUERY,
    WATCH,
    Reply,
    Status,
    encode_reply,
)

METHODS: Final = (QUERY, CHANGE, WATCH, ACCESS)


class ControllerRedirect:
    """Responds to every controller RPC with a redirect to another node."""

    def __init__(self, client: ControllerClient, own: Address) -> None:
        self._client = client
        self._own = own
        self._turn = 0

    def serve(self, transport: Transport) -> None:
        """Register the handlers on `transport`. A local controller server replaces them later."""
        for method in METHODS:
            transport.serve(method, self._handle_redirect)

    async def _handle_redirect(self, body: bytes) -> bytes:
        """Return a redirect without executing the request."""
        hint = self._client.leader
        if hint is None or hint == self._own:
            others = [endpoint for endpoint in self._client.endpoints if endpoint != self._own]
            self._turn += 1
            hint = others[self._turn % len(others)] if others else self._own
        return encode_reply(Reply(Status.NOT_LEADER, hint.encode()))
