"""What a node tells of its users: the bodies of three calls, in the form of `protocol.admin`.

Method `access.who` tells a client who it is there, `access.callers` an operator who all are, and
`access.version` which table holds. All are asked by an empty question.
"""

from typing import Final, NamedTuple

WHO: Final = "access.who"
CALLERS: Final = "access.callers"
VERSION: Final = "access.version"
TABLE: Final = "access.table"
"""The table of users that holds at one node, as `shardctrler.codec.encode_access` writes it. It is
answered while the controller is silent, too."""
CALLERS_MAX: Final = 200
GATEWAY: Final = "redis-gateway"
"""What a gateway calls itself on connections that stand for Redis clients."""
GATEWAY_ITSELF: Final = "redis-gateway-itself"
"""The same on those that it keeps ready for clients without a login, whether any are there or not.
They are no reason to leave a cluster open."""


class Identity(NamedTuple):
    """The user that a client is taken for, and what that one may do."""

    name: str
    operates: int  # 1: may do everything
    reads: tuple[bytes, ...]
    writes: tuple[bytes, ...]


class ConnectedClient(NamedTuple):
    """A client, or a node, that is connected to the port for clients."""

    name: str  # the user; "" for a node
    address: str
    sender: str  # what it calls itself
    seconds: int  # since it connected
    stays: int  # 1: also if the cluster asked everybody who he or she is


class ConnectedClients(NamedTuple):
    """The first `CALLERS_MAX` of them, those first who would not stay."""

    total: int
    callers: tuple[ConnectedClient, ...]


class AccessStatus(NamedTuple):
    """Which table holds at a node, and by what it knows other nodes."""

    version: int  # 0: there is none, or the node has yet to hear
    age_ms: int  # for so long it may have missed a change
    secret_mark: bytes  # `shardkv.access.tokens.secret_fingerprint` the nodes' secret
    asks_certificates: int  # 1: whoever connects shows one
