"""Credentials: tokens, passwords and node secrets.

A *token* is `skv1.NAME.` followed by 32 random bytes in base64url. With a *password*, the client
derives such 32 bytes itself. A login therefore costs a node only one SHA-256, however expensive it
is for the client, and a flood of logins does no harm.

Servers store the SHA-256 of the 32 bytes. That digest cannot be used to log in, because the server
hashes whatever a client presents.
"""

import base64
import binascii
import hashlib
import hmac
import re
import unicodedata
from typing import Final, NamedTuple

from shardkv.errors import InvalidArgument
from shardkv.util.pem import redact_credentials
from shardkv.util.text_files import BOM

SECRET_BYTES: Final = 32
SALT_BYTES: Final = 16
PASSWORD_CHARACTERS_MIN: Final = 12
PASSWORD_CHARACTERS_MAX: Final = 1024
NAME_CHARACTERS_MAX: Final = 63
_NAME: Final = re.compile(rf"[a-z0-9_-]{{1,{NAME_CHARACTERS_MAX}}}")
_FINGERPRINT_BYTES: Final = 8
_MARK: Final = "skv1"
_SCRYPT: Final = {"n": 2**14, "r": 8, "p": 5}
"""One of the scrypt settings that OWASP recommends. It takes 16 MiB and about 0.2 s."""


TOKEN_SCHEME: Final = b"t"
NODE_SCHEME: Final = b"n"
"""The prefixes of a credential in the native protocol's handshake (`wire.proto`)."""


class Credential(NamedTuple):
    """A user name and its secret. The string representation never includes the secret."""

    name: str
    secret: bytes

    def __repr__(self) -> str:
        return f"Credential({self.name}, ***)"

    @property
    def token(self) -> str:
        """The credential as a token, suitable for a header, a file or an environment variable."""
        encoded = base64.urlsafe_b64encode(self.secret).rstrip(b"=").decode()
        return f"{_MARK}.{self.name}.{encoded}"

    @property
    def wire_form(self) -> bytes:
        """The credential as it is sent in the native protocol's handshake."""
        return TOKEN_SCHEME + self.token.encode()


ANONYMOUS: Final = Credential("anybody", bytes(SECRET_BYTES))
"""The credential that a proxy presents on behalf of unauthenticated clients.

It keeps them from inheriting the permissions of the proxy's certificate.
"""


def check_name(name: str) -> str:
    """Return `name` if it is a valid user name, and otherwise raise `InvalidArgument`."""
    if _NAME.fullmatch(name) is None:
        raise InvalidArgument(
            f"a user name must be 1 to {NAME_CHARACTERS_MAX} characters from a-z, 0-9, _ and "
            f"-, got {redact_credentials(name)!r:.80}"
        )
    return name


def parse_token(text: str) -> Credential | None:
    """Parse a token. Return None if it is invalid, since an exception might leak it to a log."""
    mark, _, rest = text.lstrip(BOM).strip().partition(".")
    name, _, encoded = rest.partition(".")
    if mark != _MARK or _NAME.fullmatch(name) is None:
        return None
    try:
        secret = base64.b64decode(encoded + "=", altchars=b"-_", validate=True)
    except ValueError, binascii.Error:
        return None
    return Credential(name, secret) if len(secret) == SECRET_BYTES else None


def explain_invalid_token(text: str) -> str:
    """Explain why `parse_token` rejects a text, without quoting it."""
    text = text.lstrip(BOM).strip()
    if text.startswith(f"{_MARK}."):
        return "the token is truncated, or contains or is followed by other characters"
    if f"{_MARK}." in text:
        return "there is other text before the token, such as a quote, `Bearer` or `NAME=`"
    return f"a token must be one line that starts with {_MARK}."


def node_proof(secret: bytes, cluster: bytes, sender: str, target: str) -> bytes:
    """Return the HMAC that proves in a handshake that the sender has the cluster's node secret.

    It is valid only for the dialed address, and does not reveal the secret.
    """
    message = b"\0".join((b"shardkv node", cluster, sender.encode(), target.encode()))
    return NODE_SCHEME + hmac.digest(secret, message, "sha256")


def derive_credential(name: str, password: str, salt: bytes) -> Credential:
    """Derive the credential for a password. This takes about 0.2 s of CPU time.

    Args:
        salt: The cluster's salt. It is not secret, but it prevents one precomputed password table
            from working against all clusters.
    """
    typed = unicodedata.normalize("NFC", plain_password(password)).encode()
    secret = hashlib.scrypt(typed, salt=salt + name.encode(), dklen=SECRET_BYTES, **_SCRYPT)
    return Credential(name, secret)


def plain_password(text: str) -> str:
    """Remove the BOM and the line ending of a password that was read from a file."""
    return text.lstrip(BOM).rstrip("\r\n")


def check_password(password: str) -> str:
    """Return `password` if its length is valid, or raise `InvalidArgument` without quoting it."""
    length = len(unicodedata.normalize("NFC", password))
    if not PASSWORD_CHARACTERS_MIN <= length <= PASSWORD_CHARACTERS_MAX:
        raise InvalidArgument(
            f"a password must be {PASSWORD_CHARACTERS_MIN} to {PASSWORD_CHARACTERS_MAX} "
            f"characters long, got {length}"
        )
    return password


def digest_of(secret: bytes) -> bytes:
    """Return the digest that servers store for a secret."""
    return hashlib.sha256(secret).digest()


def digest_matches(digest: bytes, secret: bytes) -> bool:
    """Return whether `digest` matches a secret, using a constant-time comparison."""
    return hmac.compare_digest(digest, digest_of(secret))


def secret_fingerprint(secret: bytes) -> bytes:
    """Return a fingerprint for comparing node secrets without revealing them.

    The result is empty if there is no secret.
    """
    if not secret:
        return b""
    return hashlib.sha256(secret).digest()[:_FINGERPRINT_BYTES]
