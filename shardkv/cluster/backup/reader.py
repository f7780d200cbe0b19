"""Read a backup's keys as an export reads a store's, without a cluster (`export --from`)."""

import asyncio
import heapq
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from random import Random
from typing import Final, NamedTuple, Self, cast

from raft.ports import Reader
from shardkv.client.stores import RecipeStore
from shardkv.cluster.backup import files
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.cluster.backup.snapshot_file import SnapshotFile
from shardkv.common.routing import SlotRouting
from shardkv.common.types import ABSENT, Row, RowWithTtl
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import (
    DATA,
    DATA_KEY_BYTES,
    RECORDS,
    after_prefix,
    decode_record,
    decode_row,
    generation_prefix,
    record_shard,
)
from shardkv.group.statemachine.ttl import TtlTable
from shardkv.protocol.files import HIDDEN, HIDDEN_END
from shardkv.protocol.internal_keys import RowKind, verdict_on
from shardkv.protocol.kv import TtlResult
from shardkv.protocol.lists import KnownTtlRow, ListEntry
from shardkv.protocol.redis_segments import is_head_of
from shardkv.recipes.files import Files

SEGMENTS_PROBED: Final = 4
"""How many rows below a possible home are examined, as in `shardkv/client/user_keys.py`."""


class _Shard(NamedTuple):
    rows: Reader
    prefix: bytes
    ttls: TtlTable

    def get(self, key: bytes) -> Row:
        row_key = self.prefix + DATA + key
        row = self.rows.get(row_key)
        return ABSENT if row is None else decode_row(row_key, row)

    def ttl_ms(self, key: bytes, version: int) -> int | None:
        entry = self.ttls.lookup(self.rows, key, version) if self.ttls.has_clock else None
        return None if entry is None else max(entry.due - self.ttls.time, 0)

    def scan(self, prefix: bytes) -> Iterator[ListEntry]:
        """Yield the keys with this prefix. Those of file chunks appear only if it names them."""
        data = self.prefix + DATA
        bounds = [data + prefix, self.prefix + after_prefix(DATA + prefix)]
        if HIDDEN.startswith(prefix) and prefix != HIDDEN:
            bounds[1:1] = data + HIDDEN, data + HIDDEN_END
        # Lookups would thrash the file's cache, because the scans of all shards are interleaved.
        ttl = next(ttls := self.ttls.scan(self.rows, prefix), None)
        for lo, hi in zip(bounds[::2], bounds[1::2], strict=True):
            for row_key, row in self.rows.range(lo, hi):
                key, (value, version) = row_key[DATA_KEY_BYTES:], decode_row(row_key, row)
                entry = KnownTtlRow(key, version, value)
                while ttl and ttl[0] < key:
                    ttl = next(ttls, None)
                if ttl and ttl[:2] == (key, version):
                    entry.ttl = ttl[2] / 1000
                yield entry


class BackupReader:
    """The `FileSource` of a backup. Creating it verifies the hashes of the files that it reads.

    Args:
        now_ms: The wall clock, up to which TTLs count down. With 0, they stand still.

    Raises:
        BackupDamaged: The backup is damaged or incomplete.
    """

    def __init__(self, directory: Path, now_ms: int = 0) -> None:
        self.manifest = files.read_manifest(directory)
        self._shard_of = SlotRouting(self.manifest.nshards)
        with ExitStack() as stack:
            found = [
                shard
                for group in self.manifest.groups[1:]
                for shard in _served_shards(stack.enter_context(SnapshotFile(directory, group)))
            ]
            if sorted(number for number, _ in found) != [*range(self.manifest.nshards)]:
                raise BackupDamaged("the backup does not contain every shard exactly once")
            self._shards = dict(found)
            for ttls in (shard.ttls for shard in self._shards.values() if shard.ttls.wall):
                ttls.time += max(now_ms - ttls.wall, 0)
            self._open_files = stack.pop_all()
        # Reading a file that is never replaced needs only `read_row` and its variants.
        self.files = Files(cast(RecipeStore, self), lambda: 0, Random(0))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._open_files.close()

    @property
    def _internals(self) -> Self:
        """This reader, which also implements the internal reads of a client."""
        return self

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def _shard(self, key: bytes) -> _Shard:
        return self._shards[self._shard_of(key)]

    def _scan(self, prefix: bytes) -> Iterator[ListEntry]:
        return heapq.merge(*[shard.scan(prefix) for shard in self._shards.values()])

    async def read_row(self, key: bytes, timeout: float | None = None) -> Row:
        return self._shard(key).get(key)

    read_in_scope = read_stale_row = read_row

    async def get_ttl(self, key: bytes) -> TtlResult:
        version = self._shard(key).get(key).version
        return TtlResult(version, self._shard(key).ttl_ms(key, version))

    async def read_with_ttl(self, key: bytes) -> RowWithTtl:
        value, version = self._shard(key).get(key)
        ms = self._shard(key).ttl_ms(key, version)
        return RowWithTtl(value, version, None if ms is None else ms / 1000)

    async def list_for_export(self, prefix: bytes) -> AsyncIterator[ListEntry]:
        for row in self._scan(prefix):
            yield row

    async def accepts_hinted_writes(self, prefix: bytes) -> bool:
        return False

    async def list(self, prefix: bytes, *, values: bool) -> AsyncIterator[ListEntry]:
        """Yield the keys with this prefix, except internal rows."""
        for row in self._scan(prefix):
            if not await self.is_internal(row.key, row.value or b""):
                yield row if values else row._replace(value=None)

    async def is_internal(self, key: bytes, value: bytes) -> bool:
        verdict = verdict_on(key, value)
        if verdict is RowKind.UNDECIDED:
            verdict = verdict_on(key, value, (await self.get_ttl(key)).left_ms is not None)
        if verdict is not RowKind.UNDECIDED:
            return verdict is RowKind.INTERNAL
        # The key has the form of a home. Only a head or a segment proves that it is one.
        if value and is_head_of(self._shard(value).get(value).value, key):
            return True
        below = islice(self._scan(key + b"/"), SEGMENTS_PROBED)
        return any(verdict_on(row.key, row.value) is RowKind.INTERNAL for row in below)


def _served_shards(rows: Reader) -> Iterator[tuple[int, _Shard]]:
    for key, row in rows.range(*RECORDS):
        shard, record = record_shard(key), decode_record(key, row)
        if record.phase is Phase.SERVING:
            prefix = generation_prefix(shard, record.generation)
            ttls = TtlTable(prefix, prefix + DATA)
            ttls.load(rows)
            yield shard, _Shard(rows, prefix, ttls)
