"""What groups ask each other in a hand-over: the next chunk of a copy, and whether a shard is in.

===============  ====================================  =====================================
method           question                              answer
===============  ====================================  =====================================
`shard.pull`     [format, gid, shard, number,          [format, a Chunk command's bytes or
                 copy id, cursor, bytes_max,           nil, code, end or nil, change rows
                 whether to freeze]                    left, bytes of the shard, leader]
`shard.settled`  [format, gid, shard, number]          [format, whether the shard was taken
                                                       over under `number` or later, config
                                                       number, copy id, leader]
===============  ====================================  =====================================

`gid` is the group that is asked. Any of its replicas answers, from applied state, which is
committed. `end` is how many change rows there are, and is told of a frozen shard only. The
`copy id` of an answer is that of the copy which the group is receiving or giving out, 0 for none.
`leader` is the address of the group's leader, as far as the replica knows it, else "".

Every question may be repeated. Only one changes anything: a pull that wishes for the freeze. The
group's leader grants it if little is left to copy, or if the copy does not get on
(`server/transfer_source.py`), and then answers from the frozen shard.
"""

from typing import Any, Final, NamedTuple

from raft.errors import StopReplica
from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.limits import CHUNK_BYTES_MAX, MIB
from shardkv.protocol.command_codec import change_at, decode, encode
from shardkv.protocol.commands import Chunk
from shardkv.protocol.fields import (
    GID_MAX,
    config_number,
    flag,
    integer,
    name,
    octets,
    optional,
    raw,
    shard_id,
    whole,
)
from shardkv.protocol.kv import FORMAT, BadFrame, message, pack
from shardkv.types import NO_COPY, Code, CopyId

PULL: Final = "shard.pull"
SETTLED: Final = "shard.settled"

_CODES: Final = {int(code): code for code in Code}


class PullRequest(NamedTuple):
    """Ask for what follows `cursor` of a shard that leaves under configuration `number`."""

    gid: GroupId
    shard: ShardId
    number: ConfigNumber
    copy_id: CopyId = NO_COPY
    """The copy that `cursor` belongs to; NO_COPY before the first chunk."""
    cursor: bytes = b""
    """The `next_cursor` of the chunk before."""
    bytes_max: int = CHUNK_BYTES_MAX
    """What the rows may take; one row is always given."""
    freeze: bool = False
    """Freeze the shard if little is left."""


class PullReply(NamedTuple):
    """The chunk as the destination logs it; or None, and why (OK: nothing follows the cursor)."""

    chunk: Chunk | None = None
    data: bytes = b""  # the chunk's command, encoded
    code: Code = Code.OK
    end: int | None = None
    changes_left: int = 0
    shard_bytes: int = 0  # roughly; 0: not known
    leader: str = ""


class SettledRequest(NamedTuple):
    """Has the group taken `shard` over, under configuration `number` or a later one?"""

    gid: GroupId
    shard: ShardId
    number: ConfigNumber


class SettledReply(NamedTuple):
    settled: bool
    config_number: int  # of the configuration that the group has applied
    copy_id: CopyId = NO_COPY  # of the copy that the group receives or gives out
    leader: str = ""


def encode_pull(request: PullRequest) -> bytes:
    return pack((FORMAT, *request))


def _cursor(value: Any) -> bytes:
    change_at(value)
    return octets("cursor", value)


_PLACE: Final = (whole("gid", 1, GID_MAX), shard_id, config_number)
_copy_id: Final = whole("transfer ID")  # or NO_COPY
decode_pull: Final = message(
    PullRequest, *_PLACE, _copy_id, _cursor, whole("bytes_max", 1, CHUNK_BYTES_MAX),
    flag("freeze flag"),
)  # fmt: skip


def encode_pull_reply(reply: PullReply) -> bytes:
    data = None if reply.chunk is None else encode(reply.chunk)
    _, _, code, end, changes_left, shard_bytes, leader = reply
    return pack((FORMAT, data, code, end, changes_left, shard_bytes, leader))


def _code(value: object) -> Code:
    code = _CODES.get(integer("code", value))
    if code is None:
        raise BadFrame(f"unknown result code {value}")
    return code


def _pull_reply(data: bytes | None, *rest: Any) -> PullReply:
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
    _pull_reply, optional(raw("chunk", 2 * MIB)), _code, optional(whole("end")),
    whole("remaining change rows"), whole("shard size"), name("leader"),
)  # fmt: skip


def encode_settled(request: SettledRequest) -> bytes:
    return pack((FORMAT, *request))


decode_settled: Final = message(SettledRequest, *_PLACE)


def encode_settled_reply(reply: SettledReply) -> bytes:
    return pack((FORMAT, *reply))


decode_settled_reply: Final = message(
    SettledReply, flag("settled flag"), whole("config number"), _copy_id, name("leader")
)
