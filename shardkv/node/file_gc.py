"""Garbage collection of the chunks of deleted, replaced and abandoned files.

`shardkv/recipes/files.py` defines the steps of writers (w1 to w4) and collectors (c1 to c5),
and explains why a crash after any step is safe. A group's leader runs c1 to c5 for the file records
in its shards. If there are none, it only scans its own rows periodically and sends no RPCs.

**Progress survives leader changes.** A leader may fail before a file is old enough to collect, so
the collection state is stored as the TTL of the file's record and timed by the shard's clock
(`shardkv/group/server/key_expiry.py`). The length of the TTL encodes the stage (`UNREFERENCED_MS`
or `EXPIRING_MS`), and its elapsed part gives the time spent in that stage. Both TTLs are about 10
years, because the record must remain to lead collectors to the chunks. Setting a TTL changes
neither the value nor the version, so it does not affect a writer at w4. At c4, a chunk that already
has a short TTL keeps it, so successive leaders make cumulative progress on a large file.

A leader may also fail before it has scanned all records, so each leader starts at a different
position.

**One file cannot starve the others.** The chunk count in a record comes from the writer and may be
arbitrarily large. Step c4 therefore pauses after `CHUNKS_PER_SCAN` chunks and resumes in the next
scan. That position is the only state in the leader's memory; a new leader starts the file again.
Resuming needs no new c3 while the record is unchanged since c2, because no head can refer to it any
more. A chunk that was counted as deleted stays deleted, because chunks are written only at w1.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from raft.disk.range_heads import first_rows
from shardctrler.types import ShardId
from shardkv.client.internals import internals_of
from shardkv.common.limits import MIB, TTL_SECONDS_MAX
from shardkv.common.types import Answer, KeyVersion
from shardkv.errors import ShardKVError, VersionMismatch
from shardkv.group.server.group import GroupServer
from shardkv.group.server.leader_task import LeaderTask
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, decode_row
from shardkv.protocol.files import RECORDS, Record, chunk_key, decode_record, record_key
from shardkv.store.async_store import AsyncStore

log = logging.getLogger("shardkv.files")

SCAN_INTERVAL_SECONDS: Final = 20.0
GRACE_SECONDS: Final = 60.0
"""How long an unreferenced record must remain unchanged before its file is collected."""
CHUNK_RETENTION_SECONDS: Final = 900.0
"""How long the chunks stay available to existing readers without being renewed."""
RETENTION_FACTOR: Final = 1.1
"""Safety factor for chunks that expire late, by several seconds after an election."""
PAUSE_SECONDS: Final = 0.01
"""Pause after each record. A complete scan has no deadline."""
SLOW_SEARCH_SECONDS: Final = 0.01
"""If scanning a shard takes longer than this, the collector pauses for the same time."""
RECORD_BATCH_SIZE: Final = 100
CHUNK_CONCURRENCY: Final = 8
"""Chunks processed concurrently. Reading their rows takes a few milliseconds."""
CHUNKS_PER_SCAN: Final = 8192
"""Maximum number of chunks of one file processed per scan, which corresponds to 4 GiB."""
UNREFERENCED_MS: Final = int(TTL_SECONDS_MAX * 1000)
"""The TTL that marks a record as not referenced by any file head."""
EXPIRING_MS: Final = UNREFERENCED_MS - 24 * 3600 * 1000
"""The TTL that marks a record whose chunks have all been given a TTL."""
_GOLDEN: Final = 0x9E3779B97F4A7C15
"""The golden ratio constant, whose multiples modulo 2^64 are spread as evenly as possible."""


class ScanPosition(NamedTuple):
    """The start position of a scan. Leaders of nearby terms get distant positions."""

    shard: ShardId
    key: bytes

    @classmethod
    def of(cls, term: int, nshards: int) -> "ScanPosition":
        """Return the start position for the leader of `term`."""
        turn = term * _GOLDEN % 2**64
        shard, rest = divmod(turn * nshards, 2**64)
        return cls(ShardId(shard), RECORDS + b"%016x" % rest)  # file IDs are random hex digits


class _DeleteProgress(NamedTuple):
    """The progress of step c4 for one file."""

    touched: KeyVersion
    """The record's version after step c2."""
    processed: int = 0
    """The number of chunks processed so far."""
    gone: int = 0
    """How many of those chunks no longer existed."""


async def _yield_to_clients(started: float) -> None:
    """Let the event loop run between two shards, and pause if the search since `started` was slow.

    Even an empty shard can be slow to search, because LevelDB steps over all deleted rows that
    follow it, such as those of a shard that has just moved away. A request needs several
    iterations of the loop, so it would wait for as many searches if there were no pause.
    """
    await asyncio.sleep(0)  # also makes uvloop update its cached time
    took = asyncio.get_running_loop().time() - started
    if took > SLOW_SEARCH_SECONDS:
        await asyncio.sleep(took)


