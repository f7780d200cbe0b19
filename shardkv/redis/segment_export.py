"""Adds the segments of large collections to an export.

The keys of the segments do not start with the collection's key, and writers replace segments while
an export runs. A plain listing would therefore give a head without the segments that it refers to.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from shardkv.client.clerk import Clerk
from shardkv.errors import Unavailable
from shardkv.protocol.lists import Listed
from shardkv.redis.data.segments import parse_segment_key, segment_key
from shardkv.redis.data.values import decode_value, is_segmented
from shardkv.redis.segment_gc import Branches, reachable
from shardkv.util.text import quoted

ATTEMPTS: Final = 100
"""How often a head is reread because writers have replaced some of its segments."""
READ_AT_ONCE: Final = 32


class SegmentExporter:
    """Completes the listed rows of one export."""

    def __init__(self, kv: Clerk) -> None:
        self._kv = kv
        self._homes: set[bytes] = set()

    async def complete(self, row: Listed) -> AsyncIterator[Listed]:
        """Yield the rows to export in place of a listed one.

        A head is preceded by its home and all of its segments, and may be newer than the listed
        one. Segments that have already been exported in this way are left out when they are listed.

        Raises:
            Unavailable: The collection changed faster than it could be read.
        """
        if (found := parse_segment_key(row.key)) is not None and found[0] in self._homes:
            return
        branches: dict[bytes, Branches] = {}
        exported: set[bytes] = set()
        for _ in range(ATTEMPTS):
            value = decode_value(row.value) if row.value and is_segmented(row.value) else None
            if value is None or value.owner != row.key:
                break
            numbers = await reachable(self._kv, value, branches.setdefault(value.home, {}))
            names = {segment_key(value.home, number) for number in numbers or ()}
            async for segment in self._read(sorted(names - exported)):
                exported.add(segment.key)
                yield segment
            if numbers is not None and names <= exported:
                self._homes.add(value.home)
                yield Listed(value.home, row.version, row.key)
                break
            data, version = await self._kv.get_row(row.key)
            if data is None:
                return
            if version == row.version:  # The collection is damaged, so export it as it is.
                break
            row = Listed(row.key, version, data)
        else:
            raise Unavailable(
                f"could not export the Redis collection {quoted(row.key)} because it kept "
                "changing; pause its writers, or use `shardkv backup`"
            )
        yield row

    async def _read(self, names: list[bytes]) -> AsyncIterator[Listed]:
        """Yield those of the segments that still exist."""
        for at in range(0, len(names), READ_AT_ONCE):
            some = names[at : at + READ_AT_ONCE]
            rows = await asyncio.gather(*map(self._kv.get_row, some))
            for name, (data, version) in zip(some, rows, strict=True):
                if data is not None:
                    yield Listed(name, version, data)
