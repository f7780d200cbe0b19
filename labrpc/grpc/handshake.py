"""The connection handshake, which checks the peer's cluster ID and protocol version."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from labrpc.grpc import wire_pb2 as wire
from labrpc.limits import CLIENT

PROTOCOL_VERSION: Final = 3
"""The newest supported version of the protocol, covering `wire.proto` and all message bodies."""
PROTOCOL_OLDEST: Final = 2
"""The oldest supported protocol version.

It is one below the newest, which allows rolling upgrades. Two processes are compatible if they have
a version in common, and the newer one then sends only what the older one understands.

Releases 0.3.0 to 0.9.0 all announce version 2, but only 0.9.0 is supported. The handshake tells
those up to 0.6.0 from it. A node looks for the other two before it starts its replicas
(`shardkv/upgrade/previous_release/kv.py`).
"""
UPGRADE_ADVICE: Final = (
    "a rolling upgrade works only from the previous release, so stop all nodes and start the new "
    "version on each"
)
CREDENTIAL_BYTES_MAX: Final = 1024
BOOTSTRAP_TRAILER: Final = "shardkv-bootstrapping"
"""A key in the trailers of a refused handshake, if `Identity.is_bootstrapping`."""

# Limits on untrusted values quoted in logs and in the status message, which gRPC sends as a header.
_SHOWN_BYTES_MAX: Final = 32
_SHOWN_CHARACTERS_MAX: Final = 64


class ProtocolViolation(Exception):
    """The peer violated the protocol. The error message is safe to send to the peer."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity that a process presents in the handshake, as client or server."""

    cluster: bytes
    """The cluster ID: 16 random bytes chosen at bootstrap, or empty before that."""
    name: str
    """The name of the node or client, for logs.

    If a port checks certificate names (`Tls.check_names`), a node's certificate must match it.
    """
    credential: Callable[[str], bytes] = lambda _: b""
    """Returns the credential to present at an address, or empty bytes if there is none.

    Only the client presents a credential. The function raises `Refused` if the credential must not
    be sent to that address.
    """

    def hello(self, target: str = "") -> wire.Hello:
        """Return the first message of a stream. A client passes the dialed address as `target`."""
        return wire.Hello(
            cluster=self.cluster,
            version=PROTOCOL_VERSION,
            sender=self.name,
            target=target,
            oldest=PROTOCOL_OLDEST,
        )

    def is_bootstrapping(self, hello: wire.Hello) -> bool:
        """Return whether either side has no cluster ID yet, which makes a mismatch normal."""
        return not (self.cluster and hello.cluster)

    def mismatch(self, hello: wire.Hello) -> str | None:
        """Return why the sender of `hello` is incompatible, or None if it is compatible."""
        sender = hello.sender[:_SHOWN_CHARACTERS_MAX]
        oldest = hello.oldest or hello.version
        if max(oldest, PROTOCOL_OLDEST) > min(hello.version, PROTOCOL_VERSION):
            return (
                f"protocol version mismatch: {sender!r} speaks "
                f"{_format_versions(oldest, hello.version)}, {self.name!r} speaks "
                f"{_format_versions(PROTOCOL_OLDEST, PROTOCOL_VERSION)}; {_advice(hello)}"
            )
        if hello.cluster != self.cluster:
            return (
                f"cluster id mismatch: {sender!r} belongs to cluster "
                f"{_format_cluster(hello.cluster)}, {self.name!r} to cluster "
                f"{_format_cluster(self.cluster)}"
            )
        return None


def outdated_caller(hello: wire.Hello) -> str | None:
    """Return why a caller that announces version 2 is too old, or None if it may be 0.9.0."""
    if hello.version != 2 or hello.heartbeats or hello.additional:
        return None
    sender = hello.sender[:_SHOWN_CHARACTERS_MAX]
    return f"protocol version mismatch: {sender!r} runs 0.6.0 or earlier; {_advice(hello)}"


def _advice(hello: wire.Hello) -> str:
    if hello.sender != CLIENT:
        return UPGRADE_ADVICE
    return "upgrade the client" if hello.version < PROTOCOL_VERSION else "upgrade the nodes first"


def _format_versions(oldest: int, newest: int) -> str:
    return f"version {newest}" if oldest == newest else f"versions {oldest} to {newest}"


def _format_cluster(cluster: bytes) -> str:
    if not cluster:
        return "(none)"
    return cluster[:_SHOWN_BYTES_MAX].hex() + ("..." if len(cluster) > _SHOWN_BYTES_MAX else "")
