"""Tests for encoding frames and replies: round trips and rejection of malformed input."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.host.tracing import TRACES_MAX
from raft.types import GroupId, NodeId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import (
    FRAME_BYTES_MAX,
    FRAME_OPERATIONS_MAX,
    KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from shardkv.common.types import Answer, Code, KeyVersion, Row, SessionId, TransferId
from shardkv.protocol import migration
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    Batch,
    BatchWrite,
    Chunk,
    Configure,
    Install,
    Mutation,
    Op,
    OpenSession,
)
from shardkv.protocol.kv import (
    FORMAT,
    BadFrame,
    FailureReason,
    Frame,
    Get,
    Leader,
    Proposal,
    Reply,
    Status,
    decode_frame,
    decode_reply,
    encode_frame,
    encode_message,
    encode_reply,
)

PUT = Mutation(Op.PUT, ShardId(3), SessionId(1), 2, 1, b"key", b"value", KeyVersion(0))

TRACEPARENT = "00-" + "a" * 32 + "-" + "b" * 16 + "-01"


def frame(*operations: object) -> bytes:
    packed = msgpack.packb([FORMAT, 1, 2, list(operations)])
    assert isinstance(packed, bytes)
    return packed


def test_frame_round_trips() -> None:
    commands = [
        PUT,
        OpenSession(ShardId(0)),
        Mutation(Op.DELETE, ShardId(1), SessionId(9), 1, 1, b"k"),
        Batch(ShardId(1), SessionId(9), 1, 1, (BatchWrite(Op.PUT, b"k", b"v"),)),
    ]
    operations = [Get(b"\x00\xff"), *map(encode, commands)]

    read = decode_frame(encode_frame(GroupId(7), 12, operations))

    proposals = [Proposal(encode(command), command) for command in commands]
    assert read == Frame(GroupId(7), 12, (Get(b"\x00\xff"), *proposals))


@pytest.mark.parametrize("wants_epochs", [False, True])
def test_frame_with_traces_round_trips(wants_epochs: bool) -> None:
    traces = ((0, TRACEPARENT), (1, TRACEPARENT))
    operations = [Get(b"a"), encode(PUT)]

    read = decode_frame(
        encode_frame(GroupId(7), 12, operations, wants_epochs=wants_epochs, traces=traces)
    )

    assert read == Frame(
        GroupId(7), 12, (Get(b"a"), Proposal(encode(PUT), PUT)), wants_epochs, traces
    )
    plain = encode_frame(GroupId(7), 12, operations, wants_epochs=wants_epochs)
    assert decode_frame(plain) == read._replace(traces=())


@pytest.mark.parametrize(
    ("traces", "says"),
    [
        pytest.param("text", "0 to 16 traces", id="no list"),
        pytest.param([[0, TRACEPARENT]] * (TRACES_MAX + 1), "0 to 16 traces", id="17"),
        pytest.param([[0]], "an array of 2 fields", id="no traceparent"),
        pytest.param([[0, b"bytes"]], "a traceparent must be a string", id="bytes"),
        pytest.param([[1, TRACEPARENT]], "position must be", id="past the operations"),
        pytest.param([[-1, TRACEPARENT]], "position must be", id="before them"),
        pytest.param([[True, TRACEPARENT]], "position must be", id="a flag"),
        pytest.param([[0, "x" * 65]], "at most 64 characters", id="a long one"),
    ],
)
def test_malformed_traces_are_rejected(traces: object, says: str) -> None:
    with pytest.raises(BadFrame, match=says):
        decode_frame(msgpack.packb([1, 1, 0, [[b"k"]], False, traces]))


def test_reply_round_trips() -> None:
    reply = Reply(
        Status.ANSWERED,
        12,
        Leader(NodeId("n1"), "127.0.0.1:7400"),
        (
            Row(b"value", KeyVersion(3)),
            Answer(Code.OK, tuple(range(128))),
            Row(None, KeyVersion(0)),
            Row(b"", KeyVersion(1)),
            Answer(Code.OK, (4,)),
            Answer(Code.NOT_READY, (12, 2)),
            *FailureReason,
        ),
    )

    assert decode_reply(encode_reply(reply)) == reply


@pytest.mark.parametrize("status", [*Status])
def test_reply_without_results_round_trips(status: Status) -> None:
    assert decode_reply(encode_reply(Reply(status))) == Reply(status, 0, None, ())


@pytest.mark.parametrize(
    ("body", "says"),
    [
        pytest.param(b"", "invalid msgpack", id="nothing"),
        pytest.param(b"\xc1", "invalid msgpack", id="a byte that msgpack never uses"),
        pytest.param(msgpack.packb({}), "must be an array", id="a map"),
        pytest.param(
            msgpack.packb([2, 1, 0, []]), "format 2; this version supports format 1", id="format 2"
        ),
        pytest.param(msgpack.packb([1, 1, 0]), "expected 3 fields, got 2", id="a field too few"),
        pytest.param(msgpack.packb([1, -1, 0, [[b"k"]]]), "gid must be", id="a gid below 0"),
        pytest.param(msgpack.packb([1, True, 0, [[b"k"]]]), "gid must be", id="a gid that is true"),
        pytest.param(
            msgpack.packb([1, 1, 2**63, [[b"k"]]]), "config number", id="a number too big"
        ),
        pytest.param(frame(), "must contain 1 to 1024", id="no operation"),
        pytest.param(
            frame(*[[b"k"]] * (FRAME_OPERATIONS_MAX + 1)),
            "must contain 1 to 1024",
            id="1,025 operations",
        ),
        pytest.param(frame([b"k"], b"v" * FRAME_BYTES_MAX), "at most 2097152", id="too many bytes"),
        pytest.param(frame([b""]), "key must be 1 to 4096 bytes, not 0", id="an empty key"),
        pytest.param(
            frame([b"k" * (KEY_BYTES_MAX + 1)]),
            "key must be 1 to 4096 bytes, not 4097",
            id="a long key",
        ),
        pytest.param(
            frame(encode(PUT._replace(value=b"v" * (VALUE_BYTES_MAX + 1)))),
            "value must be at most 1048576 bytes",
            id="a long value",
        ),
        pytest.param(frame(["text"]), "an operation must be", id="a key that is text"),
        pytest.param(frame(b"\x93\x02\x01\x01"), "format 2", id="a command of format 2"),
        pytest.param(
            frame(encode(Configure(b""))), "Configure is not a client command", id="a Configure"
        ),
        pytest.param(
            frame(encode(Install(ShardId(1), ConfigNumber(1), TransferId(1), 0))),
            "Install is not a client command",
            id="an Install",
        ),
    ],
)
def test_invalid_frame_error_names_the_violated_rule(body: bytes, says: str) -> None:
    with pytest.raises(BadFrame, match=says):
        decode_frame(body)


def test_the_largest_operation_fits_into_a_frame() -> None:
    largest = PUT._replace(key=b"k" * KEY_BYTES_MAX, value=b"v" * VALUE_BYTES_MAX)

    read = decode_frame(encode_frame(GroupId(1), 1, [encode(largest)]))

    assert read.operations == (Proposal(encode(largest), largest),)

    rows = [
        BatchWrite(Op.PUT, b"k%d" % at, b"v" * 8188, KeyVersion(2**63 - 1)) for at in range(128)
    ]
    batch = Batch(ShardId(3), SessionId(1), 2, 1, tuple(rows))
    read = decode_frame(encode_frame(GroupId(1), 1, [encode(batch)]))
    assert read.operations == (Proposal(encode(batch), batch),)


@pytest.mark.long
@given(st.binary(max_size=200))
def test_any_bytes_decode_or_raise_bad_frame(body: bytes) -> None:
    for decode in (
        decode_frame,
        decode_reply,
        migration.decode_pull,
        migration.decode_pull_reply,
        migration.decode_takeover,
        migration.decode_takeover_reply,
    ):
        try:
            decode(body)
        except BadFrame as error:
            assert str(error)


plain = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.binary(max_size=8)
    | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.long
@given(st.lists(plain, max_size=6))
def test_any_fields_decode_or_raise_bad_frame(fields: list[object]) -> None:
    test_any_bytes_decode_or_raise_bad_frame.hypothesis.inner_test(msgpack.packb([FORMAT, *fields]))  # type: ignore[attr-defined]


def test_shard_transfer_messages_round_trip() -> None:
    place = (GroupId(1), ShardId(2), ConfigNumber(3))
    pull = migration.PullRequest(*place, TransferId(4), b"cursor", 1000, True)
    settled = migration.TakeoverRequest(GroupId(1), ShardId(2), ConfigNumber(3))
    reply = migration.TakeoverReply(True, 4, TransferId(5), "host:1")
    chunk = Chunk(ShardId(2), ConfigNumber(3), TransferId(4), b"", b"dk", ((b"da", b"v"),))
    given = migration.PullReply(chunk, encode(chunk), Code.OK, 5, 6, 7, "host:1")
    refused = migration.PullReply(code=Code.TRANSFER_MISMATCH)

    assert migration.decode_pull(encode_message(pull)) == pull
    assert migration.decode_takeover(encode_message(settled)) == settled
    assert migration.decode_takeover_reply(encode_message(reply)) == reply
    for one in (given, refused):
        assert migration.decode_pull_reply(migration.encode_pull_reply(one)) == one


def test_pull_reply_must_contain_a_chunk() -> None:
    body = msgpack.packb([FORMAT, encode(OpenSession(ShardId(1))), 0, None, 0, 0, ""])

    with pytest.raises(BadFrame, match="expected a Chunk, got OpenSession"):
        migration.decode_pull_reply(body)
