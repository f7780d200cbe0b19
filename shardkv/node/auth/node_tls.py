"""TLS of a node: one set of certificates for its three ports, and who may speak at each.

- *peers*: both ends always show certificates, and whoever connects must be a node
  (`peer_admission.py`).
- *clients*: with `tls_client_auth` both ends show certificates here as well, and any certificate of
  the CA will do, but for what only nodes ask for.
- *HTTP*: as clients; but what probes ask is answered without a certificate (`http/app.py`), and so
  is who says in another way which user it is.
"""

import logging
import ssl
from collections.abc import Callable, Sequence
from typing import Any, Final

from labrpc.grpc.diagnosis import EXPIRED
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
    """The node's certificates, watched.

    Args:
        files: Where they are.
        ask_clients: Whether clients must show a certificate.
        known: The nodes that there are; None: nobody may speak at the peers' port yet.
        clock: Seconds that only go forward.
        addresses: Where others connect to this node, by the name of the setting.

    Raises:
        ConfigError: a file cannot be read, or they do not fit together.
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
        self._ask_clients, self._known, self._addresses = ask_clients, known, addresses
        self._watched = watched = CertificateReloader(files, clock)
        self._judged = watched.current()
        self._not_after = 0.0
        self._flaws: tuple[str, ...] = ()
        self._judge()
        common = (watched.context, self._port_context, watched.flaw)
        self.clients = Tls(watched.current, ask_clients, None, *common)
        self.peers = Tls(watched.current, True, self._admits, *common)

    def _judge(self) -> None:
        """Look at the certificates in use as others will, and say what keeps them out."""
        used = self._judged
        self._not_after = tls_contexts.not_after(used)
        flaws = []
        if flaw := tls_contexts.flaw(used):
            flaws.append(f"peers and clients will reject this node: {flaw}")
        named = tls_contexts.names(used)
        lacking = [
            f"{setting} {shown(address)}"
            for setting, address in self._addresses
            if address != OFF
            and not any(tls_contexts.covers(name, host_of(address)) for name in named)
        ]
        if lacking:
            flaws.append(
                f"peers and clients cannot connect to {', '.join(lacking)}: this node's "
                f"certificate is valid for {shown(', '.join(named) or 'no host')}, but must "
                "cover each of these hosts"
            )
        for flaw in flaws:
            log.warning("TLS: %s", flaw)
        # `warnings` tells of dates as they are then.
        self._flaws = tuple(flaw for flaw in flaws if not flaw.endswith(EXPIRED))

    def _look(self) -> None:
        now = self._watched.current()
        if now is not self._judged:
            self._judged = now
            self._judge()

    def not_after(self) -> float:
        """Until when the certificates in use are valid, in seconds since the epoch."""
        self._look()
        return self._not_after

    def warnings(self, now: float) -> tuple[str, ...]:
        """What everybody who asks after the node's health must be told. `now`:
        seconds since the epoch."""
        self._look()
        found = list(self._flaws)
        left = self._not_after - now
        if left <= EXPIRY_WARNING_SECONDS:
            when = f"expires in {left / DAY_SECONDS:.0f} days" if left > 0 else "has expired"
            found.append(
                f"this node's certificate or its CA certificate {when}: nodes reject each "
                "other once it is expired"
            )
        if self._watched.not_used:
            found.append(f"the new certificates were not loaded: {self._watched.not_used}")
        return tuple(found)

    def http(self) -> ssl.SSLContext:
        """The context for the HTTP port."""
        return reloading_context(self._watched, ask=self._ask_clients, told=_LoggingSSLObject)

    def _port_context(self) -> ssl.SSLContext:
        """The context for ports of direct connections. It asks for no certificate: the end that
        dials has shown who it is over gRPC, and shows here a key that it was given there. The end
        that dials tells of a handshake that fails."""
        return reloading_context(self._watched, ask=False)

    def _admits(self, sender: str, names: Sequence[str]) -> str | None:
        if self._known is None:
            return "this node does not belong to a cluster yet"
        return rejection_reason(sender, names, self._known)


def reloading_context(
    watched: CertificateReloader, *, ask: bool, told: type[ssl.SSLObject] = ssl.SSLObject
) -> ssl.SSLContext:
    """A context for a port, which begins each handshake with the
    certificates of that moment."""

    def made() -> ssl.SSLContext:
        context = watched.port_context(ask=ask)
        context.sslobject_class = told
        return context

    newest, material = made(), watched.current()

    def choose() -> ssl.SSLContext:
        nonlocal newest, material
        now = watched.current()
        if now is not material:
            newest, material = made(), now
        return newest

    context = _ReloadingContext(ssl.PROTOCOL_TLS_SERVER)
    context.choose = choose
    return context


def files_of(settings: NodeConfig) -> TlsFiles | None:
    """Where a node's certificates are; None: it speaks no TLS."""
    if not settings.tls:
        return None
    assert settings.tls_ca is not None, "validated when the settings were loaded"
    return TlsFiles(settings.tls_ca, settings.tls_cert, settings.tls_key)


def addresses_of(settings: NodeConfig) -> tuple[tuple[str, str], ...]:
    """Where others connect to a node, by the name of the setting."""
    return (("client", settings.client), ("peer", settings.peer), ("http", settings.http))


class _ReloadingContext(ssl.SSLContext):
    """Each connection begins in the context that `choose` returns. If it began in an older
    one and changed over, it could resume a session of that one, with a certificate that is
    trusted no longer."""

    choose: Callable[[], ssl.SSLContext]

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        return self.choose().wrap_bio(*args, **kwargs)


class _LoggingSSLObject(ssl.SSLObject):
    """Logs why a handshake failed, once for each connection: asyncio ends it without a word."""

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            log.warning("HTTP: rejected a connection: %s", _said(error))
            raise


def _said(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"invalid client certificate: {error.verify_message}"
    if error.reason == "HTTP_REQUEST":
        return "the client sent plain HTTP, but this port accepts only HTTPS"
    return shown(error.reason or str(error))


def peer_certificate_names(transport: Any) -> tuple[str, ...]:
    """The names in the certificate that came with a connection; none if none came."""
    connection = transport.get_extra_info("ssl_object")
    shown = None if connection is None else connection.getpeercert()
    return tuple(name for _, name in shown.get("subjectAltName", ())) if shown else ()


def has_certificate(transport: Any) -> bool:
    """Whether a connection may do everything: it has shown a certificate, or the
    port asks for none."""
    connection = transport.get_extra_info("ssl_object")
    if connection is None or connection.context.verify_mode == ssl.CERT_NONE:
        return True
    return connection.getpeercert(binary_form=True) is not None
