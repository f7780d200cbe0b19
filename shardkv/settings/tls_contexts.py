"""What Python's TLS makes of certificates: settings for both ends, and what others will find.

All of it comes from texts in memory. So what a process uses stays whole while the files are being
exchanged, and a good certificate can be kept where a bad one has taken its place on the disk.
"""

import ssl
from contextlib import suppress
from ipaddress import ip_address
from math import inf
from typing import Any, Final

from labrpc.grpc.diagnosis import certificate_problem
from labrpc.grpc.tls import Material
from shardkv.util.portable import private_file

X509_V_FLAG_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's; Python has no name for it."""
HANDSHAKE_TURNS: Final = 3


def client_context(material: Material) -> ssl.SSLContext:
    """For the end that dials: checks the port's certificate, and shows its own if it has one."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=material.ca.decode())
    if material.certificate:
        load_own_certificate(context, material)
    context.set_alpn_protocols(["h2"])
    return context


def server_context(material: Material, *, ask: bool) -> ssl.SSLContext:
    """For a port. With `ask` it asks for a certificate but also takes connections without one:
    whoever listens decides what those may do."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # A resumed session shows no certificate again, so an expired one would go on working.
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0
    context.load_verify_locations(cadata=material.ca.decode())
    if material.certificate:
        load_own_certificate(context, material)
    context.verify_mode = ssl.CERT_OPTIONAL if ask else ssl.CERT_NONE
    return context


def load_own_certificate(context: ssl.SSLContext, material: Material) -> None:
    """Have a context show the process's own certificate. Raises SSLError: it does not fit."""
    with private_file(material.certificate + material.key) as name:  # `ssl` only takes a path
        context.load_cert_chain(name, password="")


def flaw(material: Material) -> str:
    """What others who trust the same CA will find wrong with this end's certificate; "" if nothing.
    It is found out by a handshake of this end with itself, in memory."""
    if not material.certificate:
        return "the server requires a client certificate, but none is configured"
    judge = client_context(material)
    judge.check_hostname = False
    try:
        _shown_to(judge, material)
    except ssl.SSLCertVerificationError as error:
        return f"the local certificate {certificate_problem(error)}"
    except ssl.SSLError as error:
        return f"the local certificate cannot be used: {error.reason}"
    return ""


def not_after(material: Material) -> float:
    """Until when this end can be trusted, in seconds since the epoch: its certificate, and that of
    the CA which signed it. It may be past.

    A file of CAs may hold old ones that sign nothing any more: these do not count.
    """
    judge = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    judge.load_verify_locations(cadata=material.ca.decode())
    authorities = judge.get_ca_certs()
    own = _own(material)
    if not own:
        return min(map(_end, authorities), default=inf)
    between = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    between.load_verify_locations(cadata=material.certificate.decode())
    ends, issuer = [_end(own)], own["issuer"]
    seen: list[Any] = []
    while issuer not in seen:
        seen.append(issuer)
        signed = [one for one in authorities if one["subject"] == issuer]
        if signed:  # one that was renewed may stand beside its former self
            return min(*ends, max(map(_end, signed)))
        for one in between.get_ca_certs():
            if one["subject"] == issuer:
                ends.append(_end(one))
                issuer = one["issuer"]
                break
    return min(ends)


def names(material: Material) -> list[str]:
    """The hosts and addresses that this end's certificate names."""
    found = (_own(material) or {}).get("subjectAltName", ())
    return [str(name) for kind, name in found if kind in ("DNS", "IP Address")]


def covers(name: str, host: str) -> bool:
    """Whether a name in a certificate is that of a host; `*.` stands for one label."""
    try:
        return ip_address(name) == ip_address(host)
    except ValueError:
        name, host = name.lower(), host.lower()
    if not name.startswith("*."):
        return name == host
    first, dot, rest = host.partition(".")
    return bool(first and dot) and rest == name[2:]


def _end(certificate: dict[str, Any]) -> float:
    return float(ssl.cert_time_to_seconds(str(certificate["notAfter"])))


def _own(material: Material) -> dict[str, Any] | None:
    """This end's certificate, whichever CA signed it, and whenever it is valid."""
    if not material.certificate:
        return None
    judge = client_context(material)
    judge.check_hostname = False
    judge.load_verify_locations(cadata=material.certificate.decode())
    judge.verify_flags |= X509_V_FLAG_NO_CHECK_TIME | ssl.VERIFY_X509_PARTIAL_CHAIN
    with suppress(ssl.SSLError):  # `flaw` says why
        return _shown_to(judge, material)
    return None


def _shown_to(judge: ssl.SSLContext, material: Material) -> dict[str, Any] | None:
    """This end's certificate as `judge`, another end, sees it. Raises SSLError."""
    shows = server_context(material, ask=False)
    to_judge, to_shower = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        judge.wrap_bio(to_judge, to_shower),
        shows.wrap_bio(to_shower, to_judge, server_side=True),
    )
    for _ in range(HANDSHAKE_TURNS):
        for end in ends:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return ends[0].getpeercert()
