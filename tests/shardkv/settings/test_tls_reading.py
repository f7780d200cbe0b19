"""Tests that certificates in various forms are either loaded or rejected with a concise error."""

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from shardkv.settings import tls_contexts
from shardkv.settings.table import ConfigError
from shardkv.settings.tls import TlsFiles, check_names
from tests.support import certs
from tests.support.certs import Authority


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def good(ca: Authority) -> TlsFiles:
    return ca.sign("n1", ("n1",))


def text(source: object) -> str:
    return Path(str(source)).read_text()


def openssl(*arguments: object) -> bytes:
    return subprocess.run(["openssl", *map(str, arguments)], check=True, capture_output=True).stdout


def stored(directory: Path, name: str, content: str | bytes) -> Path:
    path = directory / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    path.chmod(0o600)
    return path


@pytest.mark.long
def test_inline_pem_text_is_equivalent_to_files(good: TlsFiles) -> None:
    """CI systems store secrets as text: `SHARDKV_TLS_KEY="$(cat n1.key)"`."""
    given = TlsFiles(*(text(source) for source in good))

    assert given.read() == good.read()
    assert certs.flaw_of(given) == ""


@pytest.mark.parametrize(
    "stores",
    [
        pytest.param(lambda pem: pem.replace("\n", "\r\n"), id="line ends of Windows"),
        pytest.param(lambda pem: "\ufeff" + pem, id="a byte-order mark"),
        pytest.param(lambda pem: pem.encode("utf-16"), id="UTF-16"),
        pytest.param(lambda pem: "subject=/CN=n1\n\n" + pem, id="words around it"),
    ],
)
def test_how_a_file_was_stored_does_not_matter(
    stores: Callable[[str], str | bytes], good: TlsFiles, tmp_path: Path
) -> None:
    files = TlsFiles(
        *(stored(tmp_path, str(n), stores(text(source))) for n, source in enumerate(good))
    )

    assert files.read() == good.read()


def test_one_file_may_hold_certificate_and_key(good: TlsFiles, tmp_path: Path) -> None:
    both = stored(tmp_path, "both.pem", text(good.key) + text(good.certificate))

    assert TlsFiles(good.ca, both, both).read() == good.read()


def test_ca_bundle_ignores_expiry_of_unused_cas(good: TlsFiles, tmp_path: Path) -> None:
    """A CA that expires sooner than the one in use does not matter, because it signed nothing
    here."""
    other = Authority(tmp_path / "other", "other", days=2)
    several = stored(tmp_path, "ca.crt", text(other.certificate) + text(good.ca))

    files = good._replace(ca=several)

    assert certs.flaw_of(files) == ""
    assert tls_contexts.not_after(files.read()) == tls_contexts.not_after(good.read())


Spoils = Callable[[TlsFiles, Path], TlsFiles]


def swapped(good: TlsFiles, _: Path) -> TlsFiles:
    return TlsFiles(good.ca, good.key, good.certificate)


def der_certificate(good: TlsFiles, to: Path) -> TlsFiles:
    der = openssl("x509", "-in", good.certificate, "-outform", "der")
    return good._replace(certificate=stored(to, "n1.der", der))


def der_key(good: TlsFiles, to: Path) -> TlsFiles:
    return good._replace(
        key=stored(to, "n1.der", openssl("pkey", "-in", good.key, "-outform", "der"))
    )


def pkcs12(good: TlsFiles, to: Path) -> TlsFiles:
    bundle = openssl(
        "pkcs12", "-export", "-in", good.certificate, "-inkey", good.key, "-passout", "pass:"
    )
    return good._replace(certificate=stored(to, "n1.p12", bundle))


def passphrase(good: TlsFiles, to: Path) -> TlsFiles:
    locked = openssl("pkey", "-in", good.key, "-aes256", "-passout", "pass:secret")
    return good._replace(key=stored(to, "locked.key", locked))


def wrong_order(good: TlsFiles, to: Path) -> TlsFiles:
    chain = text(good.ca) + text(good.certificate)
    return good._replace(certificate=stored(to, "chain.crt", chain))


def request(good: TlsFiles, _: Path) -> TlsFiles:
    return good._replace(certificate=Path(str(good.certificate)).with_suffix(".csr"))


def empty(good: TlsFiles, to: Path) -> TlsFiles:
    return good._replace(ca=stored(to, "ca.crt", ""))


def cut(good: TlsFiles, to: Path) -> TlsFiles:
    return good._replace(certificate=stored(to, "cut.crt", text(good.certificate)[:200]))


def directory(good: TlsFiles, to: Path) -> TlsFiles:
    return good._replace(ca=to)


def damaged(good: TlsFiles, to: Path) -> TlsFiles:
    lines = text(good.ca).splitlines(keepends=True)
    both = text(good.ca) + "".join([lines[0], *lines[3:]])
    return good._replace(ca=stored(to, "ca.crt", both))


def open_key(good: TlsFiles, to: Path) -> TlsFiles:
    key = stored(to, "open.key", text(good.key))
    key.chmod(0o644)
    return good._replace(key=key)


@pytest.mark.parametrize(
    ("spoils", "expected"),
    [
        (swapped, "tls_cert and tls_key are swapped: "),
        (der_certificate, "is DER, not PEM; convert it with `openssl x509 -inform der -in "),
        (der_key, "is DER, not PEM; convert it with `openssl pkey -inform der -in "),
        (pkcs12, "is PKCS #12, not PEM; convert it with `openssl pkcs12 -in "),
        (passphrase, "passphrase-protected keys are not supported; decrypt it with "),
        (wrong_order, "the certificate that matches the key is at position 2, but must come first"),
        (request, "contains no certificate; found: certificate request. Have the CA sign"),
        (empty, "ca.crt: is empty"),
        (cut, "does not contain a complete PEM certificate"),
        (directory, "cannot be read: Is a directory"),
        (damaged, "certificate 2 of 2 is corrupt"),
        (open_key, "`chmod 600 "),
    ],
    ids=lambda value: value.__name__ if callable(value) else "",
)
def test_unusable_tls_file_gives_one_line_advice(
    spoils: Spoils, expected: str, good: TlsFiles, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError) as caught:
        spoils(good, tmp_path).read()

    assert expected in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("body", ["AAAA", "MAA=", "MIIB"])
def test_a_corrupt_ca_is_reported_without_a_missing_reason(
    body: str, good: TlsFiles, tmp_path: Path
) -> None:
    block = f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n"

    with pytest.raises(ConfigError, match="certificate 1 of 1 is corrupt") as caught:
        good._replace(ca=stored(tmp_path, "ca.crt", block)).read()

    assert "None" not in str(caught.value)


def test_certificate_must_cover_node_hosts(good: TlsFiles) -> None:
    check_names(good, ["n1:7400", "n1:7401"])
    with pytest.raises(ConfigError, match=r"hosts 127\.0\.0\.1, 127\.0\.0\.2, so .* covers n1$"):
        check_names(good, ["n1:7400", "127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.2:7400"])
