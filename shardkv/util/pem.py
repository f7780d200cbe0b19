"""PEM texts: found in whatever people store and paste, and never shown.

A certificate or a key comes as the path of a file or as the text itself, since CI systems keep
secrets as texts. What surrounds the blocks is dropped, and each block is written anew. So it does
not matter if line ends are those of Windows, or became `\\n` or blanks in a variable.

A message that quoted such a text would give a private key away, to whoever reads the log. So what
might be one is not shown at all.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from typing import Final, TypeAlias

from shardkv.util import text_files

HIDDEN: Final = "(redacted)"
CERTIFICATE: Final = "CERTIFICATE"
KEY: Final = "PRIVATE KEY"
ENCRYPTED: Final = "ENCRYPTED PRIVATE KEY"
LINE_CHARACTERS: Final = 64

_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_TO_HIDE: Final = re.compile(
    r"(?:-----BEGIN|[A-Z0-9 ]*PRIVATE KEY-----)(?:.*-----END[A-Z0-9 ]*(?:-----)?|[^'\"().]*)",
    re.DOTALL,
)
_BARE: Final = re.compile(r"[A-Za-z0-9+/=]{100,}", re.ASCII)
"""What a key looks like whose first and last line were cut off, or that was encoded once more."""
_TOKEN: Final = re.compile(r"(skv1\.[a-z0-9_-]+\.)[A-Za-z0-9_-]{8,}")
"""A user's token (`access/tokens.py`), also if a message has cut it short."""


@dataclass(frozen=True, slots=True, repr=False)
class Pem:
    """A text that was given in the place of a path. It shows itself to nobody."""

    text: str

    def __repr__(self) -> str:
        return HIDDEN


Source: TypeAlias = str | bytes | PathLike[str] | Pem
"""A path, or PEM text."""


def is_text(value: str) -> bool:
    """Whether a value is a text and not the path of a file."""
    return "\n" in value or "\r" in value or "-----BEGIN" in value or bool(_BARE.fullmatch(value))


def text_of(source: Source) -> str | None:
    """The text, if it was given itself; None: the source is a path."""
    if isinstance(source, Pem):
        return source.text
    if isinstance(source, bytes):
        return text_files.decode_leniently(source)
    if isinstance(source, str) and is_text(source):
        return source
    return None


def source_of(text: str, path_of: Callable[[str], Path | None]) -> Path | Pem | None:
    """A setting's value: a path, as `path_of` reads it, or the text itself. Raises ValueError."""
    if not is_text(text):
        return path_of(text)
    if not blocks(text):
        raise ValueError("is neither a path nor PEM text with BEGIN and END lines")
    return Pem(text)


def has_token(text: str) -> bool:
    """Return whether a text contains a user's token."""
    return _TOKEN.search(text) is not None


def redact_tokens(text: str) -> str:
    """Return a text with the secret part of every token replaced by asterisks."""
    return _TOKEN.sub(r"\1***", text)


def redact_secrets(message: str) -> str:
    """Return a message without the tokens, keys and certificates that it quotes, even in part."""
    message = redact_tokens(message)
    if "-----" not in message:
        return message
    return _TO_HIDE.sub(HIDDEN, message)


def blocks(text: str) -> list[tuple[str, str]]:
    """The blocks of a text: what each is called, and itself, written as PEM should be."""
    if "\n" not in text:
        text = text.replace("\\r", "").replace("\\n", "\n")
    return [_block(label, body) for label, body in _BLOCK.findall(text)]


def _block(label: str, body: str) -> tuple[str, str]:
    if "ENCRYPTED" in body:  # as keys with a passphrase were marked long ago
        label = ENCRYPTED
    # Pasting can add invisible characters. Other foreign ones must fail as bad base64 in OpenSSL.
    visible = "".join(filter(str.isprintable, body)).replace(" ", "")
    data = visible.encode("ascii", "replace").decode()
    lines = [data[at : at + LINE_CHARACTERS] for at in range(0, len(data), LINE_CHARACTERS)]
    return label, "\n".join([f"-----BEGIN {label}-----", *lines, f"-----END {label}-----", ""])
