"""Lookup of the file that a chunk belongs to, for authorizing chunk reads by restricted users.

A chunk's key contains only the file ID. The file's name is in its *record*, which may be in any
shard (`shardkv/protocol/files.py`). The record exists from before the file is visible until its
last chunk is deleted, and only a user who may write the file can replace it. A node can therefore
read it once and cache the name.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from shardkv.client.engine.operations import Operations
from shardkv.client.engine.row_reads import read_row
from shardkv.errors import FileDamaged, ShardKVError
from shardkv.protocol.files import decode_record, record_key_of
from shardkv.util.singleflight import SingleFlight

LOOKUP_SECONDS: Final = 0.5
"""Timeout of a lookup. A frame waits for it, and the client expects a response within 1 second."""
LOOKUPS_MAX: Final = 64
"""Maximum number of records read per frame. Reads of other files' chunks are retried."""
CACHED_MAX: Final = 4_096
NO_FILE: Final = b""
"""Returned instead of a name if there is no record, so that no file head refers to the chunk."""


class ChunkOwners:
    """A node's cache of the file name for each chunk.

    Args:
        engine: Returns the engine that reads the records.
    """

    def __init__(self, engine: Callable[[], Operations]) -> None:
        self._engine = engine
        self._cache: dict[bytes, bytes] = {}  # record key -> file name
        self._lookups: SingleFlight[bytes, bytes | None] = SingleFlight()

    async def lookup(self, chunks: Iterable[bytes]) -> list[bytes | None]:
        """Return the key of each chunk's file, `NO_FILE`, or None if the lookup failed."""
        records = [record_key_of(chunk) for chunk in chunks]
        names = {record: self._cache.get(record) for record in records}
        unknown = [record for record in names if not names[record]][:LOOKUPS_MAX]
        reading = [self._lookups.call(key, partial(self._read_record, key)) for key in unknown]
        names.update(zip(unknown, await asyncio.gather(*reading), strict=True))
        return [names[record] for record in records]

    async def _read_record(self, record: bytes) -> bytes | None:
        try:
            value = (await read_row(self._engine(), record, LOOKUP_SECONDS)).value
            if value is None:
                return NO_FILE
            name = decode_record(value).key
        except FileDamaged:
            return NO_FILE
        except ShardKVError:
            return None
        if len(self._cache) >= CACHED_MAX:
            self._cache.clear()
        self._cache[record] = name
        return name
