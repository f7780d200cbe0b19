"""Generates a test CA and valid or deliberately invalid certificates with openssl."""

import shutil
import ssl
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

from labrpc.grpc.tls import NameCheck, Tls
from shardkv.settings import tls_contexts
from shardkv.settings.tls import CertificateReloader, TlsFiles

_DAY_SECONDS = 24 * 60 * 60
_CURVE = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")


class Authority:
    """A CA in a directory of its own."""

    def __init__(self, directory: Path, name: str = "ca", *, days: int = 60) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory, self.name = directory, name
        self.certificate = directory / f"{name}.crt"
        self._key = directory / f"{name}.key"
        _openssl(
            "req", "-x509", *_CURVE, "-keyout", self._key, "-out", self.certificate,
            "-days", str(days), "-subj", f"/CN={name}",
            "-addext", "basicConstraints=critical,CA:TRUE",
            "-addext", "keyUsage=critical,keyCertSign,cRLSign",
        )  # fmt: skip

    def sign(
        self,
        name: str,
        names: Iterable[str],
        *,
        days: int = 30,
        usage: str = "serverAuth,clientAuth",
        key_type: str = "",
        extension: str = "",
    ) -> TlsFiles:
        """Issue a key and a certificate for hosts, addresses (`IP:127.0.0.1`) or node names.

        Args:
            days: The validity period. If negative, the certificate has already expired.
            usage: The extended key usage.
            key_type: The arguments of `-newkey`, if the key is not to be a P-256 key.
            extension: A further extension.
        """
        stem = self.directory / name
        key, request, certificate = (stem.with_suffix(s) for s in (".key", ".csr", ".crt"))
        extensions = stem.with_suffix(".ext")
        listed = ",".join(n if n.startswith("IP:") else f"DNS:{n}" for n in names)
        extensions.write_text(
            f"subjectAltName={listed}\nextendedKeyUsage={usage}\n{extension}\n"
            "basicConstraints=critical,CA:FALSE\n"
        )
        new_key = ("-newkey", *key_type.split(), "-nodes") if key_type else _CURVE
        _openssl("req", "-new", *new_key, "-keyout", key, "-out", request, "-subj", f"/CN={name}")
        if days < 0:  # In OpenSSL 3.6, `x509 -days` rejects a negative number.
            end = time.time() + days * _DAY_SECONDS
            self._sign_between(stem, certificate, _date(end - _DAY_SECONDS), _date(end))
        else:
            _openssl(
                "x509", "-req", "-in", request, "-CA", self.certificate, "-CAkey", self._key,
                "-CAcreateserial", "-out", certificate, "-days", str(days), "-extfile", extensions,
            )  # fmt: skip
        key.chmod(0o600)
        return TlsFiles(ca=self.certificate, certificate=certificate, key=key)

    def sign_for_later(self, files: TlsFiles) -> TlsFiles:
        """Issue another certificate for the same key that is not valid yet."""
        certificate = self.directory / "later" / "tls.crt"
        certificate.parent.mkdir()
        self._sign_between(Path(str(files.key)), certificate, "20990101000000Z", "20991231000000Z")
        return files._replace(certificate=certificate)

    def _sign_between(self, stem: Path, certificate: Path, start: str, end: str) -> None:
        """Sign the request beside `stem` with explicit dates, which `x509` lacks in OpenSSL 3.0."""
        with TemporaryDirectory(dir=self.directory) as name:
            place = Path(name)
            (place / "index").touch()
            (place / "config").write_text(
                f"[ca]\ndefault_ca = one\n[one]\nnew_certs_dir = {place}\n"
                f"database = {place}/index\nrand_serial = yes\ndefault_md = sha256\n"
                "policy = any\n[any]\ncommonName = supplied\n"
            )
            _openssl(
                "ca", "-batch", "-notext", "-config", place / "config", "-cert", self.certificate,
                "-keyfile", self._key, "-in", stem.with_suffix(".csr"), "-out", certificate,
                "-startdate", start, "-enddate", end, "-extfile", stem.with_suffix(".ext"),
            )  # fmt: skip


def tls(files: TlsFiles, *, ask: bool = True, admits: NameCheck | None = None) -> Tls:
    """Return the TLS configuration of a node that uses these files."""
    watched = CertificateReloader(files, time.monotonic)
    return Tls(
        watched.current,
        ask,
        admits,
        lambda: client_context(files),
        lambda: server_context(files),
        lambda: flaw_of(files),
    )


def client_context(files: TlsFiles) -> ssl.SSLContext:
    return tls_contexts.client_context(files.read())


def server_context(files: TlsFiles) -> ssl.SSLContext:
    """Return a server context that requests no client certificate."""
    return tls_contexts.server_context(files.read(), ask=False)


def flaw_of(files: TlsFiles) -> str:
    """Return why nodes that trust the same CA would reject a client's certificate, or ""."""
    return tls_contexts.verification_problem(files.read(), as_client=True)


def install(files: TlsFiles, directory: Path) -> TlsFiles:
    """Copy certificates to where a process reads them."""
    directory.mkdir(exist_ok=True)
    there = TlsFiles(directory / "ca.crt", directory / "tls.crt", directory / "tls.key")
    for source, target in zip(files, there, strict=True):
        shutil.copy(str(source), directory / "new")
        (directory / "new").replace(str(target))
    return there


def variables(files: TlsFiles) -> dict[str, str]:
    """Return the environment variables of a node or client that uses these files."""
    return {
        "SHARDKV_TLS_CA": str(files.ca),
        "SHARDKV_TLS_CERT": str(files.certificate),
        "SHARDKV_TLS_KEY": str(files.key),
    }


def _date(seconds: float) -> str:
    return time.strftime("%Y%m%d%H%M%SZ", time.gmtime(seconds))


def _openssl(*arguments: object) -> None:
    done = subprocess.run(
        ["openssl", *map(str, arguments)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
