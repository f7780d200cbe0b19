"""Lenient PEM parsing, and redaction of keys, certificates and credentials in messages.

A certificate or key can be given as a file path or as the PEM text itself, because CI systems store
secrets as text. Text around the blocks is dropped, and each block is reformatted. Windows line
endings therefore do no harm, and neither do line breaks that became `\\n` or spaces in a variable.

A message that quoted such a text would leak a private key to anyone who reads the log, so anything
that could be one is redacted.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from typing import Final

from shardkv.util import text_files

REDACTED: Final = "(redacted)"
KEY: Final = "PRIVATE KEY"
ENCRYPTED: Final = "ENCRYPTED PRIVATE KEY"
LINE_CHARACTERS: Final = 64

_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_SECRET_TEXT: Final = re.compile(
    r"(?:-----BEGIN|[A-Z0-9 ]*PRIVATE KEY-----)(?:.*-----END[A-Z0-9 ]*(?:-----)?|[^'\"().]*)",
    re.DOTALL,
)
_BARE: Final = re.compile(r"[A-Za-z0-9+/=]{100,}", re.ASCII)
"""Matches a key whose BEGIN and END lines were removed, or that was base64-encoded again."""
_TOKEN: Final = re.compile(r"(skv1\.[a-z0-9_-]+\.)[A-Za-z0-9_-]{8,}")
"""Matches a user's token (`access/tokens.py`), even if a message has truncated it."""
_WORD_WITH_AT: Final = re.compile(r"(?<!\S)(\S*)@([^\s@]*)")
_URL_USER: Final = re.compile(r":/{1,2}[^:/@]*:")
_HOST_AND_PORT: Final = re.compile(r"[^/]*:\d")


@dataclass(frozen=True, slots=True, repr=False)
class Pem:
    """PEM text that was given instead of a path. Its string representation is redacted."""

    text: str

    def __repr__(self) -> str:
        return REDACTED


type Source = str | bytes | PathLike[str] | Pem
"""A path, or PEM text."""


def is_text(value: str) -> bool:
    """Return whether a value is inline text instead of a file path."""
    return "\n" in value or "\r" in value or "-----BEGIN" in value or bool(_BARE.fullmatch(value))


def text_of(source: Source) -> str | None:
    """Return the text of an inline source, or None if the source is a path."""
    if isinstance(source, Pem):
        return source.text
    if isinstance(source, bytes):
        return text_files.decode_leniently(source)
    if isinstance(source, str) and is_text(source):
        return source
    return None


def parse_source(text: str, path_of: Callable[[str], Path | None]) -> Path | Pem | None:
    """Parse a setting as a path, using `path_of`, or as PEM text. Raise `ValueError` if invalid."""
    if not is_text(text):
        return path_of(text)
    if not blocks(text):
        raise ValueError("is neither a path nor PEM text with BEGIN and END lines")
    return Pem(text)


def has_token(text: str) -> bool:
    """Return whether a text contains a user's token."""
    return _TOKEN.search(text) is not None


def redact_credentials(text: str) -> str:
    """Return a text with asterisks for the secret part of each token and each URL's password."""
    return _TOKEN.sub(r"\1***", _WORD_WITH_AT.sub(_without_password, text))


def _without_password(word: re.Match[str]) -> str:
    """Redact `scheme://user:password@host` and `user:password@host:port`."""
    login, host = word.groups()
    if user := _URL_USER.search(login):
        return f"{login[: user.end()]}***@{host}"
    if ":" in login and "://" not in login and _HOST_AND_PORT.match(host):
        return f"{login.partition(':')[0]}:***@{host}"
    return word[0]


def redact_secrets(message: str) -> str:
    """Return a message without the credentials, keys and certificates that it quotes."""
    message = redact_credentials(message)
    if "-----" not in message:
        return message
    return _SECRET_TEXT.sub(REDACTED, message)


def blocks(text: str) -> list[tuple[str, str]]:
    """Return the label and the normalized PEM text of each block in a text."""
    if "\n" not in text:
        text = text.replace("\\r", "").replace("\\n", "\n")
    return [_block(label, body) for label, body in _BLOCK.findall(text)]


def _block(label: str, body: str) -> tuple[str, str]:
    if "ENCRYPTED" in body:  # the legacy header of a key that has a passphrase
        label = ENCRYPTED
    # Pasting can add invisible characters. Other invalid ones must fail as bad base64 in OpenSSL.
    visible = "".join(filter(str.isprintable, body)).replace(" ", "")
    data = visible.encode("ascii", "replace").decode()
    lines = [data[at : at + LINE_CHARACTERS] for at in range(0, len(data), LINE_CHARACTERS)]
    return label, "\n".join([f"-----BEGIN {label}-----", *lines, f"-----END {label}-----", ""])
