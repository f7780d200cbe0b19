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

    __slots__ = ("end", "held_up", "keys_max", "prefix", "start", "target")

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
        self.held_up = False  # Whether the group's feature level was too low for the last attempt.
        self.size += len(start) + len(end or b"")

    def place(self, routing: Routing) -> ShardId:
        return self.target

    def outcome(self, answer: Answer) -> StepResult:
        return decode_step(answer.facts)

    def wire(self) -> bytes:
        session = self.session
        assert session is not None, "a write must have a sequence number"
        number = (self.shard, session.number, self.seq, session.floor)
        return encode(DeleteRange(*number, self.prefix, self.start, self.end, self.keys_max))
