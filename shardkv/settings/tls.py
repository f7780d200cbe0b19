"""Certificates and keys: from files or texts into what the transports and HTTP use for TLS.

There are three, in PEM: the CA's certificates, one's own certificate (followed by those between it
and the CA), and its key. Each is the path of a file, or the text itself. Files are looked at again
at most once a second. If they have changed and fit together, they are used from the next handshake
on. What is worse than what is in use does not take its place, and the log says why
(`CertificateReloader`).
"""

import logging
import ssl
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from labrpc.grpc.tls import Material, Tls
from shardkv.settings import tls_contexts, tls_reading
from shardkv.settings.sources import variable
from shardkv.settings.table import ConfigError, pem_or_off, quote_value
from shardkv.settings.values import host_of
from shardkv.util import pem
from shardkv.util.pem import Source
from shardkv.util.text import shown

log = logging.getLogger("shardkv.tls")

LOOK_SECONDS: Final = 1.0
AGAIN_SECONDS: Final = 60.0
"""After this long, certificates that were not taken are looked at again: a certificate becomes
valid, and the one in use expires, without a change of any file."""


class TlsFiles(NamedTuple):
    """Where the certificates are: paths, or PEM texts themselves. A client may have the CA's
    alone."""

    ca: Source
    certificate: Source | None = None
    key: Source | None = None

    def __repr__(self) -> str:
        """Shows no text: a trace that did would give the key away."""
        fields = (
            f"{name}={tls_reading.place(source)}"
            for name, source in zip(self._fields, self, strict=True)
            if source is not None
        )
        return f"TlsFiles({', '.join(fields)})"

    def read(self) -> Material:
        """Read and check all of them.

        Raises:
            ConfigError: names the file, what is wrong with it, and what to do.
        """
        return tls_reading.read(self.ca, self.certificate, self.key)

    def context(self) -> ssl.SSLContext:
        """For the end that dials: checks the port's certificate, and shows its own if it has one.

        Raises:
            ConfigError: as `read`.
        """
        return tls_contexts.client_context(self.read())

    def server_context(self, *, ask: bool) -> ssl.SSLContext:
        """For a port, see `tls_contexts.server_context`.

        Raises:
            ConfigError: as `read`.
        """
        return tls_contexts.server_context(self.read(), ask=ask)

    def dialling(self, clock: Callable[[], float] = lambda: 0.0) -> Tls:
        """For a process that only dials. Without a clock the files are read once.

        Raises:
            ConfigError: as `read`.
        """
        watched = CertificateReloader(self._wherever(), clock)
        return Tls(watched.current, context=watched.context, flaw=watched.flaw)

    def _wherever(self) -> "TlsFiles":
        """The same files by absolute paths, since they are read for as long as the process dials,
        and it may change its directory."""
        ca, certificate, key = (None if one is None else _absolute(one) for one in self)
        assert ca is not None
        return TlsFiles(ca, certificate, key)

    def flaw(self) -> str:
        """What others who trust the same CA will find wrong with this end's certificate; "" if
        nothing.

        Raises:
            ConfigError: as `read`.
        """
        return tls_contexts.flaw(self.read())

    def not_after(self) -> float:
        """Until when the certificate and its CA's are valid, in seconds since the epoch. It may be
        past.

        Raises:
            ConfigError: as `read`.
        """
        return tls_contexts.not_after(self.read())


def _absolute(source: Source) -> Source:
    if pem.text_of(source) is not None:
        return source
    assert not isinstance(source, pem.Pem | bytes), "PEM text has no path"
    return Path(source).absolute()


def of_environment(environment: Mapping[str, str]) -> TlsFiles | None:
    """What a client shows and trusts, by `SHARDKV_TLS_CA`, `_CERT` and `_KEY`. These are the names
    of a node's settings, so a shell beside a node needs no others. None: the client speaks no TLS.

    Raises:
        ConfigError: a certificate without the CA, or a path that is none.
    """
    given = {key: environment.get(variable(key)) for key in ("tls_ca", "tls_cert", "tls_key")}
    return of_texts(given, variable)


