"""Reversible escapes that keep spreadsheet formulas and binary data out of CSV cells.

A spreadsheet evaluates a cell that starts with `=`, `+`, `-` or `@`, even if the cell is quoted.
Such a cell gets a leading apostrophe. A spreadsheet that expects semicolons or tabs ignores the
quotes and starts a new cell at those characters and at line breaks, so a formula after one of them
gets an apostrophe too. Bytes that are not printable UTF-8 become `base64:` and their encoding.

The `escaped` column of each row names the cells that were escaped, and the reader changes no other
cell. An apostrophe or `base64:` in anyone else's file is therefore imported literally.
"""

import base64
import re
from typing import Final

COLUMNS: Final = ("key", "value", "ttl", "escaped")
"""The header of an exported CSV file."""
_BASE64: Final = "base64:"
_FORMULA: Final = r'(?:[^\S\t\r\n]|["\ufeff])*+[-=+@\uff0d\uff1d\uff0b\uff20]'
_BOUNDARY: Final = r"(?<=[;\t\r\n])"
_UNSAFE_START: Final = re.compile(rf"[\t\r\n]|{_FORMULA}")
_UNSAFE_INSIDE: Final = re.compile(rf"[;\t\r\n]{_FORMULA}")
_NEEDS_APOSTROPHE: Final = re.compile(rf"{_BOUNDARY}(?='|{_FORMULA})")
_ADDED_APOSTROPHE: Final = re.compile(rf"{_BOUNDARY}'")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


def escape(data: bytes) -> tuple[str, bool]:
    """Return the cell for a key or value, and whether it is escaped."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        text = None
    if text is None or _CONTROL.search(text):
        return _BASE64 + base64.b64encode(data).decode(), True
    if _UNSAFE_START.match(text) or _UNSAFE_INSIDE.search(text):
        return "'" + _NEEDS_APOSTROPHE.sub("'", text), True
    return text, False


def unescape(cell: str) -> bytes:
    """Reverse `escape`. A cell that was overwritten with plain text is taken literally.

    Raises:
        ValueError: The cell contains invalid base64.
    """
    if cell.startswith(_BASE64):
        return base64.b64decode(cell.removeprefix(_BASE64), validate=True)
    if cell.startswith("'"):
        return _ADDED_APOSTROPHE.sub("", cell[1:]).encode()
    return cell.encode()
