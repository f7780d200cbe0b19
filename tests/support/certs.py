"""Generates a test CA and valid or deliberately invalid certificates with openssl."""

import subprocess
import time
from collections.abc import Iterable
from pathlib import Path

from labrpc.grpc.tls import Admits, Tls
from shardkv.settings.tls import CertificateReloader, TlsFiles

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

    def sign(self, name: str, names: Iterable[str], *, days: int = 30) -> TlsFiles:
        """A key and a certificate for hosts, addresses (`IP:127.0.0.1`) or node names.

        Args:
            days: How long it is valid; below 0 it has expired.
        """
        stem = self.directory / name
        key, request, certificate = (stem.with_suffix(s) for s in (".key", ".csr", ".crt"))
        extensions = stem.with_suffix(".ext")
        listed = ",".join(n if n.startswith("IP:") else f"DNS:{n}" for n in names)
        extensions.write_text(
            f"subjectAltName={listed}\nextendedKeyUsage=serverAuth,clientAuth\n"
            "basicConstraints=critical,CA:FALSE\n"
        )
        _openssl("req", "-new", *_CURVE, "-keyout", key, "-out", request, "-subj", f"/CN={name}")
        _openssl(
            "x509", "-req", "-in", request, "-CA", self.certificate, "-CAkey", self._key,
            "-CAcreateserial", "-out", certificate, "-days", str(days), "-extfile", extensions,
        )  # fmt: skip
        key.chmod(0o600)
        return TlsFiles(ca=self.certificate, certificate=certificate, key=key)

    def sign_for_later(self, files: TlsFiles) -> TlsFiles:
        """Another certificate for the same key, which is not valid yet."""
        place = self.directory / "later"
        place.mkdir()
        (place / "index").touch()
        (place / "config").write_text(
            f"[ca]\ndefault_ca = one\n[one]\nnew_certs_dir = {place}\ndatabase = {place}/index\n"
            "rand_serial = yes\ndefault_md = sha256\npolicy = any\n[any]\ncommonName = supplied\n"
        )
        stem, certificate = Path(str(files.key)), place / "tls.crt"
        _openssl(
            "ca", "-batch", "-notext", "-config", place / "config", "-cert", self.certificate,
            "-keyfile", self._key, "-in", stem.with_suffix(".csr"), "-out", certificate,
            "-startdate", "20990101000000Z", "-enddate", "20991231000000Z",
            "-extfile", stem.with_suffix(".ext"),
        )  # fmt: skip
        return files._replace(certificate=certificate)


def tls(files: TlsFiles, *, ask: bool = True, admits: Admits | None = None) -> Tls:
    """As a node of these files has it."""
    watched = CertificateReloader(files, time.monotonic)
    return Tls(
        watched.current,
        ask,
        admits,
        files.context,
        lambda: files.server_context(ask=False),
        files.flaw,
    )


def variables(files: TlsFiles) -> dict[str, str]:
    """The environment of a node or a client that uses them."""
    return {
        "SHARDKV_TLS_CA": str(files.ca),
        "SHARDKV_TLS_CERT": str(files.certificate),
        "SHARDKV_TLS_KEY": str(files.key),
    }


def _openssl(*arguments: object) -> None:
    done = subprocess.run(
        ["openssl", *map(str, arguments)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
