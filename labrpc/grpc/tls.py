"""TLS of connections: which certificate a process shows, whom it trusts, and whom it lets in.

A `Tls` serves a port and the connections that are dialled beside it. The certificates are asked for
at each handshake of the port and at each dial. So if they are exchanged on disk, the new ones are
used without a restart. Connections that exist already are left alone.

As always with TLS, the side that dials checks that the certificate names the host that it dialled.
A port that asks for certificates checks that its CA has signed them, and may check their names
(`admits`).
"""

import os
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from labrpc.grpc import green_threads, http2
from labrpc.grpc.addresses import UNIX
from labrpc.grpc.options import Options
from labrpc.transport import Address

if TYPE_CHECKING:  # Functions import the library when they need it; many clients never do.
    import grpc
    import grpc.aio


class Material(NamedTuple):
    """PEM texts. Without a certificate a process can only dial ports that ask for none."""

    ca: bytes
    certificate: bytes = b""  # the process's own, then those between that and the CA
    key: bytes = b""


Admits = Callable[[str, Sequence[str]], str | None]
"""Takes what a partner calls itself, and the names in its certificate. Returns why the partner may
not speak here; None if it may."""

# Not wire format: only the refusing process compares it, and the caller sees UNAVAILABLE.
NOT_YET: Final = "this node has just started and does not know the cluster's members yet"
"""Why a partner may not speak now, and perhaps will in a moment: it should dial again."""


@dataclass(frozen=True, slots=True)
class Tls:
    """One process's side of TLS.

    Args:
        current: Gives the certificates of now: the same object as long as nothing has changed.
        ask: Whether a port refuses connections that show no certificate of the CA.
        admits: Judges partners of a port by the names in their certificates; None: all are let in.
        context: Makes the settings of Python's own TLS to dial with. They are for direct
            connections, and to find out why there is no connection. None: neither is done.
        port_context: Makes the settings of Python's own TLS for a port of direct connections. None:
            there is no such port.
        flaw: Tells why others may refuse this process's certificate, as far as can be seen from
            here; "" if nothing is wrong with it.
    """

    current: Callable[[], Material]
    ask: bool = True
    admits: Admits | None = None
    context: Callable[[], ssl.SSLContext] | None = None
    port_context: Callable[[], ssl.SSLContext] | None = None
    flaw: Callable[[], str] = lambda: ""


def open_port(server: "grpc.aio.Server", address: Address, tls: Tls | None) -> int:
    """Open a server's port, with TLS if there is any; returns the port's number.

    Raises:
        RuntimeError: it cannot be opened.
    """
    import grpc

    if tls is None:
        return server.add_insecure_port(address)
    shown = tls.current()

    def renewed() -> grpc.ServerCertificateConfiguration | None:
        """gRPC calls this at each handshake, in a thread of its own. None: nothing has changed."""
        nonlocal shown
        now = tls.current()
        if now is shown:
            return None
        shown = now
        return _shown(now, tls.ask)

    credentials = grpc.dynamic_ssl_server_credentials(
        _shown(shown, tls.ask),
        renewed,  # type: ignore[arg-type]  # the stub knows no None; gRPC's documentation does
        tls.ask,
    )
    return server.add_secure_port(address, credentials)


def _shown(material: Material, ask: bool) -> "grpc.ServerCertificateConfiguration":
    import grpc

    pairs = [(material.key, material.certificate)]
    return grpc.ssl_server_certificate_configuration(pairs, material.ca if ask else None)


_process: int | None = None  # the process that has dialled first


def can_use_grpcio() -> bool:
    """Whether gRPC's library can dial here.

    A forked process lacks the library's threads: it would wait for them for ever, or crash. Green
    threads would wait for each other.
    """
    global _process
    if green_threads.is_monkey_patched():
        return False
    if _process is None:
        _process = os.getpid()
    return _process == os.getpid()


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
    import grpc.aio

    return grpc.aio.insecure_channel(address, options=options)


def dial_with(
    address: Address, tls: Tls, material: Material, options: Options
) -> "grpc.aio.Channel":
    """A connection with these certificates, which are those of `tls` by now."""
    if not can_use_grpcio():
        assert tls.context is not None, "a client-only process must have an SSL context"
        return cast("grpc.aio.Channel", http2.Channel(address, tls.context))
    import grpc.aio

    credentials = grpc.ssl_channel_credentials(
        material.ca, material.key or None, material.certificate or None
    )
    return grpc.aio.secure_channel(address, credentials, options=options)


def names_of(authenticated: Mapping[str, Iterable[bytes]]) -> list[str]:
    """The names in a partner's certificate: its subject alternative names, hosts and addresses
    alike. The common name does not count: hosts have not been checked against it for years."""
    names = authenticated.get("x509_subject_alternative_name", ())
    return [name.decode("utf-8", "replace") for name in names]


def refusal(tls: Tls | None, sender: str, context: "grpc.aio.ServicerContext[Any, Any]") -> str:
    """Why a partner that has connected may not speak here; "" if it may."""
    if tls is None or tls.admits is None:
        return ""
    return tls.admits(sender, names_of(context.auth_context())) or ""
