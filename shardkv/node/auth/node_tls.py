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
import threading
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Any, Final, NamedTuple

from labrpc.grpc.client.diagnosis import EXPIRED
from labrpc.grpc.tls import Tls, TlsMaterial
from shardkv.node.auth.peer_admission import KnownNodes, rejection_reason
from shardkv.settings import tls_contexts
from shardkv.settings.table import NodeConfig
from shardkv.settings.tls import REVALIDATE_SECONDS, CertificateReloader, TlsFiles
from shardkv.settings.tls_roles import Roles, grpc_problem
from shardkv.settings.values import OFF, host_of
from shardkv.util.text import shown

log = logging.getLogger("shardkv.node_tls")

HIDDEN_REASON: Final = "`shardkv status` shows an operator why"
DAY_SECONDS: Final = 86_400.0
EXPIRY_WARNING_SECONDS: Final = 14 * DAY_SECONDS
EXPIRY_WARNING_SHARE: Final = 0.25
"""A short-lived certificate causes a warning only in this last part of its lifetime.

Tools such as cert-manager renew a certificate when a third of its lifetime remains.
"""


class CertificateProblems(NamedTuple):
    """Why a node would not work with a certificate, in sentences with advice."""

    as_server: tuple[str, ...] = ()
    as_client: tuple[str, ...] = ()
    """The further problems that affect only the connections that the node opens."""


def certificate_problems(
    material: TlsMaterial, addresses: Sequence[tuple[str, str]]
) -> CertificateProblems:
    """Validate a node's certificates as its peers and clients would."""
    as_server, as_client = [], []
    unusable = grpc_problem(material)
    if problem := unusable or tls_contexts.verification_problem(material, as_client=False):
        as_server.append(
            f"peers and clients will reject this node: {problem}; install a valid certificate "
            "from the CA in tls_ca as tls_cert"
        )
    elif problem := tls_contexts.verification_problem(material, as_client=True):
        as_client.append(
            f"peers will reject connections from this node: {problem}; install a certificate "
            "with both serverAuth and clientAuth as tls_cert"
        )
    named = tls_contexts.certificate_names(material)
    uncovered = [
        f"{setting} {shown(address)}"
        for setting, address in addresses
        if address != OFF and not any(tls_contexts.covers(name, host_of(address)) for name in named)
    ]
    if uncovered and (named or not as_server):  # The names of an unusable certificate are unknown.
        as_server.append(
            f"peers and clients cannot connect to {', '.join(uncovered)}: this node's "
            f"certificate is valid for {shown(', '.join(named) or 'no host')}, so install "
            "one that covers each of these hosts as tls_cert"
        )
    return CertificateProblems(tuple(as_server), tuple(as_client))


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
        self._request_client_certs = ask_clients
        self._known = known
        self._addresses = addresses
        self._clock = clock
        self._refreshing = threading.Lock()
        self._reloader = reloader = CertificateReloader(files, clock, self._roles)
        self._problems: tuple[str, ...] = ()
        self._validate()
        common = (reloader.context, self._port_context, reloader.flaw)
        self.clients = Tls(reloader.current, ask_clients, None, *common)
        self.peers = Tls(reloader.current, True, self._peer_rejection_reason, *common)

    def _is_client(self) -> bool:
        """Return whether the node connects to any port that requests its certificate."""
        return self._request_client_certs or self._known is None or bool(self._known.peers())

    def _roles(self) -> Roles:
        hosts = tuple(host_of(address) for _, address in self._addresses if address != OFF)
        return Roles(server=True, client=self._is_client(), hosts=hosts)

    def _validate(self) -> None:
        """Validate the current certificates as a peer would, and log any new problems."""
        self._validated = self._reloader.current()
        self._validated_at = self._clock()
        self._was_client = self._is_client()
        periods = tls_contexts.chain_validity(self._validated)
        self._not_after = min((period.end for period in periods), default=inf)
        self._warn_from = min(map(_warning_time, periods), default=inf)
        self._names = tls_contexts.certificate_names(self._validated)
        found = certificate_problems(self._validated, self._addresses)
        problems = found.as_server + (found.as_client if self._was_client else ())
        for problem in problems:
            if problem not in self._problems:
                log.warning("TLS: %s", problem)
        self._problems = problems

    def _needs_validation(self) -> bool:
        # A certificate that is not valid yet becomes valid without any change.
        if self._problems and self._clock() - self._validated_at >= REVALIDATE_SECONDS:
            return True
        is_replaced = self._reloader.current() is not self._validated
        return is_replaced or self._is_client() != self._was_client

    async def refresh(self, run_in_thread: Callable[[Callable[[], None]], Awaitable[None]]) -> None:
        """Return once the files are in effect, or `warnings` says why they are not.

        Nothing else validates certificates, or loads them after the first call, so keep calling
        this. That work takes up to several tenths of a second of CPU time. On the event loop of a
        busy leader, it would delay the heartbeats for long enough to cause an election.
        """
        self._reloader.reloads_on_use = False
        if self._reloader.is_outdated() or self._needs_validation() or self._refreshing.locked():
            await run_in_thread(self._reload_and_validate)

    def _reload_and_validate(self) -> None:
        with self._refreshing:
            self._reloader.reload_if_outdated()
            if self._needs_validation():
                self._validate()

    def not_after(self) -> float:
        """Return when the current certificates expire, in seconds since the epoch."""
        return self._not_after

    def covers(self, address: str) -> bool:
        """Return whether the current certificate is valid for the host of an address."""
        return any(tls_contexts.covers(name, host_of(address)) for name in self._names)

    def warnings(self, now: float, *, show_paths: bool = True) -> tuple[str, ...]:
        """Return the warnings for health reports. `now` is in seconds since the epoch."""
        found = [problem for problem in self._problems if EXPIRED not in problem]
        if now >= self._warn_from:
            left = self._not_after - now
            when = f"expires in {_time_left(left)}" if left > 0 else EXPIRED
            found.append(
                f"this node's certificate or its CA certificate {when}: renew it, because nodes "
                "reject each other once it is expired"
            )
        if self._reloader.rejection_reason:
            reason = self._reloader.rejection_reason if show_paths else HIDDEN_REASON
            found.append(f"the new certificates were not loaded: {reason}")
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


def _warning_time(period: tls_contexts.Validity) -> float:
    lifetime = period.end - period.start
    return period.end - min(EXPIRY_WARNING_SECONDS, EXPIRY_WARNING_SHARE * lifetime)


def _time_left(seconds: float) -> str:
    for unit, length in (("days", DAY_SECONDS), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return "less than 2 minutes"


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
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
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
