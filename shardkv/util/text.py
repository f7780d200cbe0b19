"""Text formatting for messages: escaping and truncating user data, and naming things."""

import binascii
import re
from collections.abc import Iterable, Sequence
from os import PathLike, fspath
from typing import Final

from shardkv.util.pem import redact_credentials, redact_secrets

SHOWN_CHARACTERS_MAX: Final = 64
SHOWN_PATH_CHARACTERS_MAX: Final = 256

_ESCAPES: Final = {"\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
_UNESCAPES: Final = {text: character for character, text in _ESCAPES.items()}
_ESCAPE: Final = re.compile(
    r"\\(?:[\\nrt]|x[0-9a-f]{2}|u[0-9a-f]{4}|U00(?:0[0-9a-f]|10)[0-9a-f]{4}|)", re.ASCII
)


def shown(value: str | bytes | PathLike[str], characters_max: int = SHOWN_CHARACTERS_MAX) -> str:
    """Return `value` escaped on one line, truncated with `...` after `characters_max` characters.

    Printable text is unchanged. Invalid UTF-8, and control and format characters that a terminal or
    log viewer could interpret (such as ESC and right-to-left overrides), become escapes like `\\n`,
    `\\x1b` or `\\u202e`. A `Path` is truncated as by `shown_path`, whatever `characters_max` is.
    """
    if isinstance(value, PathLike):
        return shown_path(fspath(value))
    width = 4 if isinstance(value, bytes) else 1  # a UTF-8 character has at most 4 bytes
    head = value[: width * (characters_max + 1)]
    text = head.decode("utf-8", "surrogateescape") if isinstance(head, bytes) else head
    cut = len(text) > characters_max or len(head) < len(value)
    return "".join(_escape_if_needed(c) for c in text[:characters_max]) + ("..." if cut else "")


def shown_path(path: str) -> str:
    """Like `shown`, but allow more characters and keep the end, which names the file."""
    end = path[-SHOWN_PATH_CHARACTERS_MAX:]
    return ("" if end == path else "...") + shown(end, SHOWN_PATH_CHARACTERS_MAX)


def one_line(text: str, characters_max: int) -> str:
    """Return one of the program's own messages on one line, with secrets redacted.

    User data in the message is already escaped, and is not escaped twice.
    """
    text = redact_secrets(text)
    cut = "..." if len(text) > characters_max else ""
    return "".join(c if c == "\\" else _escape_if_needed(c) for c in text[:characters_max]) + cut


def quoted(value: str | bytes | PathLike[str]) -> str:
    """Return `shown(value)` in quotes, for a message. Credentials in text are redacted."""
    if isinstance(value, str):  # Once it is truncated, a password cannot be recognized.
        value = redact_credentials(value)
    return f"'{shown(value)}'"


def split_addresses(text: str) -> list[str]:
    """Split a list at its commas, unless one may be in a password that `quoted` must redact."""
    return [text] if "@" in text else text.split(",")


def plural(noun: str, count: int) -> str:
    """Return a regular noun in the form that agrees with `count`."""
    return noun if count == 1 else f"{noun}s"


def counted(count: int, noun: str) -> str:
    """Return a count followed by a regular noun: `1 key`, `2,500 keys`."""
    return f"{count:,} {plural(noun, count)}"


def with_verb(names: Sequence[str], one: str, many: str) -> str:
    """Join names and add the singular or plural verb: `n1 is down`, `n1, n2 are down`."""
    return f"{', '.join(names)} {one if len(names) == 1 else many}"


def byte_size(count: float) -> str:
    """Format a number of bytes with a binary unit, such as `1.5 MiB`."""
    for unit in ("B", "KiB", "MiB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} GiB"


def duration_text(seconds: int) -> str:
    """Format a duration in its two largest units, such as `41 s`, `1 min 15 s` or `3 d 0 h`."""
    minutes, seconds = divmod(seconds, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {seconds} s" if minutes else f"{seconds} s"


def table_text(heading: Sequence[str], rows: Iterable[Sequence[str]], align: str = "") -> str:
    """Format a plain table, with one line for the heading and for each row.

    Args:
        align: `<` for left or `>` for right, for each of the first columns. The rest align left.
    """
    lines = [heading, *rows]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    sides = align.ljust(len(widths), "<")
    layouts = [f"{side}{width}" for side, width in zip(sides, widths, strict=True)]
    return "".join(
        "  ".join(map(format, line, layouts, strict=True)).rstrip() + "\n" for line in lines
    )


def unescaped(text: str) -> bytes:
    """Return the bytes that `shown` renders as `text`, assuming that it was not truncated.

    Raises:
        ValueError: A backslash does not start one of the escapes that `shown` produces.
    """

    def unescape(escape: re.Match[str]) -> str:
        sequence = escape[0]
        if sequence in _UNESCAPES:
            return _UNESCAPES[sequence]
        if sequence == "\\":
            raise ValueError(
                "contains an invalid escape sequence; write a literal backslash as \\\\"
            )
        code = int(sequence[2:], 16)
        # below 0x80, the byte and the character are the same
        is_byte = sequence[1] == "x" and code >= 0x80
        return chr(code + 0xDC00 if is_byte else code)

    try:
        return _ESCAPE.sub(unescape, text).encode("utf-8", "surrogateescape")
    except UnicodeEncodeError as error:
        raise ValueError("contains an escape sequence that is not a valid character") from error


def escaped(character: str) -> str:
    """Return an ASCII escape: `\\n`, `\\x1b`, `\\u202e`, or `\\xff` for invalid UTF-8."""
    if character in _ESCAPES:
        return _ESCAPES[character]
    code = ord(character)
    if 0xDC80 <= code <= 0xDCFF:  # a byte that is not valid UTF-8 (PEP 383)
        return f"\\x{code - 0xDC00:02x}"
    if code < 0x80:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def _escape_if_needed(character: str) -> str:
    if character.isprintable() and character != "\\":
        return character
    return escaped(character)


def group_name(gid: int) -> str:
    """Return the display name of a group. Group 0 is the controller's."""
    return f"group {gid}" if gid else "the controller's group"


def text_fields(name: str, data: bytes) -> dict[str, str]:
    """Return a JSON field for bytes: `name` if they are valid UTF-8, else `name_base64`."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": binascii.b2a_base64(data, newline=False).decode()}


def row_fields(key: bytes, version: int, value: bytes | None) -> dict[str, object]:
    """Return the JSON fields of a key, its version and its value, if it has one."""
    fields: dict[str, object] = {**text_fields("key", key), "version": version}
    return fields if value is None else fields | text_fields("value", value)
