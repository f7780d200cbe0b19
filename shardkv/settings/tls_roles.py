"""The roles in which a process uses its certificate, and whether the certificate works in each.

OpenSSL accepts some keys that gRPC's TLS library cannot use. Python's `ssl` module exposes neither
the key type nor the key usage, so they are read from the certificate's DER encoding (RFC 5280,
section 4.1). Clients need this too, and do not install an X.509 library.
"""

import base64
from typing import Final, NamedTuple

from labrpc.grpc.tls import TlsMaterial
from shardkv.settings import tls_contexts

_VERSION_TAG: Final = 0xA0
_EXTENSIONS_TAG: Final = 0xA3
_PUBLIC_KEY_FIELD: Final = 5  # not counting the optional version
_DIGITAL_SIGNATURE: Final = 0x80

# Encoded object identifiers.
_RSA: Final = bytes.fromhex("2a864886f70d010101")
_P256: Final = bytes.fromhex("2a8648ce3d030107")
_P384: Final = bytes.fromhex("2b81040022")
_KEY_USAGE: Final = bytes.fromhex("551d0f")


class Roles(NamedTuple):
    """What a process needs its certificate for."""

    server: bool = False
    client: bool = False
    hosts: tuple[str, ...] = ()
    """The hosts at which clients reach the server."""
    grpc: bool = True
    """Whether gRPC's TLS library uses the certificate."""

    def regression(self, before: TlsMaterial, after: TlsMaterial) -> str:
        """Return why `after` fails in a role in which `before` works, or "" if there is none.

        A role in which both fail does not count, or such a certificate could never be renewed.
        """
        problems = self._problems(after)
        if not any(problems):
            return ""
        pairs = zip(self._problems(before), problems, strict=True)
        return next((new for old, new in pairs if new and not old), "")

    def _problems(self, material: TlsMaterial) -> list[str]:
        """Return one entry for each requirement: the problem, or "" if it is met."""
        problems = []
        for as_client, is_needed in ((False, self.server), (True, self.client)):
            if is_needed:
                problems.append(tls_contexts.verification_problem(material, as_client=as_client))
        if self.hosts:
            assert self.server, "only a server has hosts"
            as_server = problems[0]
            names = tls_contexts.certificate_names(material)
            for host in self.hosts:
                is_covered = any(tls_contexts.covers(name, host) for name in names)
                uncovered = "" if is_covered else f"the local certificate does not cover {host}"
                problems.append(as_server or uncovered)
        if not (self.server and self.client):
            # The CA file of a client or gateway need not contain the issuer of its own certificate.
            problems.append(
                tls_contexts.verification_problem(material, as_client=self.client, any_issuer=True)
            )
        unusable = grpc_problem(material) if self.grpc else ""
        return [unusable or problem for problem in problems]


def grpc_problem(material: TlsMaterial) -> str:
    """Return why gRPC cannot use the key of a certificate that OpenSSL has loaded, or ""."""
    if not material.certificate:
        return ""
    try:
        algorithm, may_sign = _key_of(base64.b64decode(material.certificate.split(b"-----")[2]))
    except IndexError, ValueError:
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
