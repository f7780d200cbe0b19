"""Tests for the HTTP/2 framing of blocking gRPC connections, without sockets."""

from random import Random

import pytest

from labrpc.grpc.http2 import http2_frames as frames
from labrpc.grpc.http2.http2_frames import (
    HEAD,
    SETTING,
    Http2ProtocolError,
    encode_frame,
    window_update,
)
from labrpc.grpc.http2.http2_tunnel import Http2Tunnel


def opened() -> Http2Tunnel:
    tunnel = Http2Tunnel("node:7400", "/service/method", is_tls=False)
    tunnel.outgoing = b""
    return tunnel


def take_frames(tunnel: Http2Tunnel) -> list[tuple[int, int, int, bytes]]:
    """Remove the outgoing frames, and return the type, flags, stream and payload of each."""
    data, tunnel.outgoing, found = tunnel.outgoing, b"", []
    while data:
        high, low, kind, flags, stream = HEAD.unpack_from(data)
        end = HEAD.size + (high << 8 | low)
        found.append((kind, flags, stream, data[HEAD.size : end]))
        data = data[end:]
    return found


def test_data_arrives_whole_however_it_is_framed_padded_and_split() -> None:
    for seed in range(50):
        rng, tunnel = Random(seed), opened()
        expected, pings, received = b"", [], b""
        for _ in range(20):
            piece, padding = rng.randbytes(rng.randrange(30)), rng.randrange(4)
            expected += piece
            if padding:
                piece = bytes([padding]) + piece + bytes(padding)
            received += encode_frame(frames.DATA, frames.PADDED if padding else 0, 1, piece)
            if rng.random() < 0.3:
                pings.append(rng.randbytes(8))
                received += encode_frame(frames.PING, 0, 0, pings[-1])
            if rng.random() < 0.3:
                received += encode_frame(0x42, rng.randrange(256), 1, b"an unknown frame type")

        payload = b""
        while received:
            size = rng.randint(1, 40)
            payload, received = payload + tunnel.unwrap(received[:size]), received[size:]

        assert payload == expected
        assert take_frames(tunnel) == [(frames.PING, frames.ACK, 0, ping) for ping in pings]
        assert not tunnel.is_draining


def test_sending_respects_both_windows_and_the_frame_size() -> None:
    tunnel, data = opened(), bytes(1_000_000)

    def allowed() -> list[int]:
        return list(iter(lambda: tunnel.wrap(data), 0))

    assert allowed() == [16384, 16384, 16384, 16383]
    tunnel.unwrap(window_update(1, 100))
    assert allowed() == []
    tunnel.unwrap(window_update(0, 100_000))
    assert allowed() == [100]
    smaller = SETTING.pack(frames.STREAM_WINDOW, 65535 - 1000)
    tunnel.unwrap(encode_frame(frames.SETTINGS, 0, 0, smaller) + window_update(1, 1000))
    assert allowed() == []
    larger = SETTING.pack(frames.FRAME_BYTES, 50_000)
    tunnel.unwrap(encode_frame(frames.SETTINGS, 0, 0, larger) + window_update(1, 60_000))
    assert allowed() == [50_000, 10_000]
    assert take_frames(tunnel).count((frames.SETTINGS, frames.ACK, 0, b"")) == 2


def test_the_receive_windows_never_close() -> None:
    tunnel, size = opened(), 100_000
    windows = dict.fromkeys((0, 1), frames.WINDOW_BYTES)

    for _ in range(3 * frames.WINDOW_BYTES // size):
        tunnel.unwrap(encode_frame(frames.DATA, 0, 1, bytes(size)))
        windows = {stream: window - size for stream, window in windows.items()}
        for _, _, stream, increment in take_frames(tunnel):
            windows[stream] += int.from_bytes(increment)

        assert all(size <= window <= frames.WINDOW_BYTES for window in windows.values())


@pytest.mark.parametrize(
    ("frame", "has_ended"),
    [
        (encode_frame(frames.HEADERS, frames.END_HEADERS | frames.END_STREAM, 1, b""), True),
        (encode_frame(frames.DATA, frames.END_STREAM, 1, b""), True),
        (encode_frame(frames.RESET, 0, 1, bytes(4)), True),
        (encode_frame(frames.GO_AWAY, 0, 0, bytes(8)), False),
    ],
)
def test_a_reply_that_precedes_the_end_is_delivered(frame: bytes, has_ended: bool) -> None:
    tunnel = opened()

    assert tunnel.unwrap(encode_frame(frames.DATA, 0, 1, b"reply") + frame) == b"reply"
    assert (tunnel.is_draining, tunnel.has_ended) == (True, has_ended)


@pytest.mark.parametrize(
    "data",
    [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        encode_frame(frames.WINDOW_UPDATE, 0, 0, b"1"),
        encode_frame(frames.SETTINGS, 0, 0, b"12345"),
        encode_frame(frames.DATA, frames.PADDED, 1, b""),
        encode_frame(frames.DATA, frames.PADDED, 1, b"\x09x"),
    ],
)
def test_malformed_input_is_rejected(data: bytes) -> None:
    with pytest.raises(Http2ProtocolError):
        opened().unwrap(data)
