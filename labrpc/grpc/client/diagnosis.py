"""Diagnose connection failures with a separate TLS handshake.

When a certificate is rejected, gRPC reports only "Socket closed", and it reports nothing to a
channel that is waiting for its connection. This module therefore connects to an unreachable peer
once more, with the same certificates, and records the handshake error. It sends nothing that a
service would see.

A gRPC port that rejects this process's certificate closes the connection without a TLS alert. In
that case the certificate is checked locally for problems, and the peer's log has the details.
"""

import asyncio
import logging
import re
import ssl
from collections.abc import Awaitable, Collection, Mapping
from typing import Final

from labrpc.errors import Unreachable
from labrpc.grpc.tls import Tls
from labrpc.transport import Address

log = logging.getLogger("labrpc.grpc.diagnosis")

HANDSHAKE_SECONDS: Final = 5.0
CHECK_SECONDS: Final = 5.0
"""The interval between checks of the peers that are not connected."""

PEER_USES_TLS: Final = (
    "the peer uses TLS but this process does not; configure the CA, certificate and key"
)
CERTIFICATE_REJECTED: Final = (
    "the peer rejected this process's certificate; see the peer's log for the reason"
)
PEER_USES_HTTP_1: Final = (
    "the server at this address speaks HTTP/1, so it is not a node's client port"
)
PEER_USES_PLAINTEXT: Final = (
    "this process uses TLS but the peer does not; enable TLS on both or on neither"
)

EXPIRED: Final = "has expired"
_CERTIFICATE_PROBLEMS: Final = (
    ("certificate has expired", EXPIRED),
    ("not yet valid", "is not valid yet"),
    ("issuer certificate", "was not signed by the trusted CA"),
    ("self-signed", "was not signed by the trusted CA"),
    ("mismatch", "is not valid for the requested host name"),
)


_OS_ERROR: Final = re.compile(r"to remote host: (?:connect: )?([^:()]+)(?: \(\d+\))?$")
"""Matches the operating system's error text at the end of gRPC's long message."""


def short_reason(code: str, details: str) -> str:
    """Shorten a gRPC connection error to the OS error in it, such as `Connection refused`.

    If it contains none, return the whole error.
    """
    if "Expected SETTINGS frame" in details:
        return PEER_USES_HTTP_1
    found = _OS_ERROR.search(details)
    return found[1] if found else f"{code}: {details}"


async def diagnose(address: Address, tls: Tls | None, *, seconds: float = HANDSHAKE_SECONDS) -> str:
    """Return the TLS problem that prevents a connection to `address`.

    Returns "" if TLS is not the cause, or if that cannot be determined within `seconds`.
    """
    host, _, port = address.rpartition(":")
    if not port.isdigit():
        return ""
    host = host.removeprefix("[").removesuffix("]")
    try:
        async with asyncio.timeout(seconds):
            if tls is None:
                return await _diagnose_plaintext(host, int(port))
            return await _diagnose_tls(host, int(port), tls)
    except OSError, TimeoutError:  # no listener or no response, so TLS is not the cause
        return ""


async def with_tls_reason(
    call: Awaitable[bytes], address: Address, tls: Tls | None, timeout: float
) -> bytes:
    """Await a call. If it cannot connect, use the rest of its timeout to find a TLS problem."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    try:
        return await call
    except Unreachable as error:
        failure = str(error)
    seconds = deadline - loop.time()
    if seconds > 0 and (reason := await diagnose(address, tls, seconds=seconds)):
        failure = f"{address} cannot be reached: {reason}"
    raise Unreachable(failure)


async def _diagnose_plaintext(host: str, port: int) -> str:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # safe, because no data is sent
    try:
        _, writer = await asyncio.open_connection(host, port, ssl=context)
        writer.transport.abort()
    except ssl.SSLError as error:
        return "" if error.reason in (None, "WRONG_VERSION_NUMBER") else PEER_USES_TLS
    return PEER_USES_TLS


async def _diagnose_tls(host: str, port: int, tls: Tls) -> str:
    if tls.context is None:
        return ""
    context = tls.context()
    try:
        reader, writer = await asyncio.open_connection(
            host, port, ssl=context, server_hostname=host
        )
        try:
            # In TLS 1.3, the server validates the client certificate only after the handshake.
            if not await reader.read(1):
                return tls.certificate_problem() or CERTIFICATE_REJECTED
        finally:
            writer.transport.abort()
    except ssl.SSLCertVerificationError as error:
        return f"the peer's certificate {certificate_problem(error)}"
    except ssl.SSLError as error:
        reason = error.reason or "the handshake failed"
        if reason == "WRONG_VERSION_NUMBER":
            return PEER_USES_PLAINTEXT
        return f"TLS: {reason}"
    return ""


def certificate_problem(error: ssl.SSLCertVerificationError) -> str:
    """Describe a certificate error as the predicate of a sentence, such as `has expired`."""
    message = error.verify_message
    problems = (problem for part, problem in _CERTIFICATE_PROBLEMS if part in message)
    return next(problems, f"is invalid: {message}")


async def log_failures(
    missing: Collection[Address], tls: Tls | None, logged: Mapping[Address, str]
) -> dict[Address, str]:
    """Log why there is no connection to each of these addresses, and return the reasons.

    Args:
        logged: The previous result. A reason is logged again only after it has changed.
    """
    reasons = {}
    for address in sorted(missing):
        try:
            reason = await diagnose(address, tls)
        except Exception as error:
            # For example, a certificate rotation has replaced only some of the files. The caller
            # must continue, because it reconnects with the new certificates once all are in place.
            reason = f"could not determine the cause: {str(error) or repr(error)}"
        if reason and reason != logged.get(address):
            log.warning("cannot connect to %s: %s", address, reason)
        reasons[address] = reason
    return reasons
