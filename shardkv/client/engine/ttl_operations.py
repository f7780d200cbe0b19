"""The pending operations that read, renew or change TTLs. They need an engine that sends `KV_TXN`.

A write that sets a TTL is a transaction instead.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from labrpc.calls import CONTROL, NORMAL
from shardkv.client.engine.operation import Pending
from shardkv.common.types import Answer, KeyVersion
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Op, RenewTtls
from shardkv.protocol.kv import GetTtl, GetWithTtl


class GetTtlPending(Pending):
    """A query for a key's remaining TTL."""

    __slots__ = ()

    def to_wire(self) -> Any:
        assert self.key is not None
        return GetTtl(self.key)


class GetWithTtlPending(Pending):
    """A query for a key's value and remaining TTL."""

    __slots__ = ()

    def to_wire(self) -> Any:
        assert self.key is not None
        # This has half the cost of the constructor.
        return tuple.__new__(GetWithTtl, (self.key, True, True))


class RenewalPending(Pending):
    """A renewal of keys in one shard. It is idempotent, so it needs no sequence number."""

    __slots__ = ("keys",)

    def __init__(self, future: "asyncio.Future[Any]", keys: Mapping[bytes, KeyVersion]) -> None:
        super().__init__(future, next(iter(keys)))
        self.priority = CONTROL
        self.keys = tuple(keys.items())
        self.size += sum([len(key) + 16 for key in keys])

    @property
    def name(self) -> str:
        return "renew" if self.op is None else "expire"

    def to_wire(self) -> bytes:
        return encode(RenewTtls(self.shard, self.keys))

    def parse_result(self, answer: Answer) -> Sequence[bytes]:
        return [self.keys[at][0] for at in answer.details]


class SetTtlPending(RenewalPending):
    """A TTL change for keys in one shard, which is deduplicated like a write.

    A `ttl_ms` of 0 removes the TTL, and None restarts the existing TTL.
    """

    __slots__ = ("ttl_ms",)

    def __init__(
        self, future: "asyncio.Future[Any]", keys: Mapping[bytes, KeyVersion], ttl_ms: int | None
    ) -> None:
        super().__init__(future, keys)
        self.priority = NORMAL
        self.op = Op.PUT
        self.ttl_ms = ttl_ms

    def to_wire(self) -> bytes:
        shard, session, seq, floor = self.numbers()
        ttls = (self.ttl_ms,) * len(self.keys)
        return encode(RenewTtls(shard, self.keys, ttls, session, seq, floor))
