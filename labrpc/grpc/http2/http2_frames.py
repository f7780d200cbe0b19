"""The frames of HTTP/2 (RFC 9113), as far as a gRPC client needs them."""

from functools import lru_cache
from struct import Struct
from typing import Final

import hpack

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


@lru_cache
def request_headers(address: str, method: str, *, is_tls: bool) -> bytes:
    """Encode the headers of a call. They never enter the server's HPACK table, so need no state."""
    fields = {
        ":method": "POST",
        ":scheme": "https" if is_tls else "http",
        ":path": method,
        ":authority": address,
        "te": "trailers",
        "content-type": "application/grpc",
    }
    unindexed = [hpack.NeverIndexedHeaderTuple(*field) for field in fields.items()]
    return hpack.Encoder().encode(unindexed, huffman=False)


def strip_padding(flags: int, frame: bytes) -> bytes:
    """Strip a frame's padding. An invalid frame raises `Http2ProtocolError` or `IndexError`."""
    if not flags & PADDED:
        return frame
    if frame[0] >= len(frame):
        raise Http2ProtocolError("the padding is longer than the frame")
    return frame[1 : len(frame) - frame[0]]
