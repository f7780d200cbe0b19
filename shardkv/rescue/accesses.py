"""Which keys a logged command writes, and what its outcome depends on."""

from collections.abc import Iterator
from typing import NamedTuple

from shardctrler.types import ShardId
from shardkv.protocol.commands import (
    KEEP_TTL_MS,
    Addition,
    BatchWrite,
    Check,
    CheckKind,
    Command,
    Op,
    RangeState,
    parts_of,
)
from shardkv.protocol.range_checks import span_of
from shardkv.protocol.wide_checks import shards_in, wide_shards


class Access(NamedTuple):
    """One check or write of a command."""

    shard: ShardId
    key: bytes
    is_write: bool
    is_delete: bool = False
    needs_value: bool = False
    needs_version: bool = False
    """Whether it matters which version the key has, or that it has none."""
    compares_version: bool = False
    """Whether it names a version other than 0."""
    end: bytes | None = None
    """For a range check, the upper bound. `key` is then the lower one."""
    keys: int = 0
    """For a range check, the number of keys that it expects."""
    value: bytes | None = b""
    """The value of a put, or None for an append."""

    @property
    def is_blind_put(self) -> bool:
        """Whether the new version comes from the shard's counter instead of the key's row."""
        return self.is_write and not (self.is_delete or self.needs_value or self.needs_version)


def accesses_of(command: Command) -> Iterator[Access]:
    """Yield the checks and writes that name their keys. A range delete, for example, has none."""
    for shard, checks, writes in parts_of(command):
        for check in checks:
            covered = shards_in(wide_shards([check])) or (shard,)
            yield from (_check(each, check) for each in covered)
        yield from (_write(shard, write) for write in writes)


def _check(shard: ShardId, check: Check) -> Access:
    if isinstance(state := check.operand, RangeState):
        lo, hi = span_of(check.key, state.start, state.end)
        return Access(shard, lo, False, end=hi, keys=state.keys)
    if check.kind is CheckKind.VERSION:
        compares = bool(check.operand)
        return Access(shard, check.key, False, needs_version=True, compares_version=compares)
    return Access(shard, check.key, False, needs_value=True)


def _write(shard: ShardId, write: BatchWrite | Addition) -> Access:
    op, value = (None, b"") if isinstance(write, Addition) else (write.op, write.value)
    return Access(
        shard,
        write.key,
        is_write=True,
        is_delete=op is Op.DELETE,
        needs_value=op in (None, Op.APPEND),
        needs_version=write.if_version is not None or write.ttl_ms == KEEP_TTL_MS,
        compares_version=bool(write.if_version),
        value=None if op is Op.APPEND else value,
    )