class FileGarbageCollector:
    """Collects a group's unreferenced files while this replica is the leader.

    Args:
        store: Returns the client that the collector uses.
    """

    def __init__(self, server: GroupServer, store: Callable[[], AsyncStore]) -> None:
        self._server = server
        self._store = store
        self._unfinished: dict[str, _DeleteProgress] = {}
        self._task = LeaderTask(server.rsm, self._run, "garbage collection of deleted files failed")

    async def close(self) -> None:
        """Stop the collector. The replica may keep running."""
        await self._task.close()

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(SCAN_INTERVAL_SECONDS)
            await self.collect()

    async def collect(self) -> None:
        """Process every file record once."""
        loop = asyncio.get_running_loop()
        nshards = self._server.machine.nshards
        begin = ScanPosition.of(self._server.replica.core.term, nshards)
        unfinished, self._unfinished = self._unfinished, {}
        for turn in range(nshards + 1):  # the starting shard is scanned in two halves
            shard = ShardId((begin.shard + turn) % nshards)
            lo = begin.key if turn == 0 else None
            hi = begin.key if turn == nshards else None
            started = loop.time()
            for key, version, value in self._iter_records(shard, lo, hi):
                # A client can write anything under this prefix. An invalid record must not block
                # the others.
                file = key[len(RECORDS) :].decode(errors="replace")
                try:
                    record, progress = decode_record(value), unfinished.get(file)
                    if progress is not None and progress.touched == version:
                        await self._continue_delete(file, record.chunks, progress)
                    else:
                        await self._check_file(shard, file, version, record)
                except ShardKVError as error:  # retry in the next scan
                    log.debug("garbage collection of file %s postponed: %s", file, error)
                await asyncio.sleep(PAUSE_SECONDS)
                started = loop.time()
            if self._server.machine.serves(shard):
                await _yield_to_clients(started)

    def _iter_records(
        self, shard: ShardId, after: bytes | None, end: bytes | None
    ) -> Iterator[tuple[bytes, KeyVersion, bytes]]:
        """Yield a served shard's records with keys in `(after, end]`, in key order.

        Each batch of records is read from the current state.
        """
        while True:
            records = self._read_record_batch(shard, after)
            for after, version, value in records:
                if end is not None and after > end:
                    return
                yield after, version, value
            if not records:
                return

    def _read_record_batch(
        self, shard: ShardId, after: bytes | None
    ) -> list[tuple[bytes, KeyVersion, bytes]]:
        (span,) = self._server.machine.spans([shard], [after], RECORDS)
        if isinstance(span, Answer):
            return []
        rows = self._server.replica.store.reader.range(*span)
        found = []
        for key, data in first_rows(rows, RECORD_BATCH_SIZE, MIB, DATA_KEY_BYTES).rows:
            value, version = decode_row(key, data)
            assert value is not None, "a stored row always has a value"
            found.append((key, version, value))
        return found

    async def _check_file(
        self, shard: ShardId, file: str, version: KeyVersion, record: Record
    ) -> None:
        kv, key = self._store(), record_key(file)
        elapsed = self._server.key_expirer.elapsed_ttl(shard, key)
        retention_ms = CHUNK_RETENTION_SECONDS * RETENTION_FACTOR * 1000
        if elapsed and elapsed.ttl == EXPIRING_MS and elapsed.ms < retention_ms:
            return
        if await kv.files.names(record.key, file, None):  # c1
            if elapsed:  # it was marked as unreferenced before w4
                await internals_of(kv).set_ttls({key: version}, 0)
            return
        if not elapsed:
            await internals_of(kv).set_ttls({key: version}, UNREFERENCED_MS)
            return
        if elapsed.ms < GRACE_SECONDS * 1000:
            return
        try:  # c2
            touched = await kv.put(
                key, record.encode(), ttl=UNREFERENCED_MS / 1000, if_version=version
            )
        except VersionMismatch:
            return
        if await kv.files.names(record.key, file, None):  # c3
            return
        await self._continue_delete(file, record.chunks, _DeleteProgress(touched))

    async def _continue_delete(self, file: str, chunks: int, progress: _DeleteProgress) -> None:
        """Run step c4 for the next chunks, and step c5 after the last one."""
        kv, key = self._store(), record_key(file)
        self._unfinished[file] = progress  # an error loses only this scan's progress
        numbers = range(progress.processed, chunks)[:CHUNKS_PER_SCAN]
        gone = progress.gone + await self._expire_chunks(file, numbers)
        if numbers.stop < chunks:
            self._unfinished[file] = _DeleteProgress(progress.touched, numbers.stop, gone)
            return
        del self._unfinished[file]
        if gone >= chunks:  # c5
            await kv.delete(key, if_version=progress.touched)
            log.info("finished deleting the %d chunks of file %s", chunks, file)
        else:
            await internals_of(kv).set_ttls({key: progress.touched}, EXPIRING_MS)

    async def _expire_chunks(self, file: str, numbers: range) -> int:
        """Set a TTL on the chunks that would last longer, and return how many are gone."""
        kv = self._store()
        gone = 0
        ms = int(CHUNK_RETENTION_SECONDS * 1000)
        for at in range(0, len(numbers), CHUNK_CONCURRENCY):
            keys = [chunk_key(file, number) for number in numbers[at : at + CHUNK_CONCURRENCY]]
            ttl_results = await asyncio.gather(*[internals_of(kv).get_ttl(key) for key in keys])
            gone += len([ttl_result for ttl_result in ttl_results if not ttl_result.version])
            lasting = {
                key: KeyVersion(0)
                for key, ttl_result in zip(keys, ttl_results, strict=True)
                if ttl_result.version and (ttl_result.left_ms is None or ttl_result.left_ms > ms)
            }
            if lasting:
                gone += len(await internals_of(kv).set_ttls(lasting, ms))
        return gone
