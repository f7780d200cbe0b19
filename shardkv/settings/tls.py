"""TLS configuration and certificate reloading for the transports and the HTTP server.

There are three PEM inputs: the CA certificates, the local certificate followed by any
intermediates, and its private key. Each is a file path or the PEM text itself. Files are checked
for changes at most once per second. If the new files are consistent, they are used from the next
handshake. `CertificateReloader` never replaces working certificates with worse ones, and logs the
reason.
"""

import logging
import ssl
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from labrpc.grpc.tls import Tls, TlsMaterial
from shardkv.settings import tls_contexts, tls_reading
from shardkv.settings.env import carriage_return_hint
from shardkv.settings.sources import variable
from shardkv.settings.table import ConfigError, pem_or_off, quote_value
from shardkv.settings.tls_roles import Roles
from shardkv.settings.values import host_of
from shardkv.util.pem import Source
from shardkv.util.text import shown

log = logging.getLogger("shardkv.tls")

RELOAD_CHECK_SECONDS: Final = 1.0
REVALIDATE_SECONDS: Final = 5.0
"""Interval for rechecking rejected certificates.

A new certificate can become valid, or the current one can expire, without any file changing.
"""


class TlsFiles(NamedTuple):
    """The sources of the certificates, as paths or PEM text. A client may have only the CA."""

    ca: Source
    certificate: Source | None = None
    key: Source | None = None

    def __repr__(self) -> str:
        """Omit PEM text, so that a traceback cannot leak the private key."""
        fields = (
            f"{name}={tls_reading.place(source)}"
            for name, source in zip(self._fields, self, strict=True)
            if source is not None
        )
        return f"TlsFiles({', '.join(fields)})"

    def read(self) -> TlsMaterial:
        """Read and validate the certificates and the key.

        Raises:
            ConfigError: A file is unusable. The message gives the file, the problem and the remedy.
        """
        return tls_reading.read(self.ca, self.certificate, self.key)

    def dialling(self, clock: Callable[[], float] = lambda: 0.0) -> Tls:
        """Return the TLS settings for a client-only process. Without a clock, files are read once.

        Raises:
            ConfigError: See `read`.
        """
        reloader = CertificateReloader(self._with_absolute_paths(), clock)
        return Tls(reloader.current, context=reloader.context, certificate_problem=reloader.flaw)

    def _with_absolute_paths(self) -> "TlsFiles":
        """Make the paths absolute, because the process may change directory before a reload."""
        ca, certificate, key = (
            source if (file := tls_reading.file_of(source)) is None else file.absolute()
            for source in self
        )
        assert ca is not None
        return TlsFiles(ca, certificate, key)


def of_environment(environment: Mapping[str, str]) -> TlsFiles | None:
    """Return a client's TLS files from `SHARDKV_TLS_CA`, `_CERT` and `_KEY`, or None for no TLS.

    Nodes use the same variables, so a shell in a node's environment needs no extra setup.

    Raises:
        ConfigError: A certificate was given without a CA, or a path is invalid.
    """
    given = {key: environment.get(variable(key)) for key in ("tls_ca", "tls_cert", "tls_key")}
    return from_texts(given, variable)


def from_texts(given: Mapping[str, str | None], named: Callable[[str], str]) -> TlsFiles | None:
    """Return a client's TLS files, or None if it does not use TLS.

    Args:
        given: Maps `tls_ca`, `tls_cert` and `tls_key` to a path, PEM text, `off` or None.
        named: Returns the flag or variable name of a key, for messages.

    Raises:
        ConfigError: A certificate was given without a CA, or a path is invalid.
    """
    paths = {}
    for key, text in given.items():
        try:
            paths[key] = None if text is None else pem_or_off(text)
        except ValueError as error:
            problem = f"{named(key)}: {quote_value(text or '')} {error}"
            raise ConfigError(carriage_return_hint(named(key), text or "") or problem) from error
    ca, certificate, key_file = (paths[key] for key in ("tls_ca", "tls_cert", "tls_key"))
    if ca is None:
        if certificate is not None or key_file is not None:
            raise ConfigError(
                f"{named('tls_ca')} is also required, to verify the nodes' certificates"
            )
        return None
    return TlsFiles(ca, certificate, key_file)


