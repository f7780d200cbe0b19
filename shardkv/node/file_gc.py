"""The leader of a group ends what nobody can read any more of files of any size.

`shardkv/client/recipes/files.py` has the order of all steps, and why each may be the last one. Here
are c1 to c5, for the records that lie in this group's shards. While there are none this is a look
at its own rows now and then, and nobody is asked.

**A leader keeps nothing in mind**, since it may fall before a file is old enough. How far a file
has come, and since when, is the *life* of its record, so it is told by the shard's clock
(`shardkv/server/key_expiry.py`). Its ttl says which it is (`NOTICED_MS`, `ENDING_MS`), and what has
passed of it how long ago. Both are ten years: the record is to lead cleaners to the chunks, and not
to end. To give a key a life changes neither its value nor its version: a writer at w4 notices
nothing. A chunk that has a short ttl keeps it at c4. So leaders that fall in the middle of a long
file get on with it together.

A leader may also fall before it has looked at all records. So each one begins elsewhere.

**No file holds up the others.** A writer says how many chunks its file has, and may say anything.
So c4 goes on at the next look after `CHUNKS_A_LOOK`. Only for that a leader notes where it was; the
next one begins again. To go on needs no new c3 while the record is as c2 left it: no head can come
to name it. A chunk that was counted as gone stays so, since chunks are written only at w1.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from raft.disk.range_heads import first_rows
from shardctrler.types import ShardId
from shardkv.client.clerk import Clerk
from shardkv.errors import ShardKVError, VersionMismatch
from shardkv.limits import MIB, TTL_SECONDS_MAX
from shardkv.protocol.files import RECORDS, Record, chunk_key, decode_record, record_key
from shardkv.server.group import GroupServer
from shardkv.server.leader_task import LeaderTask
from shardkv.statemachine.rows import DATA_KEY_BYTES, decode_row
from shardkv.types import Answer, Version

log = logging.getLogger("shardkv.files")

LOOK_SECONDS: Final = 20.0
PATIENCE_SECONDS: Final = 60.0
"""How long a record that no head names is left alone while nobody touches it."""
KEPT_SECONDS: Final = 900.0
"""How long old readers can go on without a word."""
SLACK: Final = 1.1
"""Chunks end a little late, and after an election some seconds."""
PAUSE_SECONDS: Final = 0.01
"""After each record: to look at all takes what it takes."""
SLOW_SEARCH_SECONDS: Final = 0.01
"""If searching a shard takes longer than this, the cleaner pauses for as long again."""
RECORDS_AT_ONCE: Final = 100
CHUNKS_AT_ONCE: Final = 8
"""Their rows are read for this: some milliseconds."""
CHUNKS_A_LOOK: Final = 8192
"""Of one file: 4 GiB."""
NOTICED_MS: Final = int(TTL_SECONDS_MAX * 1000)
"""The ttl of a record that no head names."""
ENDING_MS: Final = NOTICED_MS - 24 * 3600 * 1000
"""The ttl of a record whose chunks all had one when it was given."""
_GOLDEN: Final = 0x9E3779B97F4A7C15
"""Its multiples, as fractions of 2^64, lie as far from each other as can be."""


class ScanPosition(NamedTuple):
    """Where a look at all records begins: no two leaders of a few have one close to another's."""

    shard: ShardId
    key: bytes

    @classmethod
    def of(cls, term: int, nshards: int) -> "ScanPosition":
        """That of the leader of a term."""
        turn = term * _GOLDEN % 2**64
        shard, rest = divmod(turn * nshards, 2**64)
        return cls(ShardId(shard), RECORDS + b"%016x" % rest)  # the ids of files are random digits


class _DeleteProgress(NamedTuple):
    """How far c4 has come with a file."""

    touched: Version
    """Of the record, since c2."""
    looked: int = 0
    """At so many chunks, ..."""
    gone: int = 0
    """... of which these were not there."""


async def _yield_to_clients(begun: float) -> None:
    """Let the event loop run between two shards, and pause if the search since `begun` was slow.

    Even an empty shard can be slow to search, because LevelDB steps over all deleted rows that
    follow it, such as those of a shard that has just moved away. A request needs several
    iterations of the loop, so it would wait for as many searches if there were no pause.
    """
    await asyncio.sleep(0)  # also makes uvloop update its cached time
    took = asyncio.get_running_loop().time() - begun
    if took > SLOW_SEARCH_SECONDS:
        await asyncio.sleep(took)


