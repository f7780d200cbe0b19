"""Incremental parser for RESP requests: arrays of bulk strings, and inline commands.

The parser keeps the state of a partial request, so it scans each byte once regardless of how the
input is fragmented. This module performs no I/O.
"""

from typing import Final

from shardkv.common.limits import KIB, MIB

WORDS_MAX: Final = 131_072
LINE_BYTES_MAX: Final = 64 * KIB
REQUEST_BYTES_MAX: Final = 16 * MIB
SKIPPED_BYTES_MAX: Final = 512 * MIB
"""Redis's limit on an argument. A longer one is a protocol error instead of being skipped."""
UNAUTHENTICATED_WORDS_MAX: Final = 10
UNAUTHENTICATED_BYTES_MAX: Final = 16 * KIB
"""Maximum argument size for a client that must authenticate and has not done so yet."""
NUMBER_BYTES_MAX: Final = 32
SPLIT_BYTES_MAX: Final = 256 * KIB
_COUNTS: Final = {b"*%d" % count: count for count in range(1, 256)}
_PLAIN_STARTS: Final = {
    b"*%d\r\n$3\r\n%b\r\n" % (count, name): count
    for name, count in ((b"GET", 2), (b"get", 2), (b"SET", 3), (b"set", 3))
}
_BLANKS: Final = b" \t\r\n\0\x0b\x0c"
_ESCAPES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}
_HEX: Final = b"0123456789abcdefABCDEF"


class MalformedRequest(Exception):
    """The input is not a valid request, so nothing after it can be parsed."""


class OversizedRequest(list[bytes]):
    """Takes the place of a well-formed request that was skipped because it exceeds a limit."""

    def __init__(self, why: str) -> None:
        super().__init__([b""])
        self.why = why


class Parser:
    """Splits the input of one connection into requests.

    Attributes:
        is_unauthenticated: Whether the client has yet to authenticate.
        stalled: The error text if a request exceeds the limits for unauthenticated clients,
            otherwise empty. Parsing pauses at that request, because an earlier `AUTH` may still be
            in flight. The next `feed` checks it again.
    """

    def __init__(self) -> None:
        self.is_unauthenticated = False
        self.stalled = ""
        self._rest = b""
        self._parts: list[bytes] = []  # Chunks of a long bulk string, as received.
        self._parts_bytes = 0
        self._missing = 0  # Bytes of that string still to arrive.
        self._words: list[bytes] = []
        self._left = 0  # Words of the request still to arrive.
        self._size = 0
        self._oversized: OversizedRequest | None = None  # Set while a request is being skipped.
        self._to_skip = 0  # Bytes of a skipped string still to arrive.

    @property
    def is_idle(self) -> bool:
        """Whether no request is partially received."""
        return not (self._rest or self._parts or self._left)

    @property
    def held_bytes(self) -> int:
        """The size of the partially received request."""
        return self._size + len(self._rest) + self._parts_bytes

    def feed(self, data: bytes, requests: list[list[bytes]]) -> None:
        """Parse `data` and append the completed requests to `requests`.

        Raises:
            MalformedRequest: The input is invalid. Earlier requests have been appended.
        """
        if self._to_skip:
            if self._to_skip > len(data):
                self._to_skip -= len(data)
                return
            data, self._to_skip = data[self._to_skip :], 0
            self._left -= 1
            self._end_oversized(requests)
        if self._missing > len(data):
            self._parts.append(data)
            self._parts_bytes += len(data)
            self._missing -= len(data)
            return
        if self._parts:
            data = b"".join([*self._parts, data])
            self._parts = []
            self._missing = 0
        elif self._rest:
            data = self._rest + data
        self._rest = b""
        self._parts_bytes = 0
        self.stalled = ""
        at, may_split = 0, not self.is_unauthenticated
        while at < len(data):
            if may_split and not self._left:
                at += _parse_complete(data[at : at + SPLIT_BYTES_MAX], requests)
                may_split = False
                continue
            after = (
                self._parse_bulk(data, at) if self._left else self._parse_header(data, at, requests)
            )
            if after < 0:
                self._buffer_rest(data[at:])
                return
            at = after
            if self._oversized is not None:
                self._end_oversized(requests)
            if self._words and not self._left:
                requests.append(self._words)
                self._words, self._size = [], 0

    def _end_oversized(self, requests: list[list[bytes]]) -> None:
        if self._oversized is not None and not self._left:
            requests.append(self._oversized)
            self._oversized = None

    def _buffer_rest(self, rest: bytes) -> None:
        if self._missing:
            self._parts, self._parts_bytes = [rest], len(rest)
        else:
            self._rest = rest

    def _parse_header(self, data: bytes, at: int, requests: list[list[bytes]]) -> int:
        """Parse the start of a request. Return the next offset, or -1 if more input is needed."""
        if data[at] != 42:  # *
            end = data.find(b"\n", at)
            if (len(data) if end < 0 else end) - at > LINE_BYTES_MAX:
                raise MalformedRequest("too big inline request")
            if end < 0:
                return -1
            if words := split_inline(data[at:end]):
                requests.append(words)
            return end + 1
        end = data.find(b"\r\n", at, at + NUMBER_BYTES_MAX)
        if end < 0:
            if len(data) - at >= NUMBER_BYTES_MAX:
                raise MalformedRequest("invalid multibulk length")
            return -1
        count = _parse_length(data[at + 1 : end])
        if count is None or count >= 2**31:
            raise MalformedRequest("invalid multibulk length")
        if self.is_unauthenticated and count > UNAUTHENTICATED_WORDS_MAX:
            self.stalled = "unauthenticated multibulk length"
            return -1
        if count > WORDS_MAX:
            self._oversized = OversizedRequest(f"it has more than {WORDS_MAX} arguments")
        self._left = max(count, 0)
        return end + 2

    def _parse_bulk(self, data: bytes, at: int) -> int:
        """Parse a bulk string. Return the next offset, or -1 if more input is needed."""
        if data[at] != 36:  # $
            raise MalformedRequest(f"expected '$', got '{chr(data[at])}'")
        end = data.find(b"\r\n", at, at + NUMBER_BYTES_MAX)
        if end < 0:
            if len(data) - at >= NUMBER_BYTES_MAX:
                raise MalformedRequest("invalid bulk length")
            return -1
        length = _parse_length(data[at + 1 : end])
        if length is None or not 0 <= length <= SKIPPED_BYTES_MAX:
            raise MalformedRequest("invalid bulk length")
        if self.is_unauthenticated and length > UNAUTHENTICATED_BYTES_MAX:
            self.stalled = "unauthenticated bulk length"
            return -1
        if self._size + length > REQUEST_BYTES_MAX:
            self._oversized = OversizedRequest(f"it is longer than {REQUEST_BYTES_MAX} bytes")
            self._words, self._size = [], 0
        after = end + 2 + length + 2
        if self._oversized is not None:
            self._to_skip = max(after - len(data), 0)
            if not self._to_skip:
                self._left -= 1
            return min(after, len(data))
        if after > len(data):
            self._missing = after - len(data)
            return -1
        self._words.append(data[end + 2 : after - 2])
        self._size += length
        self._left -= 1
        return after


