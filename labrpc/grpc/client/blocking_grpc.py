"""A `BlockingConnection` that speaks gRPC, for nodes to which there is no direct connection.

It is a TCP connection of its own to the node's gRPC port, with one call stream on it. gRPC frames a
message as a direct connection does, except for a leading compression flag, so only the bytes below
the messages differ, and the invariants of `blocking.py` apply unchanged.

The server closes a connection that does not answer its pings. The thread that holds the connection
answers them during a call, and the pool does so while it is idle.
"""

import socket
import ssl
from typing import Final

from labrpc.grpc.client.blocking import LENGTH, BlockingConnection, ConnectionBroken
from labrpc.grpc.http2.http2_frames import Http2ProtocolError
from labrpc.grpc.http2.http2_tunnel import Http2Tunnel
from labrpc.limits import MESSAGE_BYTES_MAX

_UNCOMPRESSED: Final = b"\0"


class BlockingGrpcConnection(BlockingConnection):
    """One call stream on its own HTTP/2 connection. `handshake` must succeed before any call."""

    _tunnel: Http2Tunnel

    def __init__(self, address: str, connected: socket.socket) -> None:
        super().__init__(address, connected)
        self._expects_flag = True  # whether the next byte of the stream starts a message

    def keep_alive(self) -> bool:
        """Answer the peer's pings between calls, and return whether the connection is open."""
        try:
            if self._was_closed():
                return False
            self._flush(deadline=0)
        except ConnectionBroken:
            return False
        return True

    def _was_closed(self) -> bool:
        try:
            while self._poll.poll(0):
                if self._unwrap(super()._read(deadline=0)):
                    return True  # no request is pending, so this is not a reply
        except ConnectionBroken:
            return True
        return self._tunnel.is_draining

    def _send(self, data: bytes | memoryview, deadline: float) -> None:
        rest: bytes | memoryview = _UNCOMPRESSED + data
        self._expects_flag = True
        while (taken := self._tunnel.wrap(rest)) < len(rest):
            rest = memoryview(rest)[taken:]
            if taken:
                self._flush(deadline)
            elif self._read(deadline):  # waits for a window update
                raise ConnectionBroken("the reply preceded the end of the request")
        self._flush(deadline)

    def _read(self, deadline: float) -> bytes:
        if self._tunnel.has_ended:
            raise ConnectionBroken("the connection was closed")
        if self._tunnel.outgoing:
            self._flush(deadline)
        return self._unwrap(super()._read(deadline))

    def _flush(self, deadline: float) -> None:
        data, self._tunnel.outgoing = self._tunnel.outgoing, b""
        if data:
            super()._send(data, deadline)

    def _unwrap(self, data: bytes) -> bytes:
        try:
            payload = self._tunnel.unwrap(data)
        except Http2ProtocolError as error:
            raise ConnectionBroken(str(error)) from None
        if self._tunnel.is_draining:
            self.is_retired = True
        if not (payload and self._expects_flag):
            return payload
        if payload[0]:
            raise ConnectionBroken("the reply is compressed")
        self._expects_flag = False
        return payload[1:]

    # On the event loop

    async def handshake(
        self, method: str, hello: bytes, tls: ssl.SSLContext | None, host: str
    ) -> bytes:
        """Open the stream, send its first message, and return the server's.

        Raises:
            OSError, ConnectionBroken: The connection failed, or the server rejected the stream.
        """
        await self._start_tls(tls, host)
        tunnel = self._tunnel = Http2Tunnel(self.address, method, is_tls=tls is not None)
        unsent, reply = _UNCOMPRESSED + LENGTH.pack(len(hello)) + hello, b""
        while not _is_complete(reply):
            if tunnel.has_ended or len(reply) > MESSAGE_BYTES_MAX:
                raise ConnectionBroken("the peer rejected the stream")
            unsent = unsent[tunnel.wrap(unsent) :]
            data, tunnel.outgoing = tunnel.outgoing, b""
            await self._send_async(data)
            reply += self._unwrap(await self._read_async())
        return reply[LENGTH.size :]


def _is_complete(message: bytes) -> bool:
    size = len(message) - LENGTH.size
    return size >= 0 and LENGTH.unpack_from(message) == (size,)
