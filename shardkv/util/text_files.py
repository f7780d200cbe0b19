"""Decode text files as editors and shells save them: UTF-8, UTF-16 or UTF-32, with or without BOM.

Notepad can write a byte order mark (BOM), and `>` in Windows PowerShell writes UTF-16. Legacy
encodings such as Latin-1 cannot be distinguished, so they are rejected instead of guessed.
"""

import json
from typing import Final

BOM: Final = "\ufeff"


class BadEncoding(ValueError):
    """The bytes are not text in a supported encoding. The message never quotes them.

    Attributes:
        line: The number of the first line that cannot be decoded, from 1.
    """

    def __init__(self, encoding: str, line: int) -> None:
        if encoding.startswith("utf-8"):
            why = "is not UTF-8 (it may be Latin-1, Windows-1252 or binary)"
        else:
            why = f"starts as {encoding[:6].upper()} but is truncated or mixes encodings"
        super().__init__(f"{why}; save it as UTF-8")
        self.line = line


def decode(data: bytes) -> str:
    """Return the text of a file without its BOM. Line endings are preserved.

    Raises:
        BadEncoding: The file is in another encoding, or is corrupt.
    """
    encoding = json.detect_encoding(data)
    try:
        return data.decode(encoding).lstrip(BOM)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(encoding).count("\n") + 1
    raise BadEncoding(encoding, line)  # outside the handler: a UnicodeDecodeError holds the bytes


def decode_leniently(data: bytes) -> str:
    """Like `decode`, but replace what cannot be decoded. For formats that skip unknown text."""
    return data.decode(json.detect_encoding(data), "replace").lstrip(BOM)