def single_get_or_set(data: bytes) -> list[bytes] | None:
    """Return the words of `data` if it is exactly one GET, or one SET without options.

    A `Parser` finds the same words at a higher cost. None means that the caller must use one.
    """
    count = _PLAIN_STARTS.get(data[:13])
    if count is None or len(data) > SPLIT_BYTES_MAX:
        return None
    # The last word is not split, because binary values often contain CRLF.
    lines = data.split(b"\r\n", 2 * count)
    last = lines[-1][:-2]
    if lines[-1][-2:] != b"\r\n" or lines[-2] != b"$%d" % len(last):
        return None
    if count == 2:
        return [lines[2], last]
    return [lines[2], lines[4], last] if lines[3] == b"$%d" % len(lines[4]) else None


def _parse_complete(data: bytes, requests: list[list[bytes]]) -> int:
    """Parse the leading complete requests with a single split, and return the bytes consumed.

    Splitting on CRLF is much faster than searching for each word. The result is the same because
    each word is checked against its declared length, so parsing stops at a word that contains CRLF.
    """
    lines = data.split(b"\r\n")
    at, last = 0, len(lines) - 1
    while count := _COUNTS.get(lines[at]):
        end = at + 2 * count + 1
        words = lines[at + 2 : end : 2]
        if end > last or lines[at + 1 : end : 2] != [b"$%d" % len(word) for word in words]:
            break
        requests.append(words)
        at = end
    return sum(map(len, lines[:at])) + 2 * at


def _parse_length(text: bytes) -> int | None:
    """Parse a length prefix, or return None if it is invalid."""
    digits = text[1:] if text[:1] == b"-" else text
    return int(text) if digits.isdigit() else None


def split_inline(line: bytes) -> list[bytes]:
    """Split an inline command as `redis-cli` does, with quotes, and escapes in double quotes.

    Raises:
        MalformedRequest: A quote is not closed, or a closing quote is not followed by whitespace.
    """
    if b'"' not in line and b"'" not in line:
        return line.split()
    words: list[bytes] = []
    at = 0
    while True:
        while at < len(line) and line[at] in _BLANKS:
            at += 1
        if at == len(line):
            return words
        word = bytearray()
        while at < len(line) and line[at] not in _BLANKS:
            mark = line[at : at + 1]
            if mark in (b'"', b"'"):
                at = _parse_quoted(line, at + 1, mark, word)
            else:
                word += mark
                at += 1
        words.append(bytes(word))


def _parse_quoted(line: bytes, at: int, mark: bytes, word: bytearray) -> int:
    """Append a quoted string to `word`, and return the offset after its closing quote."""
    while at < len(line):
        one = line[at : at + 1]
        if one == mark:
            if line[at + 1 : at + 2] not in (b"", *[b"%c" % blank for blank in _BLANKS]):
                break
            return at + 1
        after = line[at + 1 : at + 2]
        if one == b"\\" and mark == b"'" and after == b"'":
            word += after
            at += 2
        elif one == b"\\" and mark == b'"' and after:
            digits = line[at + 2 : at + 4]
            if after == b"x" and len(digits) == 2 and all(digit in _HEX for digit in digits):
                word.append(int(digits, 16))
                at += 4
            else:
                word += _ESCAPES.get(after, after)
                at += 2
        else:
            word += one
            at += 1
    raise MalformedRequest("unbalanced quotes in request")
