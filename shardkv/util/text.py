"""How bytes of users are shown: one line, escaped, and cut; and names in sentences."""

import re
from collections.abc import Sequence
from typing import Final

from shardctrler.types import CONTROLLER
from shardkv.util.pem import redact_secrets

SHOWN_CHARACTERS_MAX: Final = 64

_ESCAPES: Final = {"\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
_UNESCAPES: Final = {text: character for character, text in _ESCAPES.items()}
_ESCAPE: Final = re.compile(
    r"\\(?:[\\nrt]|x[0-9a-f]{2}|u[0-9a-f]{4}|U00(?:0[0-9a-f]|10)[0-9a-f]{4}|)", re.ASCII
)


def shown(value: str | bytes, characters_max: int = SHOWN_CHARACTERS_MAX) -> str:
    """`value` on one line, at most `characters_max` characters of it and then `...`.

    Text stays readable; what a terminal or a log reader could take for a command (control and
    format characters, such as escapes and right-to-left overrides) and what is no UTF-8 becomes
    `\\n`, `\\x1b` or `\\u202e`.
    """
    head = value[: characters_max + 1]
    if isinstance(head, bytes):
        head = value[: 4 * (characters_max + 1)]
    text = head.decode("utf-8", "surrogateescape") if isinstance(head, bytes) else head
    cut = len(text) > characters_max or len(head) < len(value)
    return "".join(_character(c) for c in text[:characters_max]) + ("..." if cut else "")


def one_line(text: str, characters_max: int) -> str:
    """A text of our own on one line. What came from users is escaped in it already, and is
    not escaped twice. Of a key or certificate in it nothing is shown."""
    text = redact_secrets(text)
    cut = "..." if len(text) > characters_max else ""
    return "".join(c if c == "\\" else _character(c) for c in text[:characters_max]) + cut


def quoted(value: str | bytes) -> str:
    """`shown`, within quotes."""
    return f"'{shown(value)}'"


def named(names: Sequence[str], one: str, many: str) -> str:
    """The names with the verb that goes with so many: `n1 does not answer`, `n1, n2 do not`."""
    return f"{', '.join(names)} {one if len(names) == 1 else many}"


def unescaped(text: str) -> bytes:
    """The bytes that `shown` shows as `text`, if it cuts nothing.

    Raises:
        ValueError: a backslash begins none of the escapes that `shown` writes.
    """

    def meant(escape: re.Match[str]) -> str:
        word = escape[0]
        if word in _UNESCAPES:
            return _UNESCAPES[word]
        if word == "\\":
            raise ValueError(
                "contains an invalid escape sequence; write a literal backslash as \\\\"
            )
        code = int(word[2:], 16)
        is_byte = word[1] == "x" and code >= 0x80  # below that it is a character, too
        return chr(code + 0xDC00 if is_byte else code)

    try:
        return _ESCAPE.sub(meant, text).encode("utf-8", "surrogateescape")
    except UnicodeEncodeError as error:
        raise ValueError("contains an escape sequence that is not a valid character") from error


def escaped(character: str) -> str:
    """A character in ASCII: `\\n`, `\\x1b`, `\\u202e`; a byte that is no UTF-8 as `\\xff`."""
    if character in _ESCAPES:
        return _ESCAPES[character]
    code = ord(character)
    if 0xDC80 <= code <= 0xDCFF:  # a byte that is no UTF-8 (PEP 383)
        return f"\\x{code - 0xDC00:02x}"
    if code < 0x80:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def _character(character: str) -> str:
    if character.isprintable() and character != "\\":
        return character
    return escaped(character)


def name_of(gid: int) -> str:
    """A group as people call it."""
    # Wire format: `shardkv explain` selects the lines of a health report that start with this name.
    return "the controller's group" if gid == CONTROLLER else f"group {gid}"
