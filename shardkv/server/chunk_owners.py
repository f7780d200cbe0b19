"""Says which file a chunk is of, so that a limited user reads it only with a right to that file.

The chunk's key has only the file's id. Its name stands in the *record*, which lies in some other
shard (`shardkv/protocol/files.py`). The record is there before the file is seen, and until its last
chunk is gone. Only who may write that file replaces it. So a node reads it once.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from shardkv.client.clerk import Clerk
from shardkv.errors import ShardKVError
from shardkv.file_errors import FileDamaged
from shardkv.protocol.files import decode_record, record_key_of
from shardkv.util.singleflight import SingleFlight

ASK_SECONDS: Final = 0.5
"""A frame waits for the answer, and its client counts on one within a second."""
ASKED_MAX: Final = 64
"""Records that are read for one frame; the chunks of others are asked for again."""
KNOWN_MAX: Final = 4_096
NO_FILE: Final = b""
"""In the place of a name: there is no record, so no head names this chunk."""


class ChunkOwners:
    """Of one node.

    Args:
        clerk: The node's client for this.
    """

    def __init__(self, clerk: Callable[[], Clerk]) -> None:
        self._clerk = clerk
        self._known: dict[bytes, bytes] = {}  # by the key of the record
        self._asking: SingleFlight[bytes, bytes | None] = SingleFlight()

    async def of(self, chunks: Iterable[bytes]) -> list[bytes | None]:
        """The key of each one's file, or `NO_FILE`; None: nobody says in time."""
        records = [record_key_of(chunk) for chunk in chunks]
        names = {record: self._known.get(record) for record in records}
        asked = [record for record in names if not names[record]][:ASKED_MAX]
        reading = [self._asking.call(record, partial(self._read, record)) for record in asked]
        names.update(zip(asked, await asyncio.gather(*reading), strict=True))
        return [names[record] for record in records]

    async def _read(self, record: bytes) -> bytes | None:
        try:
            value = (await self._clerk().row_of(record, ASK_SECONDS)).value
            if value is None:
                return NO_FILE
            name = decode_record(value).key
        except FileDamaged:
            return NO_FILE
        except ShardKVError:
            return None
        if len(self._known) >= KNOWN_MAX:
            self._known.clear()
        self._known[record] = name
        return name
