"""Client and server `ssl` contexts, and certificate inspection.

Everything is built from PEM data in memory. A process therefore keeps a consistent set of
certificates while the files are rotated, and can keep a valid certificate after an invalid one
replaces it on disk.
"""

import ssl
from contextlib import suppress
from ipaddress import ip_address
from math import inf
from typing import Any, Final, NamedTuple

from labrpc.grpc.client.diagnosis import certificate_problem
from labrpc.grpc.tls import TlsMaterial
from labrpc.system.files import private_file

X509_V_FLAG_NO_CHECK_TIME: Final = 0x200000
"""An OpenSSL verification flag that Python does not expose."""
X509_V_ERR_INVALID_PURPOSE: Final = 26
HANDSHAKE_TURNS: Final = 3


def client_context(material: TlsMaterial) -> ssl.SSLContext:
    """Return a client context that verifies the server and presents any local certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=material.ca.decode())
    if material.certificate:
        load_own_certificate(context, material)
    context.set_alpn_protocols(["h2"])
    return context


def server_context(material: TlsMaterial, *, ask: bool) -> ssl.SSLContext:
    """Return a server context.

    With `ask`, it requests a client certificate but also accepts connections without one. The
    server decides what those connections may do.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # A resumed session skips certificate verification, so an expired certificate would keep
    # working.
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0
    context.load_verify_locations(cadata=material.ca.decode())
    if material.certificate:
        load_own_certificate(context, material)
    context.verify_mode = ssl.CERT_OPTIONAL if ask else ssl.CERT_NONE
    return context


def load_own_certificate(context: ssl.SSLContext, material: TlsMaterial) -> None:
    """Load the local certificate and key into a context. Raises SSLError if they do not match."""
    with private_file(material.certificate + material.key) as name:  # `ssl` only takes a path
        context.load_cert_chain(name, password="")


def verification_problem(
    material: TlsMaterial, *, as_client: bool, any_issuer: bool = False
) -> str:
    """Return why peers that trust the same CA would reject the local certificate, or "".

    The check is an in-memory TLS handshake with the process itself.

    Args:
        as_client: Whether the process presents the certificate as a client or as a server.
        any_issuer: Whether to assume that the peers trust the certificate's issuer.
    """
    if not material.certificate:
        return "the server requires a client certificate, but none is configured"
    try:
        _verify_in_memory(material, as_client=as_client, any_issuer=any_issuer)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code == X509_V_ERR_INVALID_PURPOSE:
            role = "client" if as_client else "server"
            return (
                f"the local certificate does not allow {role} authentication (it needs the key "
                f"usage digitalSignature, and its whole chain the extended key usage {role}Auth)"
            )
        return f"the local certificate {certificate_problem(error)}"
    except ssl.SSLError as error:
        return f"the local certificate cannot be used: {error.reason or error}"
    return ""


class Validity(NamedTuple):
    """A certificate's validity period, in Unix times."""

    start: float
    end: float


def not_after(material: TlsMaterial) -> float:
    """Return the Unix time at which the certificate or its CA expires, possibly in the past."""
    return min((period.end for period in chain_validity(material)), default=inf)


def chain_validity(material: TlsMaterial) -> list[Validity]:
    """Return the validity periods of the certificate, its intermediates and its issuing CA.

    Other CAs in the CA file are ignored, since they may be obsolete.
    """
    verifier = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    verifier.load_verify_locations(cadata=material.ca.decode())
    authorities = verifier.get_ca_certs()
    own = _parse_own_certificate(material)
    if not own:
        return [_validity_of(one) for one in authorities]
    intermediates = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    intermediates.load_verify_locations(cadata=material.certificate.decode())
    periods, issuer = [_validity_of(own)], own["issuer"]
    seen: list[Any] = []
    while issuer not in seen:
        seen.append(issuer)
        signed = [_validity_of(one) for one in authorities if one["subject"] == issuer]
        if signed:  # A renewed CA may appear next to its older certificate.
            return [*periods, max(signed, key=lambda period: period.end)]
        for one in intermediates.get_ca_certs():
            if one["subject"] == issuer:
                periods.append(_validity_of(one))
                issuer = one["issuer"]
                break
    return periods


def certificate_names(material: TlsMaterial) -> list[str]:
    """Return the DNS names and IP addresses in the local certificate."""
    found = (_parse_own_certificate(material) or {}).get("subjectAltName", ())
    return [str(name) for kind, name in found if kind in ("DNS", "IP Address")]


def covers(name: str, host: str) -> bool:
    """Return whether a certificate name matches a host. `*.` matches one label."""
    try:
        return ip_address(name) == ip_address(host)
    except ValueError:
        name, host = name.lower(), host.lower()
    if not name.startswith("*."):
        return name == host
    first, dot, rest = host.partition(".")
    return bool(first and dot) and rest == name[2:]


def _validity_of(certificate: dict[str, Any]) -> Validity:
    return Validity(
        float(ssl.cert_time_to_seconds(str(certificate["notBefore"]))),
        float(ssl.cert_time_to_seconds(str(certificate["notAfter"]))),
    )


def _parse_own_certificate(material: TlsMaterial) -> dict[str, Any] | None:
    """Return the parsed local certificate, regardless of its role, issuer and validity period."""
    if not material.certificate:
        return None
    for as_client in (False, True):
        with suppress(ssl.SSLError):  # `verification_problem` reports the cause.
            return _verify_in_memory(material, as_client=as_client, any_issuer=True, any_time=True)
    return None


def _verify_in_memory(
    material: TlsMaterial, *, as_client: bool, any_issuer: bool, any_time: bool = False
) -> dict[str, Any] | None:
    """Return the local certificate as the other side has verified it, or raise `SSLError`."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.num_tickets = 0
    load_own_certificate(server, material)
    if as_client:
        load_own_certificate(client, material)
    verifier = server if as_client else client
    verifier.verify_mode = ssl.CERT_REQUIRED
    trusted = material.certificate if any_issuer else material.ca
    verifier.load_verify_locations(cadata=trusted.decode())
    if any_issuer:
        verifier.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if any_time:
        verifier.verify_flags |= X509_V_FLAG_NO_CHECK_TIME
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_end = client.wrap_bio(to_client, to_server)
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(HANDSHAKE_TURNS):
        for end in (client_end, server_end):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return (server_end if as_client else client_end).getpeercert()
