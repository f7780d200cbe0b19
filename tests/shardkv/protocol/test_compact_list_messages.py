"""The encoding and validation of `list.compact`."""

import pytest

from shardkv.common.limits import KEY_BYTES_MAX, SHARDS_MAX
from shardkv.protocol.compact_lists import (
    GROUPS_MAX,
    CompactPage,
    CompactRequest,
    PageOptions,
    decode_compact,
    decode_compact_reply,
    encode_compact,
    encode_compact_page,
    merge_pages,
)
from shardkv.protocol.kv import FORMAT, BadFrame, Status, pack
from shardkv.protocol.lists import ListReply, encode_list_reply
from shardkv.protocol.ranges import BOUND_BYTES_MAX, Bounds

OPTIONS = PageOptions(2, 3, False, 0, True, 10, 100, (4, 5))
REQUEST = CompactRequest(OPTIONS, b"p", b"q", Bounds(b"a", None, True))
PAGE = CompactPage(True, False, [b"k"], [7], [b"v"])


def test_the_wire_format_is_stable():
    request = bytes.fromhex("9501 c40c 99010203c200c30a64920405 c40170 c40171 93c40161c0c3")
    page = bytes.fromhex("9601 c3c2 91c4016b 9107 91c40176")

    assert (encode_compact(REQUEST), decode_compact(request)) == (request, REQUEST)
    assert (encode_compact_page(PAGE), decode_compact_reply(page)) == (page, PAGE)


def test_the_largest_request_is_accepted():
    key, bound = bytes(KEY_BYTES_MAX), bytes(BOUND_BYTES_MAX)
    options = OPTIONS._replace(shards=tuple(range(SHARDS_MAX)))
    others = tuple(options._replace(gid=10 + n) for n in range(GROUPS_MAX - 1))
    request = CompactRequest(options, key, key, Bounds(bound, bound), others)

    assert decode_compact(encode_compact(request)) == request


@pytest.mark.parametrize("status", Status)
def test_a_response_of_list_is_never_taken_for_a_page(status):
    assert decode_compact_reply(encode_list_reply(ListReply(status))) == ListReply(status)


@pytest.mark.parametrize(
    "fields",
    [
        {"prefix": "text"},
        {"prefix": bytes(KEY_BYTES_MAX + 1)},
        {"prefix": bytes(100_000)},
        {"after": 1},
        {"bounds": Bounds(None)},
        *({"options": OPTIONS._replace(shards=shards)} for shards in [(), (1, 1), (-1,)]),
        {"options": OPTIONS._replace(rows_max=0)},
    ],
)
def test_an_invalid_request_is_rejected(fields):
    options, prefix, after, bounds, _ = REQUEST._replace(**fields)
    with pytest.raises(BadFrame):
        decode_compact(pack((FORMAT, pack((FORMAT, *options)), prefix, after, bounds[:3])))


@pytest.mark.parametrize(
    "fields",
    [
        {"is_leader": None},
        {"keys": None},
        {"keys": ["k"]},
        {"versions": []},
        {"values": [None]},
        {"keys": [], "versions": [], "values": []},
    ],
)
def test_an_invalid_page_is_rejected(fields):
    with pytest.raises(BadFrame):
        decode_compact_reply(pack((FORMAT, *PAGE._replace(**fields))))


@pytest.mark.parametrize(
    "groups",
    [
        [{}, {}],
        [{}, {"gid": 3}, {"gid": 3}],
        [{"stale": True}, {"gid": 3}],
        [{}, {"gid": 3, "stale": True}],
        [{}, {"gid": 3, "values": False}],
        [{"gid": 1 + n} for n in range(GROUPS_MAX + 1)],
    ],
)
def test_an_invalid_combination_of_groups_is_rejected(groups):
    first, *others = (OPTIONS._replace(**fields) for fields in groups)
    with pytest.raises(BadFrame):
        decode_compact(encode_compact(REQUEST._replace(options=first, others=tuple(others))))


def test_a_merged_page_ends_where_a_group_has_more_rows():
    partial = CompactPage(True, True, [b"b"], [2], None)
    complete = CompactPage(False, False, [b"a", b"c"], [1, 3], None)

    merged = merge_pages([partial, complete], reverse=False)

    assert merged == CompactPage(True, True, (b"a", b"b"), (1, 2), None)
