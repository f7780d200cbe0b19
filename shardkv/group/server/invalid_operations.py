"""Handling of frames in which only some operations are invalid.

The operations of a frame may come from unrelated callers, for example from all clients of a
gateway. Each invalid operation therefore gets `BAD_COMMAND`, and the others run as if they had been
sent alone. They pass through the same handler as any frame, including its permission checks. A
frame with an invalid header, or without any valid operation, is rejected as a whole.

This code runs only after a frame has failed to decode, so it adds no cost to valid frames.
"""

from collections.abc import Awaitable, Callable, Sequence
from itertools import compress
from typing import Any, Final, NamedTuple, TypeVar

from labrpc.errors import Refused
from shardctrler.types import ShardId
from shardkv.common.limits import FRAME_BYTES_MAX, FRAME_OPERATIONS_MAX
from shardkv.common.types import Answer, Code
from shardkv.group.server.group import shards_with_epochs
from shardkv.protocol.kv import (
    FORMAT,
    KV,
    BadFrame,
    Status,
    decode_frame,
    decode_reply,
    encode_reply,
    pack,
    unpack,
)
from shardkv.protocol.reads import READ, decode_read, decode_read_reply, encode_read_reply

T = TypeVar("T")

_BAD_COMMAND: Final = Answer(Code.BAD_COMMAND)


class ValidOperations(NamedTuple):
    """A frame without its invalid operations."""

    method: str
    body: bytes
    is_valid: Sequence[bool]
    """One flag for each operation of the original frame."""
    epochs: Sequence[int]
    """The number of epochs in the reply for each operation, if the reply carries any."""

    def full_reply(self, body: bytes) -> bytes:
        """Turn the reply to this part into a reply to the original frame."""
        if self.method == READ:
            read = decode_read_reply(body)
            if read.status is not Status.ANSWERED:
                return body
            return encode_read_reply(read._replace(results=self._fill_invalid(read.results)))
        counts = list(zip(self.is_valid, self.epochs, strict=True))
        reply = decode_reply(body, sum([count for is_valid, count in counts if is_valid]))
        if reply.status is not Status.ANSWERED:
            return body
        remaining_epochs, epochs = iter(reply.epochs), []
        if reply.epochs:
            epochs = [
                next(remaining_epochs) if valid else 0
                for valid, count in counts
                for _ in range(count)
            ]
        results = self._fill_invalid(reply.results)
        return encode_reply(reply._replace(results=results, epochs=tuple(epochs)))

    def partial_reply(self, body: bytes) -> bytes:
        """Extract the reply to this part; the inverse of `full_reply`."""
        if self.method == READ:
            read = decode_read_reply(body)
            results = tuple(compress(read.results, self.is_valid))
            return encode_read_reply(read._replace(results=results))
        reply = decode_reply(body, sum(self.epochs))
        counts = zip(self.is_valid, self.epochs, strict=True)
        epochs = compress(reply.epochs, [valid for valid, count in counts for _ in range(count)])
        kept = tuple(compress(reply.results, self.is_valid))
        return encode_reply(reply._replace(results=kept, epochs=tuple(epochs)))

    def _fill_invalid(self, results: Sequence[T]) -> tuple[T | Answer, ...]:
        rest = iter(results)
        return tuple([next(rest) if is_valid else _BAD_COMMAND for is_valid in self.is_valid])


async def serve_valid_part(
    method: str, body: bytes, reason: str, handler: Callable[[bytes], Awaitable[bytes]]
) -> bytes:
    """Run the valid operations of a frame that failed to decode for the given reason.

    Raises:
        Refused: The frame is invalid as a whole, and nothing was applied.
    """
    part = valid_part(method, body)
    if part is None:
        raise Refused("INVALID_ARGUMENT", reason)
    return part.full_reply(await handler(part.body))


def valid_part(method: str, body: bytes) -> ValidOperations | None:
    """Remove a frame's invalid operations. Return None if all or none of them are valid."""
    if len(body) > FRAME_BYTES_MAX:
        return None
    at = 4 if method == READ else 2  # The position of the operations among the fields.
    try:
        fields = unpack(body, at + 1, count_max=5)
    except BadFrame:
        return None
    # Traces refer to positions in the original frame, so they are dropped.
    head, rows, wants_epochs = fields[:at], fields[at], fields[at + 1 : at + 2]
    if type(rows) is not list or len(rows) > FRAME_OPERATIONS_MAX:
        return None

    def frame_of(operations: list[Any]) -> bytes:
        return pack((FORMAT, *head, operations, *wants_epochs))

    epochs = [_epoch_count(method, frame_of([row])) for row in rows]
    valid = [row for row, count in zip(rows, epochs, strict=True) if count is not None]
    if not 0 < len(valid) < len(rows):
        return None
    is_valid = [count is not None for count in epochs]
    has_bad_command = any(type(r) is bytes for r, ok in zip(rows, is_valid, strict=True) if not ok)
    if wants_epochs == [True] and method != KV and has_bad_command:
        # The client expects an epoch for each shard of a transaction, and their number is unknown.
        # It splits a rejected frame and resends the parts.
        return None
    return ValidOperations(
        method, frame_of(valid), is_valid, [1 if n is None else n for n in epochs]
    )


def _epoch_count(method: str, body: bytes) -> int | None:
    """Return the number of epochs in the reply to a frame of one operation; None if invalid."""
    try:
        if method == READ:
            return len(decode_read(body).reads)
        return len(shards_with_epochs(decode_frame(body, method).operations, [ShardId(0)]))
    except BadFrame:
        return None
