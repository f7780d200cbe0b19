"""Reversible escapes that keep spreadsheet formulas and binary data out of CSV cells.

A spreadsheet evaluates a cell that starts with `=`, `+`, `-` or `@`, even if the cell is quoted.
Such a cell gets a leading apostrophe. A spreadsheet that expects semicolons or tabs ignores the
quotes and starts a new cell at those characters and at line breaks, so a formula after one of them
gets an apostrophe too. A plain number such as `-12` is not a formula, and stays as it is. Bytes
that are not printable UTF-8 become `base64:` and their encoding.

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
_NUMBER: Final = re.compile(rb"[-+](?:[0-9]++(?:\.[0-9]*+)?|\.[0-9]++)(?:[eE][-+]?[0-9]++)?")
_INERT: Final = re.compile(rb"[^()|!\[]*+")
"""Text that can neither call a function nor refer to another document or program."""
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")
_LISTED_NAME: Final = re.compile(r'"(?:[^"]|"")*+"|\S+')
is_harmless: Final = re.compile(rb'(?![- "+=@])[ -:<-~]*+').fullmatch
"""Matches most cells that need no escape: printable ASCII in which no formula can start."""


def escape_row(key: bytes, value: bytes) -> dict[str, tuple[str, bool]]:
    """Return the `key` and `value` cells of a row, and whether each is escaped."""
    # A spreadsheet that expects semicolons sees one cell, in which the value continues the key.
    is_key_plain = _NUMBER.fullmatch(key) and _INERT.fullmatch(value)
    return {
        "key": (key.decode(), False) if is_key_plain else _escape(key),
        "value": (value.decode(), False) if _NUMBER.fullmatch(value) else _escape(value),
    }


def _escape(data: bytes) -> tuple[str, bool]:
    try:
        text = data.decode()
    except UnicodeDecodeError:
        text = None
    if text is None or _CONTROL.search(text):
        return _BASE64 + base64.b64encode(data).decode(), True
    if _UNSAFE_START.match(text) or _UNSAFE_INSIDE.search(text):
        return "'" + _NEEDS_APOSTROPHE.sub("'", text), True
    return text, False


def may_be_escaped(cell: str) -> bool:
    return cell.startswith((_BASE64, "'"))


def unescape(cell: str) -> bytes:
    """Reverse an escape. A cell that was overwritten with plain text is taken literally.

    Raises:
        ValueError: The cell contains invalid base64.
    """
    if cell.startswith(_BASE64):
        return base64.b64decode(cell.removeprefix(_BASE64), validate=True)
    if cell.startswith("'"):
        return _ADDED_APOSTROPHE.sub("", cell[1:]).encode()
    return cell.encode()


def unescape_cells(cells: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """Restore the cells that a row's last one names. Return the row, and those names."""
    listed = _LISTED_NAME.findall(cells.popitem()[1])
    names = [name for name in cells if listed and listed_name(name) in listed]
    for name in names:
        cells[name] = unescape(cells[name]).decode()
    return {_heading(name): cell for name, cell in cells.items()}, [*map(_heading, names)]


def listed_name(name: str) -> str:
    """Return a heading as the `escaped` column names it, in quotes unless it is a single word."""
    is_word = name.split() == [name] and '"' not in name
    return name if is_word else '"' + name.replace('"', '""') + '"'


def _heading(name: str) -> str:
    """Restore a heading such as `@type`. No cell names it, so its form must show the escape."""
    if name.startswith("'") and _escape(original := unescape(name))[0] == name:
        return original.decode()
    return name
