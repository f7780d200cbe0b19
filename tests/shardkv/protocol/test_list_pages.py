"""The encoding and validation of `list.page`."""

import pytest

from shardkv.common.limits import FRAME_OPERATIONS_MAX, INTEGER_MAX, KEY_BYTES_MAX
from shardkv.common.types import Answer, Code
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.kv import FORMAT, BadFrame, Status, pack
from shardkv.protocol.list_pages import (
    Extra,
    ListReply,
    ListRequest,
    PageOptions,
    ShardPage,
    covers_every_shard,
    decode_list,
    decode_list_reply,
    encode_list,
    encode_list_reply,
    entries_of,
    merge_pages,
)
from shardkv.protocol.ranges import BOUND_BYTES_MAX, Bounds
from shardkv.protocol.reads import ReadFailureReason, ReadRejection

OPTIONS = PageOptions(2, 3, False, 0, True, 10, 100, (4, 5))
REQUEST = ListRequest(OPTIONS, b"p", b"q", Bounds(b"a", None, True))
PAGE = ListReply(True, False, [b"k"], [7], [b"v"])


def test_the_wire_format_is_stable():
    request = "01 c40c 99010203c200c30a64920405 c40170 c40171 95c40161c0c3c40000"
    page = "01 c3c2 91c4016b 9107 91c40176"
    positions = ShardPosition(1, 2), ShardPosition(3, 4)
    parts = ShardPage(4, True), ReadRejection(ReadFailureReason.BEHIND, 5)
    parts += (Answer(Code.WRONG_GROUP, (9,)),)
    longer = REQUEST._replace(extra=Extra.TTLS, cursors=(None, b"r"), positions=positions)
    detailed = PAGE._replace(applied=8, parts=parts, with_ttl=(0,), counted=6, cursor=b"c")

    for message, text in [
        (REQUEST, f"95 {request}"),
        (longer, f"99 {request} 01 92c0c40172 920103 920204"),
    ]:
        body = bytes.fromhex(text)
        assert (encode_list(message), decode_list(body)) == (body, message)
    for message, text in [
        (PAGE, f"96 {page}"),
        (detailed, f"9c {page} 00089393ccc804c3926b05921409910006c40163"),
    ]:
        body = bytes.fromhex(text)
        assert (encode_list_reply(message), decode_list_reply(body)) == (body, message)


def test_the_largest_request_is_accepted():
    key, bound, count = bytes(KEY_BYTES_MAX), bytes(BOUND_BYTES_MAX), FRAME_OPERATIONS_MAX
    request = ListRequest(
        OPTIONS._replace(shards=tuple(range(count))),
        key,
        key,
        Bounds(bound, bound, True, key, KEY_BYTES_MAX),
        Extra.TTLS,
        (key,) * count,
        (ShardPosition(INTEGER_MAX, INTEGER_MAX),) * count,
    )

    assert decode_list(encode_list(request)) == request


@pytest.mark.parametrize("status", Status)
def test_only_an_answer_is_taken_for_a_page(status):
    reply = decode_list_reply(encode_list_reply(ListReply(status=status)))

    assert (reply.status, covers_every_shard(reply)) == (status, status is Status.ANSWERED)


@pytest.mark.parametrize(
    "fields",
    [
        {"prefix": "text"},
        {"prefix": bytes(KEY_BYTES_MAX + 1)},
        {"prefix": bytes(10**7)},
        {"after": 1},
        {"bounds": Bounds(None)},
        *({"options": OPTIONS._replace(shards=each)} for each in [(), (1, 1), (-1,), (16384,)]),
        {"options": OPTIONS._replace(shards=tuple(range(FRAME_OPERATIONS_MAX + 1)))},
        {"options": OPTIONS._replace(rows_max=0)},
        {"options": OPTIONS._replace(bytes_max=0)},
        {"options": OPTIONS._replace(stale="no")},
        {"extra": 3},
        {"extra": Extra.COUNT},
        {"extra": Extra.COUNT, "bounds": Bounds(delimiter=b"/")},
        *({"cursors": each} for each in [[None], [None, "k"], [None, bytes(KEY_BYTES_MAX + 1)]]),
        *({"positions": [(0, 0), each]} for each in [(-1, 0), (0, 2**63), (0, None), (True, 0)]),
        {"positions": [(0, 0)]},
    ],
    ids=lambda fields: repr(fields)[:60],
)
def test_an_invalid_request_is_rejected(fields):
    with pytest.raises(BadFrame):
        decode_list(encode_list(REQUEST._replace(**fields)))


@pytest.mark.parametrize(
    "fields",
    [
        {"is_leader": None},
        {"keys": None},
        {"keys": ["k"]},
        {"versions": []},
        {"versions": [True]},
        {"values": ["v"]},
        {"status": 99},
        {"parts": [[200, 4, None]]},
        {"counted": -1},
        {"cursor": "k"},
        {"keys": [], "versions": [], "values": []},
        {"keys": [], "versions": [], "values": [], "more": False, "parts": [[200, 4, True]]},
    ],
)
def test_an_invalid_page_is_rejected(fields):
    decode_list_reply(pack((FORMAT, *PAGE)))
    with pytest.raises(BadFrame):
        decode_list_reply(pack((FORMAT, *PAGE._replace(**fields))))


def test_a_merged_page_ends_where_a_group_has_more_rows():
    partial = ListReply(True, True, [b"b"], [2], None)
    complete = ListReply(False, False, [b"a", b"c"], [1, 3], None)

    merged = merge_pages([partial, complete], reverse=False)

    assert merged.more and entries_of(merged) == ((b"a", 1, None), (b"b", 2, None))
