"""What two processes say to each other first, and whether they belong together."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from labrpc.grpc import wire_pb2 as wire

PROTOCOL_VERSION: Final = 2
"""The newest version that this program speaks: of `wire.proto`, and of all bodies it carries."""
PROTOCOL_OLDEST: Final = 1
"""The oldest version that it still speaks: the one before the newest, so that the nodes of a
cluster can be upgraded one after the other. Two processes are partners if there is a version that
both speak; the newer one then says only what the older one understands.

From version 2 on whoever dials may show who it is, and single operations of a call may be refused.
"""
CREDENTIAL_BYTES_MAX: Final = 1024
# Wire format: the dialing process searches a refusal for it to choose the log level.
NO_CLUSTER: Final = "(none)"
"""Stands in a mismatch message for the cluster ID of a process that has none yet."""

# What a stranger says is quoted in logs, and in the status text, which gRPC sends as a header.
_SHOWN_BYTES_MAX: Final = 32
_SHOWN_CHARACTERS_MAX: Final = 64


class Violation(Exception):
    """The other side does not keep to the protocol. The text is ours, so it may be told."""


@dataclass(frozen=True, slots=True)
class Identity:
    """What a process says of itself when it connects or is connected to."""

    cluster: bytes
    """16 bytes drawn at the cluster's birth; empty before it."""
    name: str
    """The node or client, for logs. Where a port checks the names in certificates (`Tls.admits`),
    a node's certificate must fit it."""
    credential: Callable[[str], bytes] = lambda _: b""
    """What proves to the partner at an address who this process is; empty: nothing does. Only who
    dials shows it. Raises Refused: it must not be shown there."""

    def hello(self, target: str = "") -> wire.Hello:
        """The first message of every stream. `target` is the address dialled, if this end did."""
        return wire.Hello(
            cluster=self.cluster,
            version=PROTOCOL_VERSION,
            sender=self.name,
            target=target,
            oldest=PROTOCOL_OLDEST,
        )

    def mismatch(self, hello: wire.Hello) -> str | None:
        """Why the process that sent `hello` is no partner of this one; None if it is."""
        sender = hello.sender[:_SHOWN_CHARACTERS_MAX]
        # Wire format: clients match both messages up to the colon (`shardctrler/rejections.py`),
        # and nodes and the CLI search every refusal for the word "mismatch".
        oldest = hello.oldest or hello.version
        if max(oldest, PROTOCOL_OLDEST) > min(hello.version, PROTOCOL_VERSION):
            return (
                f"protocol version mismatch: {sender!r} speaks {_versions(oldest, hello.version)}, "
                f"{self.name!r} speaks {_versions(PROTOCOL_OLDEST, PROTOCOL_VERSION)}"
            )
        if hello.cluster != self.cluster:
            return (
                f"cluster id mismatch: {sender!r} belongs to cluster "
                f"{_shown(hello.cluster)}, {self.name!r} to cluster {_shown(self.cluster)}"
            )
        return None


def _versions(oldest: int, newest: int) -> str:
    return f"version {newest}" if oldest == newest else f"versions {oldest} to {newest}"


def _shown(cluster: bytes) -> str:
    if not cluster:
        return NO_CLUSTER
    return cluster[:_SHOWN_BYTES_MAX].hex() + ("..." if len(cluster) > _SHOWN_BYTES_MAX else "")
