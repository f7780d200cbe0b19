"""The client side of an HTTP/2 connection that carries a single gRPC stream, without any I/O.

`http2.py` multiplexes streams on the event loop. A thread that makes blocking calls needs neither,
only the framing, flow control and pings of RFC 9113. Response headers are not decoded: a failed
call is reported inside a message, so any status only means that the stream has ended.
"""

from struct import error as StructError
from typing import Final

from labrpc.grpc.http2 import http2_frames as frames
from labrpc.grpc.http2.http2_frames import (
    HEAD,
    NUMBER,
    SETTING,
    WINDOW_BYTES,
    Http2ProtocolError,
    encode_frame,
)

_STREAM: Final = 1


class Http2Tunnel:
    """Wraps and unwraps the bytes of one stream.

    Attributes:
        outgoing: Frames that the caller must send before any others, and then clear.
        has_ended: Whether the server has closed the stream. Nothing more will arrive.
        is_draining: Whether the server is closing the connection. A reply may still arrive.
    """

    def __init__(self, address: str, method: str, *, is_tls: bool) -> None:
        headers = frames.request_headers(address, method, is_tls=is_tls)
        self.outgoing = frames.CLIENT_START + encode_frame(
            frames.HEADERS, frames.END_HEADERS, _STREAM, headers
        )
        self.has_ended = self.is_draining = False
        self._partial = b""  # an incomplete frame
        self._unacknowledged = 0  # received bytes that no window update has returned yet
        self._window = self._stream_window = self._initial_window = frames.INITIAL_WINDOW_BYTES
        self._frame_bytes = frames.INITIAL_FRAME_BYTES

    def wrap(self, data: bytes | memoryview) -> int:
        """Add one frame with as much of `data` as flow control allows to `outgoing`.

        Returns:
            The number of bytes that were taken. If it is 0, wait for more input.
        """
        size = min(len(data), self._window, self._stream_window, self._frame_bytes)
        if size <= 0:
            return 0
        self._window -= size
        self._stream_window -= size
        self.outgoing += HEAD.pack(size >> 8, size & 0xFF, frames.DATA, 0, _STREAM) + data[:size]
        return size

    def unwrap(self, data: bytes) -> bytes:
        """Process bytes from the server, and return those of the stream.

        Raises:
            Http2ProtocolError: The server violated the protocol.
        """
        if self._partial:
            data = self._partial + data
        payload = b""
        at = 0
        size = len(data)
        try:
            while size - at >= HEAD.size:
                high, low, kind, flags, stream = HEAD.unpack_from(data, at)
                if (length := high << 8 | low) > frames.FRAME_BYTES_MAX:
                    raise Http2ProtocolError(f"received a frame of {length} bytes")
                if (end := at + HEAD.size + length) > size:
                    break
                frame, at = data[at + HEAD.size : end], end
                if kind == frames.DATA:
                    self._unacknowledged += length
                    payload += frames.strip_padding(flags, frame) if flags else frame
                if kind != frames.DATA or flags:
                    self._on_control(kind, flags, stream & 0x7FFFFFFF, frame)
        except (IndexError, StructError) as error:
            raise Http2ProtocolError(f"received a malformed frame: {error}") from None
        self._partial = data[at:]
        if self._unacknowledged >= WINDOW_BYTES // 4:
            self.outgoing += frames.window_update(0, self._unacknowledged)
            self.outgoing += frames.window_update(_STREAM, self._unacknowledged)
            self._unacknowledged = 0
        return payload

    def _on_control(self, kind: int, flags: int, stream: int, frame: bytes) -> None:
        if kind == frames.WINDOW_UPDATE:
            (increment,) = NUMBER.unpack(frame)
            if stream:
                self._stream_window += increment
            else:
                self._window += increment
        elif kind == frames.PING and not flags & frames.ACK:
            self.outgoing += encode_frame(frames.PING, frames.ACK, 0, frame)
        elif kind == frames.SETTINGS and not flags & frames.ACK:
            for key, value in SETTING.iter_unpack(frame):
                if key == frames.STREAM_WINDOW:
                    self._stream_window += value - self._initial_window
                    self._initial_window = value
                elif key == frames.FRAME_BYTES:
                    self._frame_bytes = value
            self.outgoing += encode_frame(frames.SETTINGS, frames.ACK, 0, b"")
        elif kind == frames.GO_AWAY:
            self.is_draining = True
        elif kind == frames.RESET or (
            kind in (frames.DATA, frames.HEADERS) and flags & frames.END_STREAM
        ):
            self.has_ended = self.is_draining = True
