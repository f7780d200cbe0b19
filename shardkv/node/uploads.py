"""Places for the files that clients send to a node, by HTTP or by gRPC.

A client may be slow, or pause, so there are many places. What they cost is bounded all the same: a
file has up to half a MiB that is not sent yet, and the more files there are the fewer chunks each
has on their way.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from shardkv.client.recipes.files import FileWriter, Opening

UPLOADS_MAX: Final = 64
"""Files that a node takes at a time; others wait for their turn."""
CHUNKS_MAX: Final = 72
"""Of all files on their way at a time, half a MiB each."""
CHUNKS_EACH: Final = 6


class UploadSlots:
    """The files that are being sent."""

    def __init__(self) -> None:
        self._places = asyncio.Semaphore(UPLOADS_MAX)
        self._files: dict[FileWriter, None] = {}

    @asynccontextmanager
    async def place(self, opening: Opening[FileWriter]) -> AsyncIterator[FileWriter]:
        """Wait for a place, then open a file to write it there."""
        async with self._places, opening as out:
            self._files[out] = None
            self._share()
            try:
                yield out
            finally:
                del self._files[out]
                self._share()

    def _share(self) -> None:
        each = CHUNKS_MAX // max(len(self._files), 1)
        for out in self._files:
            out.pace.most = min(max(each, 1), CHUNKS_EACH)
