"""Client and server `ssl` contexts, and certificate inspection.

Everything is built from PEM data in memory. A process therefore keeps a consistent set of
certificates while the files are rotated, and can keep a valid certificate after an invalid one
replaces it on disk.
"""

import ssl
from contextlib import suppress
from ipaddress import ip_address
from math import inf
from typing import Any, Final

from labrpc.grpc.client.diagnosis import certificate_problem
from labrpc.grpc.tls import TlsMaterial
from labrpc.system.files import private_file

X509_V_FLAG_NO_CHECK_TIME: Final = 0x200000
"""An OpenSSL verification flag that Python does not expose."""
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


def verification_problem(material: TlsMaterial) -> str:
    """Return why peers that trust the same CA would reject the local certificate, or "".

    The check is an in-memory TLS handshake with the process itself.
    """
    if not material.certificate:
        return "the server requires a client certificate, but none is configured"
    verifier = client_context(material)
    verifier.check_hostname = False
    try:
        _verify_in_memory(verifier, material)
    except ssl.SSLCertVerificationError as error:
        return f"the local certificate {certificate_problem(error)}"
    except ssl.SSLError as error:
        return f"the local certificate cannot be used: {error.reason or error}"
    return ""


def not_after(material: TlsMaterial) -> float:
    """Return the Unix time at which the certificate or its issuing CA expires.

    The time may be in the past. Other CAs in the CA file are ignored, since they may be obsolete.
    """
    verifier = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    verifier.load_verify_locations(cadata=material.ca.decode())
    authorities = verifier.get_ca_certs()
    own = _parse_own_certificate(material)
    if not own:
        return min(map(_expiry_of, authorities), default=inf)
    intermediates = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    intermediates.load_verify_locations(cadata=material.certificate.decode())
    ends, issuer = [_expiry_of(own)], own["issuer"]
    seen: list[Any] = []
    while issuer not in seen:
        seen.append(issuer)
        signed = [one for one in authorities if one["subject"] == issuer]
        if signed:  # A renewed CA may appear next to its older certificate.
            return min(*ends, max(map(_expiry_of, signed)))
        for one in intermediates.get_ca_certs():
            if one["subject"] == issuer:
                ends.append(_expiry_of(one))
                issuer = one["issuer"]
                break
    return min(ends)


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


def _expiry_of(certificate: dict[str, Any]) -> float:
    return float(ssl.cert_time_to_seconds(str(certificate["notAfter"])))


def _parse_own_certificate(material: TlsMaterial) -> dict[str, Any] | None:
    """Return the parsed local certificate, regardless of its issuer and validity period."""
    if not material.certificate:
        return None
    verifier = client_context(material)
    verifier.check_hostname = False
    verifier.load_verify_locations(cadata=material.certificate.decode())
    verifier.verify_flags |= X509_V_FLAG_NO_CHECK_TIME | ssl.VERIFY_X509_PARTIAL_CHAIN
    with suppress(ssl.SSLError):  # `verification_problem` reports the cause.
        return _verify_in_memory(verifier, material)
    return None


def _verify_in_memory(verifier: ssl.SSLContext, material: TlsMaterial) -> dict[str, Any] | None:
    """Return the local certificate as verified by `verifier`, or raise `SSLError`."""
    presenter = server_context(material, ask=False)
    to_verifier, to_presenter = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        verifier.wrap_bio(to_verifier, to_presenter),
        presenter.wrap_bio(to_presenter, to_verifier, server_side=True),
    )
    for _ in range(HANDSHAKE_TURNS):
        for end in ends:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return ends[0].getpeercert()