def of_texts(given: Mapping[str, str | None], named: Callable[[str], str]) -> TlsFiles | None:
    """What a client shows and trusts; None: it speaks no TLS.

    Args:
        given: `tls_ca`, `tls_cert`, `tls_key` -> a path, PEM text, `off`, or None.
        named: How a key is called where it was given, for messages.

    Raises:
        ConfigError: a certificate without the CA, or a path that is none.
    """
    paths = {}
    for key, text in given.items():
        try:
            paths[key] = None if text is None else pem_or_off(text)
        except ValueError as error:
            raise ConfigError(f"{named(key)}: {quote_value(text or '')} {error}") from error
    ca, certificate, key_file = (paths[key] for key in ("tls_ca", "tls_cert", "tls_key"))
    if ca is None:
        if certificate is not None or key_file is not None:
            raise ConfigError(
                f"{named('tls_ca')} is also required, to verify the nodes' certificates"
            )
        return None
    return TlsFiles(ca, certificate, key_file)


def check_names(files: TlsFiles | None, addresses: Iterable[str]) -> None:
    """Refuse a certificate for nodes at `addresses` that does not name all of their hosts: nobody
    could connect to them.

    Raises:
        ConfigError: names the hosts.
    """
    if files is None or files.certificate is None:
        return
    named = tls_contexts.names(files.read())
    hosts = dict.fromkeys(host_of(address) for address in addresses)
    lacking = [host for host in hosts if not any(tls_contexts.covers(name, host) for name in named)]
    if lacking:
        raise ConfigError(
            f"tls_cert: {tls_reading.place(files.certificate)}: the certificate does not cover "
            f"the node hosts {', '.join(lacking)}, so connections to them would fail; it "
            f"covers {shown(', '.join(named) or 'no host')}"
        )


class CertificateReloader:
    """What is in the files, read again when they change, unless it is worse than what there was.

    - What cannot be read, or does not fit together, is not used at all: an exchange is half done.
    - A new CA always counts: whoever takes one away wants its certificates refused from now on.
    - A new certificate that others would refuse (it has expired, is not valid yet, or the CA has
      not signed it) is not used as long as the one before it is still good.

    Raises:
        ConfigError: they cannot be used as they are at the beginning.
    """

    def __init__(self, files: TlsFiles, clock: Callable[[], float]) -> None:
        self._files, self._clock = files, clock
        self._stamp = _stamp(files)
        self._material = files.read()
        self._looked_at = self._judged_at = clock()
        self.not_used = ""
        """Why what is in the files now is not used; "" if it is."""

    def current(self) -> Material:
        """What is in use: the same object until that changes. gRPC's threads call it too."""
        now = self._clock()
        if now - self._looked_at >= LOOK_SECONDS:
            self._looked_at = now
            stamp = _stamp(self._files)
            again = self.not_used and now - self._judged_at >= AGAIN_SECONDS
            if stamp != self._stamp or again:
                self._stamp, self._judged_at = stamp, now
                self._renew()
        return self._material

    def context(self) -> ssl.SSLContext:
        """For the end that dials, with what is in use."""
        return tls_contexts.client_context(self.current())

    def port_context(self, *, ask: bool) -> ssl.SSLContext:
        """For a port, with what is in use."""
        return tls_contexts.server_context(self.current(), ask=ask)

    def flaw(self) -> str:
        """What others will find wrong with the certificate in use."""
        return tls_contexts.flaw(self.current())

    def _renew(self) -> None:
        try:
            found, reason = self._better(self._files.read())
        except ConfigError as error:
            found, reason = self._material, str(error)
        if reason and reason != self.not_used:
            log.error("failed to reload certificates: %s", reason)
        self.not_used = reason
        if found != self._material:
            self._material = found
            log.info("reloaded certificates", extra={"ca": tls_reading.place(self._files.ca)})

    def _better(self, found: Material) -> tuple[Material, str]:
        """What is to be used, and why that is not all that was found."""
        before = found._replace(certificate=self._material.certificate, key=self._material.key)
        if found == before or not before.certificate or not found.certificate:
            return found, ""
        flaw = tls_contexts.flaw(found)
        if not flaw or tls_contexts.flaw(before):
            return found, ""
        place = tls_reading.place(self._files.certificate or "")
        return before, (
            f"tls_cert: {place}: {flaw}; the previous certificate stays in use while it is valid"
        )


def _stamp(files: TlsFiles) -> tuple[tuple[int, int, int, int] | None, ...]:
    """Changes when a file does, or who may read it, or where a link leads."""
    found: list[tuple[int, int, int, int] | None] = []
    for source in files:
        status = None
        if source is not None and pem.text_of(source) is None:
            assert not isinstance(source, pem.Pem | bytes), "PEM text has no path"
            try:
                status = Path(source).stat()
            except OSError:
                status = None
        found.append(
            status and (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        )
    return tuple(found)
