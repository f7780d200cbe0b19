"""Tests the rejections whose numbers differ between protocol versions and stored rows."""

from contextvars import copy_context

import msgpack
import pytest

from labrpc.calls import CALLER, Caller
from shardkv.common.limits import SLOTS
from shardkv.common.types import DEFERRED, LOCKED, Answer, Code
from shardkv.protocol.command_codec import decode_answer
from shardkv.protocol.kv import Reply, Status, decode_reply, encode_reply
from shardkv.protocol.reads import ReadReply, decode_read_reply, encode_read_reply

UNIQUE = Answer(Code.UNIQUE_CHECK_NEEDED, (5, 1))


@pytest.mark.parametrize("is_previous", [False, True])
@pytest.mark.parametrize(
    ("answer", "fields", "fields_of_0_9"),
    [
        (LOCKED, [26], [12, 0]),
        (DEFERRED, [27], [23, SLOTS]),
        (UNIQUE, [18, 5, 1], [40, 5, 1]),
        (Answer(Code.SEQUENCE_OVER_WINDOW, (64,)), [12, 64], [12, 64]),
        (Answer(Code.SHARD_NOT_LOCAL, (3,)), [23, 3], [23, 3]),
        (Answer(Code.BAD_COMMAND), [40], [40]),
    ],
)
def test_each_caller_gets_the_numbers_of_its_release(answer, fields, fields_of_0_9, is_previous):
    handler = copy_context()
    handler.run(CALLER.set, Caller(is_previous_release=is_previous))
    for kind, encode, decode in (
        (Reply, encode_reply, decode_reply),
        (ReadReply, encode_read_reply, decode_read_reply),
    ):
        body = handler.run(encode, kind(Status.ANSWERED, results=(answer,)))

        assert msgpack.unpackb(body)[-1] == [fields_of_0_9 if is_previous else fields]
        assert decode(body).results == (answer,)


def test_a_demand_for_a_unique_check_is_stored_as_by_0_9():
    assert UNIQUE.encode() == msgpack.packb([40, 5, 1])
    assert decode_answer(UNIQUE.encode()) == UNIQUE
