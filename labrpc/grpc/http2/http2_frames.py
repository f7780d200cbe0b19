"""The wire format of HTTP/2 (RFC 9113) and HPACK (RFC 7541), as far as a gRPC client needs it.

The dynamic header table is turned off.
"""

from struct import Struct
from typing import Final

from labrpc.grpc.http2 import huffman

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
WINDOW_BYTES: Final = 4 * 1024 * 1024
"""The flow-control receive window, for the connection and for each stream."""
INITIAL_WINDOW_BYTES: Final = 65535
INITIAL_FRAME_BYTES: Final = 16384  # the largest frame to send until the server allows more
FRAME_BYTES_MAX: Final = 256 * 1024  # the largest frame to accept
HEAD: Final = Struct(">HBBBI")  # frame header: 3-byte length, type, flags, stream ID
SETTING: Final = Struct(">HI")
NUMBER: Final = Struct(">I")

DATA, HEADERS, RESET, SETTINGS, PING, GO_AWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
END_STREAM, ACK, END_HEADERS, PADDED, PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
TABLE_BYTES, PUSH, STREAMS_MAX, STREAM_WINDOW, FRAME_BYTES = 1, 2, 3, 4, 5

_STATUS: Final = {8: "200", 9: "204", 10: "206", 11: "304", 12: "400", 13: "404", 14: "500"}
"""The `:status` values in the HPACK static table, by index."""


class Http2ProtocolError(Exception):
    """The peer violated the HTTP/2 protocol."""


def encode_frame(kind: int, flags: int, stream: int, payload: bytes | memoryview) -> bytes:
    length = len(payload)
    return HEAD.pack(length >> 8, length & 0xFF, kind, flags, stream) + payload


def window_update(stream: int, increment: int) -> bytes:
    return encode_frame(WINDOW_UPDATE, 0, stream, NUMBER.pack(increment))


_SETTINGS: Final = {
    TABLE_BYTES: 0,
    PUSH: 0,
    STREAM_WINDOW: WINDOW_BYTES,
    FRAME_BYTES: FRAME_BYTES_MAX,
}
CLIENT_START: Final = (
    PREFACE
    + encode_frame(SETTINGS, 0, 0, b"".join(SETTING.pack(*pair) for pair in _SETTINGS.items()))
    + window_update(0, WINDOW_BYTES - INITIAL_WINDOW_BYTES)
)
"""The first bytes that a client sends on a connection."""


def request_headers(address: str, method: str, *, is_tls: bool) -> bytes:
    """Encode the headers of a call.

    The method and scheme are indexes into the HPACK static table, and the others are literals.
    """
    fields = {
        ":path": method,
        ":authority": address,
        "te": "trailers",
        "content-type": "application/grpc",
    }
    block = b"\x83\x87" if is_tls else b"\x83\x86"  # POST, and https or http
    return block + b"".join(
        b"\0" + encode_literal(name) + encode_literal(value) for name, value in fields.items()
    )


def strip_padding(flags: int, frame: bytes) -> bytes:
    """Strip a frame's padding. An invalid frame raises `Http2ProtocolError` or `IndexError`."""
    if not flags & PADDED:
        return frame
    if frame[0] >= len(frame):
        raise Http2ProtocolError("the padding is longer than the frame")
    return frame[1 : len(frame) - frame[0]]


def encode_literal(text: str) -> bytes:
    """Encode an HPACK string literal (RFC 7541, section 5.2)."""
    encoded = text.encode()
    length = len(encoded)
    if length < 127:
        return bytes((length,)) + encoded
    head, length = bytearray((127,)), length - 127
    while length >= 128:
        head.append(length % 128 + 128)
        length //= 128
    return bytes((*head, length)) + encoded


def decode_headers(block: bytes) -> dict[str, str]:
    """Decode response headers. Raise `IndexError` or `ValueError` if they are malformed.

    Headers whose names come from the HPACK static table are ignored, except for `:status`.
    """
    at = 0

    def number(bits: int) -> int:
        nonlocal at
        prefix_max = (1 << bits) - 1
        value, shift = block[at] & prefix_max, 0
        at += 1
        if value == prefix_max:
            while True:
                value += (block[at] & 127) << shift
                at, shift = at + 1, shift + 7
                if block[at - 1] < 128:
                    break
        return value

    def text() -> str:
        nonlocal at
        is_huffman = block[at] & 128
        length = number(7)
        at += length
        if at > len(block):
            raise IndexError("truncated header block")
        raw = block[at - length : at]
        return (huffman.decode(raw) if is_huffman else raw).decode("latin-1")

    found = {}
    while at < len(block):
        first = block[at]
        if first & 128:
            if (index := number(7)) in _STATUS:
                found[":status"] = _STATUS[index]
        elif first & 0xE0 == 0x20:
            number(5)  # a size update for the dynamic table, which is disabled
        else:
            index = number(6 if first & 64 else 4)
            if not index:
                name = text()
            elif index in _STATUS:
                name = ":status"
            else:
                name = ""
            found[name] = text()
    return found
