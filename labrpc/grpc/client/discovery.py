"""Discover a node's cluster ID, which a client must include in its handshake."""

import re
from typing import Final, NamedTuple

from labrpc.errors import Refused, Unreachable
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc import options
from labrpc.grpc.client.diagnosis import PEER_USES_HTTP_1, diagnose, short_reason
from labrpc.grpc.status import call_errors
from labrpc.grpc.tls import Tls, dial
from labrpc.limits import CONNECT_SECONDS
from labrpc.transport import Address

_STATUS: Final = f"/{kv.DESCRIPTOR.services_by_name['Kv'].full_name}/Status"
_DROPPED: Final = re.compile(r"closed|reset by peer|broken pipe|connection was lost", re.IGNORECASE)
"""Matches the ways in which grpcio and `http2.py` report that the peer ended the connection."""


class ConnectionDropped(Unreachable):
    """The port accepted the connection and closed it at once, as gRPC does on a full port."""


class ClusterInfo(NamedTuple):
    """The information about its cluster that a node provides without authentication."""

    cluster: bytes
    """The cluster ID, or empty if the node belongs to no cluster."""
    salt: bytes = b""
    """The cluster's password salt, or empty if it has no users."""
    is_protected: bool = False
    """Whether the cluster requires authentication for every operation."""
    leaders: tuple[tuple[int, Address], ...] = ()
    """Groups with the address at which their leader responded, if the node shows its status."""


async def fetch_cluster_info(
    address: Address, *, timeout: float, tls: Tls | None = None
) -> ClusterInfo:
    """Return information about the cluster of the node whose client port is `address`.

    Raises:
        Unreachable: Nothing responded within `timeout` seconds. Diagnosing the cause may take the
            same time again.
        Refused: The server is not a node or rejected the request, or a TLS problem prevents the
            connection.
    """
    async with dial(address, tls, options.CLIENT, calls_only=True) as connection:
        get_status = connection.unary_unary(
            _STATUS,
            request_serializer=kv.StatusRequest.SerializeToString,
            response_deserializer=kv.StatusReply.FromString,
        )
        try:
            reply: kv.StatusReply = await get_status(kv.StatusRequest(), timeout=timeout)
        except call_errors() as error:
            code, details = error.code().name, error.details() or "no response"
            if code in ("UNAVAILABLE", "DEADLINE_EXCEEDED"):
                handshake_timeout = min(timeout, CONNECT_SECONDS)
                if reason := await diagnose(address, tls, seconds=handshake_timeout):
                    raise Refused("UNAUTHENTICATED", reason) from None
                if (why := short_reason(code, details)) == PEER_USES_HTTP_1:
                    raise Refused("UNIMPLEMENTED", why) from None
                kind = ConnectionDropped if _DROPPED.search(details) else Unreachable
                failure = kind(f"{address} cannot be reached: {why}")
                failure.reason = why
                raise failure from None
            if code == "UNIMPLEMENTED":
                details = (
                    "the server at this address has no client service; check that this is the "
                    "node's client port"
                )
            raise Refused(code, details) from None
    leaders = tuple([(group.gid, address) for group in reply.groups if group.role == "leader"])
    return ClusterInfo(reply.cluster, reply.salt, reply.protected, leaders)