def check_names(files: TlsFiles | None, addresses: Iterable[str]) -> None:
    """Check that the certificate covers every host in `addresses`, as connections require.

    Raises:
        ConfigError: Some hosts are not covered. The message names them.
    """
    if files is None or files.certificate is None:
        return
    named = tls_contexts.certificate_names(files.read())
    hosts = dict.fromkeys(host_of(address) for address in addresses)
    uncovered = [
        host for host in hosts if not any(tls_contexts.covers(name, host) for name in named)
    ]
    if uncovered:
        raise ConfigError(
            f"tls_cert: {tls_reading.place(files.certificate)}: the certificate does not cover "
            f"the node hosts {', '.join(uncovered)}, so connections to them would fail; it "
            f"covers {shown(', '.join(named) or 'no host')}"
        )


class CertificateReloader:
    """Reload certificates when their files change, unless the new ones are worse.

    - Unreadable or mismatched files are ignored, because a rotation may be in progress.
    - A new CA file always takes effect, so that removing a CA immediately stops trusting its
      certificates.
    - A new certificate is not used if it fails in a role in which the previous one still works,
      because of its validity period, issuer, key usage or names.

    Args:
        roles: Returns what the process needs the certificate for. The default is a client.

    Raises:
        ConfigError: The initial files are unusable.
    """

    def __init__(
        self,
        files: TlsFiles,
        clock: Callable[[], float],
        roles: Callable[[], Roles] = lambda: Roles(client=True),
    ) -> None:
        self._files = files
        self._clock = clock
        self._roles = roles
        self._fingerprint = tuple(map(_fingerprint_of, files))
        self._material = files.read()
        self._checked_at = self._validated_at = clock()
        self.rejection_reason = ""
        """The reason that the current files are not in use, or "" if they are."""
        self.reloads_on_use = True
        """Whether `current` checks the files. If not, the owner calls `reload_if_outdated`."""

    def current(self) -> TlsMaterial:
        """Return the active material, which is the same object until a reload.

        This is also called from gRPC's threads.
        """
        now = self._clock()
        if self.reloads_on_use and now - self._checked_at >= RELOAD_CHECK_SECONDS:
            self._checked_at = now
            self.reload_if_outdated()
        return self._material

    def is_outdated(self) -> bool:
        """Return whether the files have changed, or rejected ones are due for another check."""
        if self.rejection_reason and self._clock() - self._validated_at >= REVALIDATE_SECONDS:
            return True
        return tuple(map(_fingerprint_of, self._files)) != self._fingerprint

    def reload_if_outdated(self) -> None:
        """Load and validate the files if necessary, which takes several TLS handshakes."""
        if self.is_outdated():
            self._fingerprint = tuple(map(_fingerprint_of, self._files))
            self._validated_at = self._clock()
            self._reload()

    def context(self) -> ssl.SSLContext:
        """Return a client context for the active material."""
        return tls_contexts.client_context(self.current())

    def port_context(self, *, ask: bool) -> ssl.SSLContext:
        """Return a server context for the active material."""
        return tls_contexts.server_context(self.current(), ask=ask)

    def flaw(self) -> str:
        """Return why servers would reject the active certificate, or ""."""
        return tls_contexts.verification_problem(self.current(), as_client=True)

    def _reload(self) -> None:
        try:
            found, reason = self._choose_material(self._files.read())
        except ConfigError as error:
            found, reason = self._material, str(error)
        if reason and reason != self.rejection_reason:
            log.error("the new certificates were not loaded: %s", reason)
        self.rejection_reason = reason
        if found != self._material:
            self._material = found
            log.info("reloaded certificates", extra={"ca": tls_reading.place(self._files.ca)})

    def _choose_material(self, found: TlsMaterial) -> tuple[TlsMaterial, str]:
        """Return the material to use, and the reason if part of `found` was rejected."""
        before = found._replace(certificate=self._material.certificate, key=self._material.key)
        if found == before or not before.certificate or not found.certificate:
            return found, ""
        problem = self._roles().regression(before, found)
        if not problem:
            return found, ""
        place = tls_reading.place(self._files.certificate or "")
        return before, (
            f"tls_cert: {place}: {problem}; the previous certificate stays in use while it is valid"
        )


def _fingerprint_of(source: Source | None) -> tuple[int, ...] | None:
    """Return a fingerprint that changes with a file's contents, permissions or symlink target."""
    if (file := tls_reading.file_of(source)) is None:
        return None
    try:
        status = file.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
