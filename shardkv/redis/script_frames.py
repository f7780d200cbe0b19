"""Encoding of the messages between a gateway and its script worker processes.

The gateway sends the commands with the rows that it has read. The worker responds with any number
of row requests, each of which the gateway answers with rows, and then with the result of the run.
"""

import struct
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgpack

from shardkv.common.transactions import Version
from shardkv.common.types import KEEP, Append, Delete, Keep, Put
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import Encoded, ErrorReply, encode
from shardkv.redis.data.rows import ReadRow, RunResult

HEAD: Final = struct.Struct(">I")
"""The length prefix of each message."""
ROW_REQUEST: Final = b"\xc1"
"""First byte of a row request. No MessagePack value, and thus no result, starts with it."""
_WRITES: Final[tuple[Any, ...]] = (Put, Append, Delete)
_KEEP: Final = "keep"


class RowRequest(NamedTuple):
    """The store keys that a script is waiting for, and those that it will probably need next.

    Attributes:
        cpu_seconds: The CPU time that the run has used so far.
    """

    needed: Sequence[bytes]
    guessed: Sequence[bytes]
    cpu_seconds: float


def encode_calls(
    calls: Sequence[Call],
    seen: Mapping[bytes, ReadRow],
    now: float,
    watched: Mapping[bytes, int],
) -> bytes:
    packed_calls = [(call.name, list(call.args), call.db) for call in calls]
    return msgpack.packb((packed_calls, _plain_rows(seen), now, dict(watched)))


def decode_calls(
    data: bytes,
) -> tuple[list[Call], dict[bytes, ReadRow], float, dict[bytes, int]]:
    packed_calls, rows, now, watched = msgpack.unpackb(data, strict_map_key=False)
    return [Call(*call) for call in packed_calls], _read_rows(rows), now, watched


def encode_row_request(request: RowRequest) -> bytes:
    return ROW_REQUEST + msgpack.packb(request)


def decode_row_request(data: bytes) -> RowRequest:
    return RowRequest(*msgpack.unpackb(data[1:]))


def encode_rows(rows: Mapping[bytes, ReadRow]) -> bytes:
    return msgpack.packb(_plain_rows(rows))


def decode_rows(data: bytes) -> dict[bytes, ReadRow]:
    return _read_rows(msgpack.unpackb(data, strict_map_key=False))


def _plain_rows(rows: Mapping[bytes, ReadRow]) -> dict[bytes, Any]:
    return {name: row[:3] for name, row in rows.items()}


def _read_rows(rows: Mapping[bytes, Any]) -> dict[bytes, ReadRow]:
    return {name: ReadRow(*row) for name, row in rows.items()}


def encode_result(result: RunResult) -> bytes:
    answers = [(encode(answer, 2), encode(answer, 3)) for answer in result.answers]
    writes = [(_WRITES.index(type(write)), *map(_plain, write)) for write in result.writes]
    return msgpack.packb(
        (answers, result.missing, result.needs_snapshot, [*map(tuple, result.checks)], writes)
    )


def _plain(field: Any) -> Any:
    return _KEEP if isinstance(field, Keep) else field


def encode_refusal(error: ErrorReply) -> bytes:
    """Encode an error that replaces the result of a run."""
    return msgpack.packb(error.text.encode("utf-8", "surrogateescape"))


def decode_result(data: bytes) -> RunResult:
    """Decode the result of a run. Raise `ErrorReply` if the worker returned an error."""
    found = msgpack.unpackb(data, strict_map_key=False)
    if isinstance(found, bytes):
        raise ErrorReply(found.decode("utf-8", "surrogateescape"))
    answers, missing, needs_snapshot, checks, writes = found
    return RunResult(
        [Encoded(*answer) for answer in answers],
        tuple(missing),
        needs_snapshot,
        [Version(*check) for check in checks],
        [
            _WRITES[kind](*[KEEP if field == _KEEP else field for field in fields])
            for kind, *fields in writes
        ],
    )
