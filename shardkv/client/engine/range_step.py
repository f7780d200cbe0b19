"""The pending operation for one step of a range delete (`shardkv/client/range_delete.py`)."""

import asyncio
from typing import Any

from shardctrler.types import ShardId
from shardkv.client.engine.operation import Pending
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import DeleteRange, Op
from shardkv.protocol.range_delete_codec import StepResult, decode_step
from shardkv.routing import Routing
from shardkv.types import Answer


class StepPending(Pending):
    """One `DeleteRange` command. Its future resolves to a `StepResult`."""

    __slots__ = ("end", "is_too_early", "keys_max", "prefix", "start", "target")

    def __init__(
        self,
        future: "asyncio.Future[Any]",
        shard: ShardId,
        prefix: bytes,
        start: bytes,
        end: bytes | None,
        keys_max: int,
    ) -> None:
        super().__init__(future, prefix, Op.DELETE)
        self.target, self.keys_max = shard, keys_max
        self.prefix, self.start, self.end = prefix, start, end
        self.is_too_early = False  # Whether the last attempt found the feature level too low.
        self.size += len(start) + len(end or b"")

    def locate_shard(self, routing: Routing) -> ShardId:
        return self.target

    def parse_result(self, answer: Answer) -> StepResult:
        return decode_step(answer.facts)

    def to_wire(self) -> bytes:
        session = self.session
        assert session is not None, "a write must have a sequence number"
        number = (self.shard, session.number, self.seq, session.floor)
        return encode(DeleteRange(*number, self.prefix, self.start, self.end, self.keys_max))
