"""A fake store whose members serve, reject or ignore reads as the test chooses."""

import asyncio

from labrpc.errors import Unknown, Unreachable
from labrpc.transport import Address
from shardkv.common.types import Answer
from shardkv.protocol.kv import Status
from shardkv.protocol.reads import (
    READ,
    ReadRejection,
    ReadReply,
    ServedRow,
    decode_read,
    encode_read_reply,
)
from tests.support.fake_store import HOP_SECONDS, FakeStore

KEY = b"key"


class ReadServingStore(FakeStore):
    """Members answer reads with their entry in `refusals`, or else from the group's state
    machine."""

    def __init__(self) -> None:
        super().__init__()
        self.refusals: dict[str, ReadRejection] = {}
        self.dead: set[str] = set()
        self.silent: set[str] = set()

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        await asyncio.sleep(HOP_SECONDS)
        if to in self.dead:
            raise Unreachable("no connection")
        if to in self.silent:
            await asyncio.sleep(timeout)
            raise Unknown("no answer in time")
        if method != READ:
            return await super().call(to, method, body, timeout=timeout)
        frame = decode_read(body)
        group = self.groups[frame.gid]
        results: list[ServedRow | Answer | ReadRejection] = []
        for question in frame.reads:
            row = group.machine.get(group.rows, self.routing(question.key), question.key)
            served = row if isinstance(row, Answer) else ServedRow(row, 1)
            results.append(self.refusals.get(to, served))
        return encode_read_reply(
            ReadReply(Status.ANSWERED, group.machine.config_number, 1, tuple(results))
        )
