"""Messages of the `read` RPC for follower reads, which any replica may serve.

=========  ===========================================================================
request    [format, gid, config number, stale, age_ms_max, [[key, epoch, index], ...]]
response   [format, status, config number, applied, [result, ...]]
result     [200, version, value or nil, epoch] | [code, detail, ...] | [105 to 108, age_ms]
           | [110, reason]: permission denied
=========  ===========================================================================

In a request, `epoch` and `index` are the session's mark for the key's shard (`causal_tokens.py`),
or both 0 without a session. The response's `applied` and a result's `epoch` form the mark of the
state that was read. `shardkv/group/server/reads.py` explains when a replica may serve a read and
why the result is correct.
"""

from enum import IntEnum
from typing import Any, Final, NamedTuple

from raft.types import GroupId
from shardkv.common.limits import FRAME_BYTES_MAX, FRAME_OPERATIONS_MAX, VALUE_BYTES_MAX
from shardkv.common.types import Answer, KeyVersion, Row
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.command_codec import decode_code
from shardkv.protocol.consistency import STALE_SECONDS_MAX
from shardkv.protocol.fields import (
    array,
    blob,
    decode_key,
    flag,
    group_id,
    integer,
    list_of,
    optional,
    uint,
)
from shardkv.protocol.kv import (
    DENIED,
    FORMAT,
    BadFrame,
    Denied,
    Status,
    decode_denied,
    decode_status,
    message,
    pack,
    rejection_fields,
    rejection_of,
)

READ: Final = "read"
"""The RPC method name."""
AGE_MS_MAX: Final = int(STALE_SECONDS_MAX * 1000)
UNKNOWN_AGE_MS: Final = 2**53
"""The age that a replica reports if it has not heard from a leader since it started."""

_ROW: Final = 200


class ReadFailureReason(IntEnum):
    """The reason why a replica could not serve a read. Another replica may be able to."""

    UNCONFIRMED = 105  # no leader confirmed the read index in time
    TOO_OLD = 106  # as UNCONFIRMED, and the replica's state exceeds the staleness limit
    BEHIND = 107  # the replica has not reached the session's mark
    REPLY_FULL = 108  # the value does not fit in this reply; retry immediately


class ReadRejection(NamedTuple):
    """The reason for a rejected read, and an upper bound on the age of the replica's state."""

    failure: ReadFailureReason
    age_ms: int = UNKNOWN_AGE_MS


class ServedRow(NamedTuple):
    """A row, and the epoch of its shard."""

    row: Row
    epoch: int


class KeyRead(NamedTuple):
    """A key to read, and the session's mark for its shard."""

    key: bytes
    position: ShardPosition


type Result = ServedRow | Answer | ReadRejection | Denied


class ReadFrame(NamedTuple):
    """A batch of reads for one replica, all with the same consistency level."""

    gid: GroupId
    config_number: int
    stale: bool
    age_ms_max: int
    reads: tuple[KeyRead, ...]


class ReadReply(NamedTuple):
    """The reply to a `ReadFrame`.

    `status` has the same meaning as for any frame. `applied` is the responding replica's applied
    index.
    """

    status: Status
    config_number: int = 0
    applied: int = 0
    results: tuple[Result, ...] = ()


def encode_read(frame: ReadFrame) -> bytes:
    rows = [(key, position.epoch, position.index) for key, position in frame.reads]
    return pack((FORMAT, frame.gid, frame.config_number, frame.stale, frame.age_ms_max, rows))


def _make_key_read(key: bytes, epoch: int, index: int) -> KeyRead:
    return KeyRead(key, ShardPosition(epoch, index))


decode_read: Final = message(
    ReadFrame, group_id, uint("config number"), flag("stale"), uint("age", 0, AGE_MS_MAX),
    list_of(
        "questions", array(_make_key_read, decode_key, uint("epoch"), uint("index")),
        1, FRAME_OPERATIONS_MAX,
    ),
    bytes_max=FRAME_BYTES_MAX,
)  # fmt: skip


def encode_read_reply(reply: ReadReply) -> bytes:
    results = [_encode_result(result) for result in reply.results]
    return pack((FORMAT, reply.status, reply.config_number, reply.applied, results))


def _encode_result(result: Result) -> tuple[object, ...]:
    if isinstance(result, ServedRow):
        return (_ROW, result.row.version, result.row.value, result.epoch)
    if isinstance(result, Denied):
        return (DENIED, result.reason)
    return encode_refusal(result)


# Shared with lists (`shardkv/protocol/list_pages.py`)

_FAILURE_REASONS: Final = {int(failure): failure for failure in ReadFailureReason}


def encode_refusal(result: Answer | ReadRejection) -> tuple[object, ...]:
    if isinstance(result, ReadRejection):
        return (result.failure, result.age_ms)
    return rejection_fields(result)


def decode_refusal(row: Any) -> Answer | ReadRejection:
    if type(row) is not list or not 1 <= len(row) <= 5:
        raise BadFrame("a result must be an array that starts with its code")
    number, *details = [integer("result field", field) for field in row]
    failure = _FAILURE_REASONS.get(number)
    if failure is not None and len(details) == 1:
        return ReadRejection(failure, details[0])
    return rejection_of(decode_code(number), tuple(details))


_decode_value: Final = optional(blob("value", VALUE_BYTES_MAX))


def _decode_result(row: Any) -> Result:
    if type(row) is list and len(row) == 4 and row[0] == _ROW:
        _, version, value, epoch = row
        return ServedRow(
            Row(_decode_value(value), KeyVersion(integer("version", version))),
            integer("epoch", epoch),
        )
    if type(row) is list and row and row[0] == DENIED:
        return decode_denied(row)
    return decode_refusal(row)


decode_read_reply: Final = message(
    ReadReply, decode_status, uint("config number"), uint("index"),
    list_of("results", _decode_result, 0, FRAME_OPERATIONS_MAX),
)  # fmt: skip
