"""Decode text files as editors and shells save them: UTF-8, UTF-16 or UTF-32, with or without BOM.

Notepad can write a byte order mark (BOM), and `>` in Windows PowerShell writes UTF-16. Legacy
encodings such as Latin-1 cannot be distinguished, so they are rejected instead of guessed.
"""

from typing import Final

BOM: Final = "\ufeff"
HEAD_BYTES: Final = 4
"""The number of leading bytes that `encoding_of` examines."""
WIDE_ENCODINGS: Final = ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be")
"""UTF-32 comes first because its little-endian BOM begins with that of UTF-16."""
_BY_ZEROS: Final[dict[tuple[bool, ...], str]] = {
    (False, True, True, True): "utf-32-le",
    (True, True, True, False): "utf-32-be",
    (False, True, False, True): "utf-16-le",
    (True, False, True, False): "utf-16-be",
}
"""Without a BOM, the zero bytes of the first characters show the encoding (RFC 4627, section 3)."""


class BadEncoding(ValueError):
    """The bytes are not text in a supported encoding. The message never quotes them.

    Attributes:
        line: The number of the first line that cannot be decoded, from 1.
    """

    def __init__(self, encoding: str, line: int) -> None:
        if encoding == "utf-8":
            why = "is not UTF-8 (it may be Latin-1, Windows-1252 or binary)"
        else:
            why = f"starts as {encoding[:6].upper()} but is truncated or mixes encodings"
        super().__init__(f"{why}; save it as UTF-8")
        self.line = line


def encoding_of(data: bytes) -> str:
    """Return the codec for a file that begins with `data`. It does not remove the BOM."""
    for encoding in WIDE_ENCODINGS:
        if data.startswith(BOM.encode(encoding)):
            return encoding
    return _BY_ZEROS.get(tuple(byte == 0 for byte in data[:HEAD_BYTES]), "utf-8")


def decode(data: bytes) -> str:
    """Return the text of a file without its BOM. Line endings are preserved.

    Raises:
        BadEncoding: The file is in another encoding, or is corrupt.
    """
    encoding = encoding_of(data)
    try:
        return data.decode(encoding).lstrip(BOM)
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding).count("\n") + 1
    raise BadEncoding(encoding, line)  # outside the handler: a UnicodeDecodeError holds the bytes


def decode_leniently(data: bytes) -> str:
    """Like `decode`, but replace what cannot be decoded. For formats that skip unknown text."""
    return data.decode(encoding_of(data), "replace").lstrip(BOM)
