"""The shard migration RPCs between groups: pull the next chunk, and confirm a takeover.

===============  ====================================  =====================================
method           request                               response
===============  ====================================  =====================================
`shard.pull`     [format, gid, shard, number,          [format, a Chunk command's bytes or
                 transfer ID, cursor, bytes_max,       nil, code, end or nil, change rows
                 whether to freeze]                    left, shard size in bytes, leader]
`shard.settled`  [format, gid, shard, number]          [format, whether the shard was taken
                                                       over in `number` or later, config
                                                       number, transfer ID, leader]
===============  ====================================  =====================================

`gid` is the group that receives the request. Any of its replicas can respond, using its applied and
therefore committed state. `end` is the total number of change rows, and is reported only for a
frozen shard. The transfer ID (`transfer_id`) in a response identifies the transfer that the group
is receiving or sending, and is 0 if there is none. `leader` is the address of the group's leader,
or "" if the replica does not know it.

Every request is safe to retry. The only one with a side effect is a pull that requests the freeze.
The source's leader grants it if little data remains or if the transfer is not converging
(`server/transfer_source.py`), and then responds from the frozen shard.
"""

from typing import Any, Final, NamedTuple

from raft.errors import StopReplica
from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import CHUNK_BYTES_MAX, MIB
from shardkv.common.types import NO_TRANSFER, Code, TransferId
from shardkv.protocol.command_codec import decode, decode_code, decode_cursor, encode
from shardkv.protocol.commands import Chunk
from shardkv.protocol.fields import (
    GID_MAX,
    blob,
    config_number,
    flag,
    octets,
    optional,
    shard_id,
    string,
    uint,
)
from shardkv.protocol.kv import FORMAT, BadFrame, message, pack

PULL: Final = "shard.pull"
TAKEOVER: Final = "shard.settled"


class PullRequest(NamedTuple):
    """A request for the data after `cursor` in a shard that configuration `number` reassigns."""

    gid: GroupId
    shard: ShardId
    number: ConfigNumber
    transfer_id: TransferId = NO_TRANSFER
    """The transfer that `cursor` belongs to, or NO_TRANSFER before the first chunk."""
    cursor: bytes = b""
    """The `next_cursor` of the previous chunk."""
    bytes_max: int = CHUNK_BYTES_MAX
    """Maximum total size of the rows. The source always returns at least one row."""
    freeze: bool = False
    """Whether the source should freeze the shard if little data remains."""


class PullReply(NamedTuple):
    """The next chunk, in the form that the destination logs.

    If `chunk` is None, `code` gives the reason. OK means that nothing follows the cursor.
    """

    chunk: Chunk | None = None
    data: bytes = b""  # the encoded Chunk command
    code: Code = Code.OK
    end: int | None = None
    changes_left: int = 0
    shard_bytes: int = 0  # an estimate; 0 if unknown
    leader: str = ""


class TakeoverRequest(NamedTuple):
    """A query whether the group has taken over `shard` in configuration `number` or later."""

    gid: GroupId
    shard: ShardId
    number: ConfigNumber


class TakeoverReply(NamedTuple):
    taken_over: bool
    config_number: int  # the configuration that the group has applied
    transfer_id: TransferId = NO_TRANSFER  # the transfer that the group is receiving or sending
    leader: str = ""


def _check_cursor(value: Any) -> bytes:
    decode_cursor(value)
    return octets("cursor", value)


_SHARD_FIELDS: Final = (uint("gid", 1, GID_MAX), shard_id, config_number)
_transfer_id: Final = uint("transfer ID")  # may be NO_TRANSFER
decode_pull: Final = message(
    PullRequest, *_SHARD_FIELDS, _transfer_id, _check_cursor, uint("bytes_max", 1, CHUNK_BYTES_MAX),
    flag("freeze flag"),
)  # fmt: skip


def encode_pull_reply(reply: PullReply) -> bytes:
    data = None if reply.chunk is None else encode(reply.chunk)
    _, _, code, end, changes_left, shard_bytes, leader = reply
    return pack((FORMAT, data, code, end, changes_left, shard_bytes, leader))


def _make_pull_reply(data: bytes | None, *rest: Any) -> PullReply:
    if data is None:
        return PullReply(None, b"", *rest)
    try:
        chunk = decode(data)
    except StopReplica as error:
        raise BadFrame(f"cannot decode the chunk: {error}") from None
    if not isinstance(chunk, Chunk):
        raise BadFrame(f"expected a Chunk, got {type(chunk).__name__}")
    return PullReply(chunk, data, *rest)


decode_pull_reply: Final = message(
    _make_pull_reply, optional(blob("chunk", 2 * MIB)), decode_code, optional(uint("end")),
    uint("remaining change rows"), uint("shard size"), string("leader"),
)  # fmt: skip


decode_takeover: Final = message(TakeoverRequest, *_SHARD_FIELDS)


decode_takeover_reply: Final = message(
    TakeoverReply, flag("settled flag"), uint("config number"), _transfer_id, string("leader")
)