class FileGarbageCollector:
    """Done for one group by the replica that leads it.

    Args:
        clerk: The node's client for this.
    """

    def __init__(self, server: GroupServer, clerk: Callable[[], Clerk]) -> None:
        self._server = server
        self._clerk = clerk
        self.ended = 0
        """Files whose last chunk is gone, since the node started."""
        self._unfinished: dict[str, _DeleteProgress] = {}
        self._task = LeaderTask(
            server.rsm, self._go_round, "garbage collection of deleted files failed"
        )

    async def close(self) -> None:
        """End it; the replica may go on."""
        await self._task.close()

    async def _go_round(self) -> None:
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            await self.clean()

    async def clean(self) -> None:
        """Look at each record once."""
        loop = asyncio.get_running_loop()
        nshards = self._server.machine.nshards
        begin = ScanPosition.of(self._server.replica.core.term, nshards)
        unfinished, self._unfinished = self._unfinished, {}
        for turn in range(nshards + 1):  # the first shard comes in two halves
            shard = ShardId((begin.shard + turn) % nshards)
            lo = begin.key if turn == 0 else None
            hi = begin.key if turn == nshards else None
            begun = loop.time()
            for key, version, value in self._records(shard, lo, hi):
                # Anybody can write such a key: one that is no record holds up no other.
                file = key[len(RECORDS) :].decode(errors="replace")
                try:
                    record, ending = decode_record(value), unfinished.get(file)
                    if ending is not None and ending.touched == version:
                        await self._end(file, record.chunks, ending)
                    else:
                        await self._judge(shard, file, version, record)
                except ShardKVError as error:  # next time
                    log.debug("garbage collection of file %s postponed: %s", file, error)
                await asyncio.sleep(PAUSE_SECONDS)
                begun = loop.time()
            if self._server.machine.serves(shard):
                await _yield_to_clients(begun)

    def _records(
        self, shard: ShardId, after: bytes | None, end: bytes | None
    ) -> Iterator[tuple[bytes, Version, bytes]]:
        """The records of a shard while it is served here, in the order of their keys: those behind
        one key, up to another. Each time that some were taken the rows are read anew."""
        while True:
            some = self._some_records(shard, after)
            for after, version, value in some:
                if end is not None and after > end:
                    return
                yield after, version, value
            if not some:
                return

    def _some_records(
        self, shard: ShardId, after: bytes | None
    ) -> list[tuple[bytes, Version, bytes]]:
        (span,) = self._server.machine.spans([shard], [after], RECORDS)
        if isinstance(span, Answer):
            return []
        rows = self._server.replica.store.reader.range(*span)
        found = []
        for key, data in first_rows(rows, RECORDS_AT_ONCE, MIB, DATA_KEY_BYTES).rows:
            value, version = decode_row(key, data)
            assert value is not None, "a stored row always has a value"
            found.append((key, version, value))
        return found

    async def _judge(self, shard: ShardId, file: str, version: Version, record: Record) -> None:
        clerk, key = self._clerk(), record_key(file)
        passed = self._server.keeper.passed(shard, key)
        if passed and passed.ttl == ENDING_MS and passed.ms < KEPT_SECONDS * SLACK * 1000:
            return
        if await clerk.files.names(record.key, file, None):  # c1
            if passed:  # it was noticed before w4
                await clerk.give_life({key: version}, 0)
            return
        if not passed:
            await clerk.give_life({key: version}, NOTICED_MS)
            return
        if passed.ms < PATIENCE_SECONDS * 1000:
            return
        try:  # c2
            touched = await clerk.put(
                key, record.encode(), ttl=NOTICED_MS / 1000, if_version=version
            )
        except VersionMismatch:
            return
        if await clerk.files.names(record.key, file, None):  # c3
            return
        await self._end(file, record.chunks, _DeleteProgress(touched))

    async def _end(self, file: str, chunks: int, ending: _DeleteProgress) -> None:
        """c4 for the next chunks, and behind the last one c5."""
        clerk, key = self._clerk(), record_key(file)
        self._unfinished[file] = ending  # an error loses only this look's work
        numbers = range(ending.looked, chunks)[:CHUNKS_A_LOOK]
        gone = ending.gone + await self._shorten(file, numbers)
        if numbers.stop < chunks:
            self._unfinished[file] = _DeleteProgress(ending.touched, numbers.stop, gone)
            return
        del self._unfinished[file]
        if gone >= chunks:  # c5
            await clerk.delete(key, if_version=ending.touched)
            self.ended += 1
            log.info("finished deleting the %d chunks of file %s", chunks, file)
        else:
            await clerk.give_life({key: ending.touched}, ENDING_MS)

    async def _shorten(self, file: str, numbers: range) -> int:
        """Give a ttl to those chunks that would be there for longer. Returns how many are gone."""
        clerk, gone, ms = self._clerk(), 0, int(KEPT_SECONDS * 1000)
        for at in range(0, len(numbers), CHUNKS_AT_ONCE):
            keys = [chunk_key(file, number) for number in numbers[at : at + CHUNKS_AT_ONCE]]
            lives = await asyncio.gather(*[clerk.life(key) for key in keys])
            gone += len([life for life in lives if not life.version])
            stay = {
                key: Version(0)
                for key, life in zip(keys, lives, strict=True)
                if life.version and (life.left_ms is None or life.left_ms > ms)
            }
            if stay:
                gone += len(await clerk.give_life(stay, ms))
        return gone
