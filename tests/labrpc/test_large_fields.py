"""Tests that the custom encoding and decoding of large fields match protobuf's."""

import asyncio

import pytest

from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.client.channel import encode_frames
from labrpc.grpc.direct.direct import LARGE_BYTES, PIECES_MAX, DirectConnection
from labrpc.grpc.large_fields import (
    ANSWER_BODY,
    ANSWERS,
    FRAMES,
    REQUEST_BODY,
    REQUESTS,
    large_field,
    large_head,
    only_field,
)

SIZES = [0, 1, 127, 128, 16_383, 16_384, LARGE_BYTES, 2**21 - 1, 2**21]


@pytest.mark.parametrize("size", SIZES)
def test_protobuf_reads_what_was_encoded_by_hand(size: int) -> None:
    body = bytes([7]) * size

    request = wire.Request(id=300, method="kv", deadline_ms=60_000)
    head = large_head(REQUESTS, request, REQUEST_BODY, size)
    request.body = body
    assert list(wire.Requests.FromString(head + body).requests) == [request]

    answer = wire.Answer(id=300)
    head = large_head(ANSWERS, answer, ANSWER_BODY, size)
    answer.body = body
    assert list(wire.Answers.FromString(head + body).answers) == [answer]

    assert large_field(FRAMES, size) + body == wire.Frames(frames=[body]).SerializeToString()


@pytest.mark.parametrize("size", SIZES)
def test_the_only_frame_of_a_message_is_found(size: int) -> None:
    frame = bytes([7]) * size
    message = wire.Frames(frames=[frame]).SerializeToString()

    assert only_field(FRAMES, message) == frame
    assert only_field(FRAMES, message + message) is None  # two frames
    assert only_field(FRAMES, message[:-1]) is None
    assert only_field(FRAMES, wire.Frames(hello=wire.Hello(version=1)).SerializeToString()) is None
    assert only_field(FRAMES, large_field(FRAMES, size)[:1] + b"\x80" * 9) is None


def test_frames_are_packed_as_protobuf_packs_them() -> None:
    large, small = bytes(LARGE_BYTES), b"small"
    for frames in ([small], [large], [large, small], [large, large]):
        end, head = encode_frames(frames)
        assert list(wire.Frames.FromString(head + end).frames) == frames


@pytest.mark.parametrize("step", [1, 3, 4, 5, 1_000, 70_000])
def test_messages_are_reassembled_from_any_fragmentation(step: int) -> None:
    messages = [b"", b"a", b"", bytes(range(256)) * 30, b"bc" * 2, b"d" * (2 * PIECES_MAX + 9), b""]
    stream = b"".join(len(message).to_bytes(4, "big") + message for message in messages)

    async def scenario() -> list[bytes | None]:
        connection = DirectConnection()
        for at in range(0, len(stream), step):
            connection.data_received(stream[at : at + step])
            assert len(connection._pieces) < PIECES_MAX
        return [await connection.read() for _ in messages]

    assert asyncio.run(scenario()) == messages
