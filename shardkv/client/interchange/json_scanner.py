"""Scan a JSON document of any size, holding one member or element in memory at a time.

The scanner handles the punctuation of the containers that its caller enters, and the standard
library's decoder validates each value inside them.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, NoReturn, TextIO

from shardkv.client.interchange.encoding import CHUNK
from shardkv.client.interchange.rows import RECORD_CHARACTERS_MAX, MalformedFile
from shardkv.util.text import quoted

_SPACE: Final = re.compile(r"[ \t\n\ufeff]*")
_STRING_OR_SPACE: Final = re.compile(r'("(?:[^"\\]++|\\.)*+")|[ \t\n]+')
_LOOKAHEAD: Final = 16
"""A token that ends this close to the end of the buffer may be incomplete, like `1.` or `\\u00`."""


class Value(NamedTuple):
    """A valid JSON value."""

    source: str
    string: str | None
    """The decoded text if the value is a string."""

    @property
    def compact(self) -> str:
        """The source without whitespace. Numbers keep every digit."""
        return _STRING_OR_SPACE.sub(r"\1", self.source) if self.source[0] in "[{" else self.source

    @property
    def text(self) -> str:
        """The text of a string, or the JSON of any other value."""
        return self.compact if self.string is None else self.string


def _discard(_: object) -> None:
    """Avoid building numbers and objects, because only their source text is used."""


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not allowed")


def _trailing_comma(bracket: str, line: int) -> MalformedFile:
    return MalformedFile(f"invalid JSON: trailing comma before {quoted(bracket)}; remove it", line)


_DECODER: Final = json.JSONDecoder(
    parse_int=_discard,
    parse_float=_discard,
    object_pairs_hook=_discard,
    parse_constant=_reject_constant,
)
_PAIRS_DECODER: Final = json.JSONDecoder(
    parse_int=str, parse_float=str, object_pairs_hook=tuple, parse_constant=_reject_constant
)


class Scanner:
    """A position in a JSON text whose line endings are translated to `\\n`.

    Attributes:
        line: The number of the current line.
    """

    def __init__(self, text: TextIO) -> None:
        self.line = 1
        self._text = text
        self._buffer = ""
        self._at = 0

    def peek(self) -> str:
        """Skip whitespace, and return the next character or, at the end, an empty string."""
        while True:
            character = self._buffer[self._at : self._at + 1]
            if character not in " \t\n\ufeff":
                return character
            if character == "\n":  # This ends every record of JSON Lines.
                self.line, self._at = self.line + 1, self._at + 1
                continue
            space = _SPACE.match(self._buffer, self._at)
            assert space is not None, "the pattern matches the empty string"
            self._advance(space.end())
            if self._at == len(self._buffer) and not self._read_more():
                return ""

    def value(self) -> Value:
        """Consume the next value."""
        self.peek()
        while True:
            try:
                decoded, end = _DECODER.raw_decode(self._buffer, self._at)
            except json.JSONDecodeError as error:
                is_cut = error.pos + _LOOKAHEAD > len(self._buffer)
                if (is_cut or error.msg.startswith("Unterminated")) and self._read_more():
                    continue
                self._check_no_trailing_comma(error.pos)
                line = self.line + error.doc.count("\n", self._at, error.pos)
                reason = error.msg.removesuffix(" at").removesuffix(" starting").lower()
                raise MalformedFile(f"invalid JSON: {reason}", line) from None
            except ValueError as error:
                raise MalformedFile(f"invalid JSON: {error}", self.line) from None
            except RecursionError:
                raise MalformedFile("the JSON is nested too deeply", self.line) from None
            if end + _LOOKAHEAD <= len(self._buffer) or not self._read_more():
                source = self._buffer[self._at : end]
                self._advance(end)
                return Value(source, decoded if isinstance(decoded, str) else None)

    def flat_object(self, *layouts: tuple[str, ...]) -> Sequence[str] | None:
        """Consume an object of strings and numbers whose names are one of the `layouts`, in order.

        This is several times as fast as `members`. It returns the text of each value, or else
        consumes nothing and returns None, so that `members` reads the object or reports its error.
        """
        try:
            pairs, end = _PAIRS_DECODER.raw_decode(self._buffer, self._at)
            names, texts = zip(*pairs, strict=True) if type(pairs) is tuple else ((), ())
        except (ValueError, RecursionError):
            return None
        if names not in layouts or set(map(type, texts)) != {str}:
            return None
        self._advance(end)
        return texts

    def elements(self, brackets: str = "[]") -> Iterator[int]:
        """Enter an array, and yield the line of each element. The caller must consume it."""
        self._expect(brackets[0])
        if self.peek() == brackets[1]:
            self._at += 1
            return
        while True:
            yield self.line
            if self._expect("," + brackets[1]) != ",":
                return
            comma_line = self.line
            if self.peek() == brackets[1]:
                raise _trailing_comma(brackets[1], comma_line)

    def members(self) -> Iterator[tuple[int, Value, Value]]:
        """Consume an object, and yield the line, name and value of each member."""
        for line in self.elements("{}"):
            if self.peek() != '"':
                self._raise_unexpected("a name in double quotes", self.line)
            name = self.value()
            self._expect(":")
            yield line, name, self.value()

    def _check_no_trailing_comma(self, error_at: int) -> None:
        """Name a comma that made the decoder fail. Before Python 3.13, it blames the bracket."""
        before = self._buffer[self._at : error_at].rstrip()
        bracket = self._buffer[error_at : error_at + 1]
        if before.endswith(",") and bracket in {"]", "}"}:
            raise _trailing_comma(bracket, self.line + before.count("\n"))

    def _expect(self, allowed: str) -> str:
        line = self.line  # A missing comma or bracket belongs to the line before the whitespace.
        character = self.peek()
        if not character or character not in allowed:
            self._raise_unexpected(" or ".join(map(quoted, allowed)), line)
        self._at += 1
        return character

    def _raise_unexpected(self, expected: str, line: int) -> NoReturn:
        found = quoted(self.peek()) if self.peek() else "the end of the file"
        raise MalformedFile(f"invalid JSON: expected {expected} but found {found}", line)

    def _advance(self, end: int) -> None:
        self.line += self._buffer.count("\n", self._at, end)
        self._at = end

    def _read_more(self) -> bool:
        """Extend the buffer, or return False at the end. Doubling keeps repeated parsing linear."""
        pending = len(self._buffer) - self._at
        if pending >= RECORD_CHARACTERS_MAX:
            raise MalformedFile(
                "the value is longer than 8 MiB; values are limited to 1 MiB", self.line
            )
        more = self._text.read(min(max(CHUNK, pending), RECORD_CHARACTERS_MAX - pending))
        if more:
            self._buffer, self._at = self._buffer[self._at :] + more, 0
        return bool(more)
