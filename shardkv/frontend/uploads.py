"""Concurrency and memory limits for file uploads over HTTP and gRPC.

Clients may be slow or pause, so there are many upload slots. Memory is still bounded: each upload
buffers up to 0.5 MiB, and the more uploads there are, the fewer chunks each may have in flight.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from shardkv.recipes.files import FileOpening, FileWriter

UPLOADS_MAX: Final = 64
"""Maximum number of concurrent uploads per node. Further uploads wait for a slot."""
CHUNKS_MAX: Final = 72
"""Maximum number of chunks in flight across all uploads, at 0.5 MiB each."""
CHUNKS_PER_UPLOAD: Final = 6


class UploadSlots:
    """The uploads in progress on a node."""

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
