"""TLS for connections: the certificate to present, the CA to trust and the peers to admit.

One `Tls` configures both a port and the outgoing connections of its transport. The certificates are
fetched for every incoming handshake and every new outgoing connection, so certificates that are
rotated on disk take effect without a restart. Open outgoing connections are replaced
(`GrpcTransport.reauthenticate`).

As usual in TLS, the client verifies that the server's certificate matches the host that it dialed.
A port that requires client certificates verifies that its CA signed them, and may also check their
names (`check_names`).
"""

import os
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from labrpc.grpc import green_threads
from labrpc.grpc.addresses import UNIX
from labrpc.grpc.http2 import http2
from labrpc.grpc.options import Options
from labrpc.system.support import IS_CLIENT_ONLY
from labrpc.transport import Address

if TYPE_CHECKING:  # Functions import the library when they need it; many clients never do.
    import grpc
    import grpc.aio


class TlsMaterial(NamedTuple):
    """PEM data. A process without a certificate can connect only to ports that require none."""

    ca: bytes
    certificate: bytes = b""  # the process's certificate, followed by any intermediates
    key: bytes = b""


NameCheck = Callable[[str, Sequence[str]], str | None]
"""A check of a peer's claimed name against the names in its certificate.

It returns the reason for rejecting the peer, or None to admit it.
"""

# Not wire format: only the rejecting process compares it, and the caller sees UNAVAILABLE.
MEMBERS_UNKNOWN: Final = "this node has just started and does not know the cluster's members yet"
"""The reason for a temporary rejection, after which the peer should reconnect."""


@dataclass(frozen=True, slots=True)
class Tls:
    """The TLS configuration of one process.

    Args:
        current: Returns the current certificates, as the same object until they change.
        require_client_cert: Whether a port requires CA-signed client certificates (mutual TLS).
        check_names: Checks the names in a peer's certificate. If None, all peers are admitted.
        context: Creates a client `ssl.SSLContext` for direct connections and for diagnosing
            connection failures. If None, both are disabled.
        server_context: Creates a server `ssl.SSLContext` for the direct connection port. If None,
            that port is not opened.
        certificate_problem: Returns a locally detectable reason why peers may reject this process's
            certificate, or "" if there is none.
    """

    current: Callable[[], TlsMaterial]
    require_client_cert: bool = True
    check_names: NameCheck | None = None
    context: Callable[[], ssl.SSLContext] | None = None
    server_context: Callable[[], ssl.SSLContext] | None = None
    certificate_problem: Callable[[], str] = lambda: ""


def open_port(server: "grpc.aio.Server", address: Address, tls: Tls | None) -> int:
    """Open a server's port, with TLS if it is configured, and return the port number.

    Raises:
        RuntimeError: The port cannot be opened.
    """
    import grpc

    if tls is None:
        return server.add_insecure_port(address)
    presented = tls.current()

    def renewed() -> grpc.ServerCertificateConfiguration | None:
        """Return new certificates, or None if unchanged. gRPC's thread calls this per handshake."""
        nonlocal presented
        current = tls.current()
        if current is presented:
            return None
        presented = current
        return _server_config(current, tls.require_client_cert)

    credentials = grpc.dynamic_ssl_server_credentials(
        _server_config(presented, tls.require_client_cert),
        renewed,  # type: ignore[arg-type]  # the stub omits None, which gRPC documents
        tls.require_client_cert,
    )
    return server.add_secure_port(address, credentials)


def _server_config(material: TlsMaterial, mutual: bool) -> "grpc.ServerCertificateConfiguration":
    import grpc

    pairs = [(material.key, material.certificate)]
    return grpc.ssl_server_certificate_configuration(pairs, material.ca if mutual else None)


_grpcio_pid: int | None = None  # the PID of the process that connected first


def can_use_grpcio() -> bool:
    """Return whether this process can use the gRPC library for outgoing connections.

    A forked child lacks the library's threads, so it would hang or crash. Green threads would
    deadlock. Windows does without the library too, so that it runs the code that we can test: the
    library's TLS crashes under Wine 8.
    """
    global _grpcio_pid
    if IS_CLIENT_ONLY or green_threads.is_monkey_patched():
        return False
    if _grpcio_pid is None:
        _grpcio_pid = os.getpid()
    return _grpcio_pid == os.getpid()


def dial(
    address: Address, tls: Tls | None, options: Options, calls_only: bool = False
) -> "grpc.aio.Channel":
    """Return a channel, which connects on first use.

    Args:
        calls_only: Whether no stream on the channel waits for a peer that is down, as is true of
            clients. Plain TCP then uses `http2.py`, which saves loading the library. TLS uses the
            library where possible, because it keeps the last valid certificates during a rotation.
    """
    if tls is not None:
        return dial_with(address, tls, tls.current(), options)
    if not can_use_grpcio() or (calls_only and not address.startswith(UNIX)):
        return cast("grpc.aio.Channel", http2.Channel(address, None))
    _prepare_grpcio()
    import grpc.aio

    return grpc.aio.insecure_channel(address, options=options)


def dial_with(
    address: Address, tls: Tls, material: TlsMaterial, options: Options
) -> "grpc.aio.Channel":
    """Return a TLS channel that uses `material`, the current certificates of `tls`."""
    if not can_use_grpcio():
        assert tls.context is not None, "a client-only process must have an SSL context"
        return cast("grpc.aio.Channel", http2.Channel(address, tls.context))
    _prepare_grpcio()
    import grpc.aio

    credentials = grpc.ssl_channel_credentials(
        material.ca, material.key or None, material.certificate or None
    )
    return grpc.aio.secure_channel(address, credentials, options=options)


def _prepare_grpcio() -> None:
    from labrpc.grpc.aio_logger import avoid_logging_lock  # most clients never load the library

    avoid_logging_lock()


def certificate_names(authenticated: Mapping[str, Iterable[bytes]]) -> list[str]:
    """Return the subject alternative names, both DNS and IP, in a peer's certificate.

    The common name is ignored, because it is no longer used for host name verification.
    """
    names = authenticated.get("x509_subject_alternative_name", ())
    return [name.decode("utf-8", "replace") for name in names]


def check_peer_certificate(
    tls: Tls | None, sender: str, context: "grpc.aio.ServicerContext[Any, Any]"
) -> str:
    """Return why a connected peer's certificate does not admit it, or "" if it does."""
    if tls is None or tls.check_names is None:
        return ""
    return tls.check_names(sender, certificate_names(context.auth_context())) or ""
