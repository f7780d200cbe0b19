"""Detects certificates that OpenSSL accepts, but whose keys gRPC's TLS library cannot use.

Python's `ssl` module exposes neither the key type nor the key usage, so this module reads them from
the certificate's DER encoding (RFC 5280, section 4.1).
"""

import base64
from typing import Final

from labrpc.grpc.tls import TlsMaterial

_VERSION_TAG: Final = 0xA0
_EXTENSIONS_TAG: Final = 0xA3
_PUBLIC_KEY_FIELD: Final = 5  # not counting the optional version
_DIGITAL_SIGNATURE: Final = 0x80

# Encoded object identifiers.
_RSA: Final = bytes.fromhex("2a864886f70d010101")
_P256: Final = bytes.fromhex("2a8648ce3d030107")
_P384: Final = bytes.fromhex("2b81040022")
_KEY_USAGE: Final = bytes.fromhex("551d0f")


def grpc_problem(material: TlsMaterial) -> str:
    """Return why gRPC cannot use the key of a certificate that OpenSSL has loaded, or ""."""
    if not material.certificate:
        return ""
    try:
        algorithm, may_sign = _key_of(base64.b64decode(material.certificate.split(b"-----")[2]))
    except (IndexError, ValueError):
        return "the local certificate is not in valid DER encoding"
    if not algorithm & {_RSA, _P256, _P384}:
        return (
            "the local certificate has a key type that gRPC does not support (it needs RSA, or "
            "ECDSA with P-256 or P-384)"
        )
    # OpenSSL's check of each role covers RSA keys.
    if _RSA not in algorithm and not may_sign:
        return "the local certificate lacks the key usage digitalSignature"
    return ""


def _key_of(certificate: bytes) -> tuple[set[bytes], bool]:
    """Return the identifiers of the key's algorithm and curve, and whether the key may sign."""
    fields = [one for one in _elements(_first(_first(certificate))) if one[0] != _VERSION_TAG]
    _, public_key = fields[_PUBLIC_KEY_FIELD]
    algorithm = {value for _, value in _elements(_first(public_key))}
    if extensions := dict(fields).get(_EXTENSIONS_TAG):
        for _, extension in _elements(_first(extensions)):
            if _first(extension) == _KEY_USAGE:
                _, value = _elements(extension)[-1]
                bits = _first(value)[1]  # The first byte counts the unused bits.
                return algorithm, bool(bits & _DIGITAL_SIGNATURE)
    return algorithm, True


def _first(data: bytes) -> bytes:
    return _elements(data)[0][1]


def _elements(data: bytes) -> list[tuple[int, bytes]]:
    """Split consecutive DER elements into their tags and contents."""
    found = []
    while data:
        tag = data[0]
        length = data[1]
        start = 2
        if length & 0x80:  # The other bits give the size of the length.
            start += length & 0x7F
            length = int.from_bytes(data[2:start])
        found.append((tag, data[start : start + length]))
        data = data[start + length :]
    return found
