"""A node's TLS setup: one set of certificates for its three ports, and their client requirements.

- *Peer port*: mutual TLS is always required, and the connecting side must be a node
  (`peer_admission.py`).
- *Client port*: `tls_client_auth` requires mutual TLS here too. Any certificate from the CA is
  accepted, except for the RPCs that only nodes may call.
- *HTTP port*: like the client port, but health probes need no certificate (`http/app.py`), nor do
  clients that authenticate in another way.
"""

import logging
import ssl
from collections.abc import Callable, Sequence
from typing import Any, Final

from labrpc.grpc.client.diagnosis import EXPIRED
from labrpc.grpc.tls import Tls
from shardkv.node.auth.peer_admission import KnownNodes, rejection_reason
from shardkv.settings import tls_contexts
from shardkv.settings.table import NodeConfig
from shardkv.settings.tls import CertificateReloader, TlsFiles
from shardkv.settings.values import OFF, host_of
from shardkv.util.text import shown

log = logging.getLogger("shardkv.node_tls")

DAY_SECONDS: Final = 86_400.0
EXPIRY_WARNING_SECONDS: Final = 14 * DAY_SECONDS


class NodeTls:
    """The node's certificates, reloaded when their files change.

    Args:
        files: The paths of the certificate files.
        ask_clients: Whether clients must present a certificate.
        known: The known nodes. If None, the peer port admits no connections yet.
        clock: Returns monotonic time in seconds.
        addresses: The node's advertised addresses, each with the name of its setting.

    Raises:
        ConfigError: A file cannot be read, or the files do not match each other.
    """

    def __init__(
        self,
        files: TlsFiles,
        *,
        ask_clients: bool,
        known: KnownNodes | None,
        clock: Callable[[], float],
        addresses: Sequence[tuple[str, str]] = (),
    ) -> None:
        self._request_client_certs, self._known, self._addresses = ask_clients, known, addresses
        self._reloader = reloader = CertificateReloader(files, clock)
        self._validated = reloader.current()
        self._not_after = 0.0
        self._problems: tuple[str, ...] = ()
        self._validate()
        common = (reloader.context, self._port_context, reloader.flaw)
        self.clients = Tls(reloader.current, ask_clients, None, *common)
        self.peers = Tls(reloader.current, True, self._peer_rejection_reason, *common)

    def _validate(self) -> None:
        """Validate the current certificates as a peer would, and log any problems."""
        used = self._validated
        self._not_after = tls_contexts.not_after(used)
        problems = []
        if problem := tls_contexts.verification_problem(used):
            problems.append(f"peers and clients will reject this node: {problem}")
        named = tls_contexts.certificate_names(used)
        uncovered = [
            f"{setting} {shown(address)}"
            for setting, address in self._addresses
            if address != OFF
            and not any(tls_contexts.covers(name, host_of(address)) for name in named)
        ]
        if uncovered:
            problems.append(
                f"peers and clients cannot connect to {', '.join(uncovered)}: this node's "
                f"certificate is valid for {shown(', '.join(named) or 'no host')}, but must "
                "cover each of these hosts"
            )
        for problem in problems:
            log.warning("TLS: %s", problem)
        # `warnings` reports expiry itself, based on the time of the call.
        self._problems = tuple(problem for problem in problems if not problem.endswith(EXPIRED))

    def _validate_if_changed(self) -> None:
        now = self._reloader.current()
        if now is not self._validated:
            self._validated = now
            self._validate()

    def not_after(self) -> float:
        """Return when the current certificates expire, in seconds since the epoch."""
        self._validate_if_changed()
        return self._not_after

    def warnings(self, now: float) -> tuple[str, ...]:
        """Return the warnings for health reports. `now` is in seconds since the epoch."""
        self._validate_if_changed()
        found = list(self._problems)
        left = self._not_after - now
        if left <= EXPIRY_WARNING_SECONDS:
            when = f"expires in {left / DAY_SECONDS:.0f} days" if left > 0 else "has expired"
            found.append(
                f"this node's certificate or its CA certificate {when}: nodes reject each "
                "other once it is expired"
            )
        if self._reloader.rejection_reason:
            found.append(f"the new certificates were not loaded: {self._reloader.rejection_reason}")
        return tuple(found)

    def http_context(self) -> ssl.SSLContext:
        """Return the TLS context for the HTTP port."""
        return reloading_context(
            self._reloader, ask=self._request_client_certs, ssl_object_class=_LoggingSSLObject
        )

    def _port_context(self) -> ssl.SSLContext:
        """Return the TLS context for direct connections, which requests no client certificate.

        The dialer has already authenticated over gRPC, and presents a key that it received there.
        The dialer also reports failed handshakes.
        """
        return reloading_context(self._reloader, ask=False)

    def _peer_rejection_reason(self, sender: str, names: Sequence[str]) -> str | None:
        if self._known is None:
            return "this node does not belong to a cluster yet"
        return rejection_reason(sender, names, self._known)


def reloading_context(
    reloader: CertificateReloader,
    *,
    ask: bool,
    ssl_object_class: type[ssl.SSLObject] = ssl.SSLObject,
) -> ssl.SSLContext:
    """Return a server context that uses the current certificates for each handshake."""

    def new_context() -> ssl.SSLContext:
        context = reloader.port_context(ask=ask)
        context.sslobject_class = ssl_object_class
        return context

    newest, material = new_context(), reloader.current()

    def choose() -> ssl.SSLContext:
        nonlocal newest, material
        now = reloader.current()
        if now is not material:
            newest, material = new_context(), now
        return newest

    context = _ReloadingContext(ssl.PROTOCOL_TLS_SERVER)
    context.choose = choose
    return context


def tls_files_of(settings: NodeConfig) -> TlsFiles | None:
    """Return the paths of a node's certificate files, or None if TLS is disabled."""
    if not settings.tls:
        return None
    assert settings.tls_ca is not None, "validated when the settings were loaded"
    return TlsFiles(settings.tls_ca, settings.tls_cert, settings.tls_key)


def advertised_addresses(settings: NodeConfig) -> tuple[tuple[str, str], ...]:
    """Return a node's advertised addresses, each with the name of its setting."""
    return (("client", settings.client), ("peer", settings.peer), ("http", settings.http))


class _ReloadingContext(ssl.SSLContext):
    """A context that starts each connection in the context returned by `choose`.

    A connection that started in an older context and then switched could resume one of that
    context's sessions, with a certificate that is no longer trusted.
    """

    choose: Callable[[], ssl.SSLContext]

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        return self.choose().wrap_bio(*args, **kwargs)


class _LoggingSSLObject(ssl.SSLObject):
    """Logs the reason for a failed handshake once per connection, which asyncio does not do."""

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            log.warning("HTTP: rejected a connection: %s", _describe_ssl_error(error))
            raise


def _describe_ssl_error(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"invalid client certificate: {error.verify_message}"
    if error.reason == "HTTP_REQUEST":
        return "the client sent plain HTTP, but this port accepts only HTTPS"
    return shown(error.reason or str(error))


def peer_certificate_names(transport: Any) -> tuple[str, ...]:
    """Return the names in a connection's client certificate, or () if there is none."""
    connection = transport.get_extra_info("ssl_object")
    certificate = None if connection is None else connection.getpeercert()
    return tuple(name for _, name in certificate.get("subjectAltName", ())) if certificate else ()
