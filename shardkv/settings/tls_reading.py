"""Read and validate certificates and keys, with actionable error messages.

OpenSSL reports most of these problems only as `no start line` or `PEM lib`, which does not help an
operator whose node fails to start.
"""

import os
import ssl
from os import PathLike
from pathlib import Path
from stat import S_IRWXO
from typing import Final

from labrpc.grpc.tls import TlsMaterial
from labrpc.system.files import permission_bits
from shardkv.settings import secret_files
from shardkv.settings.table import ConfigError
from shardkv.settings.tls_contexts import load_own_certificate
from shardkv.settings.values import PATH_CHARACTERS_MAX
from shardkv.util import pem, text_files
from shardkv.util.pem import Source
from shardkv.util.text import one_line

FORBIDDEN_KEY_MODE: Final = S_IRWXO
"""Permission bits that a key file must not have.

Group access is allowed, because that is how containers usually receive keys.
"""
CERTIFICATES: Final = ("CERTIFICATE", "X509 CERTIFICATE")
KEYS: Final = ("PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY")
PKCS12: Final = b"\x02\x01\x03"  # the version field, which follows the length


def read(ca: Source, certificate: Source | None, key: Source | None) -> TlsMaterial:
    """Read the certificates and key, and check that they can be used together.

    Raises:
        ConfigError: One is unusable. The message gives the setting, file, problem and remedy.
    """
    if (certificate is None) != (key is None):
        given, missing = ("certificate", "key") if key is None else ("key", "certificate")
        raise ConfigError(
            f"TLS: a {given} was given without its {missing}; specify both or neither"
        )
    trusted = _read_certificates("tls_ca", ca)
    _check_ca(ca, trusted)
    if certificate is None or key is None:
        return TlsMaterial(_join_pem(trusted))
    cert_data = _read_source("tls_cert", certificate)
    key_data = _read_source("tls_key", key)
    if _has_key(cert_data) and not _has_certificate(cert_data) and _has_certificate(key_data):
        raise ConfigError(
            f"tls_cert and tls_key are swapped: {place(certificate)} contains the key and "
            f"{place(key)} contains the certificate"
        )
    _check_mode(key)
    chain = _read_certificates("tls_cert", certificate, cert_data)
    material = TlsMaterial(_join_pem(trusted), _join_pem(chain), _extract_key(key, key_data))
    _check_pair(material, chain, certificate, key)
    return material


def place(source: Source) -> str:
    """Return a source's name for messages. PEM text is redacted."""
    if pem.text_of(source) is not None:
        return pem.REDACTED
    return one_line(os.fsdecode(_path(source)), PATH_CHARACTERS_MAX)


def _path(source: Source) -> str | PathLike[str]:
    assert not isinstance(source, pem.Pem | bytes), "PEM text has no path"
    return source


def file_of(source: Source | None) -> Path | None:
    """Return the file of a source, or None if the source is PEM text or absent."""
    return None if source is None or pem.text_of(source) is not None else Path(_path(source))


def _read_source(setting: str, source: Source) -> bytes:
    """Return the raw contents of a source."""
    text = pem.text_of(source)
    if text is not None:
        return text.encode(errors="replace")
    return secret_files.read_reloadable(
        Path(_path(source)), setting, is_public=setting != "tls_key"
    )


def _pem_blocks(data: bytes) -> list[tuple[str, str]]:
    return pem.blocks(text_files.decode_leniently(data))


def _has_certificate(data: bytes) -> bool:
    return any(label in CERTIFICATES for label, _ in _pem_blocks(data))


def _has_key(data: bytes) -> bool:
    return any(label.endswith(pem.KEY) for label, _ in _pem_blocks(data))


def _read_certificates(setting: str, source: Source, data: bytes | None = None) -> list[str]:
    """Return the certificates in a source, ignoring other contents. There must be at least one."""
    data = _read_source(setting, source) if data is None else data
    found = [block for label, block in _pem_blocks(data) if label in CERTIFICATES]
    if not found:
        raise _wrong_content_error(setting, source, data, "certificate", "openssl x509")
    return found


def _extract_key(source: Source, data: bytes) -> bytes:
    found = _pem_blocks(data)
    for label, block in found:
        if label in KEYS:
            return block.encode()
    if any(label == pem.ENCRYPTED for label, _ in found):
        raise ConfigError(
            f"tls_key: {place(source)}: passphrase-protected keys are not supported; decrypt "
            f"it with `openssl pkey -in {_file_name(source)} -out plain.key`"
        )
    raise _wrong_content_error("tls_key", source, data, "key", "openssl pkey")


def _wrong_content_error(
    setting: str, source: Source, data: bytes, wanted: str, tool: str
) -> ConfigError:
    """Return an error that describes what a source contains instead of `wanted`."""
    held = [label.lower() for label, _ in _pem_blocks(data)]
    file = _file_name(source)
    if held:
        reason = f"contains no {wanted}; found: {', '.join(dict.fromkeys(held))}"
        if "certificate request" in held:
            reason += ". Have the CA sign the request to obtain a certificate"
    elif not text_files.decode_leniently(data).strip():
        reason = "is empty"
    elif data[:1] == b"\x30" and PKCS12 in data[:8]:
        reason = (
            f"is PKCS #12, not PEM; convert it with `openssl pkcs12 -in {file} -nodes -out all.pem`"
        )
    elif data[:1] == b"\x30":
        reason = (
            f"is DER, not PEM; convert it with `{tool} -inform der -in {file} -out {wanted}.pem`"
        )
    else:
        reason = f"does not contain a complete PEM {wanted}"
    return ConfigError(f"{setting}: {place(source)}: {reason}")


def _file_name(source: Source) -> str:
    return "FILE" if pem.text_of(source) is not None else place(source)


def _join_pem(certificates: list[str]) -> bytes:
    return "".join(certificates).encode()


def _check_ca(source: Source, certificates: list[str]) -> None:
    for number, certificate in enumerate(certificates, 1):
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificate)
        except ssl.SSLError as error:
            which = f"certificate {number} of {len(certificates)} is corrupt"
            reason = f" ({error.reason})" if error.reason else ""
            raise ConfigError(f"tls_ca: {place(source)}: {which}{reason}") from error


def _check_pair(material: TlsMaterial, chain: list[str], certificate: Source, key: Source) -> None:
    error = _load_error(material)
    if error is None:
        return
    if error.reason != "KEY_VALUES_MISMATCH":
        both = f"{place(certificate)} and {place(key)}"
        raise ConfigError(f"tls_cert and tls_key: {both}: cannot be used: {error.reason or error}")
    for at, own in enumerate(chain[1:], 2):
        if _load_error(material._replace(certificate=own.encode())) is None:
            raise ConfigError(
                f"tls_cert: {place(certificate)}: the certificate that matches the key is at "
                f"position {at}, but must come first, before any intermediates"
            )
    raise ConfigError(f"tls_key: {place(key)}: does not match the certificate {place(certificate)}")


def _load_error(material: TlsMaterial) -> ssl.SSLError | None:
    try:
        load_own_certificate(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), material)
    except ssl.SSLError as error:
        return error
    return None


def _check_mode(key: Source) -> None:
    file = file_of(key)
    mode = None if file is None else permission_bits(file)
    if mode is not None and mode & FORBIDDEN_KEY_MODE:
        raise ConfigError(
            f"tls_key: {place(key)}: has mode {mode:04o}, which gives other users access; run "
            f"`chmod 600 {place(key)}`"
        )
