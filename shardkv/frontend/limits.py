"""Limits on the long-running requests of the HTTP and gRPC APIs, which each have their own."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from shardkv.errors import Overloaded
from shardkv.recipes.files import FileOpening, FileWriter

STREAMS_MAX: Final = 64
"""Maximum number of concurrent downloads and, separately, of watches."""
UPLOADS_MAX: Final = 64
"""Maximum number of concurrent uploads per node. Further uploads wait for a slot."""
CHUNKS_MAX: Final = 72
"""Maximum number of chunks in flight across all uploads, at 0.5 MiB each."""
CHUNKS_PER_UPLOAD: Final = 6


class ConcurrencyLimit:
    """Counts the requests of one kind, and rejects those beyond `limit`. Use it with `with`.

    Args:
        what: The plural name of the requests, for the error message.
    """

    def __init__(self, limit: int, what: str) -> None:
        self.count = 0
        self._limit = limit
        self._what = what

    def __enter__(self) -> None:
        if self.count >= self._limit:
            raise Overloaded(f"this node is at its limit of {self._limit} concurrent {self._what}")
        self.count += 1

    def __exit__(self, *_: object) -> None:
        self.count -= 1


class UploadSlots:
    """The uploads in progress on a node.

    Clients may be slow or pause, so there are many slots. Memory is still bounded: each upload
    buffers up to 0.5 MiB, and the more uploads there are, the fewer chunks each may have in flight.
    """

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(UPLOADS_MAX)
        self._files: dict[FileWriter, None] = {}

    @asynccontextmanager
    async def acquire(self, opening: FileOpening[FileWriter]) -> AsyncIterator[FileWriter]:
        """Wait for a free slot, then open the file for writing."""
        async with self._slots, opening as out:
            self._files[out] = None
            self._divide_chunk_budget()
            try:
                yield out
            finally:
                del self._files[out]
                self._divide_chunk_budget()

    def _divide_chunk_budget(self) -> None:
        each = CHUNKS_MAX // max(len(self._files), 1)
        for out in self._files:
            out.pace.limit = min(max(each, 1), CHUNKS_PER_UPLOAD)


class StreamLimits:
    """The limits that all callers of one API share."""

    def __init__(self) -> None:
        self.uploads = UploadSlots()
        self.downloads = ConcurrencyLimit(STREAMS_MAX, "downloads")
        self.watches = ConcurrencyLimit(STREAMS_MAX, "watches")
